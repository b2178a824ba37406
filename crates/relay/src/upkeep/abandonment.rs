//! Ends the wait for a handler that no instance has run for its grace period.
//!
//! A *handler* is a sink that runs a function of the service. A service whose handlers come and go
//! can give them a grace period, so that a deleted one does not fill the outbox. Its backlog then
//! becomes dead letters, and later rows are skipped as `abandoned`, so that retention applies to
//! them. It stays registered, so those rows are still written, reported and open to a replay.

use std::{collections::BTreeMap, mem, sync::Arc};

use toa_outbox_core::{
    error::Result, lease::group::snapshot::MembershipSnapshot, model::row::Date,
    operations::Operation, store::RowClass,
};
use tokio::time::{Instant, sleep};

use super::cleanup::abandon_route;
use crate::{
    pipeline::outbox_state::OutboxState,
    registry::{SinkRecord, cache::refresh_interval},
};

/// When this instance first found that no instance runs a handler, by name and last registration.
///
/// An age in the registry would also count the time in which the database was down or in a backup.
type Absences = BTreeMap<(String, Date), Instant>;

/// The rows in which a handler's deliveries are ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Those that list their deliveries.
    Routed,
    /// Also the new rows, which list none yet.
    All,
}

/// The task for one outbox. Sends no request unless that has a handler which this instance lacks.
pub(crate) struct HandlerMonitor {
    pub(crate) outbox: Arc<OutboxState>,
    pub(crate) operation: Operation,
}

impl HandlerMonitor {
    pub(crate) async fn run(self) {
        let mut absences = Absences::new();
        loop {
            sleep(refresh_interval(self.outbox.interval())).await;
            let result = self.run_once(mem::take(&mut absences)).await;
            absences = self.operation.record(result).unwrap_or_default();
        }
    }

    /// Abandons the handlers that have been absent for their grace period, and skips the deliveries
    /// of those that are abandoned already.
    ///
    /// `previous` holds the time at which each handler was first found absent. Returns those times
    /// for the next call.
    async fn run_once(&self, previous: Absences) -> Result<Absences> {
        let table = self.outbox.table();
        let snapshot = self.outbox.snapshot();
        let mut absences = Absences::new();
        // A newer release has upgraded the outbox, so this one must not update its rows. In one
        // that has moved, no instance can run a handler.
        if snapshot.newer_format(table).is_some() || snapshot.moved(table).is_some() {
            return Ok(absences);
        }

        for handler in snapshot.sinks_for(table).filter(|sink| !sink.is_removed()) {
            // Only handlers have a grace period, and one that this instance runs is not absent.
            let is_local = !self.outbox.routes().for_sink(&handler.sink).is_empty();
            let Some(grace) = handler.grace.filter(|_| !is_local) else {
                continue;
            };

            if handler.is_abandoned {
                // New rows list no deliveries until a sink's first result is stored, so an active
                // sink adds this handler's entry. If there is none, the new rows must be included
                // here.
                let is_alone = snapshot
                    .sinks_for(table)
                    .all(|sink| sink.is_abandoned || sink.is_removed());
                let scope = if is_alone { Scope::All } else { Scope::Routed };
                self.end_deliveries(handler, scope).await?;
                continue;
            }

            let membership = MembershipSnapshot::load(self.outbox.registry().database()).await?;
            if membership.may_run(table, &handler.sink) {
                continue;
            }

            // The key includes the registration time, so a handler that returns resets its absence.
            let key = (handler.sink.clone(), handler.registered_at);
            let since = previous.get(&key).copied().unwrap_or_else(Instant::now);
            absences.insert(key, since);

            // Mark the handler as abandoned only once its whole backlog is dead-lettered.
            if since.elapsed() >= grace && self.end_deliveries(handler, Scope::All).await? {
                self.outbox.registry().abandon(handler).await?;
                self.outbox.registry_cache().refresh().await?;
                tracing::warn!(
                    outbox = self.outbox.name(),
                    sink = handler.sink,
                    "handler is abandoned; its backlog was dead-lettered, and new rows are skipped"
                );
            }
        }
        Ok(absences)
    }

    /// Dead-letters or skips the deliveries of `handler`. Returns `false` if some may remain.
    async fn end_deliveries(&self, handler: &SinkRecord, scope: Scope) -> Result<bool> {
        let registry = self.outbox.registry();
        for route in handler.route_ids() {
            // Rows move through the classes in this order, so none slips past.
            for class in [RowClass::Unrouted, RowClass::OutstandingOn(route)] {
                if scope == Scope::Routed && matches!(class, RowClass::Unrouted) {
                    continue;
                }
                if !abandon_route(self.outbox.store(), handler, route, class, registry).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}
