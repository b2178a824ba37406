//! Statistics of failed deliveries.

use std::{cmp::Reverse, collections::BTreeSet};

use serde::Serialize;

use super::cause;
use crate::model::{failure::Fault, row::Date};

/// The maximum number of event names listed per group. Writers can use any number of them.
pub const MAX_LISTED_NAMES: usize = 50;

/// The failed deliveries to one sink that have the same cause.
#[derive(Clone, Debug, Serialize)]
pub struct FailureStats {
    pub sink: String,
    /// The error if all deliveries have the same one, or else the cause.
    #[serde(rename = "reason")]
    pub error: String,
    /// See [`cause::of`]. As [`RowQuery::reason`](super::RowQuery::reason), it selects the group.
    pub cause: String,
    #[serde(skip)]
    pub fault: Option<Fault>,
    #[serde(skip)]
    pub is_dead: bool,
    pub deliveries: u64,
    /// `false` if the deliveries were only throttled or held up, which uses no attempt.
    #[serde(skip)]
    pub was_attempted: bool,
    #[serde(rename = "events")]
    pub event_names: BTreeSet<String>,
    /// Whether there are more than the [`MAX_LISTED_NAMES`] that are listed.
    #[serde(rename = "eventsMore")]
    pub has_more_names: bool,
    /// The time of the earliest dead letter, or the start of the sink's outage.
    pub since: Option<Date>,
    pub last: Option<Date>,
    /// When the first of the deliveries is due again. `None` for dead letters.
    #[serde(rename = "nextAttemptAt")]
    pub next_attempt: Option<Date>,
    /// The id of an example row.
    pub row: Option<String>,
}

impl FailureStats {
    pub fn merge(&mut self, other: &Self) {
        if self.error != other.error {
            self.error.clone_from(&self.cause);
        }
        self.fault = self.fault.or(other.fault);
        self.deliveries += other.deliveries;
        self.was_attempted |= other.was_attempted;

        let room = MAX_LISTED_NAMES.saturating_sub(self.event_names.len());
        let added: Vec<_> = other
            .event_names
            .difference(&self.event_names)
            .take(room)
            .cloned()
            .collect();
        self.event_names.extend(added);
        self.has_more_names |=
            other.has_more_names || !other.event_names.is_subset(&self.event_names);

        self.since = self.since.into_iter().chain(other.since).min();
        self.last = self.last.max(other.last);
        let attempts = self.next_attempt.into_iter().chain(other.next_attempt);
        self.next_attempt = attempts.min();
    }

    fn sort_key(&self) -> impl Ord {
        (!self.is_dead, &self.sink, cause::sort_key(&self.cause))
    }
}

/// Merges the `groups` that have the same sink, state and cause, and sorts them, largest first.
pub fn merge_by_cause<T>(
    groups: &mut Vec<T>,
    stats: impl Fn(&T) -> &FailureStats,
    merge: impl Fn(&mut T, &T),
) {
    groups.sort_by(|a, b| stats(a).sort_key().cmp(&stats(b).sort_key()));

    groups.dedup_by(|next, group| {
        let ours = stats(group);
        let theirs = stats(next);
        let is_same = ours.is_dead == theirs.is_dead
            && ours.sink == theirs.sink
            && cause::covers(&ours.cause, &theirs.cause);
        if is_same {
            merge(group, next);
        }
        is_same
    });

    groups.sort_by_key(|group| Reverse(stats(group).deliveries));
}

/// Groups the `failures` of one outbox: dead letters first, and then the largest group first.
pub fn group_by_cause(mut failures: Vec<FailureStats>) -> Vec<FailureStats> {
    merge_by_cause(&mut failures, |stats| stats, FailureStats::merge);
    failures.sort_by_key(|stats| !stats.is_dead);
    failures
}
