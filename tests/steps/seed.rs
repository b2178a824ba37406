//! Steps that insert rows directly, to simulate a writer that crashed after its commit.

use bson::{Bson, Document, doc};
use cucumber::{given, when};

use super::{change::now, json, world::TestWorld};
use crate::support::{self, state};

/// Builds a row that became due one second ago.
fn due_row(pot: &str) -> Document {
    let mut row = support::row(doc! { "_id": pot });
    row.insert("pending", now() - 1000);
    row
}

/// Sets the field at a dotted path.
fn set_path(row: &mut Document, path: &str, value: Bson) {
    match path.split_once('.') {
        Some((field, rest)) => set_path(row.get_document_mut(field).unwrap(), rest, value),
        None => {
            row.insert(path, value);
        }
    }
}

async fn insert(w: &mut TestWorld, pot: String, row: Document) {
    w.rows().insert_one(&row).await.unwrap();
    w.seeds.insert(pot.clone(), row);
    w.pot = pot;
}

#[given(regex = r#"^a crashed writer's row for the pot "(\w+)"$"#)]
async fn seed_row(w: &mut TestWorld, pot: String) {
    insert(w, pot.clone(), due_row(&pot)).await;
}

#[given(regex = r#"^a crashed writer's row for the pot "(\w+)", (due in|overdue by) (\d+) ms$"#)]
async fn seed_due_row(w: &mut TestWorld, pot: String, direction: String, ms: i64) {
    let mut row = due_row(&pot);
    row.insert(
        "pending",
        if direction == "due in" {
            now() + ms
        } else {
            now() - ms
        },
    );
    insert(w, pot, row).await;
}

#[given(
    regex = r#"^a crashed writer's row for the pot "(\w+)", with "(\S+)" as (.+?)(?:, due at Unix time (\d+))?$"#
)]
async fn seed_row_with_field(
    w: &mut TestWorld,
    pot: String,
    field: String,
    value: String,
    since: String,
) {
    let mut row = due_row(&pot);
    let field = match field.as_str() {
        "deliveries" => state::DELIVERIES,
        other => other,
    };
    set_path(&mut row, field, json::bson(&value));
    if let Ok(second) = since.parse::<i64>() {
        row.insert("pending", second * 1000);
    }
    insert(w, pot, row).await;
}

#[given(regex = r#"^a crashed writer's row for the pot "(\w+)", with an id of (\d+) characters$"#)]
async fn seed_long_id(w: &mut TestWorld, pot: String, len: usize) {
    let mut row = due_row(&pot);
    row.insert("_id", "x".repeat(len));
    insert(w, pot, row).await;
}

#[given(regex = r#"^(\d+) rows left by a crashed writer(?:, with "(\S+)" as (.+))?$"#)]
async fn seed_rows(w: &mut TestWorld, count: usize, field: String, value: String) {
    let pots: Vec<String> = (0..count).map(|number| format!("pot-{number}")).collect();
    let mut rows: Vec<Document> = pots.iter().map(|pot| due_row(pot)).collect();
    if !field.is_empty() {
        rows.iter_mut()
            .for_each(|row| set_path(row, &field, json::bson(&value)));
    }
    w.rows().insert_many(rows).await.unwrap();
    w.pots = pots;
}

#[when(regex = r"^a crashed writer leaves (\d+) rows?$")]
async fn seed_plain_rows(w: &mut TestWorld, count: usize) {
    seed_rows(w, count, String::new(), String::new()).await;
}

#[when(regex = r#"^a published row is restored for the pot "(\w+)"$"#)]
async fn restore_published(w: &mut TestWorld, pot: String) {
    let mut row = due_row(&pot);
    row.extend(state::published_fields(bson::DateTime::now()));
    insert(w, pot, row).await;
}

#[given(regex = r#"^a crashed writer's row for the pot "(\w+)", with only "(\S+)" outstanding$"#)]
#[when(regex = r#"^a row is inserted for the pot "(\w+)", with only "(\S+)" outstanding$"#)]
async fn seed_outstanding(w: &mut TestWorld, pot: String, route: String) {
    let mut row = due_row(&pot);
    row.extend(state::outstanding_fields([&route]));
    insert(w, pot, row).await;
}

/// Builds a row that the relay marks published without sending a message. The event is an update,
/// so it does not match `created`, its only outstanding label.
pub fn probe_row(lane: i32) -> Document {
    let mut row = due_row("probe");
    set_path(&mut row, "event.origin", doc! {}.into());
    row.insert("lane", lane);
    row.extend(state::outstanding_fields(["amqp/created"]));
    row
}

/// Inserts a probe row into each lane and waits until all of them are marked published.
#[when("every lane has an owner")]
async fn wait_all_lanes_polled(w: &mut TestWorld) {
    w.rows().insert_many((0..128).map(probe_row)).await.unwrap();
    w.wait_published().await;
}
