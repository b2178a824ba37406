//! MongoDB outboxes that appear, disappear or fail to attach.

use std::time::Duration;

use bson::{Document, doc};
use mongodb::{IndexModel, options::IndexOptions};
use test_support::{
    Fixture, OUTBOX, TIMEOUT, eventually,
    features::registry::{new_fixture, stop, write_changes},
    row, state, store_test,
};

/// Inserts an entity and its row in one transaction, and retries while a sidecar locks the outbox
/// to build its indexes.
async fn commit_change(fixture: &Fixture) {
    let (database, state) = (fixture.mongo(), doc! { "material": "clay" });
    let mut session = database.client().start_session().await.unwrap();
    let transaction = session.start_transaction().and_run2(async |session| {
        for (name, document) in [("orders", state.clone()), (OUTBOX, row(state.clone()))] {
            let collection = database.collection::<Document>(name);
            let insert = collection.insert_one(document);
            insert.session(&mut *session).await?;
        }
        Ok(())
    });
    transaction.await.unwrap();
}

#[store_test(mongodb)]
async fn broken_outbox_does_not_block_others() {
    let fixture = new_fixture().await.with_sink("hook", "");
    let bad = fixture.sibling("bad_outbox");
    bad.write(1).await;
    // Conflicts with the index of the relay's polls: same name, different keys.
    let options = IndexOptions::builder().name("toa_outbox_due".to_owned());
    let index = IndexModel::builder().keys(doc! { "elsewhere": 1 });
    let index = index.options(options.build()).build();
    bad.collection().create_index(index).await.unwrap();
    fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    let line = sidecar.wait_for_log("cannot attach").await;
    assert!(line.contains("bad_outbox"), "{line}");
    let cause = format!("cannot attach {}", bad.component());
    let warning = format!("outboxes: warning: {cause}");
    sidecar.wait_page("/readyz", 200, &warning).await;
    let (_, metrics) = sidecar.get("/metrics").await;
    assert!(metrics.contains("toa_outbox_failed_outboxes 1\n"));
    let is_in_status = async || {
        let status = fixture.try_run("status --json").await;
        status.text().contains(&cause)
    };
    eventually(TIMEOUT, "`status` has the cause", is_in_status).await;
    bad.collection().drop_index("toa_outbox_due").await.unwrap();
    bad.wait_published().await;
    eventually(TIMEOUT, "the issue ends", async || !is_in_status().await).await;
    let attached = "toa_outbox_failed_outboxes 0\n";
    sidecar.wait_page("/metrics", 200, attached).await;
    stop(sidecar).await;
}

/// Covers both discovered and declared outboxes.
#[store_test(mongodb)]
async fn dropped_or_renamed_outbox_is_still_delivered() {
    for is_declared in [false, true] {
        let mut fixture = new_fixture().await.with_sink("hook", "");
        if is_declared {
            fixture.declare("");
        }
        fixture.write(1).await;
        let (sidecar, rows) = (fixture.start(), fixture.collection());
        fixture.wait_published().await;
        assert!(state::is_indexed(&rows).await);
        let [source, target] = [OUTBOX, "away"].map(|name| format!("{}.{name}", fixture.name));
        let rename = doc! { "renameCollection": source, "to": target };
        let admin = rows.client().database("admin");
        let is_dropped = async || rows.drop().await.is_ok();
        let is_renamed = async || admin.run_command(rename.clone()).await.is_ok();
        // MongoDB rejects both commands during an index build.
        eventually(TIMEOUT, "the outbox is dropped", is_dropped).await;
        fixture.write(1).await;
        fixture.wait_published().await;
        eventually(TIMEOUT, "the outbox is renamed", is_renamed).await;
        fixture.write(1).await;
        fixture.wait_published().await;
        sidecar.wait_for_log("index is missing").await;
        eventually(TIMEOUT, "the outbox is dropped", is_dropped).await;
        // With no further writes, eight polls must not recreate the collection.
        tokio::time::sleep(Duration::from_secs(4)).await;
        let names = fixture.store.tables().await;
        assert!(!names.contains(OUTBOX), "{names:?}");
        stop(sidecar).await;
    }
}

#[store_test(mongodb)]
async fn first_collection_is_streamed() {
    // No poll happens during the test, so only the change stream can deliver the later rows.
    let fixture = Fixture::empty().await.with_timers(3_600_000, 2000);
    let fixture = fixture.with_broker().await;
    let (consumer, sidecar) = (fixture.consumer("created").await, fixture.start());
    sidecar.wait_for_log("no outboxes to relay").await;
    commit_change(&fixture).await;
    consumer.wait_for(1, TIMEOUT).await;
    for written in 2..5 {
        write_changes(&fixture, "created", 1).await;
        consumer.wait_for(written, TIMEOUT).await;
    }
    fixture.wait_published().await;
    assert_eq!(consumer.count(), 4, "duplicate messages");
    stop(sidecar).await;
}

#[store_test(mongodb)]
async fn empty_collection_is_skipped_until_first_row() {
    let fixture = new_fixture().await.with("INTERVAL", 2000);
    let (rows, fixture) = (fixture.collection(), fixture.with_broker().await);
    fixture.mongo().create_collection(OUTBOX).await.unwrap();
    let (consumer, sidecar) = (fixture.consumer("created").await, fixture.start());
    let line = sidecar.wait_for_log("skipping outbox orders_outbox:").await;
    assert!(line.contains("it is empty"), "{line}");
    assert_eq!(rows.list_index_names().await.unwrap(), ["_id_"]);
    commit_change(&fixture).await;
    fixture.wait_published().await;
    consumer.wait_for(1, TIMEOUT).await;
    assert_eq!(consumer.count(), 1);
    assert!(state::is_indexed(&rows).await);
    stop(sidecar).await;
}

#[store_test(mongodb)]
async fn init_creates_indexes() {
    assert!(state::is_indexed(&Fixture::new().await.collection()).await);
}
