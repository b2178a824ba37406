//! Batch sizing and poison row detection for ordered sinks. Performs no I/O.
//!
//! A failed batch is halved until only the head row is left, and a delivered batch doubles the
//! size. Once the head exhausts its attempts, the next row is sent alone as a *probe*. If the probe
//! succeeds, the head is dead-lettered. If it fails, the sink is assumed to be down. Two adjacent
//! poison rows therefore look like an outage and block the sink until one of them is fixed.
//!
//! A policy without dead letters never probes and retries until the sink accepts. The cursor stores
//! the head's failure count, so the count survives a change of owner.

use std::time::Duration;

use crate::model::retry::{OrderOptions, RetryDecision, RetryPolicy};

/// Consecutive failures or throttles that indicate an outage when no probe can confirm it.
const OUTAGE_THRESHOLD: u32 = 2;

pub(super) struct Bisection {
    order: OrderOptions,
    policy: RetryPolicy,
    batch_size: usize,
    outage_streak: u32,
    throttle_streak: u32,
    is_down: bool,
    /// The head's failure count. `Some` only while probing.
    head_failures: Option<u32>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum BatchPlan {
    /// Send up to this many rows, starting at the head.
    Head(usize),
    /// Send only the first row after the head that has messages.
    Probe,
}

/// The result of sending a batch. The greatest status among its messages takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BatchStatus {
    Delivered,
    /// No row was available as a probe.
    NoProbe,
    /// A permanent failure, possibly caused by a single row.
    Rejected,
    Failed,
    /// Some rows were delivered and others failed.
    Partial,
    Unavailable,
    Throttled(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Continue,
    /// Wait for this long. Also carries the head's updated failure count.
    Wait(Duration, u32),
    /// Dead-letter the head, which has had this many attempts.
    DeadLetter(u32),
}

impl Bisection {
    pub(super) fn new(order: OrderOptions, policy: RetryPolicy) -> Self {
        // Dead-lettering requires isolating the bad row.
        let bisect = order.bisect || policy.dead_letters();
        Self {
            batch_size: order.batch_size,
            order: OrderOptions { bisect, ..order },
            policy,
            outage_streak: 0,
            throttle_streak: 0,
            is_down: false,
            head_failures: None,
        }
    }

    /// Chooses the next batch, given the head's failure count.
    pub(super) fn plan(&self, failures: u32) -> BatchPlan {
        match self.head_failures {
            Some(_) => BatchPlan::Probe,
            // A row that failed alone is retried alone until it is delivered or dead-lettered.
            None if failures > 0 && self.order.bisect => BatchPlan::Head(1),
            None => BatchPlan::Head(self.batch_size),
        }
    }

    pub(super) fn is_probing(&self) -> bool {
        self.head_failures.is_some()
    }

    pub(super) fn is_down(&self) -> bool {
        self.is_down
    }

    /// Records a batch's result and returns the next action. `failures` is the head's prior count.
    pub(super) fn record(&mut self, status: BatchStatus, rows: usize, failures: u32) -> Action {
        if status != BatchStatus::Unavailable {
            self.outage_streak = 0;
        }
        self.throttle_streak = match status {
            BatchStatus::Throttled(_) => self.throttle_streak.saturating_add(1),
            _ => 0,
        };
        self.is_down =
            status == BatchStatus::Unavailable || self.throttle_streak >= OUTAGE_THRESHOLD;
        let head_failures = self.head_failures.take();
        match (status, head_failures) {
            (BatchStatus::Unavailable, _) => {
                self.outage_streak = self.outage_streak.saturating_add(1);
                let delay = self.policy.delay(self.outage_streak);
                Action::Wait(delay, head_failures.unwrap_or(failures))
            }
            (BatchStatus::Throttled(delay), _) => {
                Action::Wait(delay, head_failures.unwrap_or(failures))
            }
            (_, Some(failures)) => self.on_probe(status, failures),
            (_, None) => self.on_batch(status, rows, failures),
        }
    }

    fn on_batch(&mut self, status: BatchStatus, rows: usize, failures: u32) -> Action {
        match status {
            BatchStatus::Partial if self.order.bisect => self.batch_size = 1,
            BatchStatus::Failed | BatchStatus::Rejected if rows > 1 && self.order.bisect => {
                self.batch_size = rows / 2
            }
            // A row that was rejected alone has already been dead-lettered by the caller.
            BatchStatus::Failed | BatchStatus::Partial => {
                return self.on_failure(status, failures + 1);
            }
            BatchStatus::Rejected if !self.policy.dead_letters() => {
                return self.on_failure(status, failures + 1);
            }
            _ => self.batch_size = self.batch_size.saturating_mul(2).min(self.order.batch_size),
        }
        Action::Continue
    }

    /// Handles a failure of the head alone, or of the whole batch if bisection is off.
    fn on_failure(&mut self, status: BatchStatus, failures: u32) -> Action {
        let cannot_probe = status == BatchStatus::Failed && !self.policy.dead_letters();
        self.is_down |= cannot_probe && failures >= OUTAGE_THRESHOLD;
        let decision = match status {
            BatchStatus::Rejected => self.policy.after_rejection(failures),
            _ => self.policy.after_failure(failures),
        };
        match decision {
            RetryDecision::Retry(delay) => Action::Wait(delay, failures),
            RetryDecision::Dead => {
                self.head_failures = Some(failures);
                Action::Continue
            }
        }
    }

    fn on_probe(&mut self, status: BatchStatus, failures: u32) -> Action {
        match status {
            BatchStatus::Delivered => Action::DeadLetter(failures),
            // A rejected probe proves nothing about the head, so probe with the next row.
            BatchStatus::Rejected => {
                self.head_failures = Some(failures);
                Action::Continue
            }
            _ => {
                self.is_down = status == BatchStatus::Failed;
                Action::Wait(self.policy.delay(failures), failures)
            }
        }
    }
}

#[cfg(test)]
mod tests;
