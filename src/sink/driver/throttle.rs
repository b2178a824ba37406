//! Applies a sink's [`RateLimit`] to its backlog. The caller passes in the time.
//!
//! Messages committed while the destination was healthy are *fresh* and are never limited, so a
//! slow sink catches up at its own pace. When a sink reopens, only the last minute stays fresh.
//!
//! The circuit opens if the destination is unreachable or two first attempts fail in a row. It
//! closes when a canary is delivered or an operator resumes the sink.

use tokio::time::Instant;

use crate::{
    model::rate_limit::{RateLimit, SlidingWindow, WINDOW},
    routing::message::Message,
    sink::BatchError,
};

const PAUSED_AFTER_CANARY: &str =
    "canary delivered after an outage; the remaining backlog needs operator approval";

pub(super) const PAUSED_AFTER_OUTAGE: &str = "the backlog needs operator approval after an outage";

/// Messages committed this long before the sink opened are still fresh. This equals the rate limit
/// window, so at most one window of writes bypasses the limit.
const FRESH_WINDOW_MS: i64 = WINDOW.as_millis() as i64;

pub(super) struct Throttle {
    /// If `false`, every message is fresh.
    is_limited: bool,
    window: SlidingWindow,
    circuit: CircuitState,
    /// Messages committed at or after this Unix time in milliseconds are fresh.
    fresh_since: i64,
    /// When the rate limit next has capacity for the backlog.
    throttled_until: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CircuitState {
    Closed,
    /// One delivery failed, possibly because of the message. A second failure opens the circuit.
    Suspect,
    Open,
}

impl Throttle {
    /// `now` is Unix time in milliseconds, as is every `i64` time in this module.
    pub(super) fn new(rate_limit: Option<RateLimit>, now: i64) -> Self {
        Self {
            is_limited: rate_limit.is_some(),
            window: SlidingWindow::new(rate_limit.unwrap_or_default()),
            circuit: CircuitState::Closed,
            fresh_since: now - FRESH_WINDOW_MS,
            throttled_until: None,
        }
    }

    /// Returns `true` for a live message, or a recent first attempt while the sink is healthy.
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

    /// Returns how many leading messages to send together, at least one. Fresh and backlog messages
    /// never share a batch, and a canary is sent alone.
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

    /// Reserves capacity for a batch. On [`BatchError::Paused`], the caller must pause the sink.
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
        // The batch was built before the limit applied, so the caller must rebuild it.
        if messages.len() > 1 && (is_outage || bytes > max_bytes) {
            return Err(BatchError::RateLimited(now));
        }
        if bytes > max_bytes {
            return Err(BatchError::Rejected(format!(
                "not sent: {bytes} bytes, over the rate limit of {max_bytes} bytes per batch; raise batch_bytes or make the \
                 payload smaller"
            )));
        }
        self.window.reserve(now, bytes).map_err(|retry_at| {
            self.throttled_until = Some(retry_at);
            BatchError::RateLimited(retry_at)
        })
    }

    /// Opens the circuit and releases the capacity reserved for the unsent batch.
    pub(super) fn on_unavailable(&mut self, messages: &[Message]) {
        if !self.all_fresh(messages) {
            self.window.release_last();
        }
        self.on_outage();
    }

    /// Records a failure of the batch that starts with `message`. Only first attempts count.
    pub(super) fn on_failure(&mut self, message: &Message) {
        if message.attempt > 1 {
            return;
        }
        match self.circuit {
            CircuitState::Closed => self.circuit = CircuitState::Suspect,
            _ => self.on_outage(),
        }
    }

    pub(super) fn on_outage(&mut self) {
        self.circuit = CircuitState::Open;
    }

    /// Records a delivery. Returns a pause reason if it was a canary that needs approval.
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

    /// Treats messages older than the window as backlog after a reopen or takeover.
    pub(super) fn reset_fresh_window(&mut self, now: i64) {
        self.fresh_since = self.fresh_since.max(now - FRESH_WINDOW_MS);
    }

    pub(super) fn on_resume(&mut self, now: i64) {
        self.circuit = CircuitState::Closed;
        self.reset_fresh_window(now);
    }

    pub(super) fn throttled_until(&self) -> Option<Instant> {
        self.throttled_until
    }

    /// Clears an expired rate limit delay.
    pub(super) fn wake(&mut self, now: Instant) {
        self.throttled_until = self.throttled_until.filter(|&until| now < until);
    }
}

fn body_size(message: &Message) -> u64 {
    message.body.len() as u64
}

#[cfg(test)]
mod tests;
