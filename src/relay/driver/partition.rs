//! Sizes the batches of one partition and interprets their results. Performs no I/O.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    time::Duration,
};

use tokio::time::Instant;

use super::breaker::{Breaker, CircuitState};
use crate::{
    routing::message::Message,
    sink::{BatchError, Outcome},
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
    /// The current limit, at most `max_batch_size`.
    pub(super) batch_size: usize,
    max_batch_size: usize,
    /// The numbers of batches and messages in flight.
    pub(super) batches: usize,
    pub(super) messages: usize,
    /// The memory that the messages in flight use, in bytes.
    pub(super) memory: u64,
    /// When the last batch ended, or the partition stopped being idle.
    pub(super) progress_at: Instant,
    /// Whether the breaker is open for an outage, as opposed to one request to slow down.
    pub(super) is_outage: bool,
    /// Why messages are waiting, and when that stops being reported.
    issue: Option<(String, Instant)>,
}

/// The change in the destination's health that a batch result indicates.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Signal<'a> {
    None,
    /// A probe was delivered, and the breaker has closed.
    Recovered,
    /// The breaker should open, for the given time if the destination requested one.
    Outage(&'a str, Option<Duration>),
}

impl Partition {
    pub(super) fn new(max_batch_size: usize, max_backoff: Duration, now: Instant) -> Self {
        Self {
            breaker: Breaker::new(max_backoff),
            batch_size: max_batch_size,
            max_batch_size,
            batches: 0,
            messages: 0,
            memory: 0,
            progress_at: now,
            is_outage: false,
            issue: None,
        }
    }

    /// Counts a batch as in flight and returns the breaker's generation.
    pub(super) fn begin(&mut self, messages: usize, now: Instant) -> u64 {
        if self.batches == 0 {
            self.progress_at = now;
        }
        self.batches += 1;
        self.messages += messages;
        self.breaker.admit(messages)
    }

    /// Ends a batch. Returns `false` if the breaker has opened since it began.
    pub(super) fn end(&mut self, generation: u64, messages: usize, now: Instant) -> bool {
        self.progress_at = now;
        self.batches -= 1;
        self.messages -= messages;
        self.breaker.release(generation, messages)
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
    pub(super) fn observe<'a>(
        &mut self,
        batch: &[Message],
        result: &'a Result<Vec<Outcome>, BatchError>,
        now: Instant,
    ) -> Signal<'a> {
        let was_open = self.breaker.opened_at().is_some();
        let outcomes = match result {
            Ok(outcomes) => outcomes,
            Err(BatchError::Unavailable(reason)) => return Signal::Outage(reason, None),
            // Bisection will show which messages fail.
            Err(BatchError::Failed(_)) => return Signal::None,
        };
        if let Some((reason, delay)) = requested_delay(outcomes) {
            return Signal::Outage(reason, Some(delay));
        }
        let mut signal = Signal::None;
        for (message, outcome) in batch.iter().zip(outcomes) {
            match outcome {
                Outcome::Delivered | Outcome::Unroutable => {
                    self.breaker.on_success(hash(message));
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
                Outcome::Retry(reason) | Outcome::Throttled { reason, .. } => {
                    if self.breaker.on_failure(hash(message), message.attempt == 1) {
                        signal = Signal::Outage(reason, None);
                    }
                    if matches!(outcome, Outcome::Throttled { .. }) {
                        self.set_issue(reason, now);
                    }
                }
                // The destination responds, but that does not show that it can accept messages.
                Outcome::Reject(_) | Outcome::Pause { .. } => {}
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
pub(in crate::relay) fn requested_delay(outcomes: &[Outcome]) -> Option<(&str, Duration)> {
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
    BuildHasherDefault::<DefaultHasher>::default().hash_one((message.row_id(), message.label()))
}
