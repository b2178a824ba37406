//! Rows as a writer that died left them.

use bson::{Bson, Document, doc};
use cucumber::{given, when};

use super::{change::now, json, world::TestWorld};
use crate::support::{self, state};

/// A row that has been due for a second.
fn due_row(pot: &str) -> Document {
    let mut row = support::row(doc! { "_id": pot });
    row.insert("pending", now() - 1000);
    row
}

/// Sets a field, by a dotted path.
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

#[given(regex = r#"^a dead writer's row of the pot "(\w+)"$"#)]
async fn seed_row(w: &mut TestWorld, pot: String) {
    insert(w, pot.clone(), due_row(&pot)).await;
}

#[given(regex = r#"^a dead writer's row of the pot "(\w+)", due (in|for) (\d+) ms$"#)]
async fn seed_due_row(w: &mut TestWorld, pot: String, direction: String, ms: i64) {
    let mut row = due_row(&pot);
    row.insert(
        "pending",
        if direction == "in" {
            now() + ms
        } else {
            now() - ms
        },
    );
    insert(w, pot, row).await;
}

#[given(
    regex = r#"^a dead writer's row of the pot "(\w+)", with "(\S+)" as (.+?)(?:, due since second (\d+))?$"#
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
        "owed" => state::DELIVERIES,
        other => other,
    };
    set_path(&mut row, field, json::bson(&value));
    if let Ok(second) = since.parse::<i64>() {
        row.insert("pending", second * 1000);
    }
    insert(w, pot, row).await;
}

#[given(regex = r#"^a dead writer's row of the pot "(\w+)", with an id of (\d+) letters$"#)]
async fn seed_long_id(w: &mut TestWorld, pot: String, len: usize) {
    let mut row = due_row(&pot);
    row.insert("_id", "x".repeat(len));
    insert(w, pot, row).await;
}

#[given(regex = r#"^(\d+) rows of a dead writer(?:, with "(\S+)" as (.+))?$"#)]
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

#[when(regex = r"^a dead writer leaves (\d+) rows?$")]
async fn seed_plain_rows(w: &mut TestWorld, count: usize) {
    seed_rows(w, count, String::new(), String::new()).await;
}

#[when(regex = r#"^an archive is restored with the published pot "(\w+)"$"#)]
async fn restore_published(w: &mut TestWorld, pot: String) {
    let mut row = due_row(&pot);
    row.extend(state::published_fields(bson::DateTime::now()));
    insert(w, pot, row).await;
}

#[given(regex = r#"^a dead writer's row of the pot "(\w+)", which owes "(\S+)" alone$"#)]
#[when(regex = r#"^a row comes of the pot "(\w+)", which owes "(\S+)" alone$"#)]
async fn seed_outstanding(w: &mut TestWorld, pot: String, route: String) {
    let mut row = due_row(&pot);
    row.extend(state::outstanding_fields([&route]));
    insert(w, pot, row).await;
}

/// A row that is marked without a message, so that it is counted nowhere: a change, which owes `created` alone.
pub fn probe_row(lane: i32) -> Document {
    let mut row = due_row("probe");
    set_path(&mut row, "event.origin", doc! {}.into());
    row.insert("lane", lane);
    row.extend(state::outstanding_fields(["amqp/created"]));
    row
}

/// Whoever owns them: a row in each has been marked.
#[when("every lane is pumped")]
async fn wait_all_lanes_polled(w: &mut TestWorld) {
    w.rows().insert_many((0..128).map(probe_row)).await.unwrap();
    w.wait_published().await;
}
