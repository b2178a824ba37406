//! Decides when a sink is called, and with how many messages, for every sink and ordering mode.
//!
//! A caller offers the messages it wants to send next and gets a [`Slot`] for a prefix of them,
//! once the pause state, circuit breaker, concurrency limit and rate limit allow it. The
//! [worker](super::worker) does so for unordered rows, and each
//! [ordered stream](crate::relay::source::commit_order) for its own.
//!
//! The driver holds no messages. It bisects a failed batch by lowering the partition's batch size
//! and telling the caller to offer the messages again.
//!
//! A *mixed* batch spans partitions, and uses the capacity of the first. Its failure counts for no
//! breaker. Instead, its partitions get separate batches until one of those has succeeded.

mod breaker;
mod call;
mod concurrency;
mod consumers;
mod events;
mod flows;
mod partition;
mod partitions;
#[cfg(all(feature = "cli", feature = "opentelemetry"))]
mod spans;
mod suspects;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{limit::max_rows, stats::StatsCollector};
use crate::{
    error::BoxError,
    model::{
        failure::{Reason, Streak},
        pause::{Pause, PauseState},
        rate_limit::SlidingWindow,
        row::Date,
        sink::HealthIssue,
    },
    registry::ConsumerHistory,
    routing::message::Message,
    settings::Settings,
    sink::{
        BatchError, DynSink, Limits, Outcome,
        options::{AfterOutage, SinkOptions},
    },
    telemetry::{command::CliCommand, log::LogThrottle, metrics},
    util::{
        clock::{format_duration, sleep_until_opt},
        lock::lock,
    },
};
use call::SendResult;
use consumers::Consumers;
use partition::{Ended, Partition, Signal, Ticket};
use partitions::Partitions;
use suspects::Cause;

pub(crate) use breaker::MIN_BACKOFF;
pub(crate) use partition::{Group, Load};

/// The partition of a sink that has no others, or of all that is not isolated in one. While its
/// breaker is open, no rows are read. Its concurrency limit covers the other partitions too.
const WHOLE_SINK: &str = "";

/// One probe in this many prefers a message that has failed once.
const RETRY_PROBE_PERIOD: u64 = 3;

/// The start of the error of an unroutable message that is kept.
const NO_CONSUMER: &str =
    "no queue is bound (returned by the broker); bind one or, if its consumers are gone for good,";

const PAUSED_AFTER_OUTAGE: &str = "the backlog needs operator approval after an outage";
const PAUSED_AFTER_CANARY: &str =
    "canary delivered after an outage; the remaining backlog needs operator approval";

pub(crate) struct Driver {
    name: Arc<str>,
    sink: Arc<dyn DynSink>,
    pub(crate) limits: Limits,
    timeout: Duration,
    /// The most that is in flight to a named partition, which leaves permits for the others. The
    /// last run may exceed it, and so may the only message.
    partition_share: Load,
    /// The poll interval, which is also the longest backoff.
    interval: Duration,
    after_outage: AfterOutage,
    attempt_limit: Option<u32>,
    mandatory: Option<bool>,
    is_ordered: bool,
    readiness: Option<watch::Receiver<bool>>,
    state: Mutex<State>,
    /// Signalled whenever a blocked caller may be able to proceed.
    changes: watch::Sender<()>,
    availability: watch::Sender<bool>,
    pause_state: watch::Sender<PauseState>,
    /// When an operator last asked to end the backoff, according to the registry.
    retry_request: watch::Sender<Option<Date>>,
    /// Signalled by each abort.
    aborts: watch::Sender<()>,
    /// Signalled when there are [`unstored_consumers`](Self::unstored_consumers).
    pub(crate) consumer_found: Notify,
    stats: StatsCollector,
}

struct State {
    partitions: Partitions,
    calls: Calls,
    /// How often a breaker has opened.
    openings: u64,
    consumers: Consumers,
    rate_limit: Option<SlidingWindow>,
    log_throttle: LogThrottle,
    /// The results that are not yet stored in the registry.
    streak: Streak,
}

/// The calls in flight to all partitions.
struct Calls {
    total: usize,
    /// Those to a named partition, and the probes of failing events. If they share the concurrency
    /// limit of the whole sink, they get half of it, because they are likely to hang.
    isolated: usize,
    /// When the latest of those began.
    isolated_at: Instant,
}

/// The leading messages that fit in one batch.
#[derive(Default)]
struct Prefix {
    len: usize,
    body_bytes: usize,
    /// What they take of the partition's share.
    load: Load,
}

impl Calls {
    /// Checks that the concurrency limit of the whole sink, `ceiling`, admits another call.
    fn check_limit(&self, is_isolated: bool, ceiling: usize, now: Instant) -> Result<(), Blocked> {
        if is_isolated && self.isolated >= ceiling.div_ceil(2) {
            Err(Blocked::Busy(self.isolated_at))
        } else if self.total >= ceiling {
            Err(Blocked::Busy(now))
        } else {
            Ok(())
        }
    }

    fn begin(&mut self, is_isolated: bool, now: Instant) {
        self.total += 1;
        if is_isolated {
            self.isolated += 1;
            self.isolated_at = now;
        }
    }

    fn end(&mut self, is_isolated: bool) {
        self.total -= 1;
        if is_isolated {
            self.isolated -= 1;
        }
    }
}

/// Why no batch can be sent now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blocked {
    /// The sink is paused or not ready.
    Suspended,
    /// The breaker of the partition or of the event is open until the given time.
    Open(Instant),
    /// The partition is at its concurrency limit, and has finished no batch since the given time.
    Busy(Instant),
    /// The rate limit is exhausted until the given time.
    RateLimited(Instant),
}

/// The right to send one batch now. Dropping it frees the capacity.
pub(crate) struct Slot<'a> {
    driver: &'a Driver,
    partition: String,
    /// How many of the offered messages the batch consists of.
    pub(crate) size: usize,
    ticket: Ticket,
    is_isolated: bool,
    has_ended: bool,
    aborts: watch::Receiver<()>,
}

/// How a batch ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BatchResult {
    /// One outcome per message.
    Outcomes(Vec<Outcome>),
    /// The batch failed as a whole. Offer its messages again to send them in smaller batches.
    Bisect,
    /// The only message was refused or timed out, for the given reason. It uses no attempt, because
    /// the destination may be overloaded or down.
    Overloaded(Reason),
    /// [`Driver::abort`] cancelled the batch. The destination may have received it.
    Aborted,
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
        let limits = sink.limits();
        let max_bytes = options.rate_limit.map(|limit| limit.max_bytes());
        let limits = Limits {
            batch_size: limits.batch_size.max(1),
            batch_bytes: limits.batch_bytes.min(max_bytes.unwrap_or(usize::MAX)),
            concurrency: limits.concurrency.max(1),
            ..limits
        };
        let timeout = limits.timeout.unwrap_or(settings.sink_timeout);

        let state = State {
            partitions: Partitions::new(name, limits, timeout, settings.interval),
            calls: Calls {
                total: 0,
                isolated: 0,
                isolated_at: Instant::now(),
            },
            openings: 0,
            consumers: Consumers::default(),
            rate_limit: options.rate_limit.map(SlidingWindow::new),
            log_throttle: LogThrottle::default(),
            streak: Streak::default(),
        };

        let driver = Self {
            name: name.into(),
            limits,
            timeout,
            partition_share: Load {
                messages: (max_rows(settings, &limits) / 2).max(1),
                bytes: settings.max_in_flight_bytes / 2,
            },
            interval: settings.interval,
            after_outage: options.after_outage,
            attempt_limit: options.retry.attempt_limit(),
            mandatory: options.mandatory,
            is_ordered: options.order.has_cursor(),
            readiness: sink.readiness(),
            sink,
            state: Mutex::new(state),
            changes: watch::Sender::default(),
            availability: watch::Sender::default(),
            pause_state: watch::Sender::new(PauseState::Running),
            retry_request: watch::Sender::default(),
            aborts: watch::Sender::default(),
            consumer_found: Notify::new(),
            stats,
        };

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
            }
        }
    }

    /// Publishes the availability and wakes blocked callers. Returns the end of the backoff if the
    /// breaker of the whole sink is open.
    fn notify(&self) -> Option<Instant> {
        // Hold the lock, so that concurrent calls publish in the order in which they looked.
        let state = lock(&self.state);
        let whole_sink = state.partitions.get(WHOLE_SINK);
        let probe_at =
            whole_sink.and_then(|partition| partition.breaker.open_until(Instant::now()));
        let is_available = !self.is_suspended() && probe_at.is_none();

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
        let has_third_attempt = self.attempt_limit.is_none_or(|limit| limit > 2);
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

    /// Reserves a slot in the partition `name` for as many of the leading `messages` as fit in one
    /// batch. They must be allowed to share one, and there must be at least one.
    ///
    /// Each message comes with what it takes of the partition's share. The first message of a run
    /// stands for all of it, because even those that are not in the batch keep their permits.
    pub(crate) fn try_acquire<'m>(
        &self,
        name: &str,
        messages: impl Iterator<Item = (&'m Message, Load)>,
    ) -> Result<Slot<'_>, Blocked> {
        let state = &mut *lock(&self.state);
        let now = Instant::now();
        if self.is_suspended() {
            return Err(Blocked::Suspended);
        }

        let shares_limit = state.partitions.get(WHOLE_SINK).is_some();
        let partition = state.partitions.entry(name);
        let mut messages = messages.peekable();
        let Some(&(head, _)) = messages.peek() else {
            return Err(Blocked::Busy(now));
        };

        // The breakers.
        if let Some(until) = partition.open_until(head, now) {
            return Err(Blocked::Open(until));
        }

        // The concurrency limits of the partition and of the whole sink.
        let ceiling = self.limits.concurrency;
        let capacity = partition.capacity(head, now);
        if capacity == 0 || partition.concurrency.in_flight() >= ceiling {
            return Err(Blocked::Busy(partition.stalled_since(head)));
        }
        let is_isolated = name != WHOLE_SINK || partition.failing_event(head).is_some();
        if shares_limit {
            state.calls.check_limit(is_isolated, ceiling, now)?;
        }

        // The size limits, and last the rate limit, because a reservation cannot be undone.
        let prefix = self.fit_batch(name, partition, messages.take(capacity));
        if prefix.len == 0 {
            return Err(Blocked::Busy(partition.progress_at));
        }
        if let Some(window) = &mut state.rate_limit {
            window
                .reserve(now, prefix.body_bytes as u64)
                .map_err(Blocked::RateLimited)?;
        }

        state.calls.begin(is_isolated, now);
        Ok(Slot {
            driver: self,
            partition: name.to_owned(),
            size: prefix.len,
            ticket: partition.begin(head, prefix.len, prefix.load, now),
            is_isolated,
            has_ended: false,
            aborts: self.aborts.subscribe(),
        })
    }

    /// Measures the leading `messages` that fit in a batch of the partition `name`. There are none
    /// if it has used up its share. A message that is likely to fail joins no others.
    fn fit_batch<'m>(
        &self,
        name: &str,
        partition: &Partition,
        messages: impl Iterator<Item = (&'m Message, Load)>,
    ) -> Prefix {
        let share = self.partition_share;
        let mut prefix = Prefix::default();

        for (message, load) in messages {
            // A message without a load continues a run that has been admitted.
            let used = partition.load + prefix.load;
            let exceeds_bytes =
                used.messages > 0 && used.bytes + message.size() as u64 > share.bytes;
            let exceeds_share = used.messages >= share.messages || exceeds_bytes;
            if name != WHOLE_SINK && load.messages > 0 && exceeds_share {
                break;
            }

            let body_bytes = prefix.body_bytes + message.body().len();
            let is_doubtful =
                partition.is_suspect(message) || partition.failing_event(message).is_some();
            if prefix.len > 0 && (body_bytes > self.limits.batch_bytes || is_doubtful) {
                break;
            }

            prefix.len += 1;
            prefix.body_bytes = body_bytes;
            prefix.load = prefix.load + load;
        }
        prefix
    }

    /// Waits for a slot for a prefix of `messages`, which must not be empty. Cancel safe.
    pub(crate) async fn acquire(&self, messages: &[impl std::borrow::Borrow<Message>]) -> Slot<'_> {
        let name = messages[0].borrow().partition();
        let mut changes = self.changes();

        loop {
            let all = messages.iter().map(|message| message.borrow());
            let len = self.count_batchable(name, all.clone());
            let batchable = all.take(len).map(|message| (message, Load::of([message])));

            let retry_at = match self.try_acquire(name, batchable) {
                Ok(slot) => return slot,
                Err(Blocked::Open(until) | Blocked::RateLimited(until)) => Some(until),
                Err(Blocked::Suspended | Blocked::Busy(_)) => None,
            };

            tokio::select! {
                _ = changes.changed() => {}
                () = sleep_until_opt(retry_at) => {}
            }
        }
    }

    /// Returns how many of the leading `messages` may share a batch of the partition `name`.
    pub(super) fn count_batchable<'m>(
        &self,
        name: &str,
        messages: impl Iterator<Item = &'m Message>,
    ) -> usize {
        let state = lock(&self.state);
        let is_proven = |name: &str| {
            state
                .partitions
                .get(name)
                .is_some_and(|partition| partition.is_proven && !partition.is_failing())
        };

        // With `mandatory`, any partition may return a message, which the others would overtake.
        let may_mix = self.limits.mixes_partitions
            && self.mandatory != Some(true)
            // A sink keeps the order of a run only within a partition.
            && (self.is_ordered || !self.limits.keeps_order)
            && is_proven(name);

        messages
            .map(Message::partition)
            .take_while(|&other| other == name || (may_mix && is_proven(other)))
            .count()
    }

    /// Records which partitions of `batch` have had a consumer, and applies the rule for unroutable
    /// messages: one is kept if the sink is mandatory or, by default, if its partition has ever had
    /// a consumer. Returns the positions of those that are kept.
    fn keep_unroutable(
        &self,
        state: &mut State,
        batch: &[Message],
        outcomes: &mut [Outcome],
    ) -> Vec<usize> {
        if !self.limits.reports_unroutable {
            return Vec::new();
        }

        let consumers = &mut state.consumers;
        let mut has_news = consumers.on_batch(batch, outcomes);

        let mut kept = Vec::new();
        for (index, (message, outcome)) in batch.iter().zip(outcomes).enumerate() {
            if *outcome != Outcome::Unroutable {
                continue;
            }
            let has_had_consumer = consumers.has_had_consumer(message.partition());
            if self.mandatory.unwrap_or(has_had_consumer) {
                *outcome = self.kept_outcome(message);
                kept.push(index);
            } else if self.mandatory.is_none() && consumers.on_skipped(message) {
                has_news = true;
            }
        }

        if has_news {
            self.consumer_found.notify_one();
        }
        kept
    }

    /// Returns the outcome of an unroutable message that is kept, with every way out.
    fn kept_outcome(&self, message: &Message) -> Outcome {
        let sink = self.name();
        let way_out = if self.mandatory.is_none() {
            let forget = CliCommand::new("sinks forget")
                .arg(sink)
                .arg(message.partition());
            format!("`{forget}`, `discard` the rows")
        } else {
            // A filter by event would also discard messages that wait for another reason.
            let discard = CliCommand::new("discard ID").option("--sink", sink);
            format!("`{discard}` for their rows")
        };
        let reason = format!("{NO_CONSUMER} run {way_out} or set `mandatory = false`");

        if self.limits.routes_by_content {
            // Counting an attempt keeps its retries apart from messages with other content.
            Outcome::Retry(reason.into())
        } else {
            Outcome::throttled(reason, None)
        }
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
        // Rows with the same delay share an update. Round down, so that they can be the probe.
        let steps = delay.div_duration_f64(MIN_BACKOFF) as u32;
        Some(MIN_BACKOFF * steps.max(1))
    }

    /// Returns why `message` has to wait, if the cause is a failure.
    pub(crate) fn last_error(&self, message: &Message) -> Option<Reason> {
        self.read_partition(message, |partition| {
            let error = partition.last_error(message, Instant::now());
            error.cloned()
        })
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

    /// Logs a change of the breakers of the partition `name`, and applies `after_outage`.
    fn report(&self, state: &mut State, name: &str, signal: Signal) {
        state.partitions.update_circuit_metric(name);
        let Partition {
            is_outage,
            has_metrics,
            ..
        } = state.partitions.entry(name);
        let sink = self.name();
        let partition = (name != WHOLE_SINK).then_some(name);

        match signal {
            Signal::Recovered => {
                let key = format!("{name} recovered");
                state.log_throttle.log(&key, |count| {
                    tracing::info!(sink, partition, count, "delivery recovered");
                });

                if std::mem::take(is_outage) && self.after_outage == AfterOutage::Canary {
                    self.pause(Pause::new(None, PAUSED_AFTER_CANARY.into(), None));
                }
            }
            Signal::Opened {
                reason,
                event,
                retry_in,
            } => {
                state.openings += 1;

                // Thousands of failing partitions must not each have their own messages.
                let key = if *has_metrics {
                    format!("{name} {reason}")
                } else {
                    String::new()
                };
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

                if *is_outage && self.after_outage == AfterOutage::Hold {
                    self.pause(Pause::new(None, PAUSED_AFTER_OUTAGE.into(), None));
                }
            }
        }
    }

    /// Logs why a message in a batch of `size` was refused, if one was.
    fn log_refusal(&self, state: &mut State, result: &SendResult, size: usize) {
        let is_throttled = |outcome: &&Outcome| matches!(outcome, Outcome::Throttled { .. });
        let refusal = match result {
            Ok(outcomes) => outcomes.iter().find(is_throttled).and_then(Outcome::error),
            Err(BatchError::Overloaded(reason)) if size == 1 => Some(reason),
            Err(_) => None,
        };
        if let Some(reason) = refusal {
            state.log_throttle.log_similar(reason, |count| {
                let sink = self.name();
                tracing::warn!(
                    sink,
                    reason = &**reason,
                    count,
                    "message refused, retrying later"
                );
            });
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
    pub(crate) fn reload(&self) {
        if let Err(error) = self.sink.reload() {
            tracing::error!(sink = self.name(), %error, "reloading credential files failed");
        }
    }

    /// Applies what the registry knows about the consumers of the sink's partitions.
    pub(crate) fn set_consumers(&self, history: &ConsumerHistory) {
        lock(&self.state).consumers.sync(history);
    }

    /// Returns what this instance knows about consumers, but the registry does not yet.
    pub(crate) fn unstored_consumers(&self) -> ConsumerHistory {
        lock(&self.state).consumers.unstored()
    }

    pub(crate) fn mark_consumers_stored(&self, history: &ConsumerHistory) {
        lock(&self.state).consumers.mark_stored(history);
    }

    /// Returns a pause that was requested locally but is not yet stored in the registry.
    pub(crate) fn requested_pause(&self) -> Option<Pause> {
        match &*self.pause_state.borrow() {
            PauseState::Requested(pause) => Some(pause.clone()),
            PauseState::Running | PauseState::Paused => None,
        }
    }

    /// Waits until a pause is requested. Cancel safe.
    pub(crate) async fn pause_requested(&self) {
        let is_requested = |state: &PauseState| matches!(state, PauseState::Requested(_));
        // Cannot fail, because `self` owns the sender.
        let _ = self.pause_state.subscribe().wait_for(is_requested).await;
    }

    /// Applies the registry's pause state. A locally requested pause lasts until it is stored.
    ///
    /// Resuming closes all breakers, so that one approval covers every instance.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        let mut state = lock(&self.state);
        if is_paused {
            self.pause_state.send_replace(PauseState::Paused);
        } else if *self.pause_state.borrow() == PauseState::Paused {
            for (name, partition) in &mut state.partitions.by_name {
                partition.reset();
                if partition.has_metrics {
                    metrics::set_circuit_open(&self.name, name, false);
                }
            }
            self.pause_state.send_replace(PauseState::Running);
        }

        drop(state);
        self.notify();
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

    /// Requests the first pause that `outcomes` ask for. The caller must hold the state lock.
    fn pause_if_requested(&self, outcomes: &[Outcome]) {
        for outcome in outcomes {
            if let Outcome::Pause {
                reason,
                circuit,
                retry_after,
            } = outcome
            {
                self.pause(Pause::new(
                    circuit.clone(),
                    reason.to_string(),
                    *retry_after,
                ));
            }
        }
    }

    /// Requests a pause, unless the sink is paused already. The caller must hold the state lock.
    fn pause(&self, pause: Pause) {
        if *self.pause_state.borrow() != PauseState::Running {
            return;
        }

        let sink = self.name();
        let circuit = &pause.circuit;
        tracing::error!(
            sink,
            circuit,
            reason = pause.reason,
            retry_after_seconds = pause.retry_after_seconds,
            "sink paused, messages stay in the outbox; resume it with: {}",
            pause.resume_command(sink),
        );
        self.pause_state.send_replace(PauseState::Requested(pause));
    }
}

impl Slot<'_> {
    /// Sends `batch`, which must be the first [`size`](Self::size) of the offered messages.
    ///
    /// If the future is dropped, the messages count as undelivered.
    pub(crate) async fn send(mut self, batch: &mut [Message]) -> BatchResult {
        let driver = self.driver;
        // The caller may have held the slot for a while.
        self.ticket.request.sent_at = Instant::now();
        self.annotate(batch);

        #[cfg(all(feature = "cli", feature = "opentelemetry"))]
        let spans = spans::Spans::start(driver.name(), batch);
        let result = tokio::select! {
            biased;
            _ = self.aborts.changed() => return BatchResult::Aborted,
            result = call::call(&*driver.sink, batch, driver.timeout) => result,
        };

        let result = self.record(batch, result);
        #[cfg(all(feature = "cli", feature = "opentelemetry"))]
        spans.end(&result);
        let outcomes = result.as_deref().unwrap_or_default();
        driver.stats.record_batch(&driver.name, batch, outcomes);

        self.to_batch_result(result, batch.len())
    }

    /// Sets the fields of the messages that tell the sink how to send them.
    fn annotate(&self, batch: &mut [Message]) {
        let consumers = &lock(&self.driver.state).consumers;
        for message in batch {
            message.has_had_consumer = consumers.has_had_consumer(message.partition());
            message.mandatory = self.driver.mandatory;
            message.is_ordered = self.driver.is_ordered;
        }
    }

    /// Translates the result of a batch of `len` messages into what the caller has to do.
    fn to_batch_result(&self, result: SendResult, len: usize) -> BatchResult {
        let throttle_all =
            |reason, delay| BatchResult::Outcomes(vec![Outcome::throttled(reason, delay); len]);

        match result {
            Ok(outcomes) => BatchResult::Outcomes(outcomes),
            Err(BatchError::Unavailable(reason)) => throttle_all(reason, None),
            Err(BatchError::Throttled {
                reason,
                retry_after,
            }) => {
                // A refused message may have reached some of its consumers, so it is not the next
                // probe. While the whole sink waits, its rows need no update.
                let delay = (self.driver.interval / 2).max(retry_after.unwrap_or_default());
                throttle_all(reason, (self.partition != WHOLE_SINK).then_some(delay))
            }
            Err(BatchError::Overloaded(reason)) if len == 1 => BatchResult::Overloaded(reason),
            Err(BatchError::Failed(_) | BatchError::Overloaded(_)) => BatchResult::Bisect,
        }
    }

    /// Ends the batch and applies its result in one step, so that no other batch starts in between.
    /// `result` is `None` after a timeout. Returns the result as it applies to the messages.
    fn record(&mut self, batch: &[Message], result: Option<SendResult>) -> SendResult {
        let driver = self.driver;
        let now = Instant::now();
        let state = &mut *lock(&driver.state);
        let mut ended = self.end(state, now);

        ended.is_timeout = result.is_none();
        let mut result = result.unwrap_or_else(|| Err(timeout_error(driver.timeout)));
        let outcomes = result.as_deref_mut().unwrap_or_default();
        ended.kept = driver.keep_unroutable(state, batch, outcomes);
        state.partitions.record_proof(batch, &result);

        // The result of a mixed batch counts for no breaker.
        let is_mixed = batch
            .iter()
            .any(|message| message.partition() != self.partition);
        if is_mixed && let Err(error) = &result {
            let sink = driver.name();
            let reason = error.to_string();
            tracing::debug!(sink, reason, "mixed batch failed, splitting it");
            return Err(BatchError::Failed(reason.into()));
        }

        // Adapt the concurrency, the breakers and the batch size of the partition.
        let partition = state.partitions.entry(&self.partition);
        let cause = self.adapt_concurrency(partition, &mut ended, batch, &result);
        let result = attribute(result, cause, batch.len());
        let signal = if is_mixed {
            None
        } else {
            partition.observe(&ended, batch, &result, cause)
        };
        self.adapt_batch_size(partition, &ended, &result, &mut state.log_throttle);

        // Apply what concerns the whole sink.
        let outcomes = result.as_deref().unwrap_or_default();
        state.streak = batch.iter().zip(outcomes).fold(state.streak, extend_streak);
        driver.pause_if_requested(outcomes);
        match signal {
            Some(signal) => driver.report(state, &self.partition, signal),
            None => driver.log_refusal(state, &result, batch.len()),
        }

        result
    }

    /// Calls [`Partition::adapt`], and publishes the concurrency limit if it changes.
    fn adapt_concurrency(
        &self,
        partition: &mut Partition,
        ended: &mut Ended,
        batch: &[Message],
        result: &SendResult,
    ) -> Option<Cause> {
        let previous = partition.concurrency.limit();
        let cause = partition.adapt(ended, batch, result);

        let limit = partition.concurrency.limit();
        if partition.has_metrics && limit != previous {
            metrics::set_concurrency_limit(&self.driver.name, &self.partition, limit);
        }
        cause
    }

    /// Shrinks the partition's batches after one has failed as a whole, and grows them after a
    /// delivery.
    fn adapt_batch_size(
        &self,
        partition: &mut Partition,
        ended: &Ended,
        result: &SendResult,
        log_throttle: &mut LogThrottle,
    ) {
        match result {
            Err(BatchError::Failed(reason) | BatchError::Overloaded(reason)) if self.size > 1 => {
                partition.shrink(self.size);
                log_throttle.log_similar(reason, |count| {
                    tracing::warn!(
                        sink = self.driver.name(),
                        reason = &**reason,
                        messages = self.size,
                        batch_size = partition.batch_size,
                        count,
                        "batch failed, sending smaller batches"
                    );
                });
            }
            Ok(outcomes) if outcomes.iter().any(|outcome| outcome.error().is_none()) => {
                let latency = ended.at - ended.request.sent_at;
                partition.grow(self.size, latency.div_duration_f64(self.driver.timeout));
            }
            Ok(_) | Err(_) => {}
        }
    }

    /// Frees the capacity that the slot holds.
    fn end(&mut self, state: &mut State, now: Instant) -> Ended {
        self.has_ended = true;
        state.calls.end(self.is_isolated);

        let partition = state.partitions.entry(&self.partition);
        partition.end(&self.ticket, self.size, now)
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.end(&mut lock(&self.driver.state), Instant::now());
        }
        self.driver.notify();
    }
}

fn timeout_error(timeout: Duration) -> BatchError {
    BatchError::Overloaded(format!("timed out after {}", format_duration(timeout)).into())
}

/// Returns the `result` of a batch of `len` messages as it applies to them. An overload that a
/// message has caused is a failure, and the failure of a single message uses an attempt.
fn attribute(result: SendResult, cause: Option<Cause>, len: usize) -> SendResult {
    let reason = match result {
        Err(BatchError::Failed(reason)) => reason,
        Err(BatchError::Overloaded(reason)) if cause == Some(Cause::Message) => reason,
        other => return other,
    };

    if len == 1 {
        Ok(vec![Outcome::Retry(reason)])
    } else {
        Err(BatchError::Failed(reason))
    }
}

/// Returns `streak` after one more outcome. A delivery ends it. A failure extends it only if it is
/// the first of its message, and comes from the destination.
fn extend_streak(streak: Streak, (message, outcome): (&Message, &Outcome)) -> Streak {
    let is_first_attempt = message.attempt == 1 && !message.is_replay();
    match outcome {
        Outcome::Delivered | Outcome::Unroutable => Streak::DELIVERED,
        Outcome::Retry(reason) | Outcome::Reject(reason)
            if is_first_attempt && reason.fault.is_none() =>
        {
            streak.then(Streak::failed(Date::now()))
        }
        _ => streak,
    }
}
