//! Adapts the number of concurrent requests to one partition. Performs no I/O.
//!
//! A destination usually keeps working on a request that has timed out, so a timeout costs both a
//! duplicate and capacity. The limit therefore follows latency, to back off before any occurs:
//!
//! - It starts low and grows by one per response, which doubles it with each round trip.
//! - It stays at what the destination answers within the *target latency*, which is halfway between
//!   the unloaded latency and the timeout. By Little's law, that is throughput times the target.
//! - Overload lowers it, and it then grows by at most one per round trip (AIMD, as in RFC 5681).
//!
//! A slow request that a later one has *overtaken* was not waiting in a queue. Its message is the
//! cause, so it does not affect the limit.

use std::time::Duration;

use toa_outbox_core::sink::Limits;
use tokio::time::Instant;

/// The limit before the first response. Above one, so that one hanging request blocks nothing.
const INITIAL_LIMIT: usize = 4;
const INITIAL_BATCHED_LIMIT: usize = 2;

/// The fewest responses per additive increase. Each increase may cost a refused request.
const MIN_RESPONSES_PER_STEP: usize = 16;

/// A request that fails sooner was turned away, rather than queued or processed.
const SLOW_FAILURE: Duration = Duration::from_secs(1);

pub(super) struct Concurrency {
    limit: usize,
    ceiling: usize,
    /// The limit from which on the increase is additive.
    threshold: usize,
    /// The responses since the limit last changed.
    credit: usize,
    timeout: Duration,
    unloaded_latency: Duration,
    in_flight: usize,
    /// The numbers of requests and responses so far.
    sent: u64,
    answered: u64,
    /// The number of the latest request that was answered within the target latency.
    last_prompt: u64,
    /// Set from an overload until the next response, while abandoned requests may be queued.
    is_backlogged: bool,
}

/// The state at the time when a request was sent.
#[derive(Clone, Copy)]
pub(super) struct Request {
    /// Counts from one.
    pub(super) number: u64,
    pub(super) sent_at: Instant,
    /// Whether the destination had no other request of ours to work on.
    pub(super) is_alone: bool,
    answered: u64,
    limit: usize,
}

impl Concurrency {
    pub(super) fn new(limits: &Limits, timeout: Duration) -> Self {
        let initial = match (timeout, limits.batch_size) {
            // Without a timeout, queueing causes no duplicates.
            (Duration::MAX, _) => limits.concurrency,
            (_, 1) => INITIAL_LIMIT,
            _ => INITIAL_BATCHED_LIMIT,
        };

        Self {
            limit: initial.min(limits.concurrency),
            ceiling: limits.concurrency,
            threshold: limits.concurrency,
            credit: 0,
            timeout,
            unloaded_latency: timeout,
            in_flight: 0,
            sent: 0,
            answered: 0,
            last_prompt: 0,
            is_backlogged: false,
        }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Returns the number of the latest request.
    pub(super) fn sent(&self) -> u64 {
        self.sent
    }

    pub(super) fn begin(&mut self, now: Instant) -> Request {
        self.in_flight += 1;
        self.sent += 1;
        Request {
            number: self.sent,
            sent_at: now,
            is_alone: self.in_flight == 1 && !self.is_backlogged,
            answered: self.answered,
            limit: self.limit,
        }
    }

    pub(super) fn end(&mut self) {
        self.in_flight -= 1;
    }

    /// Returns `true` if `request` has failed slowly, while a later one was answered promptly.
    pub(super) fn is_overtaken(&self, request: &Request, now: Instant) -> bool {
        self.last_prompt > request.number && self.is_slow(request, now)
    }

    fn is_slow(&self, request: &Request, now: Instant) -> bool {
        now - request.sent_at >= SLOW_FAILURE.min(self.timeout)
    }

    /// Records that the destination has processed `request`.
    pub(super) fn on_response(&mut self, request: &Request, now: Instant) {
        let latency = now - request.sent_at;
        if request.is_alone || latency < self.unloaded_latency {
            self.unloaded_latency = latency;
        }
        self.answered += 1;
        self.is_backlogged = false;

        let capacity = self.capacity(request, latency);
        let is_prompt = latency <= self.target_latency();
        let was_queued = self.last_prompt < request.number
            && (!is_prompt || latency / 2 > self.unloaded_latency);
        if is_prompt {
            self.last_prompt = self.last_prompt.max(request.number);
        }

        if was_queued && capacity < self.limit as f64 {
            self.lower(capacity as usize);
        } else if is_prompt && capacity > self.limit as f64 {
            self.grow();
        }
    }

    /// Records that `request` has timed out or was refused, and has ended.
    pub(super) fn on_overload(&mut self, request: &Request, now: Instant) {
        if request.is_alone && self.in_flight == 0 {
            // Concurrency is not the cause, so recover from this outage by slow start.
            self.threshold = self.ceiling;
        } else if self.is_slow(request, now) {
            // Halve the limit that the request was sent under, so that a burst counts once.
            if !self.is_backlogged {
                self.threshold = self.threshold.min(request.limit / 2);
            }
            // One abandoned request is no backlog, or a hanging message would never use an attempt.
            if self.in_flight > 0 {
                self.is_backlogged = true;
            }

            let capacity = self.capacity(request, now - request.sent_at);
            self.lower((capacity as usize).min(request.limit / 2));
        } else if self.in_flight > 0 {
            // The destination is shedding load, and has room for no more than the other requests.
            self.lower(self.in_flight);
            self.threshold = self.limit;
        }
    }

    fn target_latency(&self) -> Duration {
        self.unloaded_latency / 2 + self.timeout / 2
    }

    /// Returns how many requests the destination answers within the target latency, at its pace
    /// while `request` was in flight.
    fn capacity(&self, request: &Request, latency: Duration) -> f64 {
        let responses = (self.answered - request.answered) as f64;
        responses * self.target_latency().div_duration_f64(latency)
    }

    fn grow(&mut self) {
        self.credit += 1;
        if self.limit < self.threshold || self.credit >= self.limit.max(MIN_RESPONSES_PER_STEP) {
            self.limit = self.limit.saturating_add(1).min(self.ceiling);
            self.credit = 0;
        }
    }

    fn lower(&mut self, limit: usize) {
        self.limit = limit.clamp(1, self.limit);
        self.credit = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_of_the_only_hanging_request_is_alone() {
        let now = Instant::now();
        let timeout = Duration::from_secs(30);
        let mut limits = Limits::default();
        limits.concurrency = 32;
        let mut concurrency = Concurrency::new(&limits, timeout);

        let answered = concurrency.begin(now);
        let hanging = concurrency.begin(now);
        concurrency.end();
        concurrency.on_response(&answered, now + Duration::from_millis(1));
        concurrency.end();
        concurrency.on_overload(&hanging, now + timeout);

        assert!(!hanging.is_alone && concurrency.begin(now + timeout).is_alone);
    }
}
