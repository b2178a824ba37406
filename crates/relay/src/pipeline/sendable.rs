//! A row that is ready for one sink.

use std::sync::Arc;

use toa_outbox_core::{lease::Lease, model::row::Row};

use super::{
    completion::{Ack, Completion, EventKey},
    in_flight::Attempts,
};

pub(crate) struct Sendable {
    pub(crate) row: Arc<Row>,
    pub(crate) attempts: Attempts,
    /// Predates the read. Under a later lease, another instance may have sent the row.
    pub(crate) lease: Lease,
    /// See [`RowOutcome::is_routed`](super::completion::RowOutcome::is_routed).
    pub(crate) is_routed: bool,
}

impl Sendable {
    /// Returns the completion of the row, which has no outcome yet.
    pub(crate) fn completion(&self, ack: Option<Ack>) -> Completion {
        let mut completion = Completion::new(self.row.to_ref(), self.attempts.clone());
        completion.ack = ack;
        completion.outcome.by_writer = self.lease.by_writer;
        completion.outcome.is_routed = self.is_routed;
        completion.outcome.event = Some(EventKey::new(&self.row.event));
        completion
    }

    /// Returns the memory that the row needs, assuming one body of its own size per route.
    pub(super) fn estimated_bytes(&self) -> usize {
        self.row.event.size() * (1 + self.attempts.routes.iter().count())
    }
}
