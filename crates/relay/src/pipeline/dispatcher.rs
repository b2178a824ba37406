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
//! A worker takes rows only within its sink's [limit](super::limit). A sink with key order gets its
//! numbered rows through a [sequencer](super::sequencer) instead, which queues them per key, and
//! can look up a key's next rows in the outbox.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *outstanding* and *lease*.

use std::{
    cell::LazyCell,
    sync::{Arc, MutexGuard},
    time::Duration,
};

use futures::{FutureExt, future::select_all};
use toa_outbox_core::{
    lease::{Lanes, Lease, Ownership, leased_routes},
    model::row::Row,
    routing::routes::RouteSet,
    store::{Fetched, RemainingRoutes},
};

use super::{
    in_flight::{Attempts, Claimant, Claims, Source},
    limit::PermitKind,
    malformed::MalformedReporter,
    outbox_state::OutboxState,
    sendable::Sendable,
    sequencer::{
        self, Sequencer,
        keys::{Keys, Offer},
    },
    worker::{JobBuilder, SinkHandle, routes_to},
};

/// How often to recheck which sinks are available while waiting for capacity.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Dispatches to some of an outbox's sinks: either all without a cursor, or all with one (for their
/// retries). Never a mix.
pub(crate) struct Dispatcher {
    outbox: Arc<OutboxState>,
    sinks: Vec<Arc<SinkHandle>>,
    /// Limited to the routes of `sinks`.
    ownership: Ownership,
    malformed: Arc<MalformedReporter>,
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
        let routes = self.job.sink().routes.intersection(free);
        if !self.is_available || !self.job.has_room() {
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
        if let (Some(keys), Some(key)) = (keys, candidate.key_for(job.sink())) {
            has_room = has_room || keys.is_ready(key);
        } else if candidate.lease_for(job.sink().routes).is_some() {
            if job.has_room() {
                has_room = true;
            } else if !job.is_slow() {
                // The source waits for a fast sink that is full.
                return false;
            }
        }
    }
    has_room
}

impl Dispatcher {
    pub(crate) fn new(outbox: &Arc<OutboxState>, sinks: Vec<Arc<SinkHandle>>) -> Arc<Self> {
        Arc::new(Self {
            outbox: outbox.clone(),
            ownership: outbox.ownership_of(routes_to(&sinks)),
            malformed: Arc::new(MalformedReporter::new(outbox.store(), &sinks)),
            sinks,
        })
    }

    pub(crate) fn outbox(&self) -> &Arc<OutboxState> {
        &self.outbox
    }

    pub(crate) fn sinks(&self) -> &[Arc<SinkHandle>] {
        &self.sinks
    }

    /// Returns a live view of the lanes that this instance owns for the dispatcher's sinks.
    pub(crate) fn ownership(&self) -> &Ownership {
        &self.ownership
    }

    /// Returns the lanes that this instance owns now for the dispatcher's sinks.
    pub(crate) fn lanes(&self) -> Lanes {
        self.ownership.lanes()
    }

    pub(crate) fn malformed_reporter(&self) -> &Arc<MalformedReporter> {
        &self.malformed
    }

    pub(crate) fn has_key_order(&self) -> bool {
        self.sequencers().next().is_some()
    }

    /// Pairs `row` with its `leases`, and selects the leased routes that are due.
    pub(crate) fn candidate(
        &self,
        row: Arc<Row>,
        remaining: RemainingRoutes,
        leases: Vec<Lease>,
    ) -> Candidate {
        let now = LazyCell::new(|| self.outbox.now());
        let due = self
            .outbox
            .outstanding(&row, &remaining, |order, due_at| order.is_due(due_at, *now));
        Candidate {
            attempts: due.restrict(leased_routes(&leases)),
            row,
            remaining,
            leases,
        }
    }

    /// Makes the pumps and the key-ordered sinks read the rows again that they have read ahead.
    pub(crate) fn forget_reads(&self) {
        self.outbox.in_flight().expire_reads();
        for sequencer in self.sequencers() {
            sequencer.lock_keys().forget_rows();
            sequencer.wake_task();
        }
    }

    /// Offers a streamed row to the key-ordered sinks only.
    pub(crate) fn offer_streamed(&self, candidate: &Candidate) {
        for sink in &self.sinks {
            if let Some(sequencer) = &sink.sequencer {
                self.offer(
                    sink,
                    &mut sequencer.lock_keys(),
                    candidate,
                    Source::Listener,
                );
                sequencer.wake_task();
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
            sequencer.observe_unnumbered(row, &self.outbox.routes().entity_fields);
            return RouteSet::default();
        };

        if keys.has_capacity() {
            // In key order, only the owner of the lane may send a row, even if we wrote it.
            let owned = lease.by_writer.then(|| self.lanes().leases(row.lane));
            let leases = owned.as_ref().unwrap_or(&candidate.leases);
            let lease = leases.iter().find(|lease| lease.routes.intersects(routes));

            // `None` offers only the key, which makes the sequencer look up its rows. The time only
            // decides whether a retry is due, and a row that has failed is left to a lookup anyway.
            let loaded = lease.and_then(|lease| {
                let remaining = &candidate.remaining;
                let all_routes = self.outbox.routes();
                sequencer::load(row, remaining, sequence.number, lease, all_routes, 0).ok()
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
        let kind = match source {
            Source::Commit | Source::Listener => PermitKind::Fresh,
            Source::Pump(_) => self.outbox.permit_kind(candidates.len()),
        };
        let mut intakes: Vec<_> = self
            .sinks
            .iter()
            .map(|sink| Intake {
                is_available: sink.is_available(),
                keys: sink
                    .sequencer
                    .as_ref()
                    .map(|sequencer| sequencer.lock_keys()),
                job: JobBuilder::new(sink, kind),
            })
            .collect();
        let mut claims = self.outbox.in_flight().lock();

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
            sequencer.wake_task();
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
                routes = routes.difference(self.offer(job.sink(), keys, candidate, source));
            }
        }
        if routes.is_empty() {
            return;
        }

        let attempts = candidate.attempts.restrict(routes);
        let claimant = if candidate.leases.iter().all(|lease| lease.by_writer) {
            Claimant::Writer
        } else {
            Claimant::LaneOwner
        };
        // `claim` calls the closure with the routes that are neither in flight nor recently
        // completed. If there are none, it does not call it, and the row is a duplicate.
        let mut is_duplicate = true;
        let id = candidate.row.to_ref();
        claims.claim(&id, &attempts, source, claimant, |free| {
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

    /// Waits until an available sink has capacity for the first of the polled `candidates`. A slow
    /// sink blocks this only if all are slow. Returns `false` if no sink is available. Cancel safe.
    pub(crate) async fn wait_capacity(&self, candidates: &[Candidate]) -> bool {
        let Some(candidate) = candidates.first() else {
            return false;
        };

        // First wait until the completer has few enough outcomes left to write.
        self.outbox.in_flight().wait_capacity().await;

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
            let kind = self.outbox.permit_kind(candidates.len());
            if self.any_permit_soon(routes, kind).await {
                return true;
            }

            // Every worker is full, so wait for the first worker or sequencer that has room.
            let mut waits: Vec<_> = self
                .available_sinks(routes)
                .map(|sink| sink.limit().ready(kind).boxed())
                .collect();
            for &(sink, sequencer, key) in &sequencers {
                if sink.is_available() {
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
        self.outbox.in_flight().has_capacity()
            && self.any_permit_soon(routes, PermitKind::Fresh).await
    }

    /// Returns `true` if any available worker has a free permit. Waits briefly for each of them, so
    /// that they receive a row together.
    async fn any_permit_soon(&self, routes: RouteSet, kind: PermitKind) -> bool {
        let mut has_permit = false;
        for sink in self.available_sinks(routes) {
            if sink.limit().wait_briefly(kind).await {
                has_permit = true;
            }
        }
        has_permit
    }

    /// Returns `true` if a sink that one of `routes` leads to is available.
    pub(crate) fn has_available_sink(&self, routes: RouteSet) -> bool {
        self.available_sinks(routes).next().is_some()
    }

    fn available_sinks(&self, routes: RouteSet) -> impl Iterator<Item = &Arc<SinkHandle>> + Send {
        self.sinks_for(routes).filter(|sink| sink.is_available())
    }

    fn sinks_for(&self, routes: RouteSet) -> impl Iterator<Item = &Arc<SinkHandle>> {
        self.sinks
            .iter()
            .filter(move |sink| sink.routes.intersects(routes))
    }

    fn sequencers(&self) -> impl Iterator<Item = &Arc<Sequencer>> {
        self.sinks.iter().filter_map(|sink| sink.sequencer.as_ref())
    }

    /// Returns the row and its remaining routes, or reports it as malformed. Ignores a row of Toa,
    /// which cannot record a result, and which the health report covers.
    pub(crate) fn accept(&self, fetched: Fetched) -> Option<(Arc<Row>, RemainingRoutes)> {
        fetched
            .inspect_err(|malformed| self.malformed.report(malformed))
            .ok()
            .filter(|(row, _)| !row.is_toa_managed)
    }
}
