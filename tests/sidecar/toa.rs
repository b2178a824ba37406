//! Outboxes that Toa created, with its indexes and its rows.

use bson::{DateTime, Document, doc};
use futures::TryStreamExt;

use crate::{
    process::{PATIENCE, Sidecar},
    support::{self, eventually},
    town::Town,
};

async fn toa_outbox() -> Town {
    let town = Town::shared().await;
    let create = doc! {
        "createIndexes": town.rows().name(),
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
    town.database.run_command(create).await.unwrap();
    town
}

async fn indexes(town: &Town) -> Vec<Document> {
    let list = doc! { "listIndexes": town.rows().name() };
    let cursor = town.database.run_cursor_command(list).await.unwrap();
    cursor.try_collect().await.unwrap()
}

#[tokio::test]
async fn backlog_is_delivered_with_toa_indexes() {
    let town = toa_outbox().await;
    let consumer = town.consumer().await;
    town.write(20).await;
    let _sidecar = town.sidecar();
    consumer.wait_for(20, PATIENCE).await;
    town.settled().await;
    for command in ["status", "list", "check"] {
        let output = town.cli(&[command], &[]).await;
        assert!(!output.contains("multiple indexes"), "{output}");
    }
}

/// Toa drops every index that it does not know when it starts.
#[tokio::test]
async fn polling_survives_loss_of_own_indexes() {
    let town = toa_outbox().await;
    town.write(1).await;
    let mut settings = town.settings();
    settings.push(("DEFER", "1".into()));
    let _sidecar = Sidecar::start(&settings);
    town.settled().await;

    for name in town.rows().list_index_names().await.unwrap() {
        if !["_id_", "outbox_pending", "outbox_published_at"].contains(&name.as_str()) {
            town.rows().drop_index(name).await.unwrap();
        }
    }
    town.write(20).await;
    town.settled().await;
}

#[tokio::test]
async fn toa_indexes_survive_every_retention_setting() {
    let town = toa_outbox().await;
    let before = indexes(&town).await;
    for retention in [None, Some("3600"), Some("60"), Some("forever")] {
        let env = retention.map(|value| ("TOA_OUTBOX_RETENTION", value));
        let output = town
            .cli(&["init", town.rows().name()], env.as_slice())
            .await;
        let after = indexes(&town).await;
        let is_unchanged = before.iter().all(|index| after.contains(index));
        assert!(is_unchanged, "{retention:?}: {after:?}");
        assert!(output.contains("ready"), "{output}");
        assert!(output.contains("outbox_published_at"), "{output}");
    }
}

#[tokio::test]
async fn rows_with_outstanding_array_are_untouched_and_reported() {
    for order in ["none", "commit", "audit"] {
        let town = Town::shared().await;
        let toa_row = |state: Document| {
            let mut row = support::row(doc! {});
            row.extend(state);
            row
        };
        let rows = [
            toa_row(doc! { "outstanding": [], "published": true, "publishedAt": DateTime::now() }),
            toa_row(doc! { "outstanding": ["events", "regions"] }),
            toa_row(doc! { "outstanding": ["events"] }),
        ];
        let (backlog, live) = rows.split_at(2);
        town.rows().insert_many(backlog).await.unwrap();

        let file = tempfile::NamedTempFile::new().unwrap();
        let sidecar = town.sidecar_with_config(&format!(
            "[[sink]]\nname = 'log'\nkind = 'file'\nevents = ['*']\npath = {:?}\norder = '{order}'",
            file.path()
        ));
        town.owned(&sidecar).await;
        town.rows().insert_many(live).await.unwrap();
        town.write(3).await;
        eventually(PATIENCE, "ordinary rows are published", async || {
            let published = doc! { "outstanding": { "$exists": false }, "published": true };
            town.rows().count_documents(published).await.unwrap() == 3
        })
        .await;
        sidecar.says("`outstanding`").await;
        sidecar.stop().await;

        let delivered = std::fs::read_to_string(&file).unwrap();
        for row in rows {
            assert!(!delivered.contains(&support::id(&row)), "{order}");
            let stored = town.rows().find_one(doc! { "_id": row.get("_id") }).await;
            assert_eq!(stored.unwrap(), Some(row), "{order}");
        }
        let output = town.cli(&["check"], &[]).await;
        assert!(output.contains("2 rows that only Toa"), "{output}");
    }
}
