//! The public row filter.

use std::time::SystemTime;

use super::{StateFilter, invalid_arg};
use crate::{error::Result, store::inspect};

const MAX_ROWS: u32 = 100_000;
const DEFAULT_LIMIT: u32 = 100;

/// Selects rows, and deliveries within them. All conditions must hold.
///
/// A new filter has no conditions, starts with the oldest row and selects at most 100 rows.
#[derive(Clone, Debug)]
#[must_use]
pub struct Filter {
    query: inspect::RowQuery,
    /// Whether [`ids`](Self::ids) was called. A store would take an empty list to mean any row.
    needs_ids: bool,
}

impl Default for Filter {
    fn default() -> Self {
        let query = inspect::RowQuery {
            limit: DEFAULT_LIMIT,
            ..inspect::RowQuery::default()
        };
        Self {
            query,
            needs_ids: false,
        }
    }
}

impl Filter {
    /// Creates a filter without conditions.
    pub fn new() -> Self {
        Self::default()
    }

    /// Selects the row with this id, as text or as a [`RowId`](crate::RowId). Can be repeated.
    pub fn id(mut self, id: impl ToString) -> Self {
        self.query.ids.push(id.to_string());
        self
    }

    /// Selects the rows with these ids. Using the filter fails if it has no id at all.
    ///
    /// Prefer this to calling [`id`](Self::id) in a loop: for an empty list, that leaves a filter
    /// that selects **every** row that meets its other conditions.
    pub fn ids(mut self, ids: impl IntoIterator<Item = impl ToString>) -> Self {
        self.query
            .ids
            .extend(ids.into_iter().map(|id| id.to_string()));
        self.needs_ids = true;
        self
    }

    /// Selects the deliveries in this state. Each method of [`Admin`](super::Admin) has a default.
    pub fn state(mut self, state: StateFilter) -> Self {
        self.query.state = Some(state);
        self
    }

    /// Selects the deliveries to this sink or handler.
    pub fn sink(mut self, name: impl Into<String>) -> Self {
        self.query.sink = Some(name.into());
        self
    }

    /// Selects the events with this name or entity label, such as `placed`. Can be repeated.
    ///
    /// The name has no component prefix, and an unknown one matches nothing. It is not a pattern,
    /// but `*` selects the named events of a sink that takes all of them.
    pub fn event(mut self, name: impl Into<String>) -> Self {
        self.query.labels.push(name.into());
        self
    }

    /// Selects the deliveries with this last error, [skip reason](super::Delivery::skip_reason), or
    /// cause from `toa-outbox status`. A cause that ends in `…` is matched as a prefix.
    pub fn reason(mut self, text: impl Into<String>) -> Self {
        self.query.reason = Some(text.into());
        self
    }

    /// Selects the rows with this ordering key, event key or entity id, in sequence order.
    ///
    /// Pass it as [listed](super::ListedRow::key). If it is [redacted](crate::Redact), that is its
    /// hash.
    pub fn key(mut self, key: impl Into<String>) -> Self {
        self.query.key = Some(key.into());
        self
    }

    /// Selects the rows that became due, dead or delivered at or after `time`.
    ///
    /// [`StateFilter::Dead`] compares when a delivery was dead-lettered. The other states compare
    /// when the row [finished](super::ListedRow::finished_at) on its last sink, or else when it
    /// became [due](super::ListedRow::due_at). Times are stored in whole milliseconds.
    pub fn since(mut self, time: SystemTime) -> Self {
        self.query.since = Some(time.into());
        self
    }

    /// Selects the rows that became due, dead or delivered before `time`.
    pub fn until(mut self, time: SystemTime) -> Self {
        self.query.until = Some(time.into());
        self
    }

    /// Selects at most this many rows, from 1 to 100,000. Defaults to 100. Ignored with ids.
    pub fn limit(mut self, rows: u32) -> Self {
        self.query.limit = rows;
        self
    }

    /// Starts with the newest row.
    pub fn newest_first(mut self) -> Self {
        self.query.newest = true;
        self
    }

    /// Fails for an empty list of ids, or a limit out of range. A store would take 0 as no limit.
    pub(super) fn validate(self) -> Result<inspect::RowQuery> {
        if self.needs_ids && self.query.ids.is_empty() {
            return Err(invalid_arg(
                "Filter::ids",
                "",
                "expected at least one row id",
            ));
        }
        if !(1..=MAX_ROWS).contains(&self.query.limit) {
            let limit = self.query.limit.to_string();
            let expected = format!("expected 1 to {MAX_ROWS}");
            return Err(invalid_arg("Filter::limit", &limit, expected));
        }
        Ok(self.query)
    }
}
