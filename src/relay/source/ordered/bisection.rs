//! How much an ordered sink is given at a time, and what follows from how it went. It decides, and delivers nothing.
//!
//! ```text
//!   a batch ── failed ──► half of it ── … ──► the first alone ── failed too often ──► the next one alone
//!      ▲                                             ▲                                     │        │
//!      └── twice as much ◄── accepted                └── the destination is down ◄── failed ┘        └ accepted ──► the first is given up
//! ```
//!
//! If the next row is accepted, the destination works, so the first one is to blame. If it fails too, that shows nothing: two bad rows next
//! to each other look like an outage, and hold up the sink until one of them is mended. Nobody can tell them apart, and a wait is recoverable.
//!
//! Where nothing is given up, nobody has to be found to blame: a batch is tried until it is accepted.
//!
//! How often the first row has failed alone is kept with the cursor. So a bad row is found however often owners come and go.

use std::time::Duration;

use crate::model::retry::{OrderOptions, RetryDecision, RetryPolicy};

/// How often in a row something has to fail before the destination is thought to be down, where no other row tells.
const OUTAGE_THRESHOLD: u32 = 2;

pub(super) struct Bisection {
    order: OrderOptions,
    policy: RetryPolicy,
    /// How many rows are given at a time.
    batch_size: usize,
    /// How often in a row the destination was not there.
    outage_streak: u32,
    /// How often in a row it asked to be left alone.
    throttle_streak: u32,
    is_down: bool,
    /// How often the first row has failed alone, if the next one is to show whether the first is to blame.
    head_failures: Option<u32>,
}

/// What is to be delivered.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BatchPlan {
    /// Up to so many rows, from the first on.
    Head(usize),
    /// The next after the first that has something to deliver, alone.
    Probe,
}

/// How it went. The greater says more of what is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BatchStatus {
    /// Nothing of it is left to be delivered.
    Delivered,
    /// There was no next row.
    NoProbe,
    /// The destination will never take it; of a batch, perhaps because of one row.
    Rejected,
    Failed,
    /// Some rows were accepted, and the first that was not has failed beside them.
    Partial,
    /// The destination was not there.
    Unavailable,
    /// It wants to be left alone for so long.
    Throttled(Duration),
}

/// What is to be done about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Continue,
    /// For so long; and how often the first row has failed alone by now, or where nothing is halved, how often it has failed at all.
    Wait(Duration, u32),
    /// The first row is given up after so many attempts.
    DeadLetter(u32),
}

impl Bisection {
    pub(super) fn new(order: OrderOptions, policy: RetryPolicy) -> Self {
        // Where something may be given up, it has to be found.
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

    /// Which rows the sink is given next, if the first one has failed alone as often as `failures` says.
    pub(super) fn plan(&self, failures: u32) -> BatchPlan {
        match self.head_failures {
            Some(_) => BatchPlan::Probe,
            // A row that has failed alone is tried alone until the sink accepts it or it is given up.
            None if failures > 0 && self.order.bisect => BatchPlan::Head(1),
            None => BatchPlan::Head(self.batch_size),
        }
    }

    /// Whether another row is tried next, to see whether the first is to blame.
    pub(super) fn is_probing(&self) -> bool {
        self.head_failures.is_some()
    }

    /// Whether the destination is down, as far as the last outcome tells.
    pub(super) fn is_down(&self) -> bool {
        self.is_down
    }

    /// What is done next, after the `outcome` of a delivery of so many `rows`. The first of them had failed alone as often as `failures` says.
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
            // What is rejected alone is given up by then.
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

    /// The first row has failed alone so often by now, or the batch has where nothing is halved.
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
            // For itself, so it says nothing of the first; another may.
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
