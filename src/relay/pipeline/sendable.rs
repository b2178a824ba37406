//! A row that is ready for one sink.

use std::sync::Arc;

use super::in_flight::Attempts;
use crate::{lease::Lease, model::row::Row};

pub(crate) struct Sendable {
    pub(crate) row: Arc<Row>,
    pub(crate) attempts: Attempts,
    /// Predates the read. Under a later lease, another instance may have sent the row.
    pub(crate) lease: Lease,
    /// See [`RowOutcome::is_routed`](super::completion::RowOutcome::is_routed).
    pub(crate) is_routed: bool,
}

impl Sendable {
    /// Returns the memory that the row needs, assuming one body of its own size per route.
    pub(super) fn estimated_bytes(&self) -> usize {
        self.row.event.size() * (1 + self.attempts.routes.iter().count())
    }
}
