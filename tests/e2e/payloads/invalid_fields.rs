//! MongoDB rows with invalid fields are reported with their id and the reason, and delay no others.

use bson::{Bson, Document, doc};
use test_support::{
    Fixture, Sidecar, TIMEOUT, eventually, features::payloads::binary, state, store_test,
};

fn row(id: impl Into<Bson>) -> Document {
    let fields = doc! { "_id": id.into(), "lane": 3, "pending": 0_i64 };
    test_support::with(test_support::row(doc! {}), fields)
}

/// Returns a row with one field overridden. The row's id describes the override.
fn with(field: &str, value: impl Into<Bson>) -> Document {
    let value = value.into();
    let mut row = row(format!("{field}={value}"));
    row.insert(field, value);
    row
}

fn without(field: &str) -> Document {
    let mut row = row(format!("no {field}"));
    row.remove(field);
    row
}

fn with_event(field: &str, value: impl Into<Bson>) -> Document {
    let value = value.into();
    let mut row = row(format!("event.{field}={value}"));
    row.get_document_mut("event").unwrap().insert(field, value);
    row
}

fn id(row: &Document) -> String {
    match row.get("_id").unwrap() {
        Bson::String(text) => text.clone(),
        // The CLI accepts other id types as extended JSON.
        other => other.clone().into_relaxed_extjson().to_string(),
    }
}

/// Starts a sidecar on the `bad` rows, and waits until it has published a valid one behind them.
async fn relay(bad: &[Document]) -> (Fixture, Sidecar) {
    let fixture = Fixture::empty().await.with_broker().await;
    fixture.collection().insert_many(bad).await.unwrap();
    fixture.insert(row("good")).await;
    let sidecar = fixture.start();
    eventually(TIMEOUT, "the good row is published", async || {
        let filter = doc! { "_id": "good", "published": true };
        fixture.store.count(&fixture.outbox, filter, "").await == 1
    })
    .await;
    (fixture, sidecar)
}

#[store_test(mongodb)]
async fn malformed_rows_are_logged() {
    let bad = [
        row(7),
        row(binary(&[7; 16])),
        row(doc! { "of": "two" }),
        without("pending"),
        with("pending", Bson::Null),
        with("pending", f64::NAN),
        without("event"),
        with("event", "text"),
        with("event", doc! {}),
        with_event("state", Bson::Null),
        with_event("state", "text"),
        with_event("origin", "text"),
        with_event("origin", vec![1]),
        row("long".repeat(70)),
    ];
    let (_fixture, sidecar) = relay(&bad).await;
    let hints = ["fix or delete the row", "shorten it, or delete the row"];
    for id in bad.iter().map(id) {
        eventually(TIMEOUT, &format!("{id} is reported"), async || {
            let lines = sidecar.logs(&id).join("\n");
            hints.iter().any(|hint| lines.contains(hint))
        })
        .await;
    }
    assert!(sidecar.logs("panicked").is_empty());
}

/// The pump's query never matches these rows, so only a separate scan finds them.
#[store_test(mongodb)]
async fn list_and_check_report_rows_invisible_to_pump() {
    let bad = [
        without("lane"),
        with("lane", Bson::Null),
        with("lane", "3"),
        with("lane", -1),
        with("lane", 128),
        with("lane", 1.5),
        without("published"),
        with("published", Bson::Null),
        with("published", 0),
        with("published", "false"),
        with("published", true),
        with("pending", "now"),
        with("pending", bson::DateTime::now()),
        with("pending", f64::INFINITY),
        with(state::DELIVERIES, "amqp/created"),
        with(state::DELIVERIES, vec![5]),
        with(state::DELIVERIES, doc! {}),
    ];
    let (fixture, _sidecar) = relay(&bad).await;
    let list = fixture.run("list --state unreadable").await.stdout;
    for row in &bad {
        let (id, column) = (id(row), id(row) + "\t");
        let line = list.lines().find(|line| line.starts_with(&column));
        let line = line.unwrap_or_else(|| panic!("{id} was not reported: {list}"));
        assert!(line.contains(&format!("row {id}: ")), "{line}");
    }
    let check = fixture.try_run("check").await.stdout;
    for part in ["rows are malformed", "fix or delete them"] {
        assert!(check.contains(part), "{part}: {check}");
    }
}
