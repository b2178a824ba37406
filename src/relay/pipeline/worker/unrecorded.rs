//! Remembers the failures that cause no update of their row, until its next update records them.
//!
//! Those are the probes of a sink that is down as a whole, and the attempts in commit order. A
//! restart or a rebalance loses them, which only shortens the row's history.

use std::{collections::BTreeMap, sync::Mutex};

use crate::{
    model::{
        row::{Date, RowId},
        transition::history::{HistoryEntry, TimelineKind},
    },
    store::{Attempt, DeliveryUpdate, sanitize_error},
    util::lock::lock,
};

/// Bounds the memory, as a delivery may end elsewhere, such as by a discard.
const MAX_DELIVERIES: usize = 1000;

/// The failures of each row and route, as one entry with the latest error.
#[derive(Default)]
pub(crate) struct UnrecordedFailures(Mutex<BTreeMap<(RowId, usize), HistoryEntry>>);

impl UnrecordedFailures {
    pub(crate) fn add(&self, row: &RowId, route: usize, error: &str) {
        let error = sanitize_error(error);
        let mut entry =
            HistoryEntry::new(TimelineKind::Failed, Some(&error), Some(Date::now()), true);

        let key = (row.clone(), route);
        let mut failures = lock(&self.0);
        if let Some(earlier) = failures.remove(&key) {
            entry.last_at = entry.at;
            entry.at = earlier.at;
            entry.count += earlier.count;
            entry.total = entry.count;
            entry.attempts = entry.count;
        } else if failures.len() >= MAX_DELIVERIES {
            failures.pop_first();
        }
        failures.insert(key, entry);
    }

    /// Returns the update that must precede the result of `attempt`, if it has such failures.
    pub(crate) fn take(
        &self,
        row: &RowId,
        route: usize,
        attempt: Attempt,
    ) -> Option<DeliveryUpdate> {
        let entry = lock(&self.0).remove(&(row.clone(), route))?;
        Some(DeliveryUpdate::FailedEarlier { attempt, entry })
    }
}
