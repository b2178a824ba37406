//! Gives the rows of one collection to the workers of the sinks that they are owed to, whichever source brought them.
//!
//! A worker that has no place for a row, or whose sink takes nothing, is not given it: the row stays owed to that sink, and the sweep for
//! the sink finds it later. So no sink waits for another.
//!
//! **The right to deliver.** A replica may send a row if it owns the row's lane. It may also send a row that it wrote itself, until an interval
//! before `pending`, the time that it put into the row: others leave the row alone until then, and the interval is a margin. The right goes with
//! each message, and is asked for again right before it is sent. A call that is still running when the right ends may be repeated
//! by another instance that owns the lane.

use std::{cell::LazyCell, sync::Arc, time::Duration};

use bson::RawDocument;
use futures::future::{join_all, select_all};

use super::{
    completer::PumpTimer,
    in_flight::{Attempts, InFlight, Source},
    registry::RegistryCache,
    source::listener::StreamProgress,
    worker::{Job, SinkHandle, Worker},
};
use crate::{
    model::{
        clock::{BootInstant, LeaseDeadline},
        lock::lock,
        row::{EventData, Row, now_millis},
    },
    relay::lease::{Lease, Ownership},
    routing::routes::{RouteSet, Routes},
    store::{Malformed, RemainingRoutes, Store},
    telemetry::log::LogThrottle,
};

/// How long slow sinks are waited for before it is looked again which ones take messages.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Where the rows of one collection are handed over.
pub(crate) struct Dispatcher {
    pub(crate) store: Store,
    pub(crate) routes: Arc<Routes>,
    /// The lanes that this replica owns, and for which routes.
    pub(crate) lanes: Ownership,
    pub(super) registry: Arc<RegistryCache>,
    pub(crate) in_flight: Arc<InFlight>,
    /// The sinks that rows are given to from here: all those to which no order is kept; or all others, for what is tried again.
    pub(super) sinks: Vec<Arc<SinkHandle>>,
    pub(super) interval: Duration,
    /// Has sweeps begin before the interval is over.
    pub(crate) timer: Arc<PumpTimer>,
    /// How far the tail has come: sweeps leave to it what it will bring soon.
    pub(super) progress: Arc<StreamProgress>,
    pub(super) log_throttle: std::sync::Mutex<LogThrottle>,
}

/// The routes to all of these sinks.
pub(super) fn routes_to<'a>(sinks: impl IntoIterator<Item = &'a Arc<SinkHandle>>) -> RouteSet {
    let routes = sinks.into_iter().map(|sink| sink.routes);
    routes.fold(RouteSet::default(), RouteSet::union)
}

/// Whether one of these has a place. All of them are waited for a moment, so that they get a row together.
async fn any_permit_soon(workers: &[&Worker], is_new: bool) -> bool {
    let waits = workers
        .iter()
        .map(|worker| worker.limit.wait_briefly(is_new));
    join_all(waits).await.contains(&true)
}

impl Dispatcher {
    /// Starts delivering a row that this process has just committed, without waiting.
    ///
    /// If a sink cannot take the row now, the pump picks it up at its `pending` time.
    pub(crate) fn publish(&self, row: Row) {
        if let Some(lease) = self.lease(&row)
            && self.in_flight.has_capacity()
        {
            let attempts = self.outstanding(&row, &RemainingRoutes::All, |_| true);
            self.dispatch(&Arc::new(row), &attempts, &lease, Source::Commit);
        }
    }

    /// The right to deliver a row that this process wrote: by every route for an interval less than `pending` keeps others from it,
    /// and after that what its lane is owned for.
    fn lease(&self, row: &Row) -> Option<Lease> {
        let remaining =
            i128::from(row.pending) - i128::from(now_millis()) - self.interval.as_millis() as i128;
        match u64::try_from(remaining) {
            Ok(remaining @ 1..) => Some(Lease {
                routes: routes_to(&self.sinks),
                deadline: LeaseDeadline::At(BootInstant::now() + Duration::from_millis(remaining)),
                by_writer: true,
            }),
            _ => self.lanes.lanes().lease(row.lane),
        }
    }

    /// Which routes of a row may be tried now, and which attempt of each that is.
    pub(super) fn due_attempts(&self, row: &Row, remaining: &RemainingRoutes) -> Attempts {
        let now = LazyCell::new(|| self.registry.now());
        let is_due = |due_at: i64| due_at <= *now;
        self.outstanding(row, remaining, |due_at| {
            due_at.map_or(!self.is_ordered(), is_due)
        })
    }

    /// Whether its sinks get their rows in the order of the commits. The stream of such a sink brings what the row owes without a `due`. To any other
    /// sink that is due at once: if an ordered sink had the name before and was removed, other replicas may write so for some seconds.
    pub(super) fn is_ordered(&self) -> bool {
        let mut sinks = self.sinks.iter();
        sinks.any(|sink| sink.worker.options.order.is_some())
    }

    /// Which routes a row owes from here, and which attempt of each comes next. `is_wanted` is asked about those that the row names, by when they are
    /// due.
    pub(super) fn outstanding(
        &self,
        row: &Row,
        remaining: &RemainingRoutes,
        filter: impl Fn(Option<i64>) -> bool,
    ) -> Attempts {
        let RemainingRoutes::Only(deliveries) = remaining else {
            let matching = self.routes.candidates(&row.event);
            return Attempts::first(routes_to(&self.sinks).intersection(matching));
        };
        let mut attempts = Attempts::default();
        for delivery in deliveries
            .iter()
            .filter(|delivery| filter(delivery.next_attempt_at))
        {
            if let Some(route) = self.routes.index_of(&delivery.route) {
                attempts.add(route, delivery.attempt);
            }
        }
        attempts
    }

    /// Gives these routes of a row to their workers, as far as they have a place for it, nobody in this process is at them, and the
    /// lease allows.
    pub(super) fn dispatch(
        &self,
        row: &Arc<Row>,
        attempts: &Attempts,
        lease: &Lease,
        source: Source<'_>,
    ) {
        let attempts = attempts.restrict(lease.routes);
        if attempts.routes.is_empty() {
            return;
        }
        let mut permits = Vec::new();
        let is_new = !matches!(source, Source::Pump(_));
        let mut is_duplicate = true;
        let acquire = |free: RouteSet| {
            is_duplicate = false;
            let mut claimed = RouteSet::default();
            for sink in &self.sinks {
                let routes = sink.routes.intersection(free);
                if routes.is_empty() {
                    continue;
                }
                let worker = &sink.worker;
                let permit = worker
                    .is_available(is_new)
                    .then(|| worker.limit.try_acquire(is_new));
                if let Some(permit) = permit.flatten() {
                    claimed = claimed.union(routes);
                    permits.push((sink, routes, permit));
                }
            }
            claimed
        };
        let leased = !lease.by_writer;
        self.in_flight
            .claim(&row.id, &attempts, source, leased, acquire);
        if is_duplicate {
            let sinks = self.sinks_for(attempts.routes);
            sinks.for_each(|sink| sink.metrics.deduplicated.increment(1));
        }
        for (sink, routes, permit) in permits {
            let result = sink.worker.jobs.send(Job {
                row: row.clone(),
                attempts: attempts.restrict(routes),
                lease: lease.clone(),
                is_new,
                permit,
                sink: sink.clone(),
            });
            if result.is_err() {
                // The worker has stopped. The row is left to whoever comes next.
                self.in_flight.mark_sent(&row.id, routes, routes);
            }
        }
    }

    /// Waits until some worker has a place for what a read brings next, for a slow one only if all are slow. Returns whether any sink
    /// takes messages. Cancel safe.
    pub(super) async fn wait_capacity(&self, routes: RouteSet) -> bool {
        self.in_flight.wait_capacity().await;
        loop {
            let workers = self.available_workers(routes, false);
            if workers.is_empty() || any_permit_soon(&workers, false).await {
                return !workers.is_empty();
            }
            let waits = workers.iter().map(|worker| worker.limit.ready(false));
            let first_free = select_all(waits.map(Box::pin));
            // All of these may hang, while another sink takes messages again.
            if tokio::time::timeout(RECHECK_INTERVAL, first_free)
                .await
                .is_ok()
            {
                return true;
            }
        }
    }

    /// Whether some worker has a place for what the tail brings next, after a moment at the latest. The tail waits no longer for one collection,
    /// since it brings the rows of others too. Cancel safe.
    pub(super) async fn has_capacity_soon(&self) -> bool {
        self.in_flight.has_capacity()
            && any_permit_soon(&self.available_workers(RouteSet::all(), true), true).await
    }

    /// The workers of these routes whose sinks take messages.
    fn available_workers(&self, routes: RouteSet, is_new: bool) -> Vec<&Worker> {
        let workers = self.sinks_for(routes).map(|sink| &*sink.worker);
        workers
            .filter(|worker| worker.is_available(is_new))
            .collect()
    }

    /// The sinks that some of these routes go to.
    fn sinks_for(&self, routes: RouteSet) -> impl Iterator<Item = &Arc<SinkHandle>> {
        let sinks = self.sinks.iter();
        sinks.filter(move |sink| !sink.routes.intersection(routes).is_empty())
    }

    /// A row that may be published, and what it owes. One that nobody can publish is reported.
    pub(super) fn decode(&self, raw: &RawDocument) -> Option<(Arc<Row>, RemainingRoutes)> {
        match self.store.decode(raw) {
            Ok((row, remaining)) => Some((Arc::new(row), remaining)),
            Err(malformed) => {
                self.report_malformed(&malformed);
                None
            }
        }
    }

    /// Tells of a row that nobody can read.
    pub(super) fn report_malformed(&self, malformed: &Malformed) {
        self.sinks
            .iter()
            .for_each(|sink| sink.metrics.malformed.increment(1));
        let mut log_throttle = lock(&self.log_throttle);
        if malformed.is_toa_managed {
            // Toa writes every row this way, so throttle the log per outbox and not per row.
            return log_throttle.log(self.store.collection(), |count| {
                tracing::warn!(
                    collection = self.store.name(),
                    count,
                    "{malformed}; such rows are left untouched, keep Toa running to deliver them"
                );
            });
        }
        log_throttle.log(&malformed.id, |count| {
            tracing::error!(
                collection = self.store.name(),
                count,
                "{malformed}; mend or delete it, it delays no other"
            );
        });
    }

    /// Returns `true` if a sink of this process can take `event` right after its commit.
    ///
    /// Otherwise the row should be due immediately, so that the pump does not wait for the gap.
    pub(crate) fn can_deliver(&self, event: &EventData) -> bool {
        let mut sinks = self.sinks_for(self.routes.candidates(event));
        sinks.any(|sink| sink.worker.is_available(true))
    }

    /// Whether somebody would deliver a row that is written now. Else it would stay for ever.
    pub(crate) fn has_consumers(&self) -> bool {
        let has_routes = !self.routes.list.is_empty();
        has_routes || self.registry.snapshot().has_sinks(self.store.collection())
    }
}
