//! Malformed rows are reported with their id and the reason, and do not delay other rows.

use std::time::Duration;

use bson::{Binary, Bson, Document, doc, spec::BinarySubtype};
use test_support::{eventually, state, unique};
use tokio::process::Command;

use crate::diagnostics::fixture::{Fixture, fixture};

const TIMEOUT: Duration = Duration::from_secs(60);

fn row(id: impl Into<Bson>) -> Document {
    let event = doc! { "origin": null, "state": {}, "trailers": null, "input": null };
    doc! { "_id": id.into(), "lane": 3, "published": false, "pending": 0_i64, "event": event }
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

/// Creates a database with the `bad` rows and one valid row, and returns its name.
async fn seed_database(fixture: &Fixture, bad: &[Document]) -> String {
    let name = unique("tea").replace('_', "");
    let rows = fixture.mongo.client().await.database(&name);
    let rows = rows.collection(&format!("{name}_pots_outbox"));
    rows.insert_many(bad).await.unwrap();
    rows.insert_one(row("good")).await.unwrap();
    name
}

async fn wait_for_good_row(fixture: &Fixture, name: &str) {
    let rows = fixture.mongo.client().await.database(name);
    let rows = rows.collection::<Document>(&format!("{name}_pots_outbox"));
    let filter = doc! { "_id": "good", "published": true };
    eventually(TIMEOUT, "the good row is published", async || {
        rows.count_documents(filter.clone()).await.unwrap() == 1
    })
    .await;
}

#[tokio::test]
async fn malformed_rows_are_logged() {
    let fixture = fixture().await;
    let bytes = Binary {
        subtype: BinarySubtype::Generic,
        bytes: vec![7; 16],
    };
    let bad = [
        row(7),
        row(bytes),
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
    let name = seed_database(fixture, &bad).await;
    let mut process = fixture.sidecar(&name, "");
    for row in &bad {
        let id = id(row);
        let is_match = |line: &str| {
            let hints = ["fix or delete the row", "shorten it, or delete the row"];
            line.contains(&id) && hints.iter().any(|hint| line.contains(hint))
        };
        if !process.log.iter().any(|line| is_match(line)) {
            assert!(
                process.wait_for_log(is_match).await,
                "{id} was not reported: {:#?}",
                process.log
            );
        }
    }
    wait_for_good_row(fixture, &name).await;
    assert!(!process.log.iter().any(|line| line.contains("panicked")));
}

/// The pump's query never matches these rows, so only a separate scan finds them.
#[tokio::test]
async fn list_and_check_report_rows_invisible_to_pump() {
    let fixture = fixture().await;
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
    let name = seed_database(fixture, &bad).await;
    let _process = fixture.sidecar(&name, "");
    wait_for_good_row(fixture, &name).await;
    let list = cli(fixture, &name, &["list", "--state", "unreadable"]).await;
    for row in &bad {
        let (id, column) = (id(row), id(row) + "\t");
        let line = list.lines().find(|line| line.starts_with(&column));
        let line = line.unwrap_or_else(|| panic!("{id} was not reported: {list}"));
        assert!(line.contains(&format!("row {id}: ")), "{line}");
    }
    let check = cli(fixture, &name, &["check"]).await;
    for part in ["rows are malformed", "fix or delete them"] {
        assert!(check.contains(part), "{part}: {check}");
    }
}

async fn cli(fixture: &Fixture, name: &str, args: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_toa-outbox"))
        .args(args)
        .env("TOA_OUTBOX_MONGODB", fixture.mongodb())
        .env("TOA_OUTBOX_AMQP", fixture.rabbit.uri())
        .env("TOA_OUTBOX_DATABASE", name)
        .output()
        .await
        .unwrap();
    String::from_utf8(output.stdout).unwrap()
}
