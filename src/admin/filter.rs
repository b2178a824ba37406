//! The public row filter.

use std::time::SystemTime;

use super::{StateFilter, invalid_arg, replay::MAX_ROWS};
use crate::{error::Result, store::inspect};

const DEFAULT_LIMIT: u32 = 100;

/// Selects rows, and deliveries within them. All conditions must hold.
///
/// A new filter has no conditions, starts with the oldest row and selects at most 100 rows.
#[derive(Clone, Debug)]
#[must_use]
pub struct Filter(inspect::Filter);

impl Default for Filter {
    fn default() -> Self {
        Self(inspect::Filter {
            limit: DEFAULT_LIMIT,
            ..inspect::Filter::default()
        })
    }
}

impl Filter {
    /// Creates a filter without conditions.
    pub fn new() -> Self {
        Self::default()
    }

    /// Selects the row with this id, as text or as a [`RowId`](crate::RowId). Can be repeated.
    pub fn id(mut self, id: impl ToString) -> Self {
        self.0.ids.push(id.to_string());
        self
    }

    /// Selects the deliveries in this state. Each method of [`Admin`](super::Admin) has a default.
    pub fn state(mut self, state: StateFilter) -> Self {
        self.0.state = Some(state);
        self
    }

    /// Selects the deliveries to this sink or handler.
    pub fn sink(mut self, name: impl Into<String>) -> Self {
        self.0.sink = Some(name.into());
        self
    }

    /// Selects the events with this name or entity label, such as `placed`. Can be repeated.
    pub fn event(mut self, name: impl Into<String>) -> Self {
        self.0.labels.push(name.into());
        self
    }

    /// Selects the deliveries with exactly this last error or
    /// [skip reason](super::Delivery::skip_reason).
    pub fn reason(mut self, text: impl Into<String>) -> Self {
        self.0.reason = Some(text.into());
        self
    }

    /// Selects the rows with this ordering key, event key or entity id, in sequence order.
    pub fn key(mut self, key: impl Into<String>) -> Self {
        self.0.key = Some(key.into());
        self
    }

    /// Selects the rows that became due, dead or delivered at or after `time`.
    pub fn since(mut self, time: SystemTime) -> Self {
        self.0.since = Some(time.into());
        self
    }

    /// Selects the rows that became due, dead or delivered before `time`.
    pub fn until(mut self, time: SystemTime) -> Self {
        self.0.until = Some(time.into());
        self
    }

    /// Selects at most this many rows, from 1 to 100,000. Defaults to 100. Ignored with ids.
    pub fn limit(mut self, rows: u32) -> Self {
        self.0.limit = rows;
        self
    }

    /// Starts with the newest row.
    pub fn newest_first(mut self) -> Self {
        self.0.newest = true;
        self
    }

    /// Fails if the limit is out of range. A store would take 0 to mean no limit.
    pub(super) fn validate(self) -> Result<inspect::Filter> {
        if !(1..=MAX_ROWS).contains(&self.0.limit) {
            let (limit, expected) = (
                self.0.limit.to_string(),
                format!("expected 1 to {MAX_ROWS}"),
            );
            return Err(invalid_arg("Filter::limit", &limit, expected));
        }
        Ok(self.0)
    }
}
