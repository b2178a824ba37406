//! Outboxes that Toa created, with its indexes and its rows.

use std::collections::BTreeSet;

use bson::{DateTime, Document, doc};
use futures::TryStreamExt;
use test_support::{Sidecar, TIMEOUT, eventually};

use crate::sidecar::fixture::Fixture;

async fn toa_fixture() -> Fixture {
    let fixture = Fixture::shared().await;
    let create = doc! {
        "createIndexes": fixture.rows().name(),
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
    fixture.database.run_command(create).await.unwrap();
    fixture
}

async fn indexes(fixture: &Fixture) -> Vec<Document> {
    let list = doc! { "listIndexes": fixture.rows().name() };
    let cursor = fixture.database.run_cursor_command(list).await.unwrap();
    cursor.try_collect().await.unwrap()
}

#[tokio::test]
async fn backlog_is_delivered_with_toa_indexes() {
    let fixture = toa_fixture().await;
    let consumer = fixture.consumer().await;
    fixture.write(20).await;
    let _sidecar = fixture.sidecar();
    consumer.wait_for(20, TIMEOUT).await;
    fixture.wait_published().await;
    for command in ["status", "list", "check"] {
        let output = fixture.cli(&[command], &[]).await;
        assert!(!output.contains("multiple indexes"), "{output}");
    }
}

/// Toa drops every index that it does not know when it starts.
#[tokio::test]
async fn polling_survives_loss_of_own_indexes() {
    let fixture = toa_fixture().await;
    fixture.write(1).await;
    let mut settings = fixture.settings();
    settings.push(("DEFER", "1".into()));
    let _sidecar = Sidecar::start(&settings);
    fixture.wait_published().await;

    for name in fixture.rows().list_index_names().await.unwrap() {
        if !["_id_", "outbox_pending", "outbox_published_at"].contains(&name.as_str()) {
            fixture.rows().drop_index(name).await.unwrap();
        }
    }
    fixture.write(20).await;
    fixture.wait_published().await;
}

#[tokio::test]
async fn toa_indexes_survive_every_retention_setting() {
    let fixture = toa_fixture().await;
    let before = indexes(&fixture).await;
    for retention in [None, Some("3600"), Some("60"), Some("forever")] {
        let env = retention.map(|value| ("TOA_OUTBOX_RETENTION", value));
        let output = fixture
            .cli(&["init", fixture.rows().name()], env.as_slice())
            .await;
        let after = indexes(&fixture).await;
        let is_unchanged = before.iter().all(|index| after.contains(index));
        assert!(is_unchanged, "{retention:?}: {after:?}");
        assert!(output.contains("ready"), "{output}");
        assert!(output.contains("outbox_published_at"), "{output}");
    }
}

#[tokio::test]
async fn rows_with_outstanding_array_are_untouched_and_reported() {
    for order in ["none", "commit", "audit"] {
        let fixture = Fixture::shared().await;
        let toa_row = |state: Document| {
            let mut row = test_support::row(doc! {});
            row.extend(state);
            row
        };
        let rows = [
            toa_row(doc! { "outstanding": [], "published": true, "publishedAt": DateTime::now() }),
            toa_row(doc! { "outstanding": ["events", "regions"] }),
            toa_row(doc! { "outstanding": ["events"] }),
        ];
        let (backlog, live) = rows.split_at(2);
        fixture.rows().insert_many(backlog).await.unwrap();

        let file = tempfile::NamedTempFile::new().unwrap();
        let sidecar = fixture.sidecar_with_config(&format!(
            "[[sink]]\nname = 'log'\nkind = 'file'\nevents = ['*']\npath = {:?}\norder = '{order}'",
            file.path()
        ));
        fixture.wait_for_lanes(&sidecar).await;
        fixture.rows().insert_many(live).await.unwrap();
        fixture.write(3).await;
        eventually(TIMEOUT, "ordinary rows are published", async || {
            let published = doc! { "outstanding": { "$exists": false }, "published": true };
            fixture.rows().count_documents(published).await.unwrap() == 3
        })
        .await;
        sidecar.wait_for_log("`outstanding`").await;
        sidecar.stop().await;

        let delivered = std::fs::read_to_string(&file).unwrap();
        for row in rows {
            assert!(!delivered.contains(&test_support::id(&row)), "{order}");
            let stored = fixture
                .rows()
                .find_one(doc! { "_id": row.get("_id") })
                .await;
            assert_eq!(stored.unwrap(), Some(row), "{order}");
        }
        let output = fixture.cli(&["check"], &[]).await;
        assert!(
            output.contains("2 rows can only be delivered by Toa"),
            "{output}"
        );
    }
}

/// Follows "Taking over a backlog" in docs/reference/toa.md, for a discovered and a declared outbox.
#[tokio::test]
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
            let mut row = test_support::row(doc! {});
            let event = doc! { "origin": origin, "state": state };
            row.extend(doc! { "_id": label, "outstanding": ["events"], "event": event });
            row
        });
        fixture.rows().insert_many(rows).await.unwrap();
        let filter = doc! { "published": false, "outstanding": ["events"] };
        let release = doc! { "$unset": { "outstanding": "" } };
        fixture.rows().update_many(filter, release).await.unwrap();

        let (namespace, name) = fixture.collection.split_once('_').unwrap();
        let table = if is_declared {
            format!("[[component]]\nnamespace = '{namespace}'\nname = '{name}'")
        } else {
            String::new()
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        let sidecar = fixture.sidecar_with_config(&format!(
            "{table}\n{FIELDS}\n[[sink]]\nname = 'log'\nkind = 'file'\npath = {:?}",
            file.path()
        ));
        fixture.wait_published().await;
        sidecar.stop().await;

        let mut labels = BTreeSet::new();
        for line in std::fs::read_to_string(&file).unwrap().lines() {
            let message: serde_json::Value = serde_json::from_str(line).unwrap();
            assert_eq!(message["label"], message["row"], "{line}");
            assert_eq!(message["entity"], "pot", "{line}");
            labels.insert(message["label"].to_string());
        }
        assert_eq!(labels.len(), 3, "{labels:?}");
    }
}
