//! How the CLI displays and filters event names and keys.

use bson::{DateTime, Document, doc};
use serde_json::Value;

use crate::{
    fixture::{Fixture, row, with},
    support::state,
};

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
        "list --state dead --label placed",
        "list --state dead --label *:pla*",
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
