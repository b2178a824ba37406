//! The handle through which a service reaches the relay's tasks for its outbox.
//!
//! It implements the relay's side of the commit hook, which sends a row without reading it.

use std::{sync::Arc, time::Duration};

use toa_outbox_core::{
    error::Result,
    lease::Lease,
    model::{
        raw_event::RawEvent,
        row::{Row, now_millis},
    },
    routing::routes::Routes,
    store::{RemainingRoutes, StoreRef},
    util::clock::{BootInstant, LeaseDeadline},
};
use tokio::time::{Instant, timeout};

use super::{ASSIGNMENT_TIMEOUT, polls::Polls};
use crate::{
    pipeline::{
        dispatcher::Dispatcher,
        in_flight::{HoldGuard, Source},
        outbox_state::OutboxState,
    },
    registry::cache::omit_window,
};

/// An outbox that a [`Relay`](super::Relay) delivers.
pub struct AttachedOutbox {
    state: Arc<OutboxState>,
    /// For the sinks without a cursor.
    dispatcher: Arc<Dispatcher>,
    polls: Polls,
    attached_at: Instant,
}

impl AttachedOutbox {
    pub(super) fn new(dispatcher: Arc<Dispatcher>, polls: Polls) -> Self {
        Self {
            state: dispatcher.outbox().clone(),
            dispatcher,
            polls,
            attached_at: Instant::now(),
        }
    }

    pub fn store(&self) -> &StoreRef {
        self.state.store()
    }

    pub fn routes(&self) -> &Arc<Routes> {
        self.state.routes()
    }

    /// Triggers a full poll now. Calls coalesce.
    pub fn wake_pumps(&self) {
        self.state.wake_pumps();
    }

    /// Brings the next fast poll forward, if they are enabled.
    pub fn notify_new_rows(&self) {
        self.state.notify_new_rows();
    }

    /// Returns `false` if this outbox is known to have no sink, not even an abandoned one, so that
    /// a new row would stay unpublished forever.
    pub fn has_consumers(&self) -> bool {
        if !self.routes().list.is_empty() {
            return true;
        }

        let snapshot = self.state.snapshot();
        snapshot.needs_rows(self.state.table())
            || snapshot.age() >= omit_window(self.state.interval())
    }

    /// Returns `true` if a sink of this process can accept `event` right after its commit.
    ///
    /// Otherwise the row should be due immediately, so that the pump does not wait for the gap.
    pub fn can_deliver(&self, event: &RawEvent) -> bool {
        let served = self.dispatcher.ownership().served();
        let routes = self.routes().candidates(event).intersection(served);
        self.dispatcher.has_available_sink(routes)
    }

    /// Picks a lane for a new row. Prefers one that this instance owns, so that its own pump
    /// recovers the row.
    pub fn pick_lane(&self) -> u8 {
        self.dispatcher.ownership().pick_lane()
    }

    /// Keeps the other sources from sending `row` while its transaction is open. Returns `None` if
    /// the row is already tracked.
    pub fn hold(&self, row: &Row) -> Option<HoldGuard> {
        self.state.in_flight().hold(row)
    }

    /// Starts delivering a row that this process has just committed, without waiting.
    ///
    /// If a sink cannot accept the row now, the pump picks it up at its `pending` time.
    pub fn publish(&self, row: &Arc<Row>) {
        let leases = self.leases(row);
        if !leases.is_empty() && self.state.in_flight().has_capacity() {
            let candidate = self
                .dispatcher
                .candidate(row.clone(), RemainingRoutes::All, leases);
            self.dispatcher.dispatch(&[candidate], Source::Commit);
        }
    }

    /// Returns the leases for a row that this process wrote. One covers every served route until
    /// one interval before `pending`. After that, the lane's leases apply.
    fn leases(&self, row: &Row) -> Vec<Lease> {
        let remaining = i128::from(row.pending)
            - i128::from(now_millis())
            - self.state.interval().as_millis() as i128;
        match u64::try_from(remaining) {
            Ok(remaining @ 1..) => vec![Lease {
                routes: self.dispatcher.ownership().served(),
                deadline: LeaseDeadline::At(BootInstant::now() + Duration::from_millis(remaining)),
                by_writer: true,
            }],
            _ => self.dispatcher.lanes().leases(row.lane),
        }
    }

    /// Polls once and waits until the outcomes are written.
    pub(super) async fn run_once(&self) -> Result<()> {
        // Without an assignment, poll whatever lanes there are.
        let _ = timeout(ASSIGNMENT_TIMEOUT, self.state.wait_assigned()).await;
        self.polls.run_once().await?;
        self.state.in_flight().flush().await;
        Ok(())
    }

    pub(super) fn polls(&self) -> &Polls {
        &self.polls
    }

    pub(super) fn attached_at(&self) -> Instant {
        self.attached_at
    }
}
