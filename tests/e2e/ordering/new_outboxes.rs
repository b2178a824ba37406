//! Commit order in outboxes that are discovered after the sink was registered.

use test_support::{ReplicaSet, store_test};
use tokio::time::{Instant, sleep};

use super::*;

/// Rows written while the sink starts are seen by both the backfill and the stream.
#[store_test(mongodb, sql)]
async fn ordered_sink_has_no_duplicates_on_new_outbox() {
    let fixture = Fixture::empty().await.with_timers(500, 2000);
    let fixture = fixture.with_sink(SINK, COMMIT);
    fixture.create_table().await;
    let sidecar = start_without_outbox(&fixture).await;
    let (mut ids, start) = (Vec::new(), Instant::now());
    while start.elapsed() < Duration::from_secs(10) {
        ids.extend(fixture.write(1).await);
        sleep(Duration::from_millis(10)).await;
    }
    assert_receives(&fixture, &ids).await;
    assert!(sidecar.stop().await.success());
}

async fn assert_new_outbox_is_in_commit_order(options: &str) {
    let fixture = without_outbox(options).await;
    let _sidecar = start_without_outbox(&fixture).await;
    assert_receives(&fixture, &write_random(&fixture, 60).await).await;
}

#[store_test(mongodb, sql, every_store)]
async fn running_audit_sink_gets_new_outbox_in_commit_order() {
    assert_new_outbox_is_in_commit_order(AUDIT).await;
}

#[store_test(mongodb, sql)]
async fn start_now_sink_gets_new_outbox_in_commit_order() {
    assert_new_outbox_is_in_commit_order(START_NOW).await;
}

#[store_test(mongodb, sql)]
async fn stopped_sink_gets_new_outbox_in_commit_order() {
    let fixture = without_outbox(COMMIT).await;
    start_without_outbox(&fixture).await.stop().await;
    let other = fixture.start_with(&fixture.sink("search", ""));
    let ids = write_random(&fixture, 60).await;
    fixture.wait_distinct("search", 60).await;
    assert!(other.stop().await.success());

    let _sidecar = fixture.start();
    assert_receives(&fixture, &ids).await;
}

#[store_test(mongodb)]
async fn running_sink_keeps_its_watermark_in_the_oplog() {
    let fixture = without_outbox(AUDIT).await;
    start_without_outbox(&fixture).await.stop().await;
    state::backdate_watermark(fixture.mongo(), SINK).await;
    let backdated = state::watermark(fixture.mongo(), SINK).await;

    let _sidecar = fixture.start();
    eventually(TIMEOUT, "the watermark advances", async || {
        state::watermark(fixture.mongo(), SINK).await > backdated
    })
    .await;
    assert_receives(&fixture, &write_random(&fixture, 60).await).await;
}

#[store_test(mongodb, sql)]
async fn new_collection_gets_its_own_cursor() {
    let fixture = with_sink(COMMIT).await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_distinct(SINK, 1).await;
    let other = fixture.sibling("tea_pots_outbox");
    other.create_table().await;
    other.write(20).await;
    fixture.wait_distinct(SINK, 21).await;
    let latest = other.write(5).await;
    fixture.wait_distinct(SINK, 26).await;
    other.wait_published().await;
    let mut received = fixture.received(SINK);
    // Rows committed during the backfill may be delivered twice.
    received.dedup();
    assert!(received.ends_with(&latest), "{received:?}");
    assert!(cursor(&fixture).await.is_some() && cursor(&other).await.is_some());
    assert!(sidecar.stop().await.success());
}

/// Each collection has its own change stream, and each waiting stream holds a connection.
#[store_test(mongodb, nightly, serial, workers = 2)]
async fn ordered_sink_streams_hundred_collections() {
    // On the shared server, each of the 101 change streams would scan every other test's writes.
    let mongo = ReplicaSet::start(1).await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await.with_broker().await;
    // No poll happens during the test, so only the change streams can deliver. Startup saturates
    // two cores, and a shorter lease would expire during it. The test also counts timeouts, and a
    // heartbeat times out after three quarters of its interval.
    let fixture = fixture.with_timers(3_600_000, 5000).with_sink(SINK, COMMIT);
    let consumer = fixture.consumer("created").await;
    for n in 0..100 {
        let other = fixture.sibling(&format!("{}_{n}_outbox", fixture.name));
        other.insert(row(doc! {})).await;
    }
    fixture.insert(row(doc! {})).await;
    let sidecar = fixture.start();
    fixture.insert(row(doc! {})).await;
    sidecar.wait_for_log("attached outboxes").await;
    sidecar.wait_for_log("acquired lanes").await;
    // Once the backlog has arrived, every collection's change stream is open.
    fixture.wait_distinct(SINK, 102).await;
    let timeouts = || sidecar.logs("timed out after").len();
    let before = timeouts();
    for written in 3..23 {
        fixture.insert(row(doc! {})).await;
        consumer.wait_for(written, TIMEOUT).await;
        fixture.wait_distinct(SINK, 100 + written).await;
        fixture.wait_published().await;
    }
    assert_eq!(timeouts(), before, "requests waited for a connection");
    assert!(sidecar.stop().await.success());
}
