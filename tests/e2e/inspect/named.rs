//! How the CLI displays and filters event names and keys.

use bson::{Bson, DateTime, Document, doc, oid::ObjectId};
use serde_json::Value;
use test_support::{
    Fixture, Store,
    features::seeded::{due, keyed, scheduled},
    row, state, store_test, with,
};

/// Runs a command that prints exactly one JSON document.
async fn json(fixture: &Fixture, command: &str) -> Value {
    let text = fixture.run(&format!("{command} --json")).await.stdout;
    serde_json::from_str(&text).expect(&text)
}

/// Returns an event that was scheduled for 1970.
fn overdue() -> Document {
    let fields = doc! { "notBefore": DateTime::from_millis(1500) };
    with(due("overdue", 1), fields)
}

#[store_test(mongodb, sql, core)]
async fn deliveries_of_named_event_are_displayed_by_name() {
    let fixture = Fixture::new().await;
    for route in ["mail/*:pla*", "mail/*:shipped"] {
        fixture.register(route).await;
    }
    fixture
        .insert_dead(vec![due("pot", 1)], "mail/*:pla*")
        .await;

    for command in [
        "list --state dead --event placed",
        "list --state dead --event *:pla*",
        "show pot",
        "replay pot --dry-run",
        "discard pot --dry-run",
    ] {
        let text = fixture.run(command).await.stdout;
        assert!(text.contains("mail/placed"), "{command}: {text}");
        assert!(!text.contains("mail/*"), "{command}: {text}");
    }
    let listed = json(&fixture, "list --state dead").await;
    let shown = json(&fixture, "show pot").await;
    assert_eq!(shown["messages"].as_array().unwrap().len(), 1, "{shown}");
    for delivery in [&listed["dead"][0], &shown["messages"][0]["delivery"]] {
        assert_eq!(delivery["label"], "placed");
        assert_eq!(delivery["pattern"], "*:pla*");
    }
    let status = fixture.try_run("status").await;
    status.line("no such account");
    status.line("  events: placed;");
}

#[store_test(mongodb, sql, core)]
async fn rows_show_key_sequence_and_schedule() {
    let fixture = Fixture::new().await;
    fixture.register("mail/*").await;
    let waiting = with(due("paid", 1), state::parked_fields("mail/*"));
    let waiting = with(
        keyed(waiting, "order-7"),
        doc! { "key": "order-7", "seq": 2_i64 },
    );
    fixture.insert_all(vec![waiting, overdue()]).await;
    if let Store::Sql(database) = &fixture.store {
        let number = "UPDATE orders_outbox SET seq = 2 WHERE event_id = 'paid'";
        database.execute(number).await;
    }

    let listed = json(&fixture, "list --key order-7").await;
    assert_eq!(listed["key"], "order-7");
    assert_eq!(listed["seq"], 2);
    let shown = json(&fixture, "show paid").await;
    for delivery in [&listed["backlog"][0], &shown["messages"][0]["delivery"]] {
        assert_eq!(delivery.get("nextAttemptAt"), Some(&Value::Null));
    }
    for command in ["list --key order-7", "show paid"] {
        let text = fixture.run(command).await.stdout;
        assert!(text.contains("waiting for an earlier row"), "{text}");
    }
    let listed = json(&fixture, "list overdue").await;
    let not_before = listed["notBefore"].as_str().unwrap();
    assert!(not_before.starts_with("1970-01-01T00:00:01.5"), "{listed}");
}

/// A SQL store has only text keys.
#[store_test(mongodb, core)]
async fn list_finds_every_kind_of_key() {
    let fixture = Fixture::new().await;
    let (uuid, object_id) = (bson::Uuid::new(), ObjectId::new());
    let event = |key: Bson| keyed(due("", 1), key);
    let numbered = with(due("", 1), doc! { "key": "order", "seq": 1_i64 });
    let cases = [
        ("text", event("text".into())),
        ("7", event(Bson::Int32(7))),
        ("1.5", event(Bson::Double(1.5))),
        (&uuid.to_string(), event(uuid.into())),
        (&object_id.to_hex(), event(object_id.into())),
        ("8", row(doc! { "_id": 8_i64 })),
        ("toa", row(doc! { "id": "toa" })),
        ("order", numbered),
    ];
    for (key, row) in cases.clone() {
        let id = format!("row-{key}");
        fixture.insert(with(row, doc! { "_id": id })).await;
    }
    for (key, _) in cases {
        let text = fixture.run(&["list", "--key", key]).await.stdout;
        let columns = Vec::from_iter(text.trim_end().split('\t'));
        assert_eq!(columns.len(), 7, "{text}");
        assert_eq!(columns[0], format!("row-{key}"));
        assert_eq!(columns[5], key);
    }
    let output = fixture.try_run("discard --key order").await;
    assert!(output.stderr.contains("to unblock a key"), "{output:?}");
}

#[store_test(mongodb, sql, core)]
async fn scheduled_events_have_their_own_state() {
    let fixture = Fixture::new().await;
    let rows = vec![scheduled("later", 3600), overdue()];
    fixture.insert_all(rows).await;
    assert_eq!(fixture.list_ids("--state scheduled").await, ["later"]);
    assert_eq!(fixture.list_ids("").await, ["overdue"]);
}
