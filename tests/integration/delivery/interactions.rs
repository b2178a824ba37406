//! Interactions between several sinks, instances and services that share an outbox.

use std::time::Duration;

use bson::doc;
use futures::future::join_all;
use test_support::{
    TIMEOUT,
    features::{delivery::seed, timeouts::DAY},
    store_test,
};
use toa_outbox::{Event, Outcome, ShutdownReport};
use tokio::time::{Instant, sleep};

use super::{RecordingSink, SLOW_INTERVAL, commit, library, pump::proxied};
use crate::common::{Library, LogCapture, Service};

async fn open(fixture: &Library, name: &str, sink: &RecordingSink) -> Service {
    let builder = fixture.builder().sink(name, &["*"], sink.clone());
    builder.open().await.unwrap()
}

fn paused_sink() -> RecordingSink {
    RecordingSink::new(Outcome::pause("closed", None, None))
}

/// Rows are resent to the broker after a disconnect while they are still in flight to a slow sink.
#[store_test(mongodb, sqlite)]
async fn disconnect_beside_busy_sink_loses_no_completions() {
    let (fixture, proxy, _) = proxied().await;
    let mut busy = RecordingSink::accepting();
    busy.delay = Duration::from_millis(300);
    let outbox = open(&fixture, "busy", &busy).await;
    for _ in 0..30 {
        let disconnect = async {
            // Delay the traffic, so that the disconnect interrupts messages in flight.
            proxy.delay(Duration::from_millis(5));
            sleep(Duration::from_millis(30)).await;
            proxy.disconnect();
            proxy.restore();
        };
        tokio::join!(commit(&outbox, 40), disconnect);
    }
    fixture.wait_published().await;
    assert_eq!(outbox.shutdown().await, ShutdownReport::default());
}

#[store_test(mongodb)]
async fn open_transaction_writes_its_events_for_a_new_sink() {
    let mut fixture = library().await.with_broker().await;
    // The transaction spans a whole startup.
    fixture.settings.transaction_timeout = TIMEOUT;
    let outbox = fixture.without_sinks().open_mongo().await;
    let created = fixture.consumer("created").await;
    let mut relay = None;
    let body = async |tx: &mut toa_outbox::Transaction| {
        tx.emit(Event::created(doc! { "_id": 1 })).await?;
        relay = Some(fixture.open_mongo().await);
        Ok::<_, toa_outbox::Error>(())
    };
    outbox.transaction(body).await.unwrap();
    assert_eq!(fixture.rows().await.len(), 1);
    created.wait_for(1, TIMEOUT).await;
    drop(relay);
}

/// Only on MongoDB does a writer omit the rows that no sink would get.
#[store_test(mongodb)]
async fn writer_may_start_before_consumer() {
    let fixture = library().await.with_broker().await;
    let outbox = fixture.without_sinks().open().await;
    commit(&outbox, 1).await;
    assert_eq!(
        fixture.rows().await.len(),
        0,
        "no row is written without a sink"
    );
    let created = fixture.consumer("created").await;
    let relay = fixture.open().await;
    // The sink is active once `open` has returned, so the writer omits none of these rows.
    commit(&outbox, 20).await;
    assert_eq!(fixture.rows().await.len(), 20);
    fixture.wait_published().await;
    created.wait_for(20, TIMEOUT).await;
    outbox.shutdown().await;
    relay.shutdown().await;
}

/// Rows are delivered to the broker but outstanding for a paused sink. The new lane owner must not
/// send them to the broker again.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn joining_during_sink_pause_causes_no_duplicates() {
    let mut fixture = library().await.with_broker().await.with_long_lease();
    fixture.settings.interval = Duration::from_secs(2);
    let created = fixture.consumer("created").await;
    let outbox = open(&fixture, "paused", &paused_sink()).await;
    commit(&outbox, 10).await;
    created.wait_for(10, TIMEOUT).await;
    let started = Instant::now();
    let write = async {
        let mut written = 10;
        while started.elapsed() < Duration::from_secs(10) {
            commit(&outbox, 10).await;
            written += 10;
        }
        written
    };
    let join = async {
        sleep(Duration::from_secs(1)).await;
        open(&fixture, "paused", &paused_sink()).await
    };
    let (written, other) = tokio::join!(write, join);
    created.wait_for(written, TIMEOUT).await;
    // Poll once more to expose any duplicates.
    other.run_once().await.unwrap();
    outbox.run_once().await.unwrap();
    join_all([outbox.shutdown(), other.shutdown()]).await;
    assert_eq!(created.count(), written);
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn paused_writer_sink_does_not_block_other_services() {
    let mut fixture = library().await;
    let (other, paused) = (RecordingSink::accepting(), paused_sink());
    let reader = open(&fixture, "other", &other).await;
    fixture.settings.interval = SLOW_INTERVAL;
    let builder = fixture.builder().sink("paused", &["*"], paused.clone());
    // This sink is available, but its pattern matches none of the events.
    let placed = fixture.exchange("placed");
    let builder = builder.sink("open", &[&placed], RecordingSink::accepting());
    let writer = builder.open().await.unwrap();
    commit(&writer, 1).await;
    paused.wait_for(1).await;
    commit(&writer, 20).await;
    other.wait_for(20).await;
    join_all([reader.shutdown(), writer.shutdown()]).await;
}

/// The first sends fail before the writer owns any lanes.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn failed_first_sends_are_retried_once_writer_owns_lanes() {
    let mut fixture = library().await;
    let reader = open(&fixture, "other", &RecordingSink::accepting()).await;
    fixture.settings.heartbeat = Duration::from_secs(1);
    let fails_once = RecordingSink::with_first(Duration::ZERO, Outcome::Retry("not now".into()));
    let writer = open(&fixture, "fails-once", &fails_once).await;
    commit(&writer, 1).await;
    fails_once.wait_for(1).await;
    commit(&writer, 3).await;
    fails_once.wait_for(4).await;
    join_all([reader.shutdown(), writer.shutdown()]).await;
}

/// The writer picks a lane that it owns, so no other pump finds the row when it becomes due.
#[store_test(mongodb)]
async fn call_that_outlasts_gap_is_not_repeated_in_steady_state() {
    let mut fixture = library().await.with_broker().await.with_long_lease();
    fixture.settings.interval = Duration::from_secs(2);
    let handler = RecordingSink::with_first(Duration::from_secs(14), Outcome::Delivered);
    let first = open(&fixture, "slow", &handler).await;
    let second = open(&fixture, "slow", &handler).await;
    // Each poll waits for an assignment.
    second.run_once().await.unwrap();
    first.run_once().await.unwrap();
    commit(&first, 1).await;
    fixture.wait_published().await;
    assert_eq!(Vec::from_iter(handler.counts().into_values()), [1]);
    join_all([first.shutdown(), second.shutdown()]).await;
}

/// The first call never returns or times out, so the rebalance must abort it.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn rebalance_repeats_only_the_in_flight_call() {
    let mut fixture = library().await;
    fixture.settings.interval = Duration::from_secs(1);
    fixture.settings.sink_timeout = DAY;
    let busy = RecordingSink::with_first(DAY, Outcome::Delivered);
    let idle = RecordingSink::accepting();
    let first = open(&fixture, "slow", &busy).await;
    seed(&fixture, 1).await;
    busy.wait_for(1).await;
    let in_flight = busy.counts().into_keys().next().unwrap();
    let second = open(&fixture, "slow", &idle).await;
    seed(&fixture, 256).await;
    idle.wait_for(50).await;
    fixture.wait_published().await;
    let (mut totals, idle_counts) = (busy.counts(), idle.counts());
    for (row, count) in idle_counts {
        *totals.entry(row).or_default() += count;
    }
    assert_eq!(totals.remove(&in_flight), Some(2));
    assert_eq!(totals.len(), 256);
    assert!(totals.values().all(|count| *count == 1), "{totals:?}");
    join_all([first.shutdown(), second.shutdown()]).await;
}

/// The writing service has no sinks. Only another service has a handler for its events.
#[store_test(mongodb, sql)]
async fn service_without_sinks_writes_for_other_services() {
    let mut fixture = library().await;
    let billing = RecordingSink::accepting();
    let worker = open(&fixture, "billing", &billing).await;
    // A row reserved for its writer would be due only after `wait_for` has timed out.
    fixture.settings.interval = SLOW_INTERVAL;
    let web = fixture.without_sinks().open().await;
    commit(&web, 1).await;
    billing.wait_for(1).await;
    fixture.wait_published().await;
    join_all([web.shutdown(), worker.shutdown()]).await;
}

#[store_test(mongodb)]
async fn service_without_sinks_logs_that_it_omits_rows() {
    let log = LogCapture::start();
    let fixture = Library::new().await;
    let outbox = fixture.without_sinks().open().await;
    let lines = log.crate_lines(&fixture.component());
    let is_notice = |line: &String| line.contains("no sink") && line.contains("no rows");
    assert!(lines.iter().any(is_notice), "{lines:?}");
    outbox.shutdown().await;
}
