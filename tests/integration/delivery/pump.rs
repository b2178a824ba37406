//! The pump recovers the rows that were not delivered straight after their commit.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bson::doc;
use test_support::{
    BrokerAdmin, Proxy, TIMEOUT, TestConsumer, event, eventually, features::delivery::seed,
    now_millis, row, shared_rabbit, store_test, with,
};
use tokio::time::sleep;

use super::{HALF_GAP, RecordingSink, SLOW_INTERVAL, commit, library};
use crate::common::Library;

/// Returns a library that reaches the broker through a proxy, and a consumer that does not.
pub(super) async fn proxied() -> (Library, Proxy, TestConsumer) {
    let mut fixture = library().await.with_broker().await;
    let created = fixture.consumer("created").await;
    let proxy = Proxy::start(shared_rabbit().await.port()).await;
    fixture.settings.amqp = vec![format!("amqp://127.0.0.1:{}", proxy.port())];
    (fixture, proxy, created)
}

#[store_test(mongodb, sql)]
async fn failing_batch_does_not_block_later_rows() {
    let mut fixture = library().await.with_broker().await;
    let good = fixture.consumer("good").await;
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    admin.declare_internal(&fixture.exchange("bad")).await;
    fixture.settings.batch = Some(200);
    let failing = 200 * 5;
    let bad = |index| {
        with(
            event("bad", 1),
            doc! { "lane": 0, "pending": 1000 + index as i64 },
        )
    };
    fixture.insert_all((0..failing).map(bad).collect()).await;
    fixture
        .insert(with(event("good", 1), doc! { "lane": 127 }))
        .await;
    let outbox = fixture.open().await;
    good.wait_for(1, TIMEOUT).await;
    fixture.wait_unpublished(failing).await;
    outbox.shutdown().await;
}

/// The publisher confirms are delayed for several polls.
#[store_test(mongodb, sql)]
async fn late_confirm_causes_no_duplicate() {
    let (fixture, proxy, created) = proxied().await;
    let fixture = fixture.with_long_lease();
    seed(&fixture, 50).await;
    let outbox = fixture.open().await;
    created.wait_for(50, TIMEOUT).await;
    // Wait until the channel is open and idle, then withhold the broker's responses.
    fixture.wait_published().await;
    proxy.hold_responses();
    seed(&fixture, 50).await;
    commit(&outbox, 20).await;
    // Further batches wait, because opening their channels needs a response too.
    created.wait_for(51, TIMEOUT).await;
    for _ in 0..8 {
        outbox.wake();
        sleep(fixture.settings.interval).await;
    }
    proxy.release_responses();
    fixture.wait_published().await;
    outbox.shutdown().await;
    created.wait_for(120, TIMEOUT).await;
    assert_eq!(created.count(), 120);
}

/// A crashed writer's row is published between `gap` and `gap + interval` after it was written.
#[store_test(mongodb)]
async fn crashed_writer_row_is_recovered_after_gap() {
    let mut fixture = library().await.with_broker().await;
    fixture.settings.interval = Duration::from_secs(1);
    let gap = fixture.settings.gap();
    let created = fixture.consumer("created").await;
    let outbox = fixture.open_mongo().await;
    let mut slack = Vec::new();
    for round in 1..=5 {
        let started = Instant::now();
        let pending = now_millis() + gap.as_millis() as i64;
        fixture
            .insert(with(row(doc! {}), doc! { "pending": pending }))
            .await;
        created.wait_for(round, TIMEOUT).await;
        let elapsed = started.elapsed();
        assert!(
            elapsed >= gap - Duration::from_millis(20),
            "recovered after {elapsed:?}, before the gap had passed"
        );
        slack.push(elapsed - gap);
    }
    println!("recovery delays beyond the gap: {slack:?}");
    // A late pump delays every round, whereas a busy machine delays only some.
    let shortest = *slack.iter().min().unwrap();
    assert!(shortest < fixture.settings.interval * 2, "{slack:?}");
    outbox.shutdown().await;
}

/// A row written while no sink is available is due immediately.
#[store_test(mongodb, sql)]
async fn rows_written_during_outage_do_not_wait_for_gap() {
    let (mut fixture, proxy, created) = proxied().await;
    fixture.settings.interval = SLOW_INTERVAL;
    proxy.disconnect();
    let outbox = fixture.open().await;
    commit(&outbox, 100).await;
    proxy.restore();
    created.wait_for(100, HALF_GAP).await;
    fixture.wait_published().await;
    outbox.shutdown().await;
    assert_eq!(created.count(), 100);
}

#[store_test(mongodb, sql)]
async fn pump_resends_rows_in_flight_on_lost_connection() {
    let (mut fixture, proxy, created) = proxied().await;
    fixture.settings.interval = Duration::from_secs(1);
    let outbox = fixture.open().await;
    commit(&outbox, 1).await;
    created.wait_for(1, TIMEOUT).await;
    proxy.blackhole();
    commit(&outbox, 100).await;
    proxy.disconnect();
    proxy.restore();
    created.wait_for(101, TIMEOUT).await;
    outbox.shutdown().await;
}

/// One failure makes the sink back off, which holds back the rows queued behind the failed one.
#[store_test(mongodb, sql)]
async fn pump_delivers_rows_held_back_by_handler_failure() {
    let mut fixture = library().await;
    fixture.settings.interval = Duration::from_secs(1);
    let (has_failed, handled) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
    let (failed, counts) = (has_failed.clone(), handled.clone());
    let handler = move |_| {
        let is_first = !failed.swap(true, Relaxed);
        let counts = counts.clone();
        async move {
            if is_first {
                sleep(Duration::from_millis(200)).await;
                return Err("not now".into());
            }
            counts.fetch_add(1, Relaxed);
            Ok(())
        }
    };
    let outbox = fixture
        .builder()
        .consume("bills", "*", handler)
        .open()
        .await
        .unwrap();
    commit(&outbox, 300).await;
    assert!(has_failed.load(Relaxed));
    eventually(TIMEOUT, "all other rows are handled", async || {
        handled.load(Relaxed) >= 299
    })
    .await;
    outbox.shutdown().await;
}

/// After shutdown the writer no longer sends its rows, so other instances need not wait for it.
#[store_test(mongodb, sql)]
async fn rows_written_after_shutdown_are_due_immediately() {
    let (mut fixture, sink) = (library().await, RecordingSink::accepting());
    fixture.settings.interval = SLOW_INTERVAL;
    let open = || fixture.builder().sink("well", &["*"], sink.clone()).open();
    let outbox = open().await.unwrap();
    outbox.shutdown().await;
    commit(&outbox, 3).await;
    let next = open().await.unwrap();
    sink.wait_for(3).await;
    next.shutdown().await;
}

/// One poll drains a backlog much larger than the batch size, without duplicates.
#[store_test(mongodb, sql)]
async fn backlog_drains_in_one_poll() {
    let mut fixture = library().await.with_broker().await.with_long_lease();
    fixture.settings.batch = Some(50);
    fixture.settings.interval = Duration::from_secs(60);
    let rows = 5_000;
    seed(&fixture, rows).await;
    let created = fixture.consumer("created").await;
    let outbox = fixture.open().await;
    // Ends before the second poll, but after the half interval for which a stalled broker defers
    // the queued rows.
    let limit = Duration::from_secs(55);
    created.wait_for(rows, limit).await;
    let published = tokio::time::timeout(Duration::from_secs(30), fixture.wait_published()).await;
    published.expect("the rows should be marked without waiting for a poll");
    outbox.run_once().await.unwrap();
    outbox.shutdown().await;
    assert_eq!(created.count(), rows);
    let filter = doc! { "publishedAt": { "$type": "date" } };
    let marked = fixture.store.count(&fixture.outbox, filter, "state = 3");
    assert_eq!(marked.await, rows as u64);
}
