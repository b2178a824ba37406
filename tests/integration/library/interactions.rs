//! Interactions between several sinks, instances and services that share an outbox.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::{Document, doc};
use futures::future::{BoxFuture, join_all};
use test_support::{Proxy, eventually, servers};
use toa_outbox::{BatchError, Event, Message, Outbox, Outcome, ShutdownReport, Sink, SinkOptions};
use tokio::time::{Instant, sleep};

use crate::{
    library::{
        fixture::{DAY, Fixture, TIMEOUT},
        load::{commit, proxy_uri},
    },
    log::LogCapture,
};

/// Answers each batch with `respond`, and counts how often each row was sent.
#[derive(Clone)]
struct RecordingSink<F> {
    respond: F,
    counts: Arc<Mutex<BTreeMap<String, usize>>>,
}

impl<F> RecordingSink<F> {
    fn new(respond: F) -> Self {
        let counts = Arc::default();
        Self { respond, counts }
    }

    /// Returns the number of sends per row id.
    fn counts(&self) -> BTreeMap<String, usize> {
        self.counts.lock().unwrap().clone()
    }

    async fn wait_for(&self, rows: usize) {
        eventually(TIMEOUT, "the sink has received the rows", async || {
            self.counts().len() >= rows
        })
        .await;
    }
}

impl<F, A> Sink for RecordingSink<F>
where
    F: Fn() -> A + Send + Sync + 'static,
    A: Future<Output = Outcome> + Send,
{
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        for message in batch {
            let mut counts = self.counts.lock().unwrap();
            *counts.entry(message.row_id().to_owned()).or_default() += 1;
        }
        Ok(vec![(self.respond)().await; batch.len()])
    }
}

/// Returns a sink that accepts everything, but delays its first `batches` batches by `delay`.
fn slow_sink(
    batches: usize,
    delay: Duration,
) -> RecordingSink<impl Fn() -> OutcomeFuture + Clone + Send + Sync> {
    let remaining = Arc::new(AtomicUsize::new(batches));
    RecordingSink::new(move || -> OutcomeFuture {
        let is_slow =
            remaining.fetch_update(Relaxed, Relaxed, |remaining| remaining.checked_sub(1));
        Box::pin(async move {
            if is_slow.is_ok() {
                sleep(delay).await;
            }
            Outcome::Delivered
        })
    })
}

type OutcomeFuture = BoxFuture<'static, Outcome>;

/// Rows are resent to the broker after a disconnect while they are still in flight to a slow sink.
#[tokio::test]
async fn disconnect_beside_busy_sink_loses_no_completions() {
    let mut fixture = Fixture::shared().await;
    let proxy = Proxy::start(servers().await.rabbit.port()).await;
    fixture.settings.amqp = vec![proxy_uri(&proxy)];
    let busy = slow_sink(usize::MAX, Duration::from_millis(300));
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let options = SinkOptions::new();
    let builder = builder.sink_with("busy", ["*"], busy.clone(), options);
    let outbox = builder.open().await.unwrap();
    for _ in 0..30 {
        let disconnect = async {
            // Delay the traffic, so that the disconnect interrupts messages in flight.
            proxy.delay(Duration::from_millis(5));
            sleep(Duration::from_millis(30)).await;
            proxy.disconnect();
            proxy.restore();
        };
        tokio::join!(commit(&outbox, 40, |_| doc! {}), disconnect);
    }
    fixture.drained().await;
    assert_eq!(outbox.shutdown().await, ShutdownReport::default());
}

async fn open_without_sinks(fixture: &Fixture) -> Outbox {
    let mut settings = fixture.settings.clone();
    settings.amqp.clear();
    let env_var = format!("TOA_EVENTS_{}_POTS", fixture.namespace()).to_uppercase();
    settings.events.insert(env_var, Vec::new());
    let outbox = Outbox::open(&fixture.database, fixture.component.clone(), settings);
    outbox.await.unwrap()
}

#[tokio::test]
async fn open_transaction_writes_its_events_for_a_new_sink() {
    let mut fixture = Fixture::shared().await;
    // The transaction spans a whole startup.
    fixture.settings.transaction_timeout = TIMEOUT;
    let outbox = open_without_sinks(&fixture).await;
    let created = fixture.consume("created").await;
    let mut relay = None;
    let body = async |tx: &mut toa_outbox::Transaction| {
        tx.emit(Event::created(doc! { "_id": 1 })).await?;
        relay = Some(fixture.open().await);
        Ok::<_, toa_outbox::Error>(())
    };
    outbox.transaction(body).await.unwrap();
    assert_eq!(fixture.count(doc! {}).await, 1);
    created.wait_for(1, TIMEOUT).await;
    drop(relay);
}

#[tokio::test]
async fn writer_may_start_before_consumer() {
    let fixture = Fixture::shared().await;
    let outbox = open_without_sinks(&fixture).await;
    commit(&outbox, 1, |_| doc! {}).await;
    assert_eq!(
        fixture.count(doc! {}).await,
        0,
        "no row is written without a sink"
    );
    let created = fixture.consume("created").await;
    let relay = fixture.open().await;
    // The sink is active once `open` has returned, so the writer omits none of these rows.
    commit(&outbox, 20, |_| doc! {}).await;
    assert_eq!(fixture.count(doc! {}).await, 20);
    fixture.drained().await;
    created.wait_for(20, TIMEOUT).await;
    outbox.shutdown().await;
    relay.shutdown().await;
}

/// Rows are delivered to the broker but outstanding for a paused sink. The new lane owner must not
/// send them to the broker again.
#[tokio::test]
async fn joining_during_sink_pause_causes_no_duplicates() {
    let mut fixture = Fixture::shared().await.with_long_lease();
    fixture.settings.interval = Duration::from_secs(2);
    let created = fixture.consume("created").await;
    let open = async || {
        let paused = RecordingSink::new(async || Outcome::Pause {
            reason: "closed".into(),
            circuit: None,
            retry_after: None,
        });
        let builder = Outbox::builder(
            &fixture.database,
            fixture.component.clone(),
            fixture.settings.clone(),
        );
        builder.sink("paused", ["*"], paused).open().await.unwrap()
    };
    let outbox = open().await;
    commit(&outbox, 10, |_| doc! {}).await;
    created.wait_for(10, TIMEOUT).await;
    let started = Instant::now();
    let write = async {
        let mut written = 10;
        while started.elapsed() < Duration::from_secs(10) {
            commit(&outbox, 10, |_| doc! {}).await;
            written += 10;
        }
        written
    };
    let join = async {
        sleep(Duration::from_secs(1)).await;
        open().await
    };
    let (written, other) = tokio::join!(write, join);
    created.wait_for(written, TIMEOUT).await;
    // Poll once more to expose any duplicates.
    other.run_once().await.unwrap();
    outbox.run_once().await.unwrap();
    join_all([outbox.shutdown(), other.shutdown()]).await;
    assert_eq!(created.count(), written);
}

#[tokio::test]
async fn paused_writer_sink_does_not_block_other_services() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp.clear();
    let other = slow_sink(0, Duration::ZERO);
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let reader = builder.sink("other", ["*"], other.clone());
    let reader = reader.open().await.unwrap();
    // With this interval, a row reserved for its writer is not due for a minute.
    fixture.settings.interval = Duration::from_secs(20);
    let paused = RecordingSink::new(async || Outcome::Pause {
        reason: "closed".into(),
        circuit: None,
        retry_after: None,
    });
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let builder = builder.sink("paused", ["*"], paused.clone());
    // This sink is available, but its pattern matches none of the events.
    let builder = builder.sink(
        "open",
        [fixture.exchange("placed")],
        slow_sink(0, Duration::ZERO),
    );
    let writer = builder.open().await.unwrap();
    commit(&writer, 1, |_| doc! {}).await;
    paused.wait_for(1).await;
    commit(&writer, 20, |_| doc! {}).await;
    other.wait_for(20).await;
    join_all([reader.shutdown(), writer.shutdown()]).await;
}

/// The first sends fail before the writer owns any lanes.
#[tokio::test]
async fn failed_first_sends_are_retried_once_writer_owns_lanes() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp.clear();
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let reader = builder.sink("other", ["*"], slow_sink(0, Duration::ZERO));
    let reader = reader.open().await.unwrap();
    fixture.settings.heartbeat = Duration::from_secs(1);
    let has_failed = Arc::new(AtomicBool::new(false));
    let fails_once = RecordingSink::new(move || {
        let is_first = !has_failed.swap(true, Relaxed);
        async move {
            if is_first {
                Outcome::Retry("not now".into())
            } else {
                Outcome::Delivered
            }
        }
    });
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let writer = builder.sink("fails-once", ["*"], fails_once.clone());
    let writer = writer.open().await.unwrap();
    commit(&writer, 1, |_| doc! {}).await;
    fails_once.wait_for(1).await;
    commit(&writer, 3, |_| doc! {}).await;
    fails_once.wait_for(4).await;
    join_all([reader.shutdown(), writer.shutdown()]).await;
}

/// The writer picks a lane that it owns, so no other pump finds the row when it becomes due.
#[tokio::test]
async fn call_that_outlasts_gap_is_not_repeated_in_steady_state() {
    let mut fixture = Fixture::shared().await.with_long_lease();
    fixture.settings.interval = Duration::from_secs(2);
    let handler = slow_sink(1, Duration::from_secs(14));
    let open = async || {
        let (component, settings) = (fixture.component.clone(), fixture.settings.clone());
        let builder = Outbox::builder(&fixture.database, component, settings);
        builder.sink("slow", ["*"], handler.clone()).open().await
    };
    let (first, second) = (open().await.unwrap(), open().await.unwrap());
    // Each poll waits for an assignment.
    second.run_once().await.unwrap();
    first.run_once().await.unwrap();
    commit(&first, 1, |_| doc! {}).await;
    fixture.drained().await;
    assert_eq!(Vec::from_iter(handler.counts().into_values()), [1]);
    join_all([first.shutdown(), second.shutdown()]).await;
}

/// The first call never returns or times out, so the rebalance must abort it.
#[tokio::test]
async fn rebalance_repeats_only_the_in_flight_call() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.interval = Duration::from_secs(1);
    fixture.settings.sink_timeout = DAY;
    let (busy, idle) = (slow_sink(1, DAY), slow_sink(0, Duration::ZERO));
    let open = async |handler: &RecordingSink<_>| {
        let builder = Outbox::builder(
            &fixture.database,
            fixture.component.clone(),
            fixture.settings.clone(),
        );
        builder.sink("slow", ["*"], handler.clone()).open().await
    };
    let first = open(&busy).await.unwrap();
    fixture.seed(1, |_, _| {}).await;
    busy.wait_for(1).await;
    let in_flight = busy.counts().into_keys().next().unwrap();
    let second = open(&idle).await.unwrap();
    fixture.seed(256, |_, _| {}).await;
    idle.wait_for(50).await;
    fixture.drained().await;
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
#[tokio::test]
async fn service_without_sinks_writes_for_other_services() {
    let mut fixture = Fixture::shared().await;
    let env_var = format!("TOA_EVENTS_{}_POTS", fixture.namespace().to_uppercase());
    fixture.settings.events = [(env_var, Vec::new())].into();
    let billing = slow_sink(0, Duration::ZERO);
    let worker = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let worker = worker.sink("billing", ["*"], billing.clone());
    let worker = worker.open().await.unwrap();
    // A row reserved for its writer would be due in a minute, after `wait_for` has timed out.
    fixture.settings.interval = Duration::from_secs(20);
    let web = fixture.open().await;
    web.create(Document::new(), doc! {}).await.unwrap();
    billing.wait_for(1).await;
    fixture.drained().await;
    join_all([web.shutdown(), worker.shutdown()]).await;
}

#[tokio::test]
async fn service_without_sinks_logs_that_it_omits_rows() {
    let log = LogCapture::start();
    let mut fixture = Fixture::shared().await;
    let env_var = format!("TOA_EVENTS_{}_POTS", fixture.namespace().to_uppercase());
    fixture.settings.events = [(env_var, Vec::new())].into();
    let outbox = fixture.open().await;
    let lines = log.crate_lines(&format!("{}.pots", fixture.namespace()));
    let is_notice = |line: &String| line.contains("no sink") && line.contains("no rows");
    assert!(lines.iter().any(is_notice), "{lines:?}");
    outbox.shutdown().await;
}
