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

use crate::model::retry::{Next, Order, Policy};

/// How often in a row something has to fail before the destination is thought to be down, where no other row tells.
const DOUBTS: u32 = 2;

pub(super) struct Bisection {
    order: Order,
    policy: Policy,
    /// How many rows are given at a time.
    size: usize,
    /// How often in a row the destination was not there.
    absences: u32,
    /// How often in a row it asked to be left alone.
    refusals: u32,
    is_down: bool,
    /// How often the first row has failed alone, if the next one is to show whether the first is to blame.
    doubted: Option<u32>,
}

/// What is to be delivered.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Ask {
    /// Up to so many rows, from the first on.
    First(usize),
    /// The next after the first that has something to deliver, alone.
    Next,
}

/// How it went. The greater says more of what is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    /// Nothing of it is left to be delivered.
    Accepted,
    /// There was no next row.
    None,
    /// The destination will never take it; of a batch, perhaps because of one row.
    Rejected,
    Failed,
    /// Some rows were accepted, and the first that was not has failed beside them.
    Stopped,
    /// The destination was not there.
    Away,
    /// It wants to be left alone for so long.
    Asked(Duration),
}

/// What is to be done about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Then {
    Go,
    /// For so long; and how often the first row has failed alone by now, or where nothing is halved, how often it has failed at all.
    Wait(Duration, u32),
    /// The first row is given up after so many attempts.
    GiveUp(u32),
}

impl Bisection {
    pub(super) fn new(order: Order, policy: Policy) -> Self {
        // Where something may be given up, it has to be found.
        let halves = order.halves || policy.gives_up();
        Self {
            size: order.batch,
            order: Order { halves, ..order },
            policy,
            absences: 0,
            refusals: 0,
            is_down: false,
            doubted: None,
        }
    }

    /// Which rows the sink is given next, if the first one has failed alone as often as `failures` says.
    pub(super) fn ask(&self, failures: u32) -> Ask {
        match self.doubted {
            Some(_) => Ask::Next,
            // A row that has failed alone is tried alone until the sink accepts it or it is given up.
            None if failures > 0 && self.order.halves => Ask::First(1),
            None => Ask::First(self.size),
        }
    }

    /// Whether another row is tried next, to see whether the first is to blame.
    pub(super) fn doubts(&self) -> bool {
        self.doubted.is_some()
    }

    /// Whether the destination is down, as far as the last outcome tells.
    pub(super) fn is_down(&self) -> bool {
        self.is_down
    }

    /// What is done next, after the `outcome` of a delivery of so many `rows`. The first of them had failed alone as often as `failures` says.
    pub(super) fn told(&mut self, outcome: Outcome, rows: usize, failures: u32) -> Then {
        if outcome != Outcome::Away {
            self.absences = 0;
        }
        self.refusals = match outcome {
            Outcome::Asked(_) => self.refusals.saturating_add(1),
            _ => 0,
        };
        self.is_down = outcome == Outcome::Away || self.refusals >= DOUBTS;
        let doubted = self.doubted.take();
        match (outcome, doubted) {
            (Outcome::Away, _) => {
                self.absences = self.absences.saturating_add(1);
                let wait = self.policy.wait(self.absences);
                Then::Wait(wait, doubted.unwrap_or(failures))
            }
            (Outcome::Asked(wait), _) => Then::Wait(wait, doubted.unwrap_or(failures)),
            (_, Some(failures)) => self.next(outcome, failures),
            (_, None) => self.first(outcome, rows, failures),
        }
    }

    fn first(&mut self, outcome: Outcome, rows: usize, failures: u32) -> Then {
        match outcome {
            Outcome::Stopped if self.order.halves => self.size = 1,
            Outcome::Failed | Outcome::Rejected if rows > 1 && self.order.halves => {
                self.size = rows / 2
            }
            // What is rejected alone is given up by then.
            Outcome::Failed | Outcome::Stopped => return self.failed(outcome, failures + 1),
            Outcome::Rejected if !self.policy.gives_up() => {
                return self.failed(outcome, failures + 1);
            }
            _ => self.size = self.size.saturating_mul(2).min(self.order.batch),
        }
        Then::Go
    }

    /// The first row has failed alone so often by now, or the batch has where nothing is halved.
    fn failed(&mut self, outcome: Outcome, failures: u32) -> Then {
        let nobody_tells = outcome == Outcome::Failed && !self.policy.gives_up();
        self.is_down |= nobody_tells && failures >= DOUBTS;
        let next = match outcome {
            Outcome::Rejected => self.policy.after_rejection(failures),
            _ => self.policy.after_failure(failures),
        };
        match next {
            Next::Again(wait) => Then::Wait(wait, failures),
            Next::Dead => {
                self.doubted = Some(failures);
                Then::Go
            }
        }
    }

    fn next(&mut self, outcome: Outcome, failures: u32) -> Then {
        match outcome {
            Outcome::Accepted => Then::GiveUp(failures),
            // For itself, so it says nothing of the first; another may.
            Outcome::Rejected => {
                self.doubted = Some(failures);
                Then::Go
            }
            _ => {
                self.is_down = outcome == Outcome::Failed;
                Then::Wait(self.policy.wait(failures), failures)
            }
        }
    }
}

#[cfg(test)]
mod tests;
