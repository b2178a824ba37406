//! One librdkafka producer, and the thread that polls and replaces it.
//!
//! Nothing may stay in the producer once its batch has ended, or it could arrive after later
//! messages. So a batch waits for every delivery report, and if it cannot, it closes the producer.
//!
//! A timeout or an outage keeps the producer. It then bumps its epoch, which makes the broker
//! refuse a request that was delayed in the network.
//!
//! Idempotence does not keep later requests from overtaking one that the broker refuses. Runs
//! therefore use a second, *gapless* producer, which fails for good when a record is refused.
//!
//! The two learn of added partitions at different times. Both use the lower count until then, or a
//! key would alternate between two partitions.

use std::{
    collections::HashSet,
    error::Error as StdError,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use rdkafka::{
    ClientContext, Message as _,
    client::OAuthToken,
    config::RDKafkaLogLevel,
    error::{KafkaError, RDKafkaErrorCode as Code},
    message::DeliveryResult,
    producer::{BaseProducer, BaseRecord, Producer as _, ProducerContext, PurgeConfig},
};
use toa_outbox_core::{error::Result, util::lock::lock};
use tokio::{
    sync::{oneshot, watch},
    time::timeout_at,
};

use super::{
    invalid_setting,
    monitor::Monitor,
    properties::{Properties, create, is_gapless, to_gapless},
    record::Record,
    report::Report,
    round::{RoundLimits, TopicLocks},
    settings::KafkaConfig,
    stalls::{Cause, Progress},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The least time between two reloads, and between two producers.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// The least time between two gapless producers, of which a topic may refuse every request.
const GAPLESS_INTERVAL: Duration = Duration::from_secs(5);

/// librdkafka asks for each missing topic once a second, until the producer is replaced.
const MAX_MISSING_TOPICS: usize = 1000;

/// The lifetime that librdkafka is told, so that it soon asks for the latest token again. The
/// broker decides from the token itself when a connection must authenticate again.
const TOKEN_LEASE: Duration = Duration::from_secs(1);

pub(super) struct Producer {
    pub(super) client: BaseProducer<Context>,
    properties: Properties,
    /// The gapless producer, which the first run starts.
    gapless: Mutex<Option<Arc<Producer>>>,
    /// The last attempt to start one. Locked during an attempt.
    gapless_started_at: Mutex<Option<Instant>>,
    /// Locked while records are enqueued, so that a purge takes all of them or none.
    is_closed: Mutex<bool>,
    /// Limits the rounds of all batches in commit order.
    pub(super) limits: Mutex<RoundLimits>,
    /// Whether it sends in commit order, in which nothing may pass a stalled partition.
    pub(super) is_ordered: AtomicBool,
    pub(super) topic_locks: TopicLocks,
    pub(super) missing_topics: Mutex<HashSet<String>>,
}

pub(super) struct Context {
    monitor: Arc<Monitor>,
    /// A producer that has been replaced says nothing about the sink's health.
    is_replaced: AtomicBool,
    progress: Mutex<Progress>,
}

impl ClientContext for Context {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(&self, _: Option<&str>) -> Result<OAuthToken, Box<dyn StdError>> {
        let token = self.monitor.token()?;
        let expires_at = SystemTime::now().duration_since(UNIX_EPOCH)? + TOKEN_LEASE;

        Ok(OAuthToken {
            token,
            // It is not sent.
            principal_name: "toa-outbox".into(),
            lifetime_ms: expires_at.as_millis().try_into()?,
        })
    }

    fn log(&self, level: RDKafkaLogLevel, facility: &str, line: &str) {
        self.monitor.on_log(level, facility, line);
    }

    fn stats_raw(&self, json: &[u8]) {
        let Ok(sample) = serde_json::from_slice(json) else {
            return;
        };

        let progress = &mut lock(&self.progress);
        self.monitor.track_progress(&sample, progress);
        if !self.is_replaced.load(Ordering::Relaxed) {
            self.monitor.track_cluster(&sample);
        }
    }

    /// Does nothing, because librdkafka also logs its errors.
    fn error(&self, _: KafkaError, _: &str) {}
}

impl ProducerContext for Context {
    type DeliveryOpaque = Box<oneshot::Sender<Report>>;

    fn delivery(&self, result: &DeliveryResult<'_>, report: Self::DeliveryOpaque) {
        let (Ok(record) | Err((_, record))) = result;
        lock(&self.progress).on_report(record.topic(), record.partition());

        // The receiver is gone if the batch was abandoned.
        let _ = report.send(match result {
            Ok(_) if record.offset() >= 0 => {
                lock(&self.monitor.stalls).on_acknowledgement(record.topic(), record.partition());
                Ok(())
            }
            // librdkafka infers success from that of a later request. That is wrong if the broker
            // did not know the producer yet, because it then accepts any sequence number.
            Ok(_) => Err(Code::Inconsistent),
            Err((error, _)) => Err(code(error)),
        });
    }
}

impl Producer {
    fn new(properties: Properties, monitor: &Arc<Monitor>) -> Result<Arc<Self>> {
        let context = Context {
            monitor: monitor.clone(),
            is_replaced: AtomicBool::new(false),
            progress: Mutex::default(),
        };

        Ok(Arc::new(Self {
            client: create(&properties, context)?,
            properties,
            gapless: Mutex::default(),
            gapless_started_at: Mutex::default(),
            is_closed: Mutex::new(false),
            limits: Mutex::default(),
            is_ordered: AtomicBool::new(false),
            topic_locks: TopicLocks::default(),
            missing_topics: Mutex::default(),
        }))
    }

    /// Returns a usable gapless producer with the same credentials, unless the last one failed
    /// at or soon after its start.
    pub(super) async fn gapless(self: &Arc<Self>) -> Option<Arc<Self>> {
        if let Some(producer) = self.running_gapless() {
            return Some(producer);
        }

        let this = self.clone();
        let task = tokio::task::spawn_blocking(move || this.start_gapless());
        task.await.ok()?
    }

    /// Starts a gapless producer, unless one is running or the last attempt was recent. Blocks.
    fn start_gapless(&self) -> Option<Arc<Self>> {
        let mut started_at = lock(&self.gapless_started_at);
        let is_due = started_at.is_none_or(|at| at.elapsed() >= GAPLESS_INTERVAL);

        if is_due && self.running_gapless().is_none() {
            let monitor = &self.client.context().monitor;
            let started = Self::new(to_gapless(&self.properties), monitor).and_then(|producer| {
                let polled = producer.clone();
                spawn(move || polled.drain())?;
                Ok(producer)
            });

            monitor.on_gapless_start(started.as_ref().err());
            *lock(&self.gapless) = started.ok();
            *started_at = Some(Instant::now());
        }
        self.running_gapless()
    }

    fn running_gapless(&self) -> Option<Arc<Self>> {
        let gapless = lock(&self.gapless).clone();
        gapless.filter(|producer| producer.is_usable())
    }

    /// Returns the number of partitions of `topic` that this producer and the gapless one both
    /// know, or `None` if librdkafka's choice cannot differ between them.
    pub(super) fn shared_partition_count(&self, topic: &str) -> Option<u32> {
        let gapless = self.running_gapless()?;
        let counts = [self, &gapless].map(|producer| producer.partition_count(topic));
        counts.into_iter().flatten().min()
    }

    /// Returns the number of partitions of `topic`, once this producer has reported it.
    pub(super) fn partition_count(&self, topic: &str) -> Option<u32> {
        lock(&self.client.context().progress).partition_count(topic)
    }

    /// Returns the size in bytes above which a record gets a request of its own.
    pub(super) fn batch_bytes(&self) -> usize {
        let bytes = self.properties.get("batch.size");
        bytes
            .and_then(|text| text.parse().ok())
            .unwrap_or(usize::MAX)
    }

    /// Produces `records` in order, and returns their reports. Stops after a record that cannot be
    /// enqueued, so there may be fewer reports than records.
    ///
    /// If a report takes longer than `max_wait`, or the future is dropped, the producer is closed.
    pub(super) async fn produce(&self, records: &[Record<'_>], max_wait: Duration) -> Vec<Report> {
        let mut guard = CloseOnDrop(Some(self));
        let (receivers, error) = self.enqueue(records);
        let deadline = tokio::time::Instant::now() + max_wait;

        // The reports are collected in reverse. The last one usually arrives last, so starting
        // there saves wakeups.
        let mut reports: Vec<_> = error.map(Err).into_iter().collect();
        let mut is_complete = true;
        for receiver in receivers.into_iter().rev() {
            reports.push(match timeout_at(deadline, receiver).await {
                Ok(report) => report.unwrap_or(Err(Code::PurgeInflight)),
                Err(_) => {
                    is_complete = false;
                    Err(Code::MessageTimedOut)
                }
            });
        }

        if is_complete {
            guard.0 = None;
        }
        reports.reverse();
        reports
    }

    /// Hands `records` to librdkafka, up to the first that it does not take. Returns a receiver for
    /// the report of each record that it took, and the error for that first one.
    fn enqueue(&self, records: &[Record<'_>]) -> (Vec<oneshot::Receiver<Report>>, Option<Code>) {
        let is_closed = lock(&self.is_closed);
        let mut receivers = Vec::new();
        if *is_closed {
            return (receivers, Some(Code::PurgeQueue));
        }

        for record in records {
            let message = record.message;
            let (sender, receiver) = oneshot::channel();
            // No timestamp is set, because an old one would shorten the record's retention.
            let record = BaseRecord::<[u8], _, _> {
                key: message.routing_key_bytes(),
                partition: record.partition,
                payload: record.value,
                headers: Some(record.kafka_headers()),
                ..BaseRecord::with_opaque_to(message.destination(), Box::new(sender))
            };

            match self.client.send(record) {
                Ok(()) => receivers.push(receiver),
                Err((error, _)) => return (receivers, Some(code(&error))),
            }
        }
        (receivers, None)
    }

    /// Returns `false` if the producer is about to be replaced.
    pub(super) fn is_usable(&self) -> bool {
        !*lock(&self.is_closed) && !self.has_failed()
    }

    /// Returns `true` after a fatal error.
    pub(super) fn has_failed(&self) -> bool {
        self.client.client().fatal_error().is_some()
    }

    /// Fails all records without waiting.
    fn purge(&self, then: AfterPurge) {
        let mut is_closed = lock(&self.is_closed);
        if then == AfterPurge::Close {
            *is_closed = true;
        }

        let everything = PurgeConfig::default().queue().inflight();
        self.client.purge(everything.non_blocking());
    }

    /// Serves the callbacks for a while, and frees the batches that wait for a stalled partition.
    /// They send their other records again, because librdkafka cannot purge a single partition.
    fn poll(&self) {
        self.client.poll(POLL_INTERVAL);

        let new_stall = lock(&self.client.context().progress).new_stall.take();
        if self.is_ordered.load(Ordering::Relaxed) {
            return;
        }

        match (new_stall, is_gapless(&self.properties)) {
            (Some(_), false) => self.purge(AfterPurge::Continue),
            // A gap is fatal, and the next producer cannot fence a request that a leader still has.
            (Some(Cause::NoLeader), true) => self.purge(AfterPurge::Close),
            (Some(Cause::NoAcknowledgement), true) | (None, _) => {}
        }
    }

    /// Polls until all batches have ended, and destroys the producer. Blocks.
    fn drain(mut self: Arc<Self>) {
        let is_replaced = &self.client.context().is_replaced;
        is_replaced.store(true, Ordering::Relaxed);
        while let Err(producer) = Arc::try_unwrap(self) {
            producer.poll();
            self = producer;
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum AfterPurge {
    Continue,
    /// Later records fail too.
    Close,
}

/// Closes the producer when dropped, unless it has been set to `None`.
struct CloseOnDrop<'a>(Option<&'a Producer>);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(producer) = self.0 {
            producer.purge(AfterPurge::Close);
        }
    }
}

/// Starts a producer, and a thread that keeps it usable until the returned receiver is dropped.
pub(super) fn start(
    settings: KafkaConfig,
    monitor: Arc<Monitor>,
) -> Result<watch::Receiver<Arc<Producer>>> {
    settings.check_oauth_files()?;

    let (current, receiver) = watch::channel(Producer::new(settings.load()?, &monitor)?);
    let supervisor = Supervisor {
        settings,
        monitor,
        current,
    };

    spawn(move || supervisor.run())?;
    Ok(receiver)
}

struct Supervisor {
    settings: KafkaConfig,
    monitor: Arc<Monitor>,
    current: watch::Sender<Arc<Producer>>,
}

impl Supervisor {
    /// Polls and maintains the current producer until the sink is dropped. Blocks.
    fn run(mut self) {
        let mut maintain_at = Instant::now() + MAINTENANCE_INTERVAL;
        while !self.current.is_closed() {
            let producer = self.current.borrow().clone();
            producer.poll();

            if self.monitor.is_disconnected() {
                // Otherwise a shutdown or a rebalance would wait for the timeout.
                producer.purge(AfterPurge::Continue);
                let gapless = lock(&producer.gapless).take();
                gapless.inspect(|gapless| gapless.purge(AfterPurge::Close));
            }

            let is_spent =
                !producer.is_usable() || lock(&producer.missing_topics).len() > MAX_MISSING_TOPICS;
            drop(producer);

            if Instant::now() >= maintain_at && (is_spent || self.monitor.take_reload()) {
                self.maintain(is_spent);
                maintain_at = Instant::now() + MAINTENANCE_INTERVAL;
            }
        }

        let producer = self.current.borrow().clone();
        drop(self);
        producer.drain();
    }

    /// Reloads the files. If that fails, a spent producer is replaced with its own properties.
    fn maintain(&mut self, is_spent: bool) {
        let error = self.reload(is_spent).err();
        if error.is_some() && is_spent {
            // If this fails too, the next maintenance tries again.
            let properties = self.current.borrow().properties.clone();
            let _ = self.replace(properties);
        }
        self.monitor.on_reload(error);
    }

    /// Reads the files, and replaces the producer if it is spent or they have changed.
    fn reload(&mut self, is_spent: bool) -> Result<()> {
        let properties = self.settings.load()?;
        if properties != self.current.borrow().properties {
            self.replace(properties)?;
            tracing::info!("reloaded Kafka credentials");
        } else if is_spent {
            self.replace(properties)?;
        }
        Ok(())
    }

    fn replace(&mut self, properties: Properties) -> Result<()> {
        let producer = Producer::new(properties, &self.monitor)?;
        let previous = self.current.send_replace(producer);

        let detached = previous.clone();
        if spawn(move || detached.drain()).is_err() {
            // Its batches end only while it is polled.
            previous.drain();
        }
        Ok(())
    }
}

/// Keeps the sink from appearing ready after the thread has panicked.
impl Drop for Supervisor {
    fn drop(&mut self) {
        self.monitor.on_stopped();
    }
}

fn spawn(task: impl FnOnce() + Send + 'static) -> Result<()> {
    let builder = thread::Builder::new().name("kafka".into());
    let started = builder.spawn(task).map(drop);
    started.map_err(|error| invalid_setting("brokers", format!("cannot start a thread: {error}")))
}

fn code(error: &KafkaError) -> Code {
    error.rdkafka_error_code().unwrap_or(Code::Fail)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unconnected() -> (KafkaConfig, Arc<Monitor>, Arc<Producer>) {
        let settings = KafkaConfig {
            brokers: vec!["127.0.0.1:1".into()],
            ..KafkaConfig::default()
        };
        let monitor = Arc::new(Monitor::new(&settings, String::new()));
        let producer = Producer::new(settings.load().unwrap(), &monitor).unwrap();
        (settings, monitor, producer)
    }

    #[tokio::test]
    async fn gapless_producer_that_cannot_start_is_an_issue_until_one_starts() {
        let (settings, monitor, mut producer) = unconnected();
        let is_reported = || format!("{:?}", monitor.health_issues()).contains("producer for runs");
        let properties = &mut Arc::get_mut(&mut producer).unwrap().properties;
        properties.insert("unknown".into(), "1".into());

        assert!(producer.gapless().await.is_none() && is_reported());

        let successor = Producer::new(settings.load().unwrap(), &monitor).unwrap();
        assert!(successor.gapless().await.is_some() && !is_reported());
    }

    #[test]
    fn stopped_thread_is_an_outage() {
        let (settings, monitor, producer) = unconnected();
        let (current, _sink) = watch::channel(producer);
        let supervisor = Supervisor {
            current,
            settings,
            monitor: monitor.clone(),
        };

        assert!(*monitor.readiness.borrow());

        drop(supervisor);
        assert!(!*monitor.readiness.borrow());
        let (_, reason) = monitor.failure().unwrap();
        assert!(reason.unwrap().contains("thread has stopped"));
    }
}
