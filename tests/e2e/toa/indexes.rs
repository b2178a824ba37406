//! Our rows in an outbox that has Toa's indexes.

use bson::{Document, doc};
use futures::TryStreamExt;
use test_support::{Fixture, OUTBOX, TIMEOUT, features::toa::start_toa, row, store_test};

async fn toa_fixture() -> Fixture {
    let fixture = Fixture::empty().await;
    start_toa(&fixture, 3600).await;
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

    start_toa(&fixture, 3600).await;
    write_created(&fixture, 20).await;
    fixture.wait_published().await;
}

#[store_test(mongodb)]
async fn toa_indexes_survive_every_retention_setting() {
    let fixture = toa_fixture().await;
    write_created(&fixture, 1).await;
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
