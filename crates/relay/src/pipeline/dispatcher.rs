//! Hands the rows of one outbox to the workers of the sinks they are outstanding for.
//!
//! A worker that is full or unavailable is skipped, so sinks never block each other. The row stays
//! outstanding for that sink until its pump finds it.
//!
//! An instance may send a row if it owns the row's lane. It may also send a row that it wrote,
//! until one interval before `pending`, the time at which other instances may pick it up. Each
//! message carries this lease, which is checked again just before sending. A call that outlasts
//! the lease may be repeated by the lane's owner.
//!
//! A *route* leads from the outbox to one sink. A worker's *permits* limit its rows in flight. A
//! sink with key order gets its numbered rows through a *sequencer* instead, which queues them per
//! key, and can *look up* a key's next rows in the outbox.

mod set;

use std::{
    cell::LazyCell,
    collections::BTreeSet,
    sync::{Arc, MutexGuard},
    time::Duration,
};

use futures::{FutureExt, future::select_all};
use toa_outbox_core::{
    error::Result,
    lease::{Lease, Ownership, leased_routes},
    model::{
        raw_event::RawEvent,
        row::{Row, RowRef, now_millis},
        sink::{IssueScope, Order},
    },
    operations::{Operation, Operations},
    routing::routes::{RouteSet, Routes},
    store::{Fetched, Malformed, RemainingRoutes, StoreRef},
    telemetry::{command::CliCommand, log::LogThrottle},
    util::{
        clock::{BootInstant, LeaseDeadline},
        lock::lock,
    },
};

use super::{
    completer::route_rows,
    in_flight::{Attempts, Claims, InFlight, Source},
    pump_timer::PumpTimer,
    sendable::Sendable,
    sequencer::{
        self, Sequencer,
        keys::{Keys, Offer},
    },
    stream_progress::StreamProgress,
    worker::{JobBuilder, SinkHandle, Worker},
};
use crate::registry::{
    RegistrySnapshot,
    cache::{RegistryCache, omit_window},
};

pub(crate) use set::Dispatchers;

/// How often to recheck which sinks are available while waiting for capacity.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

pub struct Dispatcher {
    pub store: StoreRef,
    pub routes: Arc<Routes>,
    pub lanes: Ownership,
    pub(crate) registry: Arc<RegistryCache>,
    pub in_flight: Arc<InFlight>,
    /// Either all sinks without a cursor, or all sinks with one (for their retries). Never a mix.
    pub(crate) sinks: Vec<Arc<SinkHandle>>,
    pub(crate) interval: Duration,
    pub timer: Arc<PumpTimer>,
    pub(crate) progress: Arc<StreamProgress>,
    pub(crate) log_throttle: std::sync::Mutex<LogThrottle>,
}

/// A row that a source has yielded, and the right to send it.
pub(crate) struct Candidate {
    pub(crate) row: Arc<Row>,
    remaining: RemainingRoutes,
    leases: Vec<Lease>,
    /// The leased routes that are due.
    attempts: Attempts,
}

impl Candidate {
    fn lease_for(&self, routes: RouteSet) -> Option<&Lease> {
        self.leases
            .iter()
            .find(|lease| lease.routes.intersects(routes))
    }

    /// Returns the due routes that `sink` sends in key order, provided that the row is numbered.
    fn keyed_routes(&self, sink: &SinkHandle) -> RouteSet {
        if sink.sequencer.is_none() {
            return RouteSet::default();
        }

        // Replays bypass the order.
        let due = sink.routes.intersection(self.attempts.routes);
        due.iter()
            .filter(|&route| self.attempts.get(route).replays == 0)
            .collect()
    }

    /// Returns the row's key if it goes to the sequencer of `sink`, and not to its worker.
    fn key_for(&self, sink: &SinkHandle) -> Option<&str> {
        let sequence = self.row.sequence.as_ref()?;
        let is_keyed = !self.keyed_routes(sink).is_empty();
        is_keyed.then_some(&sequence.key)
    }
}

/// A sink while a batch is dispatched to it.
///
/// Locks are taken in the order of the sinks, each one's keys before its limit, and the in-flight
/// rows last.
struct Intake<'a> {
    keys: Option<MutexGuard<'a, Keys<Sendable>>>,
    job: JobBuilder<'a>,
    is_available: bool,
}

impl Intake<'_> {
    /// Adds the sink's share of the `free` routes to the job if there is room, and returns it.
    fn admit(&mut self, candidate: &Candidate, free: RouteSet) -> RouteSet {
        let routes = self.job.sink.routes.intersection(free);
        if !self.is_available || !self.job.admission.has_room() {
            return RouteSet::default();
        }
        let Some(lease) = candidate.lease_for(routes) else {
            return RouteSet::default();
        };

        self.job.push(Sendable {
            row: candidate.row.clone(),
            attempts: candidate.attempts.restrict(routes),
            lease: lease.clone(),
            is_routed: candidate.remaining != RemainingRoutes::All,
        });
        routes
    }
}

/// Returns `true` if [`Dispatcher::wait_capacity`] would succeed without waiting.
fn is_ready(intakes: &[Intake<'_>], candidate: &Candidate) -> bool {
    let mut has_room = false;
    for Intake { keys, job, .. } in intakes.iter().filter(|intake| intake.is_available) {
        if let (Some(keys), Some(key)) = (keys, candidate.key_for(job.sink)) {
            has_room = has_room || keys.is_ready(key);
        } else if candidate.lease_for(job.sink.routes).is_some() {
            if job.admission.has_room() {
                has_room = true;
            } else if !job.admission.is_slow() {
                // The source waits for a fast sink that is full.
                return false;
            }
        }
    }
    has_room
}

pub(crate) fn routes_to<'a>(sinks: impl IntoIterator<Item = &'a Arc<SinkHandle>>) -> RouteSet {
    sinks.into_iter().map(|sink| sink.routes).collect()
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
    pub fn publish(&self, row: &Arc<Row>) {
        let leases = self.leases(row);
        if !leases.is_empty() && self.in_flight.has_capacity() {
            let candidate = self.candidate(row.clone(), RemainingRoutes::All, leases);
            self.dispatch(&[candidate], Source::Commit);
        }
    }

    /// Updates the routes that this instance serves, including those to ordered sinks, from the
    /// registry. Warns about each sink that it has to leave to other instances.
    ///
    /// No new poll or commit sends on a withdrawn route. Rows that were already read are drained in
    /// the rebalance that moves the route to the remaining members.
    pub(crate) fn follow(&self, snapshot: &RegistrySnapshot) {
        let outbox = self.store.outbox();
        let served = snapshot.served(outbox, &self.routes);
        let has_changed = self.lanes.serve(served);
        if !has_changed {
            return;
        }

        // No route is served if a newer release has changed the outbox's format.
        if let Err(error) = snapshot.check_format(outbox) {
            return tracing::error!(%error, "stopped serving the outbox");
        }
        // Nor if it belongs to another database, which the maintainer reports.
        if self.check_origin(snapshot).is_err() {
            return;
        }

        // Otherwise, a discovered route is withheld because another instance has declared its sink
        // for this outbox, or because the service now relays the outbox itself.
        let withheld = self.routes.ids(RouteSet::all().difference(served));
        let withheld: BTreeSet<&str> = withheld.iter().map(|route| &*route.sink).collect();
        let records = snapshot.records(outbox);
        for record in records
            .iter()
            .filter(|record| withheld.contains(&*record.sink))
        {
            let sink = &record.sink;
            let remove = CliCommand::new("sinks remove")
                .arg(sink)
                .option("--outbox", snapshot.names([]).get(outbox).selector());
            tracing::warn!(
                outbox = self.store.name(),
                sink,
                "leaving the sink to the instances that declare this outbox; if they are retired, \
                 run `{remove}`"
            );
        }
    }

    /// Fails if this instance must not send the rows, because they may belong to another database.
    pub(crate) fn check_origin(&self, snapshot: &RegistrySnapshot) -> Result<()> {
        snapshot.check_origin(self.store.outbox(), self.routes.component())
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

    pub(crate) fn candidate(
        &self,
        row: Arc<Row>,
        remaining: RemainingRoutes,
        leases: Vec<Lease>,
    ) -> Candidate {
        let now = LazyCell::new(|| self.registry.now());
        let due = self.outstanding(&row, &remaining, |order, due_at| order.is_due(due_at, *now));
        Candidate {
            attempts: due.restrict(leased_routes(&leases)),
            row,
            remaining,
            leases,
        }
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
                attempts.add_stored(route, delivery);
            }
        }
        attempts
    }

    /// Makes the pumps and the key-ordered sinks read the rows again that they have read ahead.
    pub(crate) fn forget_reads(&self) {
        self.in_flight.expire_reads();
        for sequencer in self.sequencers() {
            lock(&sequencer.keys).forget_rows();
            sequencer.offered.notify_one();
        }
    }

    /// Offers a streamed row to the key-ordered sinks only.
    pub(crate) fn offer_streamed(&self, candidate: &Candidate) {
        for sink in &self.sinks {
            if let Some(sequencer) = &sink.sequencer {
                self.offer(
                    sink,
                    &mut lock(&sequencer.keys),
                    candidate,
                    Source::Listener,
                );
                sequencer.offered.notify_one();
            }
        }
    }

    /// Offers a row to a key-ordered sink, and returns the routes that the caller must not send
    /// through the worker. If the sequencer is full, the row is left to a later poll.
    fn offer(
        &self,
        sink: &SinkHandle,
        keys: &mut Keys<Sendable>,
        candidate: &Candidate,
        source: Source<'_>,
    ) -> RouteSet {
        let row = &candidate.row;
        let routes = candidate.keyed_routes(sink);
        // Without a sequencer or a lease on these routes, there is nothing to offer.
        let (Some(sequencer), Some(lease)) = (&sink.sequencer, candidate.lease_for(routes)) else {
            return routes;
        };
        // A row without a sequence number has no order, so it goes through the worker.
        let Some(sequence) = &row.sequence else {
            sequencer.observe_unnumbered(row, &self.routes.entity_fields);
            return RouteSet::default();
        };

        if keys.has_capacity() {
            // In key order, only the owner of the lane may send a row, even if we wrote it.
            let owned = lease.by_writer.then(|| self.lanes.lanes().leases(row.lane));
            let leases = owned.as_ref().unwrap_or(&candidate.leases);
            let lease = leases.iter().find(|lease| lease.routes.intersects(routes));

            // `None` offers only the key, which makes the sequencer look up its rows. The time only
            // decides whether a retry is due, and a row that has failed is left to a lookup anyway.
            let loaded = lease.and_then(|lease| {
                let remaining = &candidate.remaining;
                sequencer::load(row, remaining, sequence.number, lease, &self.routes, 0).ok()
            });

            let to_ref = || row.to_ref();
            keys.offer(Offer {
                sequence,
                lane: row.lane,
                row: loaded,
                // The sequencer may postpone a polled row in the outbox, so that later polls skip
                // it. It needs the start of the read to tell whether the row may be stale.
                poll: match source {
                    Source::Pump(read) => Some((read.began, &to_ref)),
                    Source::Commit | Source::Listener => None,
                },
            });
        }
        routes
    }

    /// Dispatches the first of `candidates`, and the following ones until the source has to
    /// [wait](Self::wait_capacity). Returns their number.
    ///
    /// Each sink gets one job, with the routes that are not already in flight and that it has room
    /// for. A key-ordered sink gets a numbered row through its sequencer instead.
    pub(crate) fn dispatch(&self, candidates: &[Candidate], source: Source<'_>) -> usize {
        // Polled rows are backlog, which may use only part of a worker's permits. The rest is
        // reserved for fresh rows, so that a backlog does not delay them.
        let is_fresh = !matches!(source, Source::Pump(_));
        let mut intakes: Vec<_> = self
            .sinks
            .iter()
            .map(|sink| Intake {
                is_available: sink.worker.driver.is_available(),
                keys: sink
                    .sequencer
                    .as_ref()
                    .map(|sequencer| lock(&sequencer.keys)),
                job: JobBuilder::new(sink, is_fresh),
            })
            .collect();
        let mut claims = self.in_flight.lock();

        let mut count = 0;
        for candidate in candidates {
            // Always take the first row, so that the caller makes progress.
            if count > 0 && !is_ready(&intakes, candidate) {
                break;
            }
            self.dispatch_row(candidate, source, &mut intakes, &mut claims);
            count += 1;
        }

        // Release every lock first: a job that cannot be sent drops its permit, which locks the
        // sink's limit again. `build` releases the locks that the intakes hold.
        drop(claims);
        let jobs: Vec<_> = intakes
            .into_iter()
            .filter_map(|intake| intake.job.build())
            .collect();

        for job in jobs {
            job.send();
        }
        for sequencer in self.sequencers() {
            sequencer.offered.notify_one();
        }
        count
    }

    /// Offers a row to the key-ordered sinks, and adds its other routes to the jobs of the sinks
    /// with room. `intakes` has each sink's job. The added routes are marked as in flight in
    /// `claims`, so that no other source sends them too.
    fn dispatch_row(
        &self,
        candidate: &Candidate,
        source: Source<'_>,
        intakes: &mut [Intake<'_>],
        claims: &mut Claims<'_>,
    ) {
        let mut routes = candidate.attempts.routes;
        for Intake { keys, job, .. } in intakes.iter_mut() {
            if let Some(keys) = keys {
                routes = routes.difference(self.offer(job.sink, keys, candidate, source));
            }
        }
        if routes.is_empty() {
            return;
        }

        let attempts = candidate.attempts.restrict(routes);
        // Whether the row is sent as the owner of its lane, rather than as its writer. A rebalance
        // has to wait for such rows before it hands the lane over.
        let leased = candidate.leases.iter().any(|lease| !lease.by_writer);
        // `claim` calls the closure with the routes that are neither in flight nor recently
        // completed. If there are none, it does not call it, and the row is a duplicate.
        let mut is_duplicate = true;
        claims.claim(&candidate.row.to_ref(), &attempts, source, leased, |free| {
            is_duplicate = false;
            intakes
                .iter_mut()
                .map(|intake| intake.admit(candidate, free))
                .collect()
        });

        if is_duplicate {
            for sink in self.sinks_for(routes) {
                sink.metrics.deduplicated.increment(1);
            }
        }
    }

    /// Waits until an available sink has capacity for a polled row. A slow sink blocks this only if
    /// all are slow. Returns `false` if no sink is available. Cancel safe.
    pub(crate) async fn wait_capacity(&self, candidate: &Candidate) -> bool {
        // First wait until the completer has few enough outcomes left to write.
        self.in_flight.wait_capacity().await;

        // A sink that takes the row in key order needs room in its sequencer instead of a permit.
        let mut routes = leased_routes(&candidate.leases);
        let mut sequencers = Vec::new();
        for sink in &self.sinks {
            if let (Some(sequencer), Some(key)) = (&sink.sequencer, candidate.key_for(sink)) {
                routes = routes.difference(sink.routes);
                sequencers.push((sink, sequencer, key));
            }
        }

        loop {
            // Give each full worker a moment, so that fast sinks all get the row from this read.
            // `false`, here and below, asks for a backlog permit, not one reserved for fresh rows.
            if self.any_permit_soon(routes, false).await {
                return true;
            }

            // Every worker is full, so wait for the first worker or sequencer that has room.
            let mut waits: Vec<_> = self
                .available_workers(routes)
                .map(|worker| worker.limit.ready(false).boxed())
                .collect();
            for &(sink, sequencer, key) in &sequencers {
                if sink.worker.driver.is_available() {
                    waits.push(sequencer.wait_until(|keys| keys.is_ready(key)).boxed());
                }
            }

            if waits.is_empty() {
                return false;
            }

            // Start over periodically: these workers may all hang, while a sink that is not among
            // them becomes available.
            let first_free = tokio::time::timeout(RECHECK_INTERVAL, select_all(waits));
            if first_free.await.is_ok() {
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
            if worker.limit.wait_briefly(is_new).await {
                has_permit = true;
            }
        }
        has_permit
    }

    fn available_workers(&self, routes: RouteSet) -> impl Iterator<Item = &Worker> + Send {
        self.sinks_for(routes)
            .map(|sink| &*sink.worker)
            .filter(|worker| worker.driver.is_available())
    }

    fn sinks_for(&self, routes: RouteSet) -> impl Iterator<Item = &Arc<SinkHandle>> {
        self.sinks
            .iter()
            .filter(move |sink| sink.routes.intersects(routes))
    }

    /// Returns the labels of `routes`.
    pub(crate) fn labels(&self, routes: RouteSet) -> Vec<&str> {
        routes
            .iter()
            .filter_map(|index| self.routes.list.get(index))
            .map(|route| &*route.id.label)
            .collect()
    }

    fn sequencers(&self) -> impl Iterator<Item = &Arc<Sequencer>> {
        self.sinks.iter().filter_map(|sink| sink.sequencer.as_ref())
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

    /// Returns the row and its remaining routes, or reports it as malformed. Ignores a row of Toa,
    /// which cannot record a result, and which the health report covers.
    pub(crate) fn accept(&self, fetched: Fetched) -> Option<(Arc<Row>, RemainingRoutes)> {
        fetched
            .inspect_err(|malformed| self.report_malformed(malformed))
            .ok()
            .filter(|(row, _)| !row.is_toa_managed)
    }

    pub(crate) fn report_malformed(&self, malformed: &Malformed) {
        for sink in &self.sinks {
            sink.metrics.malformed.increment(1);
        }

        lock(&self.log_throttle).log(&malformed.id, |count| {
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
    pub fn can_deliver(&self, event: &RawEvent) -> bool {
        let routes = self
            .routes
            .candidates(event)
            .intersection(self.lanes.served());
        self.available_workers(routes).next().is_some()
    }

    /// Returns `false` if this outbox is known to have no sink, not even an abandoned one, so that
    /// a new row would stay unpublished forever.
    pub fn has_consumers(&self) -> bool {
        if !self.routes.list.is_empty() {
            return true;
        }

        let snapshot = self.registry.snapshot();
        snapshot.needs_rows(self.store.outbox()) || snapshot.age() >= omit_window(self.interval)
    }
}
