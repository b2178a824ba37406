//! Sinks whose event patterns overlap or change between deployments.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::doc;
use test_support::{eventually, state};
use toa_outbox::{BatchError, Event, Message, Outbox, Outcome, Settings, Sink, SinkOptions};

use crate::library::fixture::{Fixture, TIMEOUT};

/// Records the numeric payload of each delivered message.
#[derive(Clone, Default)]
struct RecordingSink {
    is_down: Arc<AtomicBool>,
    rejects: Arc<AtomicBool>,
    received: Arc<Mutex<Vec<i32>>>,
}

impl RecordingSink {
    fn received(&self) -> Vec<i32> {
        let mut received = self.received.lock().unwrap().clone();
        received.sort();
        received
    }

    async fn open(&self, fixture: &Fixture, patterns: &[&str], options: SinkOptions) -> Outbox {
        let patterns = patterns.iter().map(|pattern| fixture.exchange(pattern));
        Outbox::builder(
            &fixture.database,
            fixture.component.clone(),
            fixture.settings.clone(),
        )
        .sink_with("hook", patterns, self.clone(), options)
        .open()
        .await
        .unwrap()
    }
}

impl Sink for RecordingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let outcome = |message: &Message| {
            if self.is_down.load(Relaxed) {
                let retry_after = Some(Duration::from_millis(100));
                let reason = "sink is down".into();
                return Outcome::Throttled {
                    reason,
                    retry_after,
                };
            }
            if self.rejects.load(Relaxed) {
                return Outcome::Reject("injected rejection".into());
            }
            let number = message.payload().expect("a number");
            self.received.lock().unwrap().push(number);
            Outcome::Delivered
        };
        Ok(batch.iter().map(outcome).collect())
    }
}

async fn place_order(outbox: &Outbox, number: i32) {
    let transaction =
        outbox.transaction(async move |tx| tx.emit(Event::named("placed", number)).await);
    transaction.await.unwrap();
}

/// Returns a fixture without a broker.
async fn fixture() -> Fixture {
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp = Vec::new();
    fixture
}

#[tokio::test]
async fn overlapping_patterns_deliver_once_to_ordered_sink() {
    let (fixture, sink) = (fixture().await, RecordingSink::default());
    let outbox = sink
        .open(&fixture, &["placed", "p*"], SinkOptions::commit_order())
        .await;
    place_order(&outbox, 1).await;
    fixture.drained().await;
    outbox.shutdown().await;
    assert_eq!(sink.received(), [1]);
}

#[tokio::test]
async fn replay_clears_dead_letter_of_overlapping_pattern() {
    let (fixture, sink) = (fixture().await, RecordingSink::default());
    sink.rejects.store(true, Relaxed);
    let outbox = sink
        .open(&fixture, &["placed", "p*"], SinkOptions::new())
        .await;
    place_order(&outbox, 1).await;
    eventually(TIMEOUT, "the row is dead-lettered", async || {
        state::has_dead(&fixture.rows()).await
    })
    .await;
    sink.rejects.store(false, Relaxed);
    let dead = state::dead(&fixture.rows()).await;
    assert_eq!(dead.len(), 2, "expected one dead letter per pattern");
    state::replay_one(&fixture.rows(), &dead[0]).await;
    eventually(TIMEOUT, "the row is completed", async || {
        fixture
            .count(doc! { "publishedAt": { "$exists": true } })
            .await
            == 1
    })
    .await;
    outbox.shutdown().await;
    assert_eq!(sink.received(), [1]);
}

/// The pattern changes while a row is delivered to the broker but still outstanding for the sink.
async fn assert_backlog_survives(old: &str, old_route: &str, new: &str) {
    let (fixture, sink) = (Fixture::shared().await, RecordingSink::default());
    sink.is_down.store(true, Relaxed);
    let outbox = sink.open(&fixture, &[old], SinkOptions::new()).await;
    place_order(&outbox, 1).await;
    eventually(TIMEOUT, "only the sink is outstanding", async || {
        state::count_outstanding(&fixture.rows(), &[old_route]).await == 1
    })
    .await;
    outbox.shutdown().await;
    sink.is_down.store(false, Relaxed);
    let outbox = sink.open(&fixture, &[new], SinkOptions::new()).await;
    place_order(&outbox, 2).await;
    fixture.drained().await;
    outbox.shutdown().await;
    assert_eq!(sink.received(), [1, 2]);
}

#[tokio::test]
async fn widened_pattern_receives_backlog() {
    assert_backlog_survives("placed", "hook/*:placed", "*").await;
}

#[tokio::test]
async fn narrowed_pattern_receives_backlog() {
    assert_backlog_survives("*", "hook/*", "placed").await;
}

#[tokio::test]
async fn dead_letter_replays_after_pattern_widens() {
    let (fixture, sink) = (fixture().await, RecordingSink::default());
    sink.rejects.store(true, Relaxed);
    let outbox = sink.open(&fixture, &["placed"], SinkOptions::new()).await;
    place_order(&outbox, 1).await;
    eventually(TIMEOUT, "the row is dead-lettered", async || {
        state::has_dead(&fixture.rows()).await
    })
    .await;
    outbox.shutdown().await;
    sink.rejects.store(false, Relaxed);
    state::replay_one(&fixture.rows(), &state::dead(&fixture.rows()).await[0]).await;
    let outbox = sink.open(&fixture, &["*"], SinkOptions::new()).await;
    fixture.drained().await;
    outbox.shutdown().await;
    assert_eq!(sink.received(), [1]);
}

/// Opens an outbox with a handler that records into `sink`, or is unavailable while it is down.
async fn consume(
    fixture: &Fixture,
    name: &str,
    pattern: &str,
    grace: Duration,
    sink: &RecordingSink,
) -> Outbox {
    let settings = Settings {
        consumer_grace: grace,
        ..fixture.settings.clone()
    };
    let sink = sink.clone();
    Outbox::builder(&fixture.database, fixture.component.clone(), settings)
        .consume(name, fixture.exchange(pattern), move |message| {
            let sink = sink.clone();
            async move {
                if sink.is_down.load(Relaxed) {
                    return Err(BatchError::unavailable("handler is down").into());
                }
                sink.received.lock().unwrap().push(message.payload()?);
                Ok(())
            }
        })
        .open()
        .await
        .unwrap()
}

/// The narrower pattern is orphaned for longer than the grace period while the handler is down.
#[tokio::test]
async fn expired_pattern_covered_by_another_is_not_dead_lettered() {
    let (fixture, sink) = (fixture().await, RecordingSink::default());
    let short_grace = Duration::from_secs(3);
    sink.is_down.store(true, Relaxed);
    let outbox = consume(&fixture, "billing", "*", short_grace, &sink).await;
    let narrow = consume(&fixture, "billing", "placed", short_grace, &sink).await;
    narrow.shutdown().await;
    place_order(&outbox, 1).await;
    eventually(TIMEOUT, "the narrower pattern expires", async || {
        state::count_outstanding(&fixture.rows(), &["billing/*"]).await == 1
    })
    .await;
    sink.is_down.store(false, Relaxed);
    fixture.drained().await;
    outbox.shutdown().await;
    assert_eq!(sink.received(), [1]);
    assert!(!state::has_dead(&fixture.rows()).await);
}

/// The row is routed only once it is due, when the handler is no longer registered.
#[tokio::test]
async fn expired_handler_leaves_dead_letter_on_scheduled_row() {
    let (fixture, sink) = (fixture().await, RecordingSink::default());
    let short_grace = Duration::from_secs(3);
    let billing = consume(&fixture, "billing", "placed", short_grace, &sink).await;
    let mail = consume(&fixture, "mail", "*", short_grace, &sink).await;
    let due = std::time::SystemTime::now() + Duration::from_secs(3600);
    let schedule = async move |tx: &mut toa_outbox::Transaction| {
        tx.emit(Event::named("placed", 1).not_before(due)).await?;
        tx.emit(Event::named("paid", 2).not_before(due)).await
    };
    mail.transaction(schedule).await.unwrap();
    billing.shutdown().await;
    eventually(TIMEOUT, "the handler expires", async || {
        state::has_dead(&fixture.rows()).await
    })
    .await;
    mail.shutdown().await;
    assert_eq!(state::dead(&fixture.rows()).await.len(), 1);
    assert!(sink.received().is_empty());
}

/// The other service has a shorter grace period, which must not apply to this service's handler.
#[tokio::test]
async fn other_service_does_not_expire_live_handler() {
    let (fixture, sink) = (fixture().await, RecordingSink::default());
    let (short_grace, long_grace) = (Duration::from_secs(3), Duration::from_secs(3600));
    sink.is_down.store(true, Relaxed);
    let billing = consume(&fixture, "billing", "placed", long_grace, &sink).await;
    let gone = consume(&fixture, "gone", "placed", short_grace, &sink).await;
    let web = consume(&fixture, "web", "paid", short_grace, &sink).await;
    place_order(&web, 1).await;
    // Stop it only now, so that its grace period cannot expire before the row is written.
    gone.shutdown().await;
    eventually(
        TIMEOUT,
        "the stopped handler's row is dead-lettered",
        async || state::has_dead(&fixture.rows()).await,
    )
    .await;
    sink.is_down.store(false, Relaxed);
    fixture.drained().await;
    billing.shutdown().await;
    web.shutdown().await;
    let dead = state::dead(&fixture.rows()).await;
    let dead: Vec<&str> = dead.iter().map(|dead| dead.route.as_str()).collect();
    assert_eq!(dead, ["gone/*:placed"]);
    assert_eq!(sink.received(), [1]);
}

/// A registration looks expired after a long MongoDB outage or a registry restore. Another instance
/// reads it before its owner renews it.
#[tokio::test]
async fn stale_registration_does_not_expire_live_handler() {
    let (mut fixture, sink) = (fixture().await, RecordingSink::default());
    let grace = Duration::from_secs(900);
    sink.is_down.store(true, Relaxed);
    fixture.settings.interval = Duration::from_secs(5);
    let billing = consume(&fixture, "billing", "placed", grace, &sink).await;
    fixture.settings.interval = Duration::from_millis(200);
    let web = consume(&fixture, "web", "paid", grace, &sink).await;
    place_order(&web, 1).await;
    for _ in 0..3 {
        state::backdate(&fixture.rows(), "billing").await;
        eventually(TIMEOUT, "the registration is renewed", async || {
            state::is_renewed(&fixture.rows(), "billing").await
        })
        .await;
    }
    sink.is_down.store(false, Relaxed);
    fixture.drained().await;
    billing.shutdown().await;
    web.shutdown().await;
    assert!(!state::has_dead(&fixture.rows()).await);
    assert_eq!(sink.received(), [1]);
}
