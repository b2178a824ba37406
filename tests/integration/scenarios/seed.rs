//! Steps that insert rows directly, to simulate a writer that crashed after its commit.

use bson::{Bson, Document, doc};
use cucumber::{given, when};
use test_support::{Store, TIMEOUT, eventually, now_millis, state};

use super::{
    json,
    world::{TestWorld, consumer_sink},
};

/// Builds a row that became due one second ago.
fn due_row(w: &TestWorld, pot: &str) -> Document {
    let mut row = test_support::row(doc! { "_id": pot });
    row.insert("pending", now_millis() - 1000);
    if !w.fixture.store.is_mongo() {
        row.insert("_id", test_support::id(&row));
        let event = doc! { "name": "created", "payload": { "_id": pot }, "key": pot };
        row.insert("event", event);
    }
    row
}

fn malformed_row(w: &TestWorld, pot: &str) -> Document {
    let mut row = due_row(w, pot);
    match w.fixture.store {
        Store::Mongo(_) => set_path(&mut row, "event", Bson::Null),
        Store::Sql(_) => set_path(&mut row, "digest", "abcd".into()),
    }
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
    w.insert_rows(vec![row.clone()]).await;
    let row = match w.fixture.store {
        Store::Mongo(_) => row,
        // The table derives some of the fields.
        Store::Sql(_) => w.latest_row(&pot).await.expect("a row"),
    };
    w.seeds.insert(pot.clone(), row);
    w.pot = pot;
}

#[given(regex = r#"^a crashed writer's row for the pot "(\w+)"$"#)]
async fn seed_row(w: &mut TestWorld, pot: String) {
    let row = due_row(w, &pot);
    insert(w, pot, row).await;
}

#[given(regex = r#"^a crashed writer's row for the pot "(\w+)", (due in|overdue by) (\d+) ms$"#)]
async fn seed_due_row(w: &mut TestWorld, pot: String, direction: String, ms: i64) {
    let mut row = due_row(w, &pot);
    row.insert(
        "pending",
        if direction == "due in" {
            now_millis() + ms
        } else {
            now_millis() - ms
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
    let mut row = due_row(w, &pot);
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
    let mut row = due_row(w, &pot);
    row.insert("_id", "x".repeat(len));
    insert(w, pot, row).await;
}

#[given(regex = r#"^a malformed row for the pot "(\w+)"$"#)]
async fn seed_malformed_row(w: &mut TestWorld, pot: String) {
    let row = malformed_row(w, &pot);
    insert(w, pot, row).await;
}

#[given(regex = r"^(\d+) (malformed )?rows left by a crashed writer$")]
async fn seed_rows(w: &mut TestWorld, count: usize, malformed: String) {
    let build = if malformed.is_empty() {
        due_row
    } else {
        malformed_row
    };
    let pots: Vec<String> = (0..count).map(|number| format!("pot-{number}")).collect();
    let rows: Vec<Document> = pots.iter().map(|pot| build(w, pot)).collect();
    w.insert_rows(rows).await;
    w.pots = pots;
}

#[when(regex = r"^a crashed writer leaves (\d+) rows?$")]
async fn seed_plain_rows(w: &mut TestWorld, count: usize) {
    seed_rows(w, count, String::new()).await;
}

#[when(regex = r#"^a published row is restored for the pot "(\w+)"$"#)]
async fn restore_published(w: &mut TestWorld, pot: String) {
    let mut row = due_row(w, &pot);
    row.extend(state::published_fields(bson::DateTime::now()));
    insert(w, pot, row).await;
}

#[given(regex = r#"^a crashed writer's row for the pot "(\w+)", with only "(\S+)" outstanding$"#)]
#[when(regex = r#"^a row is inserted for the pot "(\w+)", with only "(\S+)" outstanding$"#)]
async fn seed_outstanding(w: &mut TestWorld, pot: String, route: String) {
    let mut row = due_row(w, &pot);
    row.extend(state::outstanding_fields([&route]));
    insert(w, pot, row).await;
}

/// Builds a row that the relay marks published without any consumer or sink receiving it.
pub fn probe_row(w: &TestWorld, lane: i32) -> Document {
    let mut row = due_row(w, "probe");
    match w.fixture.store {
        // An update does not match `created`, the only outstanding label.
        Store::Mongo(_) => set_path(&mut row, "event.origin", doc! {}.into()),
        // No queue is bound to this event's exchange.
        Store::Sql(_) => set_path(&mut row, "event.name", "probe".into()),
    }
    row.insert("lane", lane);
    let route = format!("{}/created", consumer_sink());
    row.extend(state::outstanding_fields([route.as_str()]));
    row
}

/// Inserts a probe row into each lane and waits until all of them are marked published.
#[when("every lane has an owner")]
async fn wait_all_lanes_polled(w: &mut TestWorld) {
    let rows: Vec<Document> = (0..128).map(|lane| probe_row(w, lane)).collect();
    w.insert_rows(rows).await;
    w.wait_published().await;
}

/// The first instance owns all lanes until the others have joined, which can take a heartbeat.
#[when("the instances share the lanes")]
async fn wait_lanes_shared(w: &mut TestWorld) {
    let is_complete = |group: &Document| {
        let members = group.get_array("members").unwrap();
        let acknowledged = members
            .iter()
            .filter_map(Bson::as_document)
            .filter(|member| member.get("ackedEpoch") == group.get("epoch"));
        acknowledged.count() == w.services.len()
    };
    eventually(TIMEOUT, "every instance has joined", async || {
        w.fixture.store.groups().await.iter().all(is_complete)
    })
    .await;

    wait_all_lanes_polled(w).await;
}
