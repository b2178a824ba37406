//! When a sink is given what is not new, and how much of it: as its [`Safety`] says.
//!
//! ```text
//!   trusted ── not there, or failed twice ──► lost
//!      ▲                                       │
//!      └── a canary is accepted, or an operator resumes the sink
//! ```
//!
//! **What was committed while the destination took messages is fresh**, whichever way it comes, and is not limited: a sink that is given more
//! than it can take for a while catches up at its own speed. Each time it opens again, that begins anew, with the last minute before.
//!
//! It has no clock: it is told the time.

use tokio::time::Instant;

use crate::{
    model::rate_limit::{RateLimit, SlidingWindow, WINDOW},
    routing::message::Message,
    sink::BatchError,
};

/// Why a sink is paused after its canary.
const PAUSED_AFTER_CANARY: &str = "it accepted the first message after an outage, and the rest of the backlog waits for an operator";

/// Why it is paused before it has one.
pub(super) const PAUSED_AFTER_OUTAGE: &str =
    "there was an outage, and the backlog waits for an operator";

/// Messages that were committed so long before the sink opened are fresh, too; in milliseconds. It is the window of the limits, so no more is sent
/// without them than was written in that time.
const FRESH_WINDOW_MS: i64 = WINDOW.as_millis() as i64;

/// What is known of the destination, and what was sent to it lately.
pub(super) struct Throttle {
    /// Whether there is a safety. If not, all messages are fresh.
    is_limited: bool,
    window: SlidingWindow,
    circuit: CircuitState,
    /// Messages that were committed since then are fresh; in milliseconds since the epoch.
    fresh_since: i64,
    /// When there is room for more of a backlog.
    throttled_until: Option<Instant>,
}

/// What is thought of the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CircuitState {
    /// It takes what it is given.
    Closed,
    /// A delivery has failed since it took something. One message may be to blame itself; if the next one fails too, it is an outage.
    Suspect,
    /// There was an outage.
    Open,
}

impl Throttle {
    /// For a destination that opens `now`, in milliseconds since the epoch. Without a safety nothing is limited.
    pub(super) fn new(rate_limit: Option<RateLimit>, now: i64) -> Self {
        Self {
            is_limited: rate_limit.is_some(),
            window: SlidingWindow::new(rate_limit.unwrap_or_default()),
            circuit: CircuitState::Closed,
            fresh_since: now - FRESH_WINDOW_MS,
            throttled_until: None,
        }
    }

    /// A message is fresh if it comes from its writer, or was committed while the destination took messages and has not failed.
    pub(super) fn is_fresh(&self, message: &Message) -> bool {
        let is_healthy = matches!(self.circuit, CircuitState::Closed | CircuitState::Suspect);
        let is_first = message.attempt == 1 && !message.is_replay;
        !self.is_limited
            || message.is_live
            || is_healthy && is_first && message.row.created_at() >= self.fresh_since
    }

    fn all_fresh(&self, messages: &[Message]) -> bool {
        messages.iter().all(|message| self.is_fresh(message))
    }

    /// How many of these may go together, at least one: what is new goes with nothing else, and a canary alone.
    pub(super) fn batch_len(&self, messages: &[Message]) -> usize {
        let mut runs = messages.chunk_by(|a, b| self.is_fresh(a) == self.is_fresh(b));
        let run = runs.next().unwrap_or_default();
        if self.all_fresh(run) {
            return run.len();
        }
        if self.circuit == CircuitState::Open {
            return 1;
        }
        let mut bytes = 0;
        let fits = |message: &&Message| {
            bytes += body_size(message);
            bytes <= self.window.limit.batch_bytes()
        };
        run.iter().take_while(fits).count().max(1)
    }

    /// Whether these may leave, and if so, they have been counted. Where an operator decides that, the sink is to be [paused](Fault::Paused).
    pub(super) fn admit(&mut self, now: Instant, messages: &[Message]) -> Result<(), BatchError> {
        if self.all_fresh(messages) {
            return Ok(());
        }
        if let Some(until) = self.throttled_until.filter(|&until| now < until) {
            return Err(BatchError::RateLimited(until));
        }
        let is_outage = self.circuit == CircuitState::Open;
        if is_outage && self.window.limit.canary() == 0 {
            return Err(BatchError::Paused);
        }
        let bytes: u64 = messages.iter().map(body_size).sum();
        let max_bytes = self.window.limit.batch_bytes();
        // They were put together before it was known that they are limited.
        if messages.len() > 1 && (is_outage || bytes > max_bytes) {
            return Err(BatchError::RateLimited(now));
        }
        if bytes > max_bytes {
            return Err(BatchError::Rejected(format!(
                "not sent: {bytes} bytes, over the {max_bytes} that its safety lets go at once of a backlog; raise batch_bytes, or make the \
                 payload of the label smaller"
            )));
        }
        self.window.reserve(now, bytes).map_err(|retry_at| {
            self.throttled_until = Some(retry_at);
            BatchError::RateLimited(retry_at)
        })
    }

    /// The destination was not there: nothing of these was sent.
    pub(super) fn on_unavailable(&mut self, messages: &[Message]) {
        if !self.all_fresh(messages) {
            self.window.release_last();
        }
        self.on_outage();
    }

    /// The message failed alone, or with all that went with it. That it does again is no news.
    pub(super) fn on_failure(&mut self, message: &Message) {
        if message.attempt > 1 {
            return;
        }
        match self.circuit {
            CircuitState::Closed => self.circuit = CircuitState::Suspect,
            _ => self.on_outage(),
        }
    }

    /// It was found out otherwise that the destination is down.
    pub(super) fn on_outage(&mut self) {
        self.circuit = CircuitState::Open;
    }

    /// The message was accepted `now`, in milliseconds since the epoch. If that is for an operator to see before any other follows, why the
    /// sink is to be paused.
    pub(super) fn on_success(&mut self, message: &Message, now: i64) -> Option<&'static str> {
        match self.circuit {
            CircuitState::Closed | CircuitState::Suspect => self.circuit = CircuitState::Closed,
            CircuitState::Open if message.is_live => {}
            CircuitState::Open if self.window.limit.needs_approval() => {
                return Some(PAUSED_AFTER_CANARY);
            }
            CircuitState::Open => {
                self.circuit = CircuitState::Closed;
                self.fresh_since = now;
            }
        }
        None
    }

    /// The sink takes messages again `now`, in milliseconds since the epoch, or another replica delivered until now. Nobody knows what happened
    /// before, so there may be a backlog.
    pub(super) fn reset_fresh_window(&mut self, now: i64) {
        self.fresh_since = self.fresh_since.max(now - FRESH_WINDOW_MS);
    }

    /// An operator resumes the sink `now`, in milliseconds since the epoch.
    pub(super) fn on_resume(&mut self, now: i64) {
        self.circuit = CircuitState::Closed;
        self.reset_fresh_window(now);
    }

    /// Until when there is no room for a backlog; none: there is.
    pub(super) fn throttled_until(&self) -> Option<Instant> {
        self.throttled_until
    }

    /// Whether there is room again is tried, if it is time.
    pub(super) fn wake(&mut self, now: Instant) {
        self.throttled_until = self.throttled_until.filter(|&until| now < until);
    }
}

fn body_size(message: &Message) -> u64 {
    message.body.len() as u64
}

#[cfg(test)]
mod tests;
