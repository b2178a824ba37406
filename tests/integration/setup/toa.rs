//! Outboxes that Toa created, with its indexes and its rows.

use std::collections::BTreeSet;

use bson::{DateTime, Document, doc};
use futures::TryStreamExt;
use test_support::{Fixture, OUTBOX, TIMEOUT, eventually, id, row, store_test, with};

async fn toa_fixture() -> Fixture {
    let fixture = Fixture::empty().await;
    let create = doc! {
        "createIndexes": OUTBOX,
        "indexes": [
            {
                "name": "outbox_pending",
                "key": { "lane": 1, "pending": 1 },
                "partialFilterExpression": { "published": false },
            },
            {
                "name": "outbox_published_at",
                "key": { "publishedAt": 1 },
                "expireAfterSeconds": 3600,
            },
        ],
    };
    fixture.mongo().run_command(create).await.unwrap();
    fixture
}

async fn write_created(fixture: &Fixture, count: usize) {
    let rows = (0..count).map(|_| row(doc! { "material": "glass" }));
    fixture.insert_all(rows.collect()).await;
}

async fn indexes(fixture: &Fixture) -> Vec<Document> {
    let list = doc! { "listIndexes": OUTBOX };
    let cursor = fixture.mongo().run_cursor_command(list).await.unwrap();
    cursor.try_collect().await.unwrap()
}

#[store_test(mongodb)]
async fn backlog_is_delivered_with_toa_indexes() {
    let fixture = toa_fixture().await.with_broker().await;
    let consumer = fixture.consumer("created").await;
    write_created(&fixture, 20).await;
    let _sidecar = fixture.start();
    consumer.wait_for(20, TIMEOUT).await;
    fixture.wait_published().await;
    for command in ["status", "list", "check"] {
        let output = fixture.try_run(command).await.text();
        assert!(!output.contains("multiple indexes"), "{output}");
    }
}

/// Toa drops every index that it does not know when it starts.
#[store_test(mongodb)]
async fn polling_survives_loss_of_own_indexes() {
    let fixture = toa_fixture().await;
    write_created(&fixture, 1).await;
    let fixture = fixture.with("DEFER", 1).with_sink("hook", "");
    let _sidecar = fixture.start();
    fixture.wait_published().await;

    for name in fixture.collection().list_index_names().await.unwrap() {
        if !["_id_", "outbox_pending", "outbox_published_at"].contains(&name.as_str()) {
            fixture.collection().drop_index(name).await.unwrap();
        }
    }
    write_created(&fixture, 20).await;
    fixture.wait_published().await;
}

#[store_test(mongodb)]
async fn toa_indexes_survive_every_retention_setting() {
    let fixture = toa_fixture().await;
    let before = indexes(&fixture).await;
    for retention in [None, Some("3600"), Some("60"), Some("forever")] {
        let mut fixture = fixture.clone();
        fixture
            .settings
            .extend(retention.map(|value| ("RETENTION", value.into())));
        let output = fixture.run(&["init", OUTBOX]).await.text();
        let after = indexes(&fixture).await;
        let is_unchanged = before.iter().all(|index| after.contains(index));
        assert!(is_unchanged, "{retention:?}: {after:?}");
        assert!(output.contains("ready"), "{output}");
        assert!(output.contains("outbox_published_at"), "{output}");
    }
}

#[store_test(mongodb)]
async fn rows_with_outstanding_array_are_untouched_and_reported() {
    for order in ["none", "commit", "audit"] {
        let fixture = Fixture::empty().await;
        let toa_row = |state| with(row(doc! {}), state);
        let rows = [
            toa_row(doc! { "outstanding": [], "published": true, "publishedAt": DateTime::now() }),
            toa_row(doc! { "outstanding": ["events", "regions"] }),
            toa_row(doc! { "outstanding": ["events"] }),
        ];
        let (backlog, live) = rows.split_at(2);
        fixture.insert_all(backlog.into()).await;

        let path = fixture.dir().join("log");
        let sidecar = fixture.start_with(&format!(
            "[[sink]]\nname = 'log'\nkind = 'file'\npath = {path:?}\norder = '{order}'"
        ));
        sidecar.wait_for_log("acquired lanes").await;
        fixture.insert_all(live.into()).await;
        write_created(&fixture, 3).await;
        eventually(TIMEOUT, "ordinary rows are published", async || {
            let published = doc! { "outstanding": { "$exists": false }, "published": true };
            fixture.store.count(OUTBOX, published, "").await == 3
        })
        .await;
        sidecar.wait_for_log("`outstanding`").await;
        sidecar.stop().await;

        let delivered = std::fs::read_to_string(path).unwrap();
        for row in rows {
            assert!(!delivered.contains(&id(&row)), "{order}");
            assert_eq!(fixture.row(&id(&row)).await, row, "{order}");
        }
        let output = fixture.try_run("check").await.text();
        assert!(
            output.contains("2 rows can only be delivered by Toa"),
            "{output}"
        );
    }
}

/// Follows "Taking over a backlog" in docs/reference/toa.md, with and without a declaration.
#[store_test(mongodb)]
async fn toa_deletion_is_published_as_deleted() {
    const FIELDS: &str = "entity_fields = 'id VERSION DELETED'";
    for is_declared in [false, true] {
        let fixture = toa_fixture().await;
        let pot = |version: i32, deleted: Option<f64>| {
            doc! { "id": "pot", "VERSION": version, "DELETED": deleted }
        };
        let changes = [
            ("created", None, pot(1, None)),
            ("updated", Some(pot(1, None)), pot(2, None)),
            ("deleted", Some(pot(2, None)), pot(3, Some(1.7e12))),
        ];
        // Each row's id is the label that it must be published under.
        let rows = changes.map(|(label, origin, state)| {
            let event = doc! { "origin": origin, "state": state };
            let fields = doc! { "_id": label, "outstanding": ["events"], "event": event };
            with(row(doc! {}), fields)
        });
        fixture.insert_all(rows.into()).await;
        let filter = doc! { "published": false, "outstanding": ["events"] };
        let release = doc! { "$unset": { "outstanding": "" } };
        fixture
            .collection()
            .update_many(filter, release)
            .await
            .unwrap();

        let fields = if is_declared {
            fixture.declaration(FIELDS)
        } else {
            FIELDS.into()
        };
        let path = fixture.dir().join("log");
        let sink = format!("[[sink]]\nname = 'log'\nkind = 'file'\npath = {path:?}");
        let sidecar = fixture.start_with(&format!("{fields}\n{sink}"));
        fixture.wait_published().await;
        sidecar.stop().await;

        let mut labels = BTreeSet::new();
        for line in std::fs::read_to_string(path).unwrap().lines() {
            let message: serde_json::Value = serde_json::from_str(line).unwrap();
            assert_eq!(message["label"], message["row"], "{line}");
            assert_eq!(message["entity"], "pot", "{line}");
            labels.insert(message["label"].to_string());
        }
        assert_eq!(labels.len(), 3, "{labels:?}");
    }
}
