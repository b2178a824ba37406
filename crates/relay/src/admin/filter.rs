//! The public row filter.

use std::time::SystemTime;

use toa_outbox_core::{error::Result, store::inspect};

use super::{StateFilter, invalid_arg};

/// Selects rows, and deliveries within them. All conditions must hold.
///
/// A new filter has no conditions and no limit, and starts with the oldest row.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Filter {
    query: inspect::RowQuery,
    /// Whether [`ids`](Self::ids) was called. A store would take an empty list to mean any row.
    needs_ids: bool,
    limit: Option<u32>,
}

impl Filter {
    /// Creates a filter without conditions.
    pub fn new() -> Self {
        Self::default()
    }

    /// Selects the row with this id, as text or as a [`RowId`](toa_outbox_core::model::row::RowId).
    /// Can be repeated.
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
        self.query.event_names.push(name.into());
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
    /// Pass it as [listed](super::ListedRow::key). If it is
    /// [redacted](toa_outbox_core::routing::redact::Redact), that is its hash.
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

    /// Selects at most this many rows, which must not be 0. Ignored with ids.
    ///
    /// Without a limit, [`Admin::list`](super::Admin::list) returns pages of 100 rows.
    pub fn limit(mut self, rows: u32) -> Self {
        self.limit = Some(rows);
        self
    }

    /// Starts with the newest row.
    pub fn newest_first(mut self) -> Self {
        self.query.newest = true;
        self
    }

    /// Fails for an empty list of ids or a limit of 0, which a store would take as none.
    pub(super) fn validate(self) -> Result<inspect::RowQuery> {
        if self.needs_ids && self.query.ids.is_empty() {
            return Err(invalid_arg(
                "Filter::ids",
                "",
                "expected at least one row id",
            ));
        }
        if self.limit == Some(0) {
            return Err(invalid_arg("Filter::limit", "0", "expected at least 1"));
        }
        Ok(inspect::RowQuery {
            limit: self.limit.unwrap_or(0),
            ..self.query
        })
    }
}
