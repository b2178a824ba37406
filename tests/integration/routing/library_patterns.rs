//! Library sinks and handlers whose event patterns overlap, change or have no instance.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use test_support::{
    TIMEOUT, eventually,
    features::timeouts::DAY,
    state::{self, FailedDelivery},
    store_test,
};
use toa_outbox::{BatchError, Event, Message, Outcome, Sink, SinkOptions};

use crate::common::{AnyBuilder, Collector, Library, Service};

const SHORT_GRACE: Duration = Duration::from_secs(3);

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

    fn builder(&self, library: &Library, patterns: &[&str], options: SinkOptions) -> AnyBuilder {
        let patterns = Vec::from_iter(patterns.iter().map(|pattern| library.exchange(pattern)));
        let patterns = Vec::from_iter(patterns.iter().map(String::as_str));
        library
            .builder()
            .sink_with("hook", &patterns, self.clone(), options)
    }

    async fn open(&self, library: &Library, patterns: &[&str], options: SinkOptions) -> Service {
        let builder = self.builder(library, patterns, options);
        builder.open().await.unwrap()
    }

    /// Opens an outbox with a handler that records, or is unavailable while this sink is down.
    async fn consume(
        &self,
        library: &Library,
        name: &str,
        pattern: &str,
        grace: Duration,
    ) -> Service {
        let (mut library, sink) = (library.clone(), self.clone());
        library.settings.consumer_grace = Some(grace);
        let handler = move |message: Message| {
            let sink = sink.clone();
            async move {
                if sink.is_down.load(Relaxed) {
                    return Err(BatchError::unavailable("handler is down").into());
                }
                sink.received.lock().unwrap().push(message.payload()?);
                Ok(())
            }
        };
        let builder = library
            .builder()
            .consume(name, &library.exchange(pattern), handler);
        builder.open().await.unwrap()
    }
}

impl Sink for RecordingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let outcome = |message: &Message| {
            if self.is_down.load(Relaxed) {
                let retry_after = Some(Duration::from_millis(100));
                return Outcome::throttled("sink is down", retry_after);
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

async fn setup() -> (Library, RecordingSink) {
    (Library::new().await, RecordingSink::default())
}

async fn place_order(outbox: &Service, number: i32) {
    let event = Event::named("placed", number);
    outbox.commit(vec![event]).await.unwrap();
}

/// Returns the dead letters as soon as there is one.
async fn first_dead(library: &Library) -> Vec<FailedDelivery> {
    eventually(TIMEOUT, "a row is dead-lettered", async || {
        Some(library.dead().await).filter(|dead| !dead.is_empty())
    })
    .await
}

#[store_test(mongodb, sql)]
async fn overlapping_patterns_deliver_once_to_ordered_sink() {
    let (library, sink) = setup().await;
    let outbox = sink
        .open(&library, &["placed", "p*"], SinkOptions::commit_order())
        .await;
    place_order(&outbox, 1).await;
    library.wait_published().await;
    outbox.shutdown().await;
    assert_eq!(sink.received(), [1]);
}

#[store_test(mongodb, sql)]
async fn replay_clears_dead_letter_of_overlapping_pattern() {
    let (library, sink) = setup().await;
    sink.rejects.store(true, Relaxed);
    let outbox = sink
        .open(&library, &["placed", "p*"], SinkOptions::new())
        .await;
    place_order(&outbox, 1).await;
    let dead = first_dead(&library).await;
    sink.rejects.store(false, Relaxed);
    assert_eq!(dead.len(), 2, "expected one dead letter per pattern");
    library.replay(&dead[0].row, &dead[0].route).await;
    eventually(TIMEOUT, "the row is completed", async || {
        state::published_at(&library.row(&dead[0].row).await).is_some()
    })
    .await;
    outbox.shutdown().await;
    assert_eq!(sink.received(), [1]);
}

/// The pattern changes while a row is delivered to another sink but outstanding for this one.
async fn assert_backlog_survives(old: &str, old_route: &str, new: &str) {
    let (library, sink) = setup().await;
    sink.is_down.store(true, Relaxed);
    let open = async |pattern| {
        let builder = sink.builder(&library, &[pattern], SinkOptions::new());
        let builder = builder.sink("other", &["*"], Collector::default());
        builder.open().await.unwrap()
    };
    let outbox = open(old).await;
    place_order(&outbox, 1).await;
    library.wait_outstanding(1, &[old_route]).await;
    outbox.shutdown().await;
    sink.is_down.store(false, Relaxed);
    let outbox = open(new).await;
    place_order(&outbox, 2).await;
    library.wait_published().await;
    outbox.shutdown().await;
    assert_eq!(sink.received(), [1, 2]);
}

#[store_test(mongodb, sql)]
async fn widened_pattern_receives_backlog() {
    assert_backlog_survives("placed", "hook/*:placed", "*").await;
}

#[store_test(mongodb, sql)]
async fn narrowed_pattern_receives_backlog() {
    assert_backlog_survives("*", "hook/*", "placed").await;
}

#[store_test(mongodb, sql)]
async fn dead_letter_replays_after_pattern_widens() {
    let (library, sink) = setup().await;
    sink.rejects.store(true, Relaxed);
    let outbox = sink.open(&library, &["placed"], SinkOptions::new()).await;
    place_order(&outbox, 1).await;
    let dead = first_dead(&library).await.remove(0);
    outbox.shutdown().await;
    sink.rejects.store(false, Relaxed);
    library.replay(&dead.row, &dead.route).await;
    let outbox = sink.open(&library, &["*"], SinkOptions::new()).await;
    library.wait_published().await;
    outbox.shutdown().await;
    assert_eq!(sink.received(), [1]);
}

/// The abandonment of `retired` shows that the grace period has passed.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn failing_handler_with_an_orphaned_pattern_is_not_abandoned() {
    let (library, sink) = setup().await;
    sink.is_down.store(true, Relaxed);
    let outbox = sink.consume(&library, "billing", "*", SHORT_GRACE).await;
    let other = RecordingSink::default();
    let mail = other.consume(&library, "mail", "*", SHORT_GRACE).await;
    place_order(&outbox, 1).await;

    for (name, pattern) in [("billing", "placed"), ("retired", "paid")] {
        let service = sink.consume(&library, name, pattern, SHORT_GRACE).await;
        service.shutdown().await;
    }
    eventually(TIMEOUT, "the grace period has passed", async || {
        library.sink_status("retired").await["isAbandoned"] == true
    })
    .await;
    assert_eq!(library.sink_status("billing").await["isAbandoned"], false);

    sink.is_down.store(false, Relaxed);
    library.wait_published().await;
    outbox.shutdown().await;
    mail.shutdown().await;
    assert_eq!(sink.received(), [1]);
    assert!(library.dead().await.is_empty());
}

/// A row is routed only once it is due, so it is no part of the handler's backlog.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn abandoned_handler_skips_scheduled_row_once_due() {
    let (library, sink) = setup().await;
    let billing = sink
        .consume(&library, "billing", "placed", SHORT_GRACE)
        .await;
    let mail = sink.consume(&library, "mail", "*", SHORT_GRACE).await;
    let schedule = async |delay| {
        let due = SystemTime::now() + delay;
        let events = [Event::named("placed", 1), Event::named("paid", 2)];
        let events = events.map(|event| event.not_before(due));
        mail.commit(events.into()).await.unwrap();
    };
    schedule(DAY).await;
    billing.shutdown().await;
    eventually(TIMEOUT, "the handler is abandoned", async || {
        library.sink_status("billing").await["isAbandoned"] == true
    })
    .await;

    schedule(Duration::from_secs(2)).await;
    library.wait_unpublished(2).await;
    let abandoned = "--sink billing --state skipped --reason abandoned";
    assert_eq!(library.list(abandoned).await.len(), 1);
    assert!(library.dead().await.is_empty());
    mail.shutdown().await;
    assert_eq!(sink.received(), [1, 2]);
}

/// The other service has a shorter grace period, which must not apply to this service's handler.
/// Nor must the age of its registration, as after a long database outage or a registry restore.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn other_service_does_not_abandon_live_handler() {
    let (library, sink) = setup().await;
    let long_grace = Duration::from_secs(3600);
    sink.is_down.store(true, Relaxed);
    let billing = sink
        .consume(&library, "billing", "placed", long_grace)
        .await;
    library.backdate_registration("billing", 30 * DAY).await;
    let gone = sink.consume(&library, "gone", "placed", SHORT_GRACE).await;
    let web = sink.consume(&library, "web", "paid", SHORT_GRACE).await;
    place_order(&web, 1).await;
    // Stop it only now, so that its grace period cannot expire before the row is written.
    gone.shutdown().await;
    first_dead(&library).await;
    sink.is_down.store(false, Relaxed);
    library.wait_published().await;
    billing.shutdown().await;
    web.shutdown().await;
    let dead = library.dead().await;
    let dead: Vec<&str> = dead.iter().map(|dead| dead.route.as_str()).collect();
    assert_eq!(dead, ["gone/*:placed"]);
    assert_eq!(sink.received(), [1]);
}
