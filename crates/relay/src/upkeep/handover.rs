//! Takes over the deliveries that are listed under a sink's other patterns.
//!
//! A delivery belongs to a sink and an event. A row lists it under each registered pattern of the
//! sink that selects the event, and the completer updates those entries together. An instance
//! therefore polls only its own patterns, and never reads a backlog that it does not select.
//!
//! Rows that were routed before a pattern was registered lack its entry. This task adds it, at
//! startup and whenever the sink's patterns change. Route cleanup and replay reassign deliveries
//! in the same way.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route* and *matcher*.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use toa_outbox_core::{
    error::Result,
    model::{
        event::EventKind,
        route::{RouteId, events_of},
        row::Date,
    },
    operations::{Operation, Operations},
    routing::routes::covers,
    store::StoreRef,
};
use tokio::{sync::oneshot, time::sleep};

use super::cleanup::reassign_route;
use crate::{
    pipeline::{outbox_state::OutboxState, worker::SinkHandle},
    registry::snapshot::REGISTRY_MAX_AGE,
};

/// The task for one sink and outbox.
pub(crate) struct Handover {
    outbox: Arc<OutboxState>,
    sink: Arc<SinkHandle>,
    operation: Operation,
}

/// The sink's registered routes.
#[derive(Default, PartialEq)]
struct Registered {
    /// Those that this instance serves.
    own: BTreeSet<RouteId>,
    others: BTreeSet<RouteId>,
    /// Those that an operator has removed, and that rows may still list.
    removed: BTreeSet<RouteId>,
    /// When the latest of its own patterns was registered, if it has any.
    since: Option<Date>,
}

impl Handover {
    pub(crate) fn new(
        outbox: &Arc<OutboxState>,
        sink: &Arc<SinkHandle>,
        operations: &Operations,
    ) -> Self {
        Self {
            outbox: outbox.clone(),
            sink: sink.clone(),
            operation: outbox.add_read(operations, sink, "taking over deliveries in"),
        }
    }

    /// Runs until cancelled. Signals `done` once the existing backlog is taken over.
    pub(crate) async fn run(self, done: oneshot::Sender<()>) {
        let mut previous = Registered::read(&self.outbox, &self.sink);
        self.warn_of_unselected(&previous);
        self.take_over(&previous).await;
        // Fails if the relay has stopped.
        let _ = done.send(());

        loop {
            sleep(self.outbox.interval()).await;
            let current = Registered::read(&self.outbox, &self.sink);
            if current != previous {
                self.take_over(&current).await;
                previous = current;
            }
        }
    }

    fn warn_of_unselected(&self, Registered { own, others, .. }: &Registered) {
        let events: BTreeSet<_> = others
            .iter()
            .filter(|other| !own.iter().any(|route| covers(route, other)))
            .map(|route| events_of(&route.matcher))
            .collect();

        if !own.is_empty() && !events.is_empty() {
            tracing::warn!(
                outbox = self.outbox.name(),
                sink = &**self.sink.name(),
                ?events,
                "the sink is also registered for other events; those that no instance selects are \
                 kept until you run `toa-outbox sinks narrow`"
            );
        }
    }

    async fn take_over(&self, registered: &Registered) {
        let has_others = registered
            .others
            .union(&registered.removed)
            .any(|route| route.kind() == EventKind::Named);
        let Some(since) = registered.since.filter(|_| has_others) else {
            return;
        };

        // An update that is based on an earlier registry snapshot can still route a row.
        let now = Date(self.outbox.now());
        let delay = REGISTRY_MAX_AGE.saturating_sub(now.duration_since(since));
        if delay > Duration::ZERO {
            tokio::join!(self.reassign(registered), sleep(delay));
        }
        self.reassign(registered).await;
    }

    /// Retries until it succeeds.
    async fn reassign(&self, registered: &Registered) {
        let store = self.outbox.store();
        self.operation.retry(|| registered.reassign(store)).await;
        self.outbox.wake_pumps();
    }
}

impl Registered {
    /// Reads the sink's routes from the cached registry, and sorts them into those that this
    /// instance serves (`own`), the `others`, and those that an operator has `removed`.
    fn read(outbox: &OutboxState, sink: &SinkHandle) -> Self {
        let store = outbox.store();
        let routes = outbox.routes();
        let snapshot = outbox.snapshot();
        let served = snapshot.served(store.outbox(), routes);
        let served = routes.ids(served.intersection(sink.routes));

        let all_records = snapshot.records(store.outbox());
        let records = all_records
            .iter()
            .filter(|record| *record.sink == **sink.name());

        let removed = records.clone().flat_map(|record| &record.removed);
        let mut registered = Self {
            removed: removed.map(|entry| entry.route.clone()).collect(),
            ..Self::default()
        };
        for entry in records.flat_map(|record| &record.routes) {
            let is_named = entry.route.kind() == EventKind::Named;
            if served.contains(&entry.route) {
                registered.own.insert(entry.route.clone());
                // Rows may lack an entry for a new pattern, so note when the latest was registered.
                if is_named {
                    registered.since = registered.since.max(Some(entry.since));
                }
            } else if is_named || snapshot.has_entities {
                // Labels are left out if the database has no entity changes (SQL), because they are
                // registered there but never used.
                registered.others.insert(entry.route.clone());
            }
        }
        registered
    }

    async fn reassign(&self, store: &StoreRef) -> Result<()> {
        for from in self.others.union(&self.removed) {
            // Keep the entry under `from`, for the instances that may still have that pattern.
            let to: Vec<_> = self.own.iter().chain([from]).cloned().collect();
            reassign_route(store, from, &to).await?;
        }
        Ok(())
    }
}

/// Takes over the deliveries that have become outstanding under the sink's other patterns.
pub(super) async fn reassign_backlog(outbox: &OutboxState, sink: &SinkHandle) -> Result<()> {
    let registered = Registered::read(outbox, sink);
    registered.reassign(outbox.store()).await
}
