//! What happened to one delivery, in order.

use std::time::SystemTime;

use serde::Serialize;
use toa_outbox_core::model::{row::Row, transition::history::HistoryEntry};

use super::Date;

pub use toa_outbox_core::model::transition::history::TimelineKind;

/// One step of a [`Delivery`](super::Delivery), or several repeats of it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TimelineEntry {
    #[doc(hidden)]
    pub kind: TimelineKind,
    #[doc(hidden)]
    pub at: Option<Date>,
    #[doc(hidden)]
    pub last_at: Option<Date>,
    #[doc(hidden)]
    pub count: u32,
    #[doc(hidden)]
    pub error: Option<String>,
    #[serde(rename = "approximate")]
    #[doc(hidden)]
    pub is_approximate: bool,
}

impl TimelineEntry {
    /// Returns what happened.
    pub fn kind(&self) -> TimelineKind {
        self.kind
    }

    /// Returns when it first happened, if that is known.
    pub fn at(&self) -> Option<SystemTime> {
        self.at.map(Into::into)
    }

    /// Returns when it last happened, if it was repeated.
    pub fn last_at(&self) -> Option<SystemTime> {
        self.last_at.map(Into::into)
    }

    /// Returns how often it happened in a row, or how many steps were omitted.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns the error of a failure or dead letter, or the explanation of a skip.
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Returns `true` if it may have happened before [`at`](Self::at). A first-time success that
    /// finishes its row stores no time. It has the row's, which it shares with the sinks whose
    /// results were recorded together.
    pub fn is_approximate(&self) -> bool {
        self.is_approximate
    }

    fn new(kind: TimelineKind, at: Option<Date>) -> Self {
        Self {
            kind,
            at,
            last_at: None,
            count: 1,
            error: None,
            is_approximate: false,
        }
    }
}

/// Returns the timeline of a delivery of `row`. It shows where `history` has dropped entries.
///
/// Unless it `has_own_time`, a first-time success has an approximate one.
pub(super) fn build(row: &Row, history: &[HistoryEntry], has_own_time: bool) -> Vec<TimelineEntry> {
    // Without a time in the id, use `pending`, which a writer may have set somewhat ahead.
    let first_step = history.first().and_then(|entry| entry.at);
    let estimate = Date(row.pending).min(first_step.map_or_else(Date::now, Date::from));
    let estimate = row.not_before.is_none().then_some(estimate);
    let created_at = row.id.timestamp_millis().map(Date).or(estimate);

    let mut timeline = vec![TimelineEntry::new(TimelineKind::Created, created_at)];
    if let Some(due) = row.not_before {
        timeline.push(TimelineEntry::new(TimelineKind::Due, Some(Date(due))));
    }

    let mut total = 0;
    for entry in history {
        let omitted = entry
            .total
            .saturating_sub(total)
            .saturating_sub(entry.count);
        total = entry.total;
        if omitted > 0 {
            timeline.push(TimelineEntry {
                count: omitted,
                ..TimelineEntry::new(TimelineKind::Omitted, None)
            });
        }

        timeline.push(TimelineEntry {
            last_at: entry.last_at.map(Date::from),
            count: entry.count,
            error: entry.detail.clone(),
            is_approximate: entry.kind == TimelineKind::Delivered
                && entry.total == 1
                && !has_own_time,
            ..TimelineEntry::new(entry.kind, entry.at.map(Date::from))
        });
    }
    timeline
}
