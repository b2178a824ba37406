//! Rows that are malformed, or do not match their digest.

use bson::{Binary, Bson, doc, oid::ObjectId, spec::BinarySubtype};
use test_support::{
    Fixture,
    features::seeded::{change, created, due, published},
    state::DELIVERIES,
    store_test, with,
};

use super::unprepared;

fn binary(bytes: Vec<u8>) -> Bson {
    let subtype = BinarySubtype::Generic;
    Binary { subtype, bytes }.into()
}

/// `status` counts these rows, so an operator must be able to find them.
#[store_test(mongodb, core)]
async fn list_includes_rows_with_broken_delivery_lists() {
    let fixture = unprepared().await;
    let empty = with(change("empty", 2), doc! { DELIVERIES: [] });
    let fields = doc! { "dead": [{ "sink": "amqp" }], "published": true };
    let unparsable = with(change("unparsable", 1), fields);
    fixture.insert_all(vec![empty, unparsable]).await;

    for (state, expected) in [
        ("backlog", "empty"),
        ("dead", "unparsable"),
        ("all", "empty unparsable"),
    ] {
        let mut ids = fixture.list_ids(&format!("--state {state}")).await;
        ids.sort();
        assert_eq!(ids.join(" "), expected, "{state}");
    }
}

#[store_test(mongodb, core)]
async fn list_shows_why_rows_are_unreadable() {
    let fixture = unprepared().await;
    let unreadable = [
        doc! { "lane": 128 },
        doc! { "lane": 1.5 },
        doc! { "pending": "now" },
        doc! { "pending": f64::NAN },
        doc! { "published": null },
        doc! { "published": true },
        doc! { "event": 1 },
        doc! { DELIVERIES: [1] },
        doc! { DELIVERIES: "amqp/created" },
        doc! { "_id": 7 },
        doc! { "_id": binary(vec![1; 16]) },
    ];
    let count = unreadable.len();
    let rows = unreadable.map(|fields| with(change(fields.to_string(), 1), fields));
    let readable = [
        change("fine", 1),
        change(bson::Uuid::new(), 1),
        change(ObjectId::new(), 1),
        published(change("done", 1)),
    ];
    let rows = rows.into_iter().chain(readable);
    fixture.collection().insert_many(rows).await.unwrap();
    let entries = fixture.list("--state unreadable").await;
    assert_eq!(entries.len(), count, "{entries:#?}");
    for row in entries {
        assert!(row["problem"].is_string(), "{row}");
    }
}

#[store_test(mongodb, sql, core, every_store)]
async fn altered_rows_are_listed_but_not_replayed() {
    let fixture = unprepared().await;
    // Only MongoDB accepts an invalid lane, which makes the row unreadable for a second reason.
    let (digest, lane, route) = if fixture.store.is_mongo() {
        (binary(vec![7; 32]), 128, "amqp/created")
    } else {
        ("07".repeat(32).into(), 3, "amqp/*")
    };
    let altered = with(created(&fixture, "altered", 1), doc! { "digest": digest });
    let stray = with(altered.clone(), doc! { "_id": "stray", "lane": lane });
    fixture
        .insert_all(vec![due("fine", 1), altered, stray])
        .await;
    for limit in [0, 2] {
        let args = format!("list --state unreadable --json --limit {limit}");
        let entries = fixture.run(&args).await.json();
        let mut ids = Vec::from_iter(entries.iter().map(|row| row["id"].as_str().unwrap()));
        ids.sort_unstable();
        assert_eq!(ids, ["altered", "stray"], "each row should be listed once");
    }
    for row in fixture.list("--state all").await {
        let is_fine = row["id"] == "fine";
        let state = if is_fine { "pending" } else { "unreadable" };
        assert_eq!(row["state"], state, "{row}");
    }
    let output = fixture.run("show altered").await;
    assert!(output.line("unreadable: ").contains("digest"), "{output:?}");
    assert!(!output.stdout.contains("amqp/created"), "{output:?}");
    fixture.register(route).await;
    let replay = fixture.try_run("replay altered").await.assert_code(1);
    assert!(replay.text().contains("digest"), "{replay:?}");
}

#[store_test(mongodb, sql, core)]
async fn integrity_reports_rows_without_digest() {
    let mut fixture = Fixture::new().await.with_sink("hook", "");
    fixture.insert(due("bare", 1)).await;
    assert!(fixture.list("--state unreadable").await.is_empty());

    fixture.declare("integrity = true");
    let entries = fixture.list("--state unreadable").await;
    assert_eq!(entries.len(), 1, "{entries:?}");
    let problem = entries[0]["problem"].as_str().unwrap();
    assert!(problem.contains("integrity = true"), "{entries:?}");
    let check = fixture.try_run("check").await.assert_code(1);
    let line = check.line("1 row is malformed");
    assert!(line.contains("row bare: "), "{check:?}");
}
