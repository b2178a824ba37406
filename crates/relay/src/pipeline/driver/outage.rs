//! Remembers the latest outage of a whole sink, for the history of the rows that waited for it.
//!
//! No rows are read while a sink is down, so they learn of the outage only with their first result.

use std::{collections::BTreeSet, sync::Arc};

use toa_outbox_core::{
    model::{
        row::{Date, RowId},
        transition::history::{Attempted, HistoryEntry, TimelineKind},
    },
    store::sanitize_error,
};

/// Each of these costs an update of its own, so the other deliveries of a backlog go without.
const MAX_DELIVERIES: usize = 100;

/// An old row that is sent later than this, as by a backfill, may not have waited for the outage.
const TTL_MILLIS: i64 = 5 * 60 * 1000;

#[derive(Default)]
pub(super) struct LastOutage {
    error: Arc<str>,
    since: Option<Date>,
    /// `None` while it lasts.
    until: Option<Date>,
    /// The rows and routes that have had a result since.
    told: BTreeSet<(RowId, usize)>,
}

impl LastOutage {
    /// Records why the sink is down, or that it is not.
    pub(super) fn observe(&mut self, error: Option<&str>) {
        let Some(error) = error else {
            self.until.get_or_insert_with(Date::now);
            return;
        };

        // Without a result in between, as after a failed probe, it is still the same outage.
        if self.since.is_none() || !self.told.is_empty() {
            self.since = Some(Date::now());
            self.told.clear();
        }
        self.until = None;
        self.error = sanitize_error(&format!("not sent: {error}"));
    }

    /// Returns the outage, once, if it has held up a delivery that was `due` at this time.
    pub(super) fn take(&mut self, row: &RowId, route: usize, due: Date) -> Option<HistoryEntry> {
        let (since, until) = self.since.zip(self.until)?;
        let is_told = due < until
            && self.told.len() < MAX_DELIVERIES
            && Date::now().0 < until.0 + TTL_MILLIS
            && self.told.insert((row.clone(), route));

        let at = Some(since.max(due));
        is_told
            .then(|| HistoryEntry::new(TimelineKind::Failed, Some(&self.error), at, Attempted::No))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_some_of_the_rows_that_waited_are_told_once() {
        let mut outage = LastOutage::default();
        let row = RowId::Text("a".into());
        outage.observe(None);
        assert_eq!(outage.take(&row, 0, Date(0)), None);

        outage.observe(Some("refused"));
        outage.observe(None);
        assert_eq!(outage.take(&row, 0, Date(i64::MAX)), None);
        assert_eq!(outage.take(&row, 0, Date(0)).unwrap().attempts, 0);
        let told = (0..1000).filter_map(|route| outage.take(&row, route, Date(0)));
        assert_eq!(told.count(), MAX_DELIVERIES - 1);
    }
}
