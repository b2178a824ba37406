//! How the CLI displays and filters event names and keys.

use bson::{Bson, DateTime, Document, doc, oid::ObjectId};
use serde_json::Value;
use test_support::state;

use crate::commands::fixture::{Fixture, row, with};

fn named(name: &str, fields: Document) -> Document {
    let mut row = with(row(name, 1), "event", doc! { "name": name, "payload": {} });
    row.extend(fields);
    row
}

async fn stdout(fixture: &Fixture, command: &str) -> String {
    let args = Vec::from_iter(command.split(' '));
    fixture.run(&args).await.assert_code(0).stdout
}

/// Runs a command that prints exactly one JSON document.
async fn json(fixture: &Fixture, command: &str) -> Value {
    let text = stdout(fixture, &format!("{command} --json")).await;
    serde_json::from_str(&text).expect(&text)
}

#[tokio::test]
async fn deliveries_of_named_event_are_displayed_by_name() {
    let fixture = Fixture::new().await;
    for route in ["mail/*:pla*", "mail/*:shipped"] {
        state::register(&fixture.rows(), route, false).await;
    }
    let dead = state::dead_fields(["mail/*:pla*"]);
    fixture.insert([named("placed", dead)]).await;

    for command in [
        "list --state dead --event placed",
        "list --state dead --event *:pla*",
        "show placed",
        "replay placed --dry-run",
        "discard placed --dry-run",
    ] {
        let text = stdout(&fixture, command).await;
        assert!(text.contains("mail/placed"), "{command}: {text}");
        assert!(!text.contains("mail/*"), "{command}: {text}");
    }
    let listed = json(&fixture, "list --state dead").await;
    let shown = json(&fixture, "show placed").await;
    assert_eq!(shown["messages"].as_array().unwrap().len(), 1, "{shown}");
    for delivery in [&listed["dead"][0], &shown["messages"][0]["delivery"]] {
        assert_eq!(delivery["label"], "placed");
        assert_eq!(delivery["routeLabel"], "*:pla*");
    }
    let status = fixture.run(&["status"]).await;
    let mut lines = status.stdout.lines();
    assert!(
        lines.any(|line| line.contains("no such account") && line.contains("placed")),
        "{status:?}"
    );
}

#[tokio::test]
async fn rows_show_key_sequence_and_schedule() {
    let fixture = Fixture::new().await;
    state::register(&fixture.rows(), "mail/*", false).await;
    let mut waiting = doc! { "key": "order-7", "seq": 2_i64 };
    waiting.extend(state::parked_fields("mail/*"));
    let scheduled = doc! { "notBefore": DateTime::from_millis(1500) };
    let rows = [named("paid", waiting), named("reminded", scheduled)];
    fixture.insert(rows).await;

    let listed = json(&fixture, "list --key order-7").await;
    assert_eq!(listed["key"], "order-7");
    assert_eq!(listed["seq"], 2);
    let shown = json(&fixture, "show paid").await;
    for delivery in [&listed["outstanding"][0], &shown["messages"][0]["delivery"]] {
        assert_eq!(delivery.get("nextAttemptAt"), Some(&Value::Null));
    }
    for command in ["list --key order-7", "show paid"] {
        let text = stdout(&fixture, command).await;
        assert!(text.contains("waiting for an earlier row"), "{text}");
    }
    let listed = json(&fixture, "list reminded").await;
    let not_before = listed["notBefore"].as_str().unwrap();
    assert!(not_before.starts_with("1970-01-01T00:00:01.5"), "{listed}");
}

#[tokio::test]
async fn list_finds_every_kind_of_key() {
    let fixture = Fixture::new().await;
    let (uuid, object_id) = (bson::Uuid::new(), ObjectId::new());
    let event = |key: Bson| doc! { "event": { "name": "placed", "payload": {}, "key": key } };
    let change = |state: Document| doc! { "event": { "origin": null, "state": state } };
    let cases = [
        ("text".to_owned(), event("text".into())),
        ("7".to_owned(), event(Bson::Int32(7))),
        ("1.5".to_owned(), event(Bson::Double(1.5))),
        (uuid.to_string(), event(uuid.into())),
        (object_id.to_hex(), event(object_id.into())),
        ("8".to_owned(), change(doc! { "_id": 8_i64 })),
        ("toa".to_owned(), change(doc! { "id": "toa" })),
        ("order".to_owned(), doc! { "key": "order", "seq": 1_i64 }),
    ];
    for (key, fields) in &cases {
        let row = named(&format!("row-{key}"), fields.clone());
        fixture.insert([row]).await;
    }
    for (key, _) in &cases {
        let text = stdout(&fixture, &format!("list --key {key}")).await;
        let columns = Vec::from_iter(text.trim_end().split('\t'));
        assert_eq!(columns.len(), 7, "{text}");
        assert_eq!(columns[0], format!("row-{key}"));
        assert_eq!(columns[5], key.as_str());
    }
    let output = fixture.run(&["discard", "--key", "order"]).await;
    assert!(output.stderr.contains("to unblock a key"), "{output:?}");
}

#[tokio::test]
async fn scheduled_events_have_their_own_state() {
    let fixture = Fixture::new().await;
    let due = DateTime::now().timestamp_millis() + 3_600_000;
    let later = doc! { "pending": due, "notBefore": DateTime::from_millis(due) };
    let overdue = doc! { "notBefore": DateTime::from_millis(1500) };
    let rows = [named("later", later), named("overdue", overdue)];
    fixture.insert(rows).await;
    let scheduled = json(&fixture, "list --state scheduled").await;
    assert_eq!(scheduled["id"], "later");
    assert_eq!(json(&fixture, "list").await["id"], "overdue");
}
