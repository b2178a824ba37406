//! Decides when a sink is called, and with how many messages, for every sink and ordering mode.
//!
//! A caller offers the messages it wants to send next and gets a [`BatchSlot`] for a prefix of
//! them, once the pause state, circuit breaker, concurrency limit and rate limit allow it. The
//! [worker](super::worker) does so for unordered rows, and each
//! [ordered stream](crate::source::commit_order) for its own.
//!
//! The driver holds no messages. It bisects a failed batch by lowering the partition's batch size
//! and telling the caller to offer the messages again.
//!
//! A *mixed* batch spans partitions, and uses the capacity of the first. Its failure counts for no
//! breaker. Instead, its partitions get separate batches until one of those has succeeded.
//!
//! Each partition has its own circuit breaker, and one more per event name.
//!
//! See the [glossary](toa_outbox_core::glossary) for *partition* and *probe*.

mod acquire;
mod breaker;
mod call;
mod canary;
mod concurrency;
mod consumers;
mod events;
mod flows;
mod load;
mod outage;
mod partition;
mod partitions;
mod pausing;
mod send;
#[cfg(feature = "opentelemetry")]
pub mod spans;
mod suspects;
mod unroutable;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use toa_outbox_core::{
    error::BoxError,
    model::{
        failure::{Reason, Streak},
        pause::{CanaryId, Pause, PauseState},
        rate_limit::SlidingWindow,
        retry::RetryPolicy,
        row::{Date, RowId},
        sink::{HealthIssue, IssueScope, Order},
        transition::history::HistoryEntry,
    },
    routing::message::Message,
    settings::Settings,
    sink::{
        DynSink, Limits,
        options::{AfterOutage, SinkOptions},
    },
    telemetry::log::LogThrottle,
    util::{
        clock::{format_duration, sleep_until_opt},
        lock::lock,
    },
};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{limit::max_rows, stats::StatsCollector};
use acquire::Calls;
use consumers::Consumers;
use outage::LastOutage;
use partition::{Partition, Signal};
use partitions::Partitions;

pub(crate) use acquire::Blocked;
pub(crate) use breaker::MIN_BACKOFF;
pub(crate) use flows::FlowId;
pub(crate) use load::Load;
pub(crate) use partition::Group;
pub(crate) use send::{BatchResult, BatchSlot, LEASE_EXPIRED};
pub(crate) use unroutable::Unrouted;

/// The partition of a sink that has no others, or of all that is not isolated in one. While its
/// breaker is open, no rows are read. Its concurrency limit covers the other partitions too.
const WHOLE_SINK: &str = "";

/// One probe in this many prefers a message that has failed once.
const RETRY_PROBE_PERIOD: u64 = 3;

/// The longest backoff of a customer's partition, in poll intervals. Many may be down for days.
const CUSTOMER_BACKOFF_INTERVALS: u32 = 12;

/// How often a sink that is not ready is asked for the reason.
const HEALTH_INTERVAL: Duration = Duration::from_millis(200);

const PAUSED_AFTER_OUTAGE: &str = "the backlog needs operator approval after an outage";
const PAUSED_AFTER_CANARY: &str =
    "canary delivered after an outage; the remaining backlog needs operator approval";

pub struct Driver {
    name: Arc<str>,
    sink: Arc<dyn DynSink>,
    pub limits: Limits,
    timeout: Duration,
    /// The most that is in flight to a named partition, which leaves permits for the others. The
    /// last run may exceed it, and so may the only message.
    partition_share: Load,
    /// The poll interval.
    interval: Duration,
    after_outage: AfterOutage,
    retry: RetryPolicy,
    mandatory: Option<bool>,
    order: Order,
    readiness: Option<watch::Receiver<bool>>,
    state: Mutex<State>,
    /// Signalled whenever a blocked caller may be able to proceed.
    changes: watch::Sender<()>,
    availability: watch::Sender<bool>,
    pause_state: watch::Sender<PauseState>,
    /// Set while the sink is paused, and an operator waits for a canary that nobody has claimed.
    canary_request: watch::Sender<Option<CanaryId>>,
    /// When an operator last asked to end the backoff, according to the registry.
    retry_request: watch::Sender<Option<Date>>,
    /// Signalled by each abort.
    aborts: watch::Sender<()>,
    /// Signalled when there are [`unstored_consumers`](Self::unstored_consumers).
    consumer_found: Notify,
    stats: StatsCollector,
}

struct State {
    partitions: Partitions,
    calls: Calls,
    /// How often a breaker has opened.
    openings: u64,
    last_outage: LastOutage,
    consumers: Consumers,
    rate_limit: Option<SlidingWindow>,
    log_throttle: LogThrottle,
    /// The results that are not yet stored in the registry.
    streak: Streak,
}

impl Driver {
    /// Creates the driver of `sink`. A batch size or concurrency of zero counts as one, and no
    /// batch is larger than the rate limit admits.
    pub(crate) fn new(
        name: &str,
        sink: Arc<dyn DynSink>,
        options: &SinkOptions,
        settings: &Settings,
        stats: StatsCollector,
    ) -> Self {
        let mut limits = sink.limits();
        let max_bytes = options.rate_limit.map(|limit| limit.max_bytes());
        limits.batch_size = limits.batch_size.max(1);
        limits.batch_bytes = limits.batch_bytes.min(max_bytes.unwrap_or(usize::MAX));
        limits.concurrency = limits.concurrency.max(1);
        let timeout = limits.timeout.unwrap_or(settings.sink_timeout);

        let max_backoff = match limits.total_concurrency {
            Some(_) => settings.interval * CUSTOMER_BACKOFF_INTERVALS,
            None => settings.interval,
        };

        let state = State {
            partitions: Partitions::new(name, &sink.format(), limits, timeout, max_backoff),
            calls: Calls::default(),
            openings: 0,
            last_outage: LastOutage::default(),
            consumers: Consumers::default(),
            rate_limit: options.rate_limit.map(SlidingWindow::new),
            log_throttle: LogThrottle::default(),
            streak: Streak::default(),
        };

        let driver = Self {
            name: name.into(),
            limits,
            timeout,
            // One partition may use half of the sink's in-flight limit, so that a slow one leaves
            // room for the others.
            partition_share: Load {
                messages: (max_rows(settings, &limits) / 2).max(1),
                bytes: settings.max_in_flight_bytes / 2,
            },
            interval: settings.interval,
            after_outage: options.after_outage,
            retry: options.retry.clone(),
            mandatory: options.mandatory,
            order: options.order,
            readiness: sink.readiness(),
            sink,
            state: Mutex::new(state),
            changes: watch::Sender::default(),
            availability: watch::Sender::default(),
            pause_state: watch::Sender::new(PauseState::Running),
            canary_request: watch::Sender::default(),
            retry_request: watch::Sender::default(),
            aborts: watch::Sender::default(),
            consumer_found: Notify::new(),
            stats,
        };

        // Publish the initial availability, which is `false` until then.
        driver.notify();
        driver
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Asks the sink for the partition of a newly rendered message. Fails if the sink panics.
    pub(super) fn assign_partition(&self, message: &mut Message) -> Result<(), BoxError> {
        let name = self.sink.partition(message)?;
        message.partition = (name != message.destination()).then(|| name.into());
        Ok(())
    }

    /// Keeps [`availability`](Self::availability) current as the sink's readiness changes and
    /// backoffs elapse. Never returns.
    pub(crate) async fn monitor(&self) {
        let mut readiness = self.readiness.clone();
        let mut availability = self.availability();

        loop {
            let probe_at = self.notify();
            let readiness_changed = async { readiness.as_mut()?.changed().await.ok() };
            tokio::select! {
                Some(()) = readiness_changed => {}
                _ = availability.changed() => {}
                () = sleep_until_opt(probe_at) => {}
                () = tokio::time::sleep(HEALTH_INTERVAL), if !self.is_ready() => {}
            }
        }
    }

    /// Publishes the availability and wakes blocked callers. Returns the end of the backoff if the
    /// breaker of the whole sink is open.
    fn notify(&self) -> Option<Instant> {
        let issues = (!self.is_ready()).then(|| self.sink.health());
        let disconnect = issues
            .iter()
            .flatten()
            .find(|issue| issue.scope == IssueScope::Sink);

        // Hold the lock, so that concurrent calls publish in the order in which they looked.
        let state = &mut *lock(&self.state);
        let whole_sink = state.partitions.get(WHOLE_SINK);
        let probe_at =
            whole_sink.and_then(|partition| partition.breaker.open_until(Instant::now()));
        let is_available = !self.is_suspended() && probe_at.is_none();

        let failure = whole_sink
            .filter(|partition| partition.is_outage && probe_at.is_some())
            .and_then(|partition| partition.issue(Instant::now()));
        let error = disconnect.map(|issue| &issue.reason).or(failure);
        state.last_outage.observe(error.map(|reason| &**reason));

        self.availability
            .send_if_modified(|current| std::mem::replace(current, is_available) != is_available);
        self.changes.send_replace(());
        probe_at
    }

    /// Subscribes to whether it is worth reading rows for this sink.
    pub(crate) fn availability(&self) -> watch::Receiver<bool> {
        self.availability.subscribe()
    }

    pub(crate) fn is_available(&self) -> bool {
        *self.availability.borrow()
    }

    /// Returns `false` while the sink itself reports that it cannot send.
    pub(crate) fn is_ready(&self) -> bool {
        self.readiness.as_ref().is_none_or(|ready| *ready.borrow())
    }

    fn is_suspended(&self) -> bool {
        !self.is_ready() || *self.pause_state.borrow() != PauseState::Running
    }

    /// Subscribes to changes after which [`try_acquire`](Self::try_acquire) may succeed.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    fn read_partition<T>(&self, message: &Message, read: impl Fn(&Partition) -> T) -> T {
        read(lock(&self.state).partitions.entry(message.partition()))
    }

    /// Returns `true` if `message` will be sent as a probe, unless a better one goes first.
    pub(super) fn needs_probe(&self, message: &Message) -> bool {
        self.read_partition(message, |partition| {
            partition.needs_probe(message, Instant::now())
        })
    }

    /// Returns the attempt number that the next probe prefers: 2 periodically, unless that would
    /// be a message's last attempt, and otherwise 1.
    pub(super) fn attempt_for_probe(&self) -> u32 {
        let is_turn = self.openings() % RETRY_PROBE_PERIOD == RETRY_PROBE_PERIOD - 1;
        let has_third_attempt = self.retry.attempt_limit().is_none_or(|limit| limit > 2);
        if is_turn && has_third_attempt { 2 } else { 1 }
    }

    /// Returns `true` if `message` has recently failed alone, without using an attempt.
    pub(super) fn is_suspect(&self, message: &Message) -> bool {
        self.read_partition(message, |partition| partition.is_suspect(message))
    }

    pub(super) fn group(&self, message: &Message) -> Group {
        self.read_partition(message, |partition| partition.group(message))
    }

    /// Returns how often a breaker has opened, which changes a message's [`group`](Self::group).
    pub(super) fn openings(&self) -> u64 {
        lock(&self.state).openings
    }

    /// Returns `true` if the partition `name` has a batch in flight, and `messages` would not fill
    /// another.
    pub(super) fn can_fill_batch(&self, name: &str, messages: usize) -> bool {
        let state = lock(&self.state);
        let partition = state.partitions.get(name).filter(|_| name != WHOLE_SINK);
        partition
            .is_some_and(|partition| partition.load.messages > 0 && messages < partition.batch_size)
    }

    /// Returns the delay for a message that was not sent, or throttled without `retry_after`.
    ///
    /// `None` means that the whole sink is unavailable. The row then needs no update, because the
    /// pumps read nothing until the sink recovers.
    pub(crate) fn deferral(&self, message: &Message) -> Option<Duration> {
        let mut state = lock(&self.state);
        let now = Instant::now();
        let partition = state.partitions.entry(message.partition());
        let is_open = partition.breaker.open_until(now).is_some();
        if self.is_suspended() || (is_open && message.partition() == WHOLE_SINK) {
            return None;
        }

        let delay = match partition.open_until(message, now) {
            None => return Some(self.interval / 2),
            Some(until) if is_open => until - now,
            // The backoff of an event ends early if another event recovers.
            Some(until) => self.interval.min(until - now),
        };
        Some(round_delay(delay))
    }

    /// Returns the delay for a message that a slow queue has no room for. It ends well before the
    /// queue, whose messages `wait` for so long, has run empty.
    pub(super) fn shedding_delay(&self, wait: Duration) -> Duration {
        round_delay(wait.min(self.interval) / 2)
    }

    /// Returns why `message` has to wait, if the cause is a failure.
    pub(crate) fn last_error(&self, message: &Message) -> Option<Reason> {
        self.read_partition(message, |partition| {
            partition.last_error(message, Instant::now()).cloned()
        })
    }

    /// See [`LastOutage::take`].
    pub(super) fn take_outage(&self, row: &RowId, route: usize, due: Date) -> Option<HistoryEntry> {
        lock(&self.state).last_outage.take(row, route, due)
    }

    /// Opens the breaker of the event of `message`, for an outage that the caller has detected.
    pub(crate) fn report_outage(&self, message: &Message, reason: &Reason) {
        let name = message.partition();
        let mut state = lock(&self.state);
        let partition = state.partitions.entry(name);
        if partition.failing_event(message).is_none() {
            let signal = partition.open_event(message, reason, Instant::now());
            self.report(&mut state, name, signal);
        }

        drop(state);
        self.notify();
    }

    /// Ends the backoffs in the partition of `message`, so that a second probe can follow at once.
    pub(crate) fn skip_backoff(&self, message: &Message) {
        lock(&self.state)
            .partitions
            .entry(message.partition())
            .skip_backoffs(Instant::now());
    }

    /// Logs a change of the breakers of the partition `name`. If the sink's `after_outage` option
    /// asks for it, also pauses the sink, so that an operator can review the backlog first.
    fn report(&self, state: &mut State, name: &str, signal: Signal) {
        state.partitions.update_circuit_metric(name);
        let Partition {
            is_outage,
            has_metrics,
            ..
        } = state.partitions.entry(name);
        let sink = self.name();
        let partition = (name != WHOLE_SINK).then_some(name);
        // Only a limited number of partitions have their own metrics. The others also share their
        // throttle keys, or thousands of them could flood the log.
        let own_name = has_metrics.then_some(name);

        match signal {
            Signal::Recovered => {
                let key = format!("{own_name:?} recovered");
                state.log_throttle.log(&key, |count| {
                    tracing::info!(sink, partition, count, "delivery recovered");
                });

                // `Canary` pauses once a probe has been delivered after an outage. `is_outage` is
                // not set by a single request to slow down, and is reset here.
                if std::mem::take(is_outage) && self.after_outage == AfterOutage::Canary {
                    self.pause(Pause::new(None, PAUSED_AFTER_CANARY.into(), None));
                }
            }
            Signal::Opened {
                reason,
                event,
                retry_in,
            } => {
                // Workers watch this count, and regroup their queued messages when it changes.
                state.openings += 1;

                let key = own_name.map_or_else(String::new, |name| format!("{name} {reason}"));
                // Round down to milliseconds for the log.
                let retry_in = Duration::from_millis(retry_in.as_millis() as u64);
                state.log_throttle.log_similar(&key, |count| {
                    tracing::warn!(
                        sink,
                        partition,
                        event,
                        reason,
                        retry_in = format_duration(retry_in),
                        count,
                        "delivery failed, backing off"
                    );
                });

                // `Hold` pauses as soon as the outage begins.
                if *is_outage && self.after_outage == AfterOutage::Hold {
                    self.pause(Pause::new(None, PAUSED_AFTER_OUTAGE.into(), None));
                }
            }
        }
    }

    /// Returns the sink's own issues, followed by those of its failing partitions.
    pub(crate) fn health_issues(&self) -> Vec<HealthIssue> {
        let mut issues = self.sink.health();
        // While the sink cannot send, the state of its partitions is stale.
        if !self.is_ready() {
            return issues;
        }

        let mut failing = lock(&self.state).partitions.issues(Instant::now());
        failing.retain(|issue| !issues.contains(issue));
        issues.append(&mut failing);
        issues
    }

    /// Returns the results since the last call.
    pub(crate) fn take_streak(&self) -> Streak {
        std::mem::take(&mut lock(&self.state).streak)
    }

    /// Cancels the batches in flight, including what the sink has buffered. Later ones still work.
    pub(crate) fn abort(&self) {
        self.aborts.send_replace(());
        if let Err(error) = self.sink.abort() {
            tracing::error!(sink = self.name(), %error, "abort failed, messages may arrive twice");
        }
    }

    pub(super) fn aborts(&self) -> watch::Receiver<()> {
        self.aborts.subscribe()
    }

    /// Makes the sink read its credential files again.
    pub fn reload(&self) {
        if let Err(error) = self.sink.reload() {
            tracing::error!(sink = self.name(), %error, "reloading credential files failed");
        }
    }

    /// Applies the time of the registry's latest retry request. A new one ends every backoff.
    pub(crate) fn set_retry_request(&self, requested_at: Date) {
        let mut state = lock(&self.state);
        if *self.retry_request.borrow() == Some(requested_at) {
            return;
        }

        for partition in state.partitions.by_name.values_mut() {
            partition.skip_backoffs(Instant::now());
        }
        self.retry_request.send_replace(Some(requested_at));
        drop(state);
        self.notify();
    }

    pub(crate) fn retry_requests(&self) -> watch::Receiver<Option<Date>> {
        self.retry_request.subscribe()
    }
}

/// Rows with the same delay share an update. Rounds down, so that they can be the next probe.
fn round_delay(delay: Duration) -> Duration {
    let steps = delay.div_duration_f64(MIN_BACKOFF) as u32;
    MIN_BACKOFF * steps.max(1)
}
