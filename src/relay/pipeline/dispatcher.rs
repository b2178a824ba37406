//! Hands the rows of one outbox to the workers of the sinks they are outstanding for.
//!
//! A worker that is full or unavailable is skipped, so sinks never block each other. The row stays
//! outstanding for that sink until its pump finds it.
//!
//! An instance may send a row if it owns the row's lane. It may also send a row that it wrote,
//! until one interval before `pending`, the time at which other instances may pick it up. Each
//! message carries this lease, which is checked again just before sending. A call that outlasts
//! the lease may be repeated by the lane's owner.

mod set;

use std::{cell::LazyCell, collections::BTreeSet, sync::Arc, time::Duration};

use futures::{FutureExt, future::select_all};

use super::{
    completer::route_rows,
    in_flight::{Attempts, InFlight, Source},
    pump_timer::PumpTimer,
    sequencer::Sequencer,
    stream_progress::StreamProgress,
    worker::{Job, SinkHandle, Worker},
};
use crate::{
    error::Result,
    lease::{Lease, Ownership, leased_routes},
    model::{
        raw_event::RawEvent,
        row::{Row, RowRef, now_millis},
        sink::{IssueScope, Order},
    },
    operations::{Operation, Operations},
    registry::{
        RegistrySnapshot,
        cache::{RegistryCache, omit_window},
    },
    routing::routes::{RouteSet, Routes},
    store::{Defect, Fetched, Malformed, RemainingRoutes, StoreRef},
    telemetry::log::LogThrottle,
    util::{
        clock::{BootInstant, LeaseDeadline},
        lock::lock,
    },
};

pub(crate) use set::Dispatchers;

/// How often to recheck which sinks are available while waiting for capacity.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Dispatcher {
    pub(crate) store: StoreRef,
    pub(crate) routes: Arc<Routes>,
    pub(crate) lanes: Ownership,
    pub(crate) registry: Arc<RegistryCache>,
    pub(crate) in_flight: Arc<InFlight>,
    /// Either all sinks without a cursor, or all sinks with one (for their retries). Never a mix.
    pub(crate) sinks: Vec<Arc<SinkHandle>>,
    /// Those of the `sinks` that have key order, each with its sequencer.
    pub(crate) sequencers: Vec<(Arc<SinkHandle>, Arc<Sequencer>)>,
    pub(crate) interval: Duration,
    pub(crate) timer: Arc<PumpTimer>,
    pub(crate) progress: Arc<StreamProgress>,
    pub(crate) log_throttle: std::sync::Mutex<LogThrottle>,
}

pub(crate) fn routes_to<'a>(sinks: impl IntoIterator<Item = &'a Arc<SinkHandle>>) -> RouteSet {
    let routes = sinks.into_iter().map(|sink| sink.routes);
    routes.fold(RouteSet::default(), RouteSet::union)
}

impl Dispatcher {
    /// Adds an operation by which `sink` reads the outbox. The outbox's name follows `action`.
    pub(crate) fn add_read(
        &self,
        operations: &Operations,
        sink: &SinkHandle,
        action: &str,
    ) -> Operation {
        let name = format!("{action} {}", self.store.name());
        let scope = IssueScope::Outbox(self.store.outbox().to_owned());
        operations.add_for_sink(name, &sink.worker.name, scope)
    }

    /// Starts delivering a row that this process has just committed, without waiting.
    ///
    /// If a sink cannot accept the row now, the pump picks it up at its `pending` time.
    pub(crate) fn publish(&self, row: &Arc<Row>) {
        let leases = self.leases(row);
        if !leases.is_empty() && self.in_flight.has_capacity() {
            let attempts = self.outstanding(row, &RemainingRoutes::All, |_, _| true);
            self.dispatch(row, &attempts, &leases, Source::Commit);
        }
    }

    /// Serves those of the outbox's routes that the registry leaves to this instance, including
    /// those to ordered sinks.
    ///
    /// No new poll or commit sends on a withdrawn route. Rows that were already read are drained in
    /// the rebalance that moves the route to the remaining members.
    pub(crate) fn follow(&self, snapshot: &RegistrySnapshot) {
        let outbox = self.store.outbox();
        let served = snapshot.served(outbox, &self.routes);
        if !self.lanes.serve(served) {
            return;
        }
        if let Err(error) = snapshot.check_format(outbox) {
            return tracing::error!(%error, "stopped serving the outbox");
        }
        let withheld = self.routes.ids(RouteSet::all().difference(served));
        let withheld: BTreeSet<&str> = withheld.iter().map(|route| &*route.sink).collect();
        let records = snapshot.records(outbox);
        for record in records.iter().filter(|it| withheld.contains(&*it.sink)) {
            let sink = &record.sink;
            tracing::warn!(
                outbox,
                sink,
                "leaving the sink to the instances that declare this outbox; if they are retired, \
                 run `toa-outbox sinks remove {sink} --outbox {outbox}`"
            );
        }
    }

    /// Returns the leases for a row that this process wrote. One covers every served route until
    /// one interval before `pending`. After that, the lane's leases apply.
    fn leases(&self, row: &Row) -> Vec<Lease> {
        let remaining =
            i128::from(row.pending) - i128::from(now_millis()) - self.interval.as_millis() as i128;
        match u64::try_from(remaining) {
            Ok(remaining @ 1..) => vec![Lease {
                routes: self.lanes.served(),
                deadline: LeaseDeadline::At(BootInstant::now() + Duration::from_millis(remaining)),
                by_writer: true,
            }],
            _ => self.lanes.lanes().leases(row.lane),
        }
    }

    pub(crate) fn due_attempts(&self, row: &Row, remaining: &RemainingRoutes) -> Attempts {
        let now = LazyCell::new(|| self.registry.now());
        self.outstanding(row, remaining, |order, due_at| order.is_due(due_at, *now))
    }

    /// Returns the next attempt of each outstanding route that this process serves.
    ///
    /// `filter` selects among the row's explicit deliveries by their sink's ordering mode and
    /// their `nextAttemptAt`.
    pub(crate) fn outstanding(
        &self,
        row: &Row,
        remaining: &RemainingRoutes,
        filter: impl Fn(Order, Option<i64>) -> bool,
    ) -> Attempts {
        let RemainingRoutes::Only(deliveries) = remaining else {
            let matching = self.routes.candidates(&row.event);
            return Attempts::first(routes_to(&self.sinks).intersection(matching));
        };
        let mut attempts = Attempts::default();
        for delivery in deliveries {
            if let Some(route) = self.routes.index_of(&delivery.route)
                && filter(self.routes.list[route].order, delivery.next_attempt_at)
            {
                attempts.add(route, delivery.attempt);
            }
        }
        attempts
    }

    /// Returns the key-ordered sinks that `attempts` lead to, each with its sequencer and those of
    /// the routes that are not replays.
    fn sequencers_for(
        &self,
        attempts: &Attempts,
    ) -> impl Iterator<Item = (&SinkHandle, &Sequencer, RouteSet)> {
        self.sequencers.iter().filter_map(|(sink, sequencer)| {
            let routes = sink.routes.intersection(attempts.routes).iter();
            let routes: RouteSet = routes.filter(|&it| attempts.get(it).replays == 0).collect();
            (!routes.is_empty()).then_some((&**sink, &**sequencer, routes))
        })
    }

    /// Offers the row to the key-ordered sinks, and returns the routes that they take care of.
    pub(crate) fn offer(&self, row: &Row, attempts: &Attempts, is_polled: bool) -> RouteSet {
        let mut taken = RouteSet::default();
        for (_, sequencer, routes) in self.sequencers_for(attempts) {
            sequencer.offer(row, &self.routes.entity_fields, is_polled);
            if row.sequence.is_some() {
                taken = taken.union(routes);
            }
        }
        taken
    }

    /// Queues a job for each route that `leases` cover, that is not already in flight, and whose
    /// worker has a free permit. A numbered row is only offered to key-ordered sinks.
    pub(crate) fn dispatch(
        &self,
        row: &Arc<Row>,
        attempts: &Attempts,
        leases: &[Lease],
        source: Source<'_>,
    ) {
        let is_new = !matches!(source, Source::Pump(_));
        let attempts = attempts.restrict(leased_routes(leases));
        let taken = self.offer(row, &attempts, !is_new);
        let attempts = attempts.restrict(attempts.routes.difference(taken));
        if attempts.routes.is_empty() {
            return;
        }
        let mut permits = Vec::new();
        let mut is_duplicate = true;
        let acquire = |free: RouteSet| {
            is_duplicate = false;
            let mut claimed = RouteSet::default();
            for sink in &self.sinks {
                let routes = sink.routes.intersection(free);
                let covers = |lease: &&Lease| !lease.routes.intersection(routes).is_empty();
                let Some(lease) = leases.iter().find(covers) else {
                    continue;
                };
                // Until the row is rendered, assume one body of the row's size per route.
                let bytes = row.event.size() * (1 + routes.iter().count());
                let worker = &sink.worker;
                if worker.driver.is_available()
                    && let Some(permit) = worker.limit.try_acquire(is_new, bytes)
                {
                    claimed = claimed.union(routes);
                    permits.push((sink, routes, lease, permit));
                }
            }
            claimed
        };
        let leased = leases.iter().any(|lease| !lease.by_writer);
        self.in_flight
            .claim(&row.to_ref(), &attempts, source, leased, acquire);
        if is_duplicate {
            let sinks = self.sinks_for(attempts.routes);
            sinks.for_each(|sink| sink.metrics.deduplicated.increment(1));
        }
        for (sink, routes, lease, permit) in permits {
            let result = sink.worker.jobs.send(Job {
                row: row.clone(),
                attempts: attempts.restrict(routes),
                lease: lease.clone(),
                permit,
                sink: sink.clone(),
                ack: None,
            });
            if result.is_err() {
                // The worker has stopped. Release the claim and leave the row outstanding.
                self.in_flight.mark_sent(&row.to_ref(), routes, routes);
            }
        }
    }

    /// Waits until an available sink has capacity for a polled row on one of `routes`. A slow sink
    /// blocks this only if all are slow. Returns `false` if no sink is available. Cancel safe.
    pub(crate) async fn wait_capacity(
        &self,
        row: &Row,
        attempts: &Attempts,
        mut routes: RouteSet,
    ) -> bool {
        self.in_flight.wait_capacity().await;
        let mut sequencers = Vec::new();
        if row.sequence.is_some() {
            for (sink, sequencer, _) in self.sequencers_for(&attempts.restrict(routes)) {
                routes = routes.difference(sink.routes);
                sequencers.push((sink, sequencer));
            }
        }
        loop {
            let available = sequencers
                .iter()
                .filter(|(sink, _)| sink.worker.driver.is_available());
            let available: Vec<&Sequencer> = available.map(|(_, sequencer)| *sequencer).collect();
            if self.any_permit_soon(routes, false).await
                || available.iter().any(|it| it.has_capacity())
            {
                return true;
            }
            let workers = self.available_workers(routes);
            let mut waits = Vec::from_iter(workers.map(|worker| worker.limit.ready(false).boxed()));
            waits.extend(available.iter().map(|it| it.wait_capacity().boxed()));
            if waits.is_empty() {
                return false;
            }
            let first_free = select_all(waits);
            // These workers may all hang while another sink becomes available.
            if tokio::time::timeout(RECHECK_INTERVAL, first_free)
                .await
                .is_ok()
            {
                return true;
            }
        }
    }

    /// Returns `true` if a worker has capacity for a streamed row. Waits only briefly, because the
    /// change listener also serves other outboxes. Cancel safe.
    pub(crate) async fn has_capacity_soon(&self, routes: RouteSet) -> bool {
        self.in_flight.has_capacity() && self.any_permit_soon(routes, true).await
    }

    /// Returns `true` if any available worker has a free permit. Waits briefly for each of them, so
    /// that they receive a row together.
    async fn any_permit_soon(&self, routes: RouteSet, is_new: bool) -> bool {
        let mut has_permit = false;
        for worker in self.available_workers(routes) {
            has_permit |= worker.limit.wait_briefly(is_new).await;
        }
        has_permit
    }

    fn available_workers(&self, routes: RouteSet) -> impl Iterator<Item = &Worker> + Send {
        let workers = self.sinks_for(routes).map(|sink| &*sink.worker);
        workers.filter(|worker| worker.driver.is_available())
    }

    fn sinks_for(&self, routes: RouteSet) -> impl Iterator<Item = &Arc<SinkHandle>> {
        let sinks = self.sinks.iter();
        sinks.filter(move |sink| !sink.routes.intersection(routes).is_empty())
    }

    /// Routes scheduled rows that are due, so that the pumps of their sinks find them. If the
    /// server refuses the update for a stale snapshot, the next poll lists them again.
    ///
    /// A scheduled row is never sent before this update, which waits for a transaction that has
    /// cancelled it.
    pub(crate) async fn route_scheduled(&self, rows: &[RowRef]) -> Result<()> {
        if rows.is_empty() {
            return Ok(());
        }
        let outbox = self.store.outbox();
        self.registry.sync_routes(outbox).await?;
        let snapshot = self.registry.fresh_snapshot().await?;
        let registry = snapshot.registered_routes(outbox, &self.routes);
        // Without a route, the update would mark the rows as published.
        if !registry.routes.is_empty() {
            route_rows(&self.store, rows, &registry).await?;
            self.timer.wake();
        }
        Ok(())
    }

    /// Returns the row and its remaining routes, or reports it as malformed.
    pub(crate) fn accept(&self, fetched: Fetched) -> Option<(Arc<Row>, RemainingRoutes)> {
        fetched.inspect_err(|it| self.report_malformed(it)).ok()
    }

    pub(crate) fn report_malformed(&self, malformed: &Malformed) {
        for sink in &self.sinks {
            sink.metrics.malformed.increment(1);
        }
        let mut log_throttle = lock(&self.log_throttle);
        if malformed.defect == Defect::ToaManaged {
            // Toa writes every row this way, so throttle the log per outbox and not per row.
            return log_throttle.log(self.store.outbox(), |count| {
                tracing::warn!(
                    outbox = self.store.name(),
                    count,
                    "{malformed}; such rows are left untouched; docs/reference/toa.md describes how to take them over"
                );
            });
        }
        log_throttle.log(&malformed.id, |count| {
            tracing::error!(
                outbox = self.store.name(),
                count,
                "{malformed}; fix or delete the row, it delays only rows that are ordered behind it"
            );
        });
    }

    /// Returns `true` if a sink of this process can accept `event` right after its commit.
    ///
    /// Otherwise the row should be due immediately, so that the pump does not wait for the gap.
    pub(crate) fn can_deliver(&self, event: &RawEvent) -> bool {
        let routes = self.routes.candidates(event);
        let mut sinks = self.sinks_for(routes.intersection(self.lanes.served()));
        sinks.any(|sink| sink.worker.driver.is_available())
    }

    /// Returns `false` if this outbox is known to have no sink, not even an expired one, so that a
    /// new row would stay unpublished forever.
    pub(crate) fn has_consumers(&self) -> bool {
        if !self.routes.list.is_empty() {
            return true;
        }
        let snapshot = self.registry.snapshot();
        snapshot.needs_rows(self.store.outbox()) || snapshot.age() >= omit_window(self.interval)
    }
}
