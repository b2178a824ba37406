//! Tells when a route received a row.
//!
//! The success that first finishes a row has the row's time, so that the common case needs no
//! history. Every other one has an entry there, except in rows that earlier releases updated.

use super::inspect::RowSummary;
use crate::model::{route::RouteId, row::Date, transition::history::TimelineKind};

impl RowSummary {
    pub fn first_finished_at(&self) -> Option<Date> {
        self.first_published_at.or(self.published_at)
    }

    /// Returns when a delivered `route` last received the row, at the latest.
    pub fn delivered_at(&self, route: &RouteId) -> Option<Date> {
        let last = self.history.get(route).and_then(|entries| entries.last());
        if let Some(entry) = last.filter(|entry| entry.kind == TimelineKind::Delivered) {
            entry.at.map(Date::from)
        } else if self.replays(route).is_some() {
            // It may have been delivered after the row first finished.
            self.published_at
        } else {
            self.first_finished_at()
        }
    }
}
