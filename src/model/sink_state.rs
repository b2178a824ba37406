//! The rules for the state of a sink, which the console, `status` and the metrics all report.

use std::time::Duration;

use serde::{Serialize, Serializer};

/// A sink lags once this many rows are outstanding. No count is capped at a lower value.
const LAG_ROWS: u64 = 10_000;

/// A sink lags once its oldest row has been due for longer. Well above the default gap, for which
/// a row may wait in normal operation.
pub(crate) const LAG_AGE: Duration = Duration::from_secs(60);

/// The state of a sink in one outbox. If several apply, the greatest wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SinkState {
    Healthy,
    /// Nothing fails, but the backlog is large or old.
    Lagging,
    /// Some deliveries fail or are not attempted, or the backlog cannot be read.
    Degraded,
    /// No instance serves the sink, or a health issue affects all of it.
    Down,
    Paused,
}

/// The inputs of [`SinkState::evaluate`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SinkFacts {
    pub(crate) is_paused: bool,
    /// The number of registered routes.
    pub(crate) routes: usize,
    /// The number of health issues, and how many of them affect the whole sink.
    pub(crate) issues: usize,
    pub(crate) blocking_issues: usize,
    /// `None` if the database could not be read.
    pub(crate) counts: Option<SinkCounts>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SinkCounts {
    /// Routes that no live instance serves.
    pub(crate) orphaned: usize,
    /// Outstanding rows, without those that are scheduled for later.
    pub(crate) rows: u64,
    /// How long the oldest of them has been due.
    pub(crate) age: Duration,
    pub(crate) retrying: u64,
    pub(crate) dead: u64,
}

impl SinkState {
    pub(crate) const ALL: [Self; 5] = [
        Self::Healthy,
        Self::Lagging,
        Self::Degraded,
        Self::Down,
        Self::Paused,
    ];

    pub(crate) fn evaluate(facts: SinkFacts) -> Self {
        if facts.is_paused {
            return Self::Paused;
        }
        if facts.blocking_issues > 0 {
            return Self::Down;
        }
        let Some(counts) = facts.counts else {
            return Self::Degraded;
        };
        if counts.orphaned == facts.routes {
            Self::Down
        } else if facts.issues > 0 || counts.orphaned > 0 || counts.retrying > 0 || counts.dead > 0
        {
            Self::Degraded
        } else if counts.rows >= LAG_ROWS || counts.age > LAG_AGE {
            Self::Lagging
        } else {
            Self::Healthy
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Lagging => "lagging",
            Self::Degraded => "degraded",
            Self::Down => "down",
            Self::Paused => "paused",
        }
    }
}

impl Serialize for SinkState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::{SinkState::*, *};

    type Change = fn(&mut SinkFacts, &mut SinkCounts);

    /// Each change to an idle sink with two routes, and the state that it causes.
    const CASES: [(Change, SinkState); 13] = [
        (|_, _| {}, Healthy),
        (|_, counts| counts.rows += 1, Healthy),
        (|_, counts| counts.age += LAG_AGE / 2, Healthy),
        (|_, counts| counts.rows += LAG_ROWS, Lagging),
        (|_, counts| counts.rows += 23_000, Lagging),
        (|_, counts| counts.age += Duration::from_secs(61), Lagging),
        (|_, counts| counts.retrying = 1, Degraded),
        (|_, counts| counts.dead = 1, Degraded),
        (|_, counts| counts.orphaned = 1, Degraded),
        (|facts, _| facts.issues = 1, Degraded),
        (|_, counts| counts.orphaned = 2, Down),
        (|facts, _| facts.blocking_issues = 1, Down),
        (|facts, _| facts.is_paused = true, Paused),
    ];

    fn evaluate(changes: &[Change], is_readable: bool) -> SinkState {
        let mut counts = SinkCounts::default();
        let mut facts = SinkFacts {
            routes: 2,
            ..SinkFacts::default()
        };
        for change in changes {
            change(&mut facts, &mut counts);
        }
        facts.counts = is_readable.then_some(counts);
        SinkState::evaluate(facts)
    }

    #[test]
    fn greatest_applicable_state_wins() {
        for (i, &(first, _)) in CASES.iter().enumerate() {
            for (j, &(second, expected)) in CASES.iter().enumerate().skip(i) {
                assert_eq!(evaluate(&[first, second], true), expected, "{i}, {j}");
            }
        }
    }

    #[test]
    fn unreadable_backlog_is_at_least_degraded() {
        for (change, _) in CASES {
            assert!(evaluate(&[change], false) >= Degraded);
        }
    }
}
