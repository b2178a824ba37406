//! Remembers the failures that cause no update of their row, until its next update records them.
//!
//! Those are the probes of a sink that is down as a whole, because an outage rewrites no rows. A
//! restart or a rebalance loses them, which only shortens the row's history.

use std::{collections::BTreeMap, sync::Mutex};

use toa_outbox_core::{
    model::{
        row::{Date, RowId},
        transition::{
            Attempt, DeliveryUpdate,
            history::{Attempted, HistoryEntry, TimelineKind},
        },
    },
    store::sanitize_error,
    util::lock::lock,
};

/// Bounds the extra updates after an outage, and the memory, as a delivery may end elsewhere.
const MAX_DELIVERIES: usize = 100;

/// The failures of each row and route: its number of replays, and one entry with the latest error.
#[derive(Default)]
pub(crate) struct UnrecordedFailures(Mutex<BTreeMap<(RowId, usize), (u32, HistoryEntry)>>);

impl UnrecordedFailures {
    pub(crate) fn add(&self, row: &RowId, route: usize, attempt: Attempt, error: &str) {
        let error = sanitize_error(error);
        let mut entry = HistoryEntry::new(
            TimelineKind::Failed,
            Some(&error),
            Some(Date::now()),
            Attempted::Yes,
        );

        let key = (row.clone(), route);
        let mut failures = lock(&self.0);
        if let Some((replays, earlier)) = failures.remove(&key)
            && replays == attempt.replays
        {
            entry.last_at = entry.at;
            entry.at = earlier.at;
            entry.count += earlier.count;
            entry.total = entry.count;
            entry.attempts = entry.count;
        } else if failures.len() >= MAX_DELIVERIES {
            failures.pop_first();
        }
        failures.insert(key, (attempt.replays, entry));
    }

    /// Returns the update that must precede the result of `attempt`, if it has such failures.
    pub(crate) fn take(
        &self,
        row: &RowId,
        route: usize,
        attempt: Attempt,
    ) -> Option<DeliveryUpdate> {
        let mut failures = lock(&self.0);
        if failures.is_empty() {
            return None;
        }

        let (replays, entry) = failures.remove(&(row.clone(), route))?;
        (replays == attempt.replays).then_some(DeliveryUpdate::FailedEarlier { attempt, entry })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_do_not_carry_over_to_a_replay() {
        let failures = UnrecordedFailures::default();
        let row = RowId::Text("a".into());
        for replays in [0, 1] {
            failures.add(&row, 0, Attempt::default(), "refused");
            let update = failures.take(
                &row,
                0,
                Attempt {
                    replays,
                    attempts: 0,
                },
            );
            assert_eq!(update.is_some(), replays == 0);
        }
    }
}
