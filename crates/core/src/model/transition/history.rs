//! The bounded history of a row's deliveries, which transitions write along with the state.
//!
//! It holds only what the state does not tell. So a delivery that succeeds at once has none if it
//! finishes the row, and a skip enters it only when its entry in `skipped` is replaced.

use std::collections::BTreeMap;

use bson::DateTime;
use serde::{Deserialize, Serialize};

use super::{SkipCause, SkippedDelivery};
use crate::model::{route::RouteId, row::Date};

/// The most entries per route: enough for the first and the last of each of the five stored kinds.
pub const MAX_ENTRIES: usize = 10;

/// The entries of each route, oldest first.
pub(crate) type History = BTreeMap<RouteId, Vec<HistoryEntry>>;

/// What a `TimelineEntry` records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum TimelineKind {
    /// The event was written.
    Created,
    /// The scheduled time, which may be in the future.
    Due,
    /// An attempt failed, or the sink was unavailable.
    Failed,
    /// The last attempt failed.
    DeadLettered,
    /// An operator sent it again.
    Replayed,
    /// It ended without reaching the sink, as by a discard.
    Skipped,
    /// The sink acknowledged it.
    Delivered,
    /// Steps were dropped here, to bound the size of the row.
    Omitted,
}

impl TimelineKind {
    #[doc(hidden)]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Due => "due",
            Self::Failed => "failed",
            Self::DeadLettered => "dead-lettered",
            Self::Replayed => "replayed",
            Self::Skipped => "skipped",
            Self::Delivered => "delivered",
            Self::Omitted => "omitted",
        }
    }
}

/// Whether a step sent the message, and so counts as an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempted {
    Yes,
    No,
}

impl From<bool> for Attempted {
    fn from(is_sent: bool) -> Self {
        if is_sent { Self::Yes } else { Self::No }
    }
}

/// One step of a delivery, or consecutive failures with one error, in its stored format.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HistoryEntry {
    pub kind: TimelineKind,
    /// The error, or the [`SkipCause`].
    pub detail: Option<String>,
    pub at: Option<DateTime>,
    pub last_at: Option<DateTime>,
    pub count: u32,
    /// The steps up to and including these. A gap shows how many were dropped.
    pub total: u32,
    /// The attempts up to and including these.
    pub attempts: u32,
}

impl HistoryEntry {
    /// Returns a single step.
    pub fn new(
        kind: TimelineKind,
        detail: Option<&str>,
        at: Option<Date>,
        attempted: Attempted,
    ) -> Self {
        Self {
            kind,
            detail: detail.map(str::to_owned),
            at: at.map(|at| DateTime::from_millis(at.0)),
            last_at: None,
            count: 1,
            total: 1,
            attempts: u32::from(attempted == Attempted::Yes),
        }
    }

    pub fn skipped(skipped: &SkippedDelivery) -> Self {
        let cause = Some(skipped.cause.as_str());
        let attempted = Attempted::from(skipped.cause == SkipCause::Unroutable);
        Self::new(TimelineKind::Skipped, cause, Some(skipped.at), attempted)
    }

    /// Appends the entry to those of a route, or merges it with the last one.
    pub fn append_to(mut self, entries: &mut Vec<Self>) {
        if let Some(last) = entries.last() {
            // Only failures repeat. Anything else is a transition that was applied twice.
            let is_repeat = last.kind == self.kind && last.detail == self.detail;
            if is_repeat && self.kind != TimelineKind::Failed {
                return;
            }

            self.total = self.total.saturating_add(last.total);
            self.attempts = self.attempts.saturating_add(last.attempts);
            if is_repeat {
                self.count = self.count.saturating_add(last.count);
                self.last_at = self.last_at.or(self.at);
                self.at = last.at;
                entries.pop();
            }
        }
        entries.push(self);

        // Drop the oldest entry that is neither the first nor the last of its kind.
        let is_inner = |index: &usize| {
            let is_same = |other: &Self| other.kind == entries[*index].kind;
            entries[..*index].iter().any(is_same) && entries[index + 1..].iter().any(is_same)
        };
        if entries.len() > MAX_ENTRIES
            && let Some(index) = (0..entries.len()).find(is_inner)
        {
            entries.remove(index);
        }
    }
}
