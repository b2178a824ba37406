//! A circuit breaker. Performs no I/O, and the caller passes in the time.
//!
//! ```text
//!            outage              backoff elapsed             probe delivered
//!  Closed ───────────► Open ───────────────────► HalfOpen ──────────────────► Closed
//!                       ▲                            │
//!                       └─────── probe failed ───────┘
//! ```
//!
//! A closing breaker starts slowly, as in TCP: it admits two messages, and one more for each that
//! is delivered. A destination that has barely recovered is therefore not flooded.

use std::time::Duration;

use tokio::time::Instant;

pub(crate) const MIN_BACKOFF: Duration = Duration::from_millis(100);

/// The number of messages that may be in flight right after the breaker has closed.
const INITIAL_WINDOW: usize = 2;

/// How long a probe that had failed before is the only one.
const SLOW_PROBE: Duration = Duration::from_millis(500);

/// The most backoffs that a breaker waits for its turn among others.
const MAX_TURNS: u32 = 6;

pub(super) struct Breaker {
    max_backoff: Duration,
    /// `None` while closed.
    outage: Option<Outage>,
    /// The maximum number of messages in flight.
    window: usize,
    in_flight: usize,
    /// Incremented whenever the breaker opens, to ignore batches that were sent before.
    generation: u64,
}

#[derive(Clone, Copy)]
pub(super) struct Outage {
    /// When the next probe may be sent, or when the one in flight was.
    pub(super) probe_at: Instant,
    backoff: Duration,
    /// Whether the probe in flight is a message that had failed before.
    is_probe_doubtful: bool,
}

impl Breaker {
    pub(super) fn new(max_backoff: Duration) -> Self {
        Self {
            max_backoff: max_backoff.max(MIN_BACKOFF),
            outage: None,
            window: usize::MAX,
            in_flight: 0,
            generation: 0,
        }
    }

    /// Returns `None` if the breaker is closed.
    pub(super) fn outage(&self) -> Option<Outage> {
        self.outage
    }

    pub(super) fn is_closed(&self) -> bool {
        self.outage.is_none()
    }

    /// Returns the end of the backoff, unless the breaker is closed or half-open.
    pub(super) fn open_until(&self, now: Instant) -> Option<Instant> {
        Some(self.outage?.probe_at).filter(|&probe_at| now < probe_at)
    }

    /// Returns how many more messages may be sent, provided that the breaker is not open.
    pub(super) fn capacity(&self) -> usize {
        self.window.saturating_sub(self.in_flight)
    }

    /// Returns `true` if a half-open breaker admits a message that has or has not failed before.
    pub(super) fn admits_probe(&self, has_failed: bool, now: Instant) -> bool {
        if has_failed {
            self.capacity() > 0
        } else {
            self.admits_new_probe(now)
        }
    }

    /// Returns `true` if a half-open breaker admits a message that has never failed.
    pub(super) fn admits_new_probe(&self, now: Instant) -> bool {
        // A slow poison message that serves as the probe must not hold up a new message.
        let is_slow =
            |outage: Outage| outage.is_probe_doubtful && now >= outage.probe_at + SLOW_PROBE;
        self.outage.is_some_and(is_slow) || self.capacity() > 0
    }

    /// Counts messages as in flight. Returns the generation to pass to [`release`](Self::release).
    pub(super) fn admit(&mut self, messages: usize, has_failed: bool, now: Instant) -> u64 {
        if let Some(outage) = &mut self.outage {
            outage.probe_at = now;
            outage.is_probe_doubtful = has_failed;
        }

        self.in_flight += messages;
        self.generation
    }

    /// Ends a batch. Returns `false` if it predates the last opening, so that its result is stale.
    pub(super) fn release(&mut self, generation: u64, messages: usize) -> bool {
        let is_current = generation == self.generation;
        if is_current {
            self.in_flight = self.in_flight.saturating_sub(messages);
        }
        is_current
    }

    /// Records a delivered message, which closes the breaker.
    pub(super) fn on_success(&mut self) {
        self.window = self.window.saturating_add(1);
        self.reset();
    }

    /// Opens the breaker for `retry_after`, or else for the next backoff. Returns the delay.
    pub(super) fn open(&mut self, now: Instant, retry_after: Option<Duration>) -> Duration {
        let backoff = self.next_backoff(self.outage);
        // An earlier batch may have requested a longer delay while the probe was in flight.
        let requested = self.outage.map(|outage| outage.probe_at - now);
        let delay = retry_after
            .unwrap_or(backoff)
            .max(requested.unwrap_or_default());

        self.start_outage(now + delay, backoff);
        delay
    }

    /// Opens the breaker until one backoff after the probe of `previous`, so that the breakers of
    /// one outage take turns. Returns the delay.
    pub(super) fn open_after(&mut self, previous: Outage, now: Instant) -> Duration {
        let backoff = self.next_backoff(Some(previous));
        let delay = (previous.probe_at - now + backoff).min(self.max_backoff * MAX_TURNS);

        self.start_outage(now + delay, backoff);
        delay
    }

    fn next_backoff(&self, previous: Option<Outage>) -> Duration {
        previous.map_or(MIN_BACKOFF, |outage| {
            self.max_backoff.min(outage.backoff * 2)
        })
    }

    fn start_outage(&mut self, probe_at: Instant, backoff: Duration) {
        self.outage = Some(Outage {
            probe_at,
            backoff,
            is_probe_doubtful: false,
        });
        self.window = 1;
        self.in_flight = 0;
        self.generation += 1;
    }

    /// Postpones the probe of an open breaker until at least `not_before`.
    pub(super) fn extend(&mut self, not_before: Instant) {
        if let Some(outage) = &mut self.outage {
            outage.probe_at = outage.probe_at.max(not_before);
        }
    }

    /// Makes an open breaker admit its probe now.
    pub(super) fn skip_backoff(&mut self, now: Instant) {
        if let Some(outage) = &mut self.outage {
            outage.probe_at = outage.probe_at.min(now);
        }
    }

    /// Closes the breaker without a probe.
    pub(super) fn reset(&mut self) {
        if self.outage.take().is_some() {
            self.start_slowly();
        }
    }

    pub(super) fn start_slowly(&mut self) {
        self.window = INITIAL_WINDOW;
    }
}
