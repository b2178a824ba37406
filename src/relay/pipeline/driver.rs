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
            state: Mutex::new(State {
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
            }),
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
        let probe_at = whole_sink.and_then(|it| it.breaker.open_until(Instant::now()));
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
        self.read_partition(message, |it| it.needs_probe(message, Instant::now()))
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
        self.read_partition(message, |it| it.is_suspect(message))
    }

    pub(super) fn group(&self, message: &Message) -> Group {
        self.read_partition(message, |it| it.group(message))
    }

    /// Returns how often a breaker has opened, which changes the [`group`](Self::group) of messages.
    pub(super) fn openings(&self) -> u64 {
        lock(&self.state).openings
    }

    /// Returns `true` if the partition `name` has a batch in flight, and `messages` would not fill
    /// another.
    pub(super) fn can_fill_batch(&self, name: &str, messages: usize) -> bool {
        let state = lock(&self.state);
        let partition = state.partitions.get(name).filter(|_| name != WHOLE_SINK);
        partition.is_some_and(|it| it.load.messages > 0 && messages < it.batch_size)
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
        let (mut state, now) = (lock(&self.state), Instant::now());
        if self.is_suspended() {
            return Err(Blocked::Suspended);
        }

        let State {
            partitions,
            calls,
            rate_limit,
            ..
        } = &mut *state;
        let shares_limit = partitions.get(WHOLE_SINK).is_some();
        let partition = partitions.entry(name);

        let mut messages = messages.peekable();
        let Some(&(head, _)) = messages.peek() else {
            return Err(Blocked::Busy(now));
        };
        if let Some(until) = partition.open_until(head, now) {
            return Err(Blocked::Open(until));
        }

        let ceiling = self.limits.concurrency;
        let capacity = partition.capacity(head, now);
        let is_isolated = name != WHOLE_SINK || partition.failing_event(head).is_some();
        if capacity == 0 || partition.concurrency.in_flight() >= ceiling {
            return Err(Blocked::Busy(partition.stalled_since(head)));
        }
        if shares_limit && is_isolated && calls.isolated >= ceiling.div_ceil(2) {
            return Err(Blocked::Busy(calls.isolated_at));
        }
        if shares_limit && calls.total >= ceiling {
            return Err(Blocked::Busy(now));
        }

        let mut size = 0;
        let mut bytes = 0;
        let mut load = Load::default();
        for (message, added) in messages.take(capacity) {
            let used = partition.load + load;
            let is_full = used.messages >= self.partition_share.messages
                || used.messages > 0
                    && used.bytes + message.size() as u64 > self.partition_share.bytes;
            if name != WHOLE_SINK && added.messages > 0 && is_full {
                break;
            }
            let is_too_large = bytes + message.body().len() > self.limits.batch_bytes;
            let is_doubtful =
                partition.is_suspect(message) || partition.failing_event(message).is_some();
            if size > 0 && (is_too_large || is_doubtful) {
                break;
            }
            (size, bytes, load) = (size + 1, bytes + message.body().len(), load + added);
        }
        if size == 0 {
            return Err(Blocked::Busy(partition.progress_at));
        }
        if let Some(window) = rate_limit {
            let reserved = window.reserve(now, bytes as u64);
            reserved.map_err(Blocked::RateLimited)?;
        }

        calls.total += 1;
        if is_isolated {
            calls.isolated += 1;
            calls.isolated_at = now;
        }

        Ok(Slot {
            driver: self,
            partition: name.to_owned(),
            size,
            ticket: partition.begin(head, size, load, now),
            is_isolated,
            has_ended: false,
            aborts: self.aborts.subscribe(),
        })
    }

    /// Waits for a slot for a prefix of `messages`, which must not be empty. Cancel safe.
    pub(crate) async fn acquire(&self, messages: &[impl std::borrow::Borrow<Message>]) -> Slot<'_> {
        let (name, mut changes) = (messages[0].borrow().partition(), self.changes());
        loop {
            let all = messages.iter().map(|it| it.borrow());
            let prefix = all.clone().take(self.count_batchable(name, all));
            let retry_at = match self.try_acquire(name, prefix.map(|it| (it, Load::of([it])))) {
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
            let partition = state.partitions.get(name);
            partition.is_some_and(|it| it.is_proven && !it.is_failing())
        };

        // With `mandatory`, any partition may return a message, which the others would overtake.
        let may_mix = self.limits.mixes_partitions
            && self.mandatory != Some(true)
            // A sink keeps the order of a run only within a partition.
            && (self.is_ordered || !self.limits.keeps_order)
            && is_proven(name);

        messages
            .map(Message::partition)
            .take_while(|&it| it == name || may_mix && is_proven(it))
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
        let mut has_news = false;
        let mut previous: Option<&Message> = None;
        for (message, outcome) in batch.iter().zip(&*outcomes) {
            let is_repeat = previous.is_some_and(|it| {
                it.label() == message.label()
                    && it.component() == message.component()
                    && it.partition() == message.partition()
            });
            if *outcome == Outcome::Delivered && !is_repeat {
                has_news |= consumers.on_delivered(message);
                previous = Some(message);
            }
        }

        let mut kept = Vec::new();
        for (index, (message, outcome)) in batch.iter().zip(outcomes).enumerate() {
            if *outcome != Outcome::Unroutable {
                continue;
            }
            let has_had_consumer = consumers.has_had_consumer(message.partition());
            if self.mandatory.unwrap_or(has_had_consumer) {
                *outcome = self.kept_outcome(message);
                kept.push(index);
            } else if self.mandatory.is_none() {
                has_news |= consumers.on_skipped(message);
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
        let (mut state, now) = (lock(&self.state), Instant::now());
        let partition = state.partitions.entry(message.partition());
        let is_open = partition.breaker.open_until(now).is_some();
        if self.is_suspended() || is_open && message.partition() == WHOLE_SINK {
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
        let (mut state, name) = (lock(&self.state), message.partition());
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
        let (mut state, name) = (lock(&self.state), message.partition());
        state.partitions.entry(name).skip_backoffs(Instant::now());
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
                let key = has_metrics.then(|| format!("{name} {reason}"));
                let retry_in = Duration::from_millis(retry_in.as_millis() as u64);
                let key = key.unwrap_or_default();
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

    /// Returns the `result` of a batch of `size` messages as it applies to them.
    fn attribute(
        &self,
        result: Result<Vec<Outcome>, BatchError>,
        cause: Option<Cause>,
        size: usize,
    ) -> Result<Vec<Outcome>, BatchError> {
        let result = match result {
            Err(BatchError::Overloaded(reason)) if cause == Some(Cause::Message) => {
                Err(BatchError::Failed(reason))
            }
            result => result,
        };
        match result {
            Err(BatchError::Failed(reason)) if size == 1 => Ok(vec![Outcome::Retry(reason)]),
            result => result,
        }
    }

    /// Logs why a message in a batch of `size` was refused, if one was.
    fn log_refusal(
        &self,
        state: &mut State,
        result: &Result<Vec<Outcome>, BatchError>,
        size: usize,
    ) {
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

        {
            let consumers = &lock(&driver.state).consumers;
            for message in &mut *batch {
                message.has_had_consumer = consumers.has_had_consumer(message.partition());
                message.mandatory = driver.mandatory;
                message.is_ordered = driver.is_ordered;
            }
        }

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

        match result {
            Ok(outcomes) => BatchResult::Outcomes(outcomes),
            Err(BatchError::Unavailable(reason)) => {
                BatchResult::Outcomes(vec![Outcome::throttled(reason, None); batch.len()])
            }
            Err(BatchError::Throttled {
                reason,
                retry_after,
            }) => {
                // A refused message may have reached some of its consumers, so it is not the next
                // probe. While the whole sink waits, its rows need no update.
                let delay = (driver.interval / 2).max(retry_after.unwrap_or_default());
                let delay = (self.partition != WHOLE_SINK).then_some(delay);
                BatchResult::Outcomes(vec![Outcome::throttled(reason, delay); batch.len()])
            }
            Err(BatchError::Overloaded(reason)) if batch.len() == 1 => {
                BatchResult::Overloaded(reason)
            }
            Err(BatchError::Failed(_) | BatchError::Overloaded(_)) => BatchResult::Bisect,
        }
    }

    /// Ends the batch and applies its result in one step, so that no other batch starts in between.
    /// `result` is `None` after a timeout. Returns the result as it applies to the messages.
    fn record(
        &mut self,
        batch: &[Message],
        result: Option<Result<Vec<Outcome>, BatchError>>,
    ) -> Result<Vec<Outcome>, BatchError> {
        let driver = self.driver;
        let now = Instant::now();
        let state = &mut *lock(&driver.state);
        let mut ended = self.end(state, now);
        let name = &self.partition;

        let is_timeout = result.is_none();
        let mut result = result.unwrap_or_else(|| {
            let reason = format!("timed out after {}", format_duration(driver.timeout));
            Err(BatchError::Overloaded(reason.into()))
        });
        let outcomes = result.as_deref_mut().unwrap_or_default();
        ended.kept = driver.keep_unroutable(state, batch, outcomes);
        state.partitions.record_proof(batch, &result);

        let is_mixed = batch.iter().any(|it| it.partition() != name);
        if is_mixed && let Err(error) = &result {
            let sink = driver.name();
            let reason = error.to_string();
            tracing::debug!(sink, reason, "mixed batch failed, splitting it");
            return Err(BatchError::Failed(reason.into()));
        }

        let partition = state.partitions.entry(name);
        let limit = partition.concurrency.limit();
        let cause = partition.adapt(&mut ended, batch, &result, is_timeout, now);
        if partition.has_metrics && partition.concurrency.limit() != limit {
            metrics::set_concurrency_limit(&driver.name, name, partition.concurrency.limit());
        }

        let result = driver.attribute(result, cause, batch.len());
        let outcomes = result.as_deref().unwrap_or_default();
        let signal = if is_mixed {
            None
        } else {
            partition.observe(&ended, batch, &result, cause, now)
        };

        if let Err(BatchError::Failed(reason) | BatchError::Overloaded(reason)) = &result
            && batch.len() > 1
        {
            partition.shrink(batch.len());
            let sink = driver.name();
            let messages = batch.len();
            let batch_size = partition.batch_size;
            state.log_throttle.log_similar(reason, |count| {
                tracing::warn!(
                    sink,
                    reason = &**reason,
                    messages,
                    batch_size,
                    count,
                    "batch failed, sending smaller batches"
                );
            });
        } else if outcomes.iter().any(|outcome| outcome.error().is_none()) {
            let latency = now - ended.request.sent_at;
            partition.grow(batch.len(), latency.div_duration_f64(driver.timeout));
        }

        for (message, outcome) in batch.iter().zip(outcomes) {
            match outcome {
                Outcome::Delivered | Outcome::Unroutable => state.streak = Streak::DELIVERED,
                Outcome::Retry(reason) | Outcome::Reject(reason) => {
                    if message.attempt == 1 && !message.is_replay() && reason.fault.is_none() {
                        state.streak = state.streak.then(Streak::failed(Date::now()));
                    }
                }
                Outcome::Throttled { .. } => {}
                Outcome::Pause {
                    reason,
                    circuit,
                    retry_after,
                } => driver.pause(Pause::new(
                    circuit.clone(),
                    reason.to_string(),
                    *retry_after,
                )),
            }
        }

        match signal {
            Some(signal) => driver.report(state, name, signal),
            None => driver.log_refusal(state, &result, batch.len()),
        }
        result
    }

    fn end(&mut self, state: &mut State, now: Instant) -> Ended {
        self.has_ended = true;
        state.calls.total -= 1;
        state.calls.isolated -= usize::from(self.is_isolated);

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
