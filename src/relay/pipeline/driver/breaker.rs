//! The circuit breaker of one partition. Performs no I/O, and the caller passes in the time.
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
//!
//! A run of poison messages looks like an outage that ends with every good probe. Each time the
//! failure rate opens the breaker, it therefore takes twice as many failures to open it again,
//! until 20 messages in a row have been delivered.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

pub(super) const MIN_BACKOFF: Duration = Duration::from_millis(100);

/// How many distinct recent messages the failure rate covers, at least and at most.
const MIN_SAMPLES: usize = 5;
const MAX_SAMPLES: usize = 20;

/// The share of failures among the samples that indicates an outage.
const OUTAGE_PERCENT: usize = 90;

/// The number of messages that may be in flight right after the breaker has closed.
const INITIAL_WINDOW: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CircuitState {
    Closed,
    /// Admits nothing until the given time.
    Open(Instant),
    /// Admits one message, as a probe.
    HalfOpen,
}

pub(super) struct Breaker {
    max_backoff: Duration,
    /// `None` while closed.
    outage: Option<Outage>,
    /// The maximum number of messages in flight.
    window: usize,
    in_flight: usize,
    /// Incremented whenever the breaker opens, to ignore batches that were sent before.
    generation: u64,
    /// The hashes of recent messages, each with `true` if it failed. Oldest first.
    samples: VecDeque<(u64, bool)>,
    /// The failures since the breaker last opened, and how many it takes to open it.
    failures: usize,
    min_failures: usize,
}

#[derive(Clone, Copy)]
struct Outage {
    since: Instant,
    probe_at: Instant,
    backoff: Duration,
}

impl Breaker {
    pub(super) fn new(max_backoff: Duration) -> Self {
        Self {
            max_backoff: max_backoff.max(MIN_BACKOFF),
            outage: None,
            window: usize::MAX,
            in_flight: 0,
            generation: 0,
            samples: VecDeque::new(),
            failures: 0,
            min_failures: 0,
        }
    }

    pub(super) fn state(&self, now: Instant) -> CircuitState {
        match self.outage {
            None => CircuitState::Closed,
            Some(outage) if now < outage.probe_at => CircuitState::Open(outage.probe_at),
            Some(_) => CircuitState::HalfOpen,
        }
    }

    /// Returns when the current outage began, or `None` if the breaker is closed.
    pub(super) fn opened_at(&self) -> Option<Instant> {
        self.outage.map(|outage| outage.since)
    }

    /// Returns how many more messages may be sent, provided that the breaker is not open.
    pub(super) fn capacity(&self) -> usize {
        self.window.saturating_sub(self.in_flight)
    }

    /// Counts messages as in flight. Returns the generation to pass to [`release`](Self::release).
    pub(super) fn admit(&mut self, messages: usize) -> u64 {
        self.in_flight += messages;
        self.generation
    }

    /// Ends a batch. Returns `false` if it predates the last opening, so that its result is stale.
    pub(super) fn release(&mut self, generation: u64, messages: usize) -> bool {
        let is_current = generation == self.generation;
        if is_current {
            self.in_flight -= messages;
        }
        is_current
    }

    /// Records a delivered message, which closes the breaker.
    pub(super) fn on_success(&mut self, message: u64) {
        self.window = match self.outage.take() {
            Some(_) => INITIAL_WINDOW,
            None => self.window.saturating_add(1),
        };
        self.sample(message, false);
        if self.samples.len() == MAX_SAMPLES && self.failed_samples() == 0 {
            (self.failures, self.min_failures) = (0, 0);
        }
    }

    /// Records a failed message. Returns `true` if the breaker should open.
    ///
    /// Only first attempts count: a failed retry may be due to a poison message.
    pub(super) fn on_failure(&mut self, message: u64, is_first_attempt: bool) -> bool {
        if self.outage.is_some() {
            return true;
        }
        if !is_first_attempt {
            return false;
        }
        self.sample(message, true);
        self.failures += 1;
        let failed = self.failed_samples();
        let is_outage = failed >= MIN_SAMPLES
            && failed * 100 >= self.samples.len() * OUTAGE_PERCENT
            && self.failures >= self.min_failures;
        if is_outage {
            self.min_failures = self.min_failures.max(failed) * 2;
        }
        is_outage
    }

    fn failed_samples(&self) -> usize {
        self.samples.iter().filter(|(_, failed)| *failed).count()
    }

    /// Opens the breaker for `retry_after`, or else for the next backoff. Returns the delay.
    pub(super) fn open(&mut self, now: Instant, retry_after: Option<Duration>) -> Duration {
        let (since, not_before, backoff) = match self.outage {
            Some(it) => (it.since, it.probe_at, self.max_backoff.min(it.backoff * 2)),
            None => (now, now, MIN_BACKOFF),
        };
        // An earlier batch may have requested a longer delay while the probe was in flight.
        let delay = retry_after.unwrap_or(backoff).max(not_before - now);
        self.outage = Some(Outage {
            since,
            probe_at: now + delay,
            backoff,
        });
        (self.window, self.in_flight) = (1, 0);
        self.generation += 1;
        self.samples.clear();
        self.failures = 0;
        delay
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
            outage.probe_at = now;
        }
    }

    /// Closes the breaker without a probe.
    pub(super) fn reset(&mut self) {
        if self.outage.take().is_some() {
            self.window = INITIAL_WINDOW;
        }
    }

    fn sample(&mut self, message: u64, failed: bool) {
        self.samples.retain(|(other, _)| *other != message);
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back((message, failed));
    }
}
