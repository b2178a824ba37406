//! Sizes the batches of one partition and interprets their results. Performs no I/O.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    ops::Add,
    time::Duration,
};

use tokio::time::Instant;

use super::{
    breaker::{Breaker, CircuitState},
    concurrency::{Concurrency, Request},
    suspects::{Cause, Suspects},
};
use crate::{
    routing::message::Message,
    sink::{BatchError, Limits, Outcome},
};

/// How long a failure is reported as a health issue, unless a delivery succeeds. Longer than
/// [`MAX_DEFERRAL`], so it only expires if no message is waiting any more.
const ISSUE_TTL: Duration = Duration::from_secs(120);

/// The longest time for which an outage postpones a row, unless the destination asks for more.
const MAX_DEFERRAL: Duration = Duration::from_secs(60);

/// After a successful batch, the batch size grows by one part in this many.
const GROWTH_DIVISOR: usize = 8;

pub(super) struct Partition {
    pub(super) breaker: Breaker,
    pub(super) concurrency: Concurrency,
    suspects: Suspects,
    /// Whether the latest request was a probe with a message that had failed before.
    is_probe_doubtful: bool,
    /// The current limit, at most `max_batch_size`.
    pub(super) batch_size: usize,
    max_batch_size: usize,
    /// The messages in flight, and those that wait for them in a run.
    pub(super) load: Load,
    /// When the last batch ended, or the partition stopped being idle.
    pub(super) progress_at: Instant,
    /// Whether the breaker is open for an outage, as opposed to one request to slow down.
    pub(super) is_outage: bool,
    /// Whether its latest batch succeeded completely. Only then may it share a batch with others.
    pub(super) is_proven: bool,
    /// Whether it has its own metrics and log messages.
    pub(super) has_metrics: bool,
    /// Why messages are waiting, and when that stops being reported.
    issue: Option<(String, Instant)>,
}

/// Identifies a batch in flight.
#[derive(Clone, Copy)]
pub(super) struct Ticket {
    /// The breaker's generation.
    generation: u64,
    pub(super) request: Request,
    load: Load,
}

/// A number of messages, and the memory that they use.
#[derive(Clone, Copy, Default)]
pub(crate) struct Load {
    pub(super) messages: usize,
    pub(super) bytes: u64,
}

impl Load {
    pub(crate) fn of<'a>(messages: impl IntoIterator<Item = &'a Message>) -> Self {
        let loads = messages.into_iter().map(|it| Self {
            messages: 1,
            bytes: it.size() as u64,
        });
        loads.fold(Self::default(), Add::add)
    }
}

impl Add for Load {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            messages: self.messages + other.messages,
            bytes: self.bytes + other.bytes,
        }
    }
}

/// The change in the destination's health that a batch result indicates.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Signal {
    None,
    /// A probe was delivered, and the breaker has closed.
    Recovered,
    /// The breaker should open, for the given time if the destination requested one.
    Outage(String, Option<Duration>),
}

impl Partition {
    pub(super) fn new(
        limits: &Limits,
        timeout: Duration,
        max_backoff: Duration,
        now: Instant,
    ) -> Self {
        Self {
            breaker: Breaker::new(max_backoff),
            concurrency: Concurrency::new(limits, timeout),
            suspects: Suspects::default(),
            is_probe_doubtful: false,
            batch_size: limits.batch_size,
            max_batch_size: limits.batch_size,
            load: Load::default(),
            progress_at: now,
            is_outage: false,
            is_proven: false,
            has_metrics: false,
            issue: None,
        }
    }

    /// Returns `true` if `message` has recently failed alone, without using an attempt.
    pub(super) fn is_suspect(&self, message: &Message) -> bool {
        !self.suspects.is_empty() && self.suspects.contains(hash(message))
    }

    fn has_failed(&self, message: &Message) -> bool {
        message.attempt > 1 || self.is_suspect(message)
    }

    /// Returns `true` if a half-open breaker admits a probe, at least one that has never failed.
    pub(super) fn admits_probe(&self) -> bool {
        self.breaker.capacity() > 0 || self.is_probe_doubtful
    }

    /// Returns the most messages that a batch starting with `head` may have now, provided that the
    /// breaker is not open.
    pub(super) fn capacity(&self, head: &Message) -> usize {
        if self.breaker.opened_at().is_some() {
            // A slow poison message that serves as the probe must not hold up a new message.
            let may_overtake = self.is_probe_doubtful && !self.has_failed(head);
            usize::from(may_overtake || self.breaker.capacity() > 0)
        } else if self.concurrency.in_flight() >= self.concurrency.limit() {
            0
        } else if self.is_suspect(head) {
            self.breaker.capacity().min(1)
        } else {
            self.breaker.capacity().min(self.batch_size)
        }
    }

    /// Counts a batch that starts with `head` as in flight.
    pub(super) fn begin(
        &mut self,
        head: &Message,
        messages: usize,
        load: Load,
        now: Instant,
    ) -> Ticket {
        if self.concurrency.in_flight() == 0 {
            self.progress_at = now;
        }
        self.is_probe_doubtful = self.breaker.opened_at().is_some() && self.has_failed(head);
        self.load = self.load + load;
        Ticket {
            generation: self.breaker.admit(messages),
            request: self.concurrency.begin(now),
            load,
        }
    }

    /// Ends a batch. Returns `false` if the breaker has opened since it began.
    pub(super) fn end(&mut self, ticket: &Ticket, messages: usize, now: Instant) -> bool {
        self.progress_at = now;
        self.concurrency.end();
        self.load.messages -= ticket.load.messages;
        self.load.bytes -= ticket.load.bytes;
        self.breaker.release(ticket.generation, messages)
    }

    /// Opens the breaker for `retry_after`, or else for the next backoff. Returns the delay.
    pub(super) fn open(&mut self, now: Instant, retry_after: Option<Duration>) -> Duration {
        self.suspects.on_outage(self.concurrency.sent());
        self.breaker.open(now, retry_after)
    }

    /// Feeds the result of a batch that has ended to the concurrency limit and the suspects.
    /// Returns the cause if the result is `Overloaded`, which includes a timeout.
    pub(super) fn adapt(
        &mut self,
        request: &Request,
        batch: &[Message],
        result: &Result<Vec<Outcome>, BatchError>,
        is_timeout: bool,
        now: Instant,
    ) -> Option<Cause> {
        match result.as_deref() {
            Err(BatchError::Overloaded(_)) => {
                return Some(self.on_overload(request, batch, is_timeout, now));
            }
            // These never use an attempt, but another message makes a better probe.
            Err(BatchError::Unavailable(_)) | Ok([Outcome::Throttled { .. }]) => {
                self.suspect(batch, self.concurrency.sent());
            }
            Err(BatchError::Failed(_)) => {}
            Ok(outcomes) => {
                let is_final =
                    |it: &Outcome| it.error().is_none() || matches!(it, Outcome::Reject(_));
                if outcomes.iter().any(is_final) {
                    self.concurrency.on_response(request, now);
                }
            }
        }
        None
    }

    fn on_overload(
        &mut self,
        request: &Request,
        batch: &[Message],
        is_timeout: bool,
        now: Instant,
    ) -> Cause {
        let is_overtaken = self.concurrency.is_overtaken(request, now);
        let since = if is_overtaken {
            request.number
        } else {
            self.concurrency.sent()
        };
        match self.suspect(batch, since) {
            // The request did not time out behind others of ours.
            _ if is_timeout && (is_overtaken || request.is_alone) => Cause::Message,
            Cause::Message => Cause::Message,
            _ if is_overtaken => Cause::Unknown,
            cause => {
                self.concurrency.on_overload(request, now);
                cause
            }
        }
    }

    fn suspect(&mut self, batch: &[Message], since: u64) -> Cause {
        let is_probe = self.breaker.opened_at().is_some();
        match batch {
            [message] => self.suspects.on_failure(hash(message), since, is_probe),
            _ => Cause::Destination,
        }
    }

    /// Halves the batch size after a batch of `failed` messages. Sending them again bisects them.
    pub(super) fn shrink(&mut self, failed: usize) {
        self.batch_size = self.batch_size.min(failed.div_ceil(2));
    }

    /// Grows the batch size, unless a full batch would take more than half the timeout at the pace
    /// of this one. `timeout_share` is the fraction of the timeout that `messages` took.
    pub(super) fn grow(&mut self, messages: usize, timeout_share: f64) {
        if timeout_share * self.batch_size as f64 <= messages as f64 / 2.0 {
            let grown = self.batch_size + self.batch_size.div_ceil(GROWTH_DIVISOR);
            self.batch_size = grown.min(self.max_batch_size);
        }
    }

    /// Feeds the result of a batch to the breaker.
    pub(super) fn observe(
        &mut self,
        request: &Request,
        batch: &[Message],
        result: &Result<Vec<Outcome>, BatchError>,
        cause: Option<Cause>,
        now: Instant,
    ) -> Signal {
        let was_open = self.breaker.opened_at().is_some();
        let outcomes = match result {
            Ok(outcomes) => outcomes,
            Err(BatchError::Unavailable(reason)) => return Signal::Outage(reason.clone(), None),
            // While other requests are in flight, the lower concurrency limit may be enough.
            Err(BatchError::Overloaded(reason))
                if was_open
                    || cause == Some(Cause::Destination) && self.concurrency.in_flight() == 0 =>
            {
                return Signal::Outage(reason.clone(), None);
            }
            // Bisection will show which messages fail.
            Err(BatchError::Failed(_) | BatchError::Overloaded(_)) => return Signal::None,
        };
        if let Some((reason, delay)) = requested_delay(outcomes) {
            return Signal::Outage(reason.into(), Some(delay));
        }
        let (mut signal, mut is_blocked, mut failed_run) = (Signal::None, false, None);
        for (message, outcome) in batch.iter().zip(outcomes) {
            // What follows a failure within a run says nothing about the destination.
            if message.run_key().is_some() && message.run_key() == failed_run {
                continue;
            }
            failed_run = message.run_key().filter(|_| outcome.error().is_some());
            match outcome {
                // The message blocks its stream, which has not recovered.
                Outcome::Unroutable if message.is_ordered && message.mandatory == Some(true) => {}
                Outcome::Delivered | Outcome::Unroutable => {
                    let message = hash(message);
                    self.breaker.on_success(message);
                    self.suspects.on_delivery(message, request.number);
                    self.issue = None;
                    signal = if was_open {
                        Signal::Recovered
                    } else {
                        Signal::None
                    };
                }
                // The sink may have withheld the message because its lease ended.
                Outcome::Throttled {
                    retry_after: None, ..
                } if !message.deadline.is_valid() => {}
                // The sink has withheld the message, so that it does not overtake a rejected one.
                Outcome::Throttled { .. } if is_blocked => {}
                Outcome::Retry(reason) | Outcome::Throttled { reason, .. } => {
                    if self.breaker.on_failure(hash(message), message.attempt == 1) {
                        signal = Signal::Outage(reason.clone(), None);
                    }
                    if matches!(outcome, Outcome::Throttled { .. }) {
                        self.set_issue(reason, now);
                    }
                }
                // The destination responds, but that does not show that it can accept messages.
                Outcome::Reject(_) => is_blocked = message.is_ordered,
                Outcome::Pause { .. } => {}
            }
        }
        signal
    }

    /// Reports `reason` as the cause of waiting messages, which are not retried before `retry_at`.
    pub(super) fn set_issue(&mut self, reason: &str, retry_at: Instant) {
        self.issue = Some((reason.to_owned(), retry_at + ISSUE_TTL));
    }

    pub(super) fn issue(&self, now: Instant) -> Option<&str> {
        let (reason, expires_at) = self.issue.as_ref()?;
        let is_open = matches!(self.breaker.state(now), CircuitState::Open(_));
        (is_open || now < *expires_at).then_some(reason)
    }

    /// Returns how long to postpone a message that the partition cannot take now.
    ///
    /// Each postponement rewrites a row, so the delay grows with the outage. It is a multiple of
    /// `step`, so that many rows share one update.
    pub(super) fn deferral(&self, step: Duration, now: Instant) -> Duration {
        let outage = self.breaker.opened_at().map(|since| now - since);
        let mut delay = (outage.unwrap_or_default() / 2).min(MAX_DEFERRAL);
        if let CircuitState::Open(probe_at) = self.breaker.state(now) {
            delay = delay.max(probe_at - now);
        }
        step.mul_f64(delay.div_duration_f64(step).ceil().max(1.0))
    }
}

/// Returns the longest requested delay if every message was throttled with one.
pub(crate) fn requested_delay(outcomes: &[Outcome]) -> Option<(&str, Duration)> {
    let mut longest = None;
    for outcome in outcomes {
        let Outcome::Throttled {
            reason,
            retry_after: Some(delay),
        } = outcome
        else {
            return None;
        };
        longest = longest.max(Some((*delay, reason.as_str())));
    }
    longest.map(|(delay, reason)| (reason, delay))
}

fn hash(message: &Message) -> u64 {
    // The id alone may belong to another row after a failover or truncation.
    let stamp = message.row.stamp.map_or(message.row.pending, |it| it.0);
    let identity = (message.row_id(), stamp, message.label());
    BuildHasherDefault::<DefaultHasher>::default().hash_one(identity)
}
