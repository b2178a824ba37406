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
    completer::SweepTimer,
    in_flight::{Attempts, BroughtBy, InFlight},
    registry::RegistryCache,
    source::listener::TailPlace,
    worker::{Job, Recipient, Worker},
};
use crate::{
    model::{
        clock::{Moment, Term},
        lock::locked,
        row::{Content, Row, now},
    },
    relay::lease::{Lease, Ownership},
    routing::routes::{RouteSet, Routes},
    store::{Malformed, Owes, Store},
    telemetry::log::Reports,
};

/// How long slow sinks are waited for before it is looked again which ones take messages.
const GLANCE: Duration = Duration::from_millis(500);

/// Where the rows of one collection are handed over.
pub(crate) struct Dispatcher {
    pub(crate) store: Store,
    pub(crate) routes: Arc<Routes>,
    /// The lanes that this replica owns, and for which routes.
    pub(crate) lanes: Ownership,
    pub(super) registry: Arc<RegistryCache>,
    pub(crate) in_flight: Arc<InFlight>,
    /// The sinks that rows are given to from here: all those to which no order is kept; or all others, for what is tried again.
    pub(super) sinks: Vec<Arc<Recipient>>,
    pub(super) interval: Duration,
    /// Has sweeps begin before the interval is over.
    pub(crate) timer: Arc<SweepTimer>,
    /// How far the tail has come: sweeps leave to it what it will bring soon.
    pub(super) tail: Arc<TailPlace>,
    pub(super) malformed: std::sync::Mutex<Reports>,
}

/// The routes to all of these sinks.
pub(super) fn routes_to<'a>(sinks: impl IntoIterator<Item = &'a Arc<Recipient>>) -> RouteSet {
    let routes = sinks.into_iter().map(|sink| sink.routes);
    routes.fold(RouteSet::default(), RouteSet::union)
}

/// Whether one of these has a place. All of them are waited for a moment, so that they get a row together.
async fn is_free_soon(open: &[&Worker], is_new: bool) -> bool {
    let each = open.iter().map(|worker| worker.places.wait(is_new));
    join_all(each).await.contains(&true)
}

impl Dispatcher {
    /// Starts delivering a row that this process has just committed, without waiting.
    ///
    /// If a sink cannot take the row now, the pump picks it up at its `pending` time.
    pub(crate) fn publish(&self, row: Row) {
        if let Some(lease) = self.lease(&row)
            && self.in_flight.has_room()
        {
            let wanted = self.owed(&row, &Owes::Everything, |_| true);
            self.offer(&Arc::new(row), &wanted, &lease, BroughtBy::Writer);
        }
    }

    /// The right to deliver a row that this process wrote: by every route for an interval less than `pending` keeps others from it,
    /// and after that what its lane is owned for.
    fn lease(&self, row: &Row) -> Option<Lease> {
        let left = i128::from(row.pending) - i128::from(now()) - self.interval.as_millis() as i128;
        match u64::try_from(left) {
            Ok(left @ 1..) => Some(Lease {
                routes: routes_to(&self.sinks),
                term: Term::Until(Moment::now() + Duration::from_millis(left)),
                by_writer: true,
            }),
            _ => self.lanes.lanes().lease(row.lane),
        }
    }

    /// Which routes of a row may be tried now, and which attempt of each that is.
    pub(super) fn due(&self, row: &Row, owes: &Owes) -> Attempts {
        let now = LazyCell::new(|| self.registry.now());
        let is_due = |due: i64| due <= *now;
        self.owed(row, owes, |due| due.map_or(!self.is_ordered(), is_due))
    }

    /// Whether its sinks get their rows in the order of the commits. The stream of such a sink brings what the row owes without a `due`. To any other
    /// sink that is due at once: if an ordered sink had the name before and was removed, other replicas may write so for some seconds.
    pub(super) fn is_ordered(&self) -> bool {
        let mut sinks = self.sinks.iter();
        sinks.any(|sink| sink.worker.options.order.is_some())
    }

    /// Which routes a row owes from here, and which attempt of each comes next. `is_wanted` is asked about those that the row names, by when they are
    /// due.
    pub(super) fn owed(
        &self,
        row: &Row,
        owes: &Owes,
        is_wanted: impl Fn(Option<i64>) -> bool,
    ) -> Attempts {
        let Owes::These(owed) = owes else {
            let concerned = self.routes.concerning(&row.event);
            return Attempts::first(routes_to(&self.sinks).intersection(concerned));
        };
        let mut wanted = Attempts::default();
        for owed in owed.iter().filter(|owed| is_wanted(owed.due)) {
            if let Some(route) = self.routes.find(&owed.route) {
                wanted.add(route, owed.attempt);
            }
        }
        wanted
    }

    /// Gives these routes of a row to their workers, as far as they have a place for it, nobody in this process is at them, and the
    /// lease allows.
    pub(super) fn offer(
        &self,
        row: &Arc<Row>,
        wanted: &Attempts,
        lease: &Lease,
        by: BroughtBy<'_>,
    ) {
        let wanted = wanted.only(lease.routes);
        if wanted.routes.is_empty() {
            return;
        }
        let mut places = Vec::new();
        let is_new = !matches!(by, BroughtBy::Read(_));
        let mut is_duplicate = true;
        let place = |free: RouteSet| {
            is_duplicate = false;
            let mut taken = RouteSet::default();
            for sink in &self.sinks {
                let routes = sink.routes.intersection(free);
                if routes.is_empty() {
                    continue;
                }
                let worker = &sink.worker;
                let place = worker.takes(is_new).then(|| worker.places.take(is_new));
                if let Some(place) = place.flatten() {
                    taken = taken.union(routes);
                    places.push((sink, routes, place));
                }
            }
            taken
        };
        let by_lane = !lease.by_writer;
        self.in_flight.take(&row.id, &wanted, by, by_lane, place);
        if is_duplicate {
            let concerned = self.concerned(wanted.routes);
            concerned.for_each(|sink| sink.meters.avoided.increment(1));
        }
        for (sink, routes, place) in places {
            let given = sink.worker.jobs.send(Job {
                row: row.clone(),
                attempts: wanted.only(routes),
                lease: lease.clone(),
                is_new,
                place,
                sink: sink.clone(),
            });
            if given.is_err() {
                // The worker has stopped. The row is left to whoever comes next.
                self.in_flight.answered(&row.id, routes, routes);
            }
        }
    }

    /// Waits until some worker has a place for what a read brings next, for a slow one only if all are slow. Returns whether any sink
    /// takes messages. Cancel safe.
    pub(super) async fn room(&self, only: RouteSet) -> bool {
        self.in_flight.room().await;
        loop {
            let open = self.open(only, false);
            if open.is_empty() || is_free_soon(&open, false).await {
                return !open.is_empty();
            }
            let each = open.iter().map(|worker| worker.places.free(false));
            let some = select_all(each.map(Box::pin));
            // All of these may hang, while another sink takes messages again.
            if tokio::time::timeout(GLANCE, some).await.is_ok() {
                return true;
            }
        }
    }

    /// Whether some worker has a place for what the tail brings next, after a moment at the latest. The tail waits no longer for one collection,
    /// since it brings the rows of others too. Cancel safe.
    pub(super) async fn room_soon(&self) -> bool {
        self.in_flight.has_room() && is_free_soon(&self.open(RouteSet::every(), true), true).await
    }

    /// The workers of these routes whose sinks take messages.
    fn open(&self, only: RouteSet, is_new: bool) -> Vec<&Worker> {
        let workers = self.concerned(only).map(|sink| &*sink.worker);
        workers.filter(|worker| worker.takes(is_new)).collect()
    }

    /// The sinks that some of these routes go to.
    fn concerned(&self, routes: RouteSet) -> impl Iterator<Item = &Arc<Recipient>> {
        let sinks = self.sinks.iter();
        sinks.filter(move |sink| !sink.routes.intersection(routes).is_empty())
    }

    /// A row that may be published, and what it owes. One that nobody can publish is reported.
    pub(super) fn read(&self, raw: &RawDocument) -> Option<(Arc<Row>, Owes)> {
        match self.store.decode(raw) {
            Ok((row, owes)) => Some((Arc::new(row), owes)),
            Err(malformed) => {
                self.unreadable(&malformed);
                None
            }
        }
    }

    /// Tells of a row that nobody can read.
    pub(super) fn unreadable(&self, malformed: &Malformed) {
        self.sinks
            .iter()
            .for_each(|sink| sink.meters.malformed.increment(1));
        let mut reports = locked(&self.malformed);
        if malformed.is_toa_managed {
            // Toa writes every row this way, so throttle the log per outbox and not per row.
            return reports.first(self.store.collection(), |seen| {
                tracing::warn!(
                    collection = self.store.name(),
                    seen,
                    "{malformed}; such rows are left untouched, keep Toa running to deliver them"
                );
            });
        }
        reports.first(&malformed.id, |seen| {
            tracing::error!(
                collection = self.store.name(),
                seen,
                "{malformed}; mend or delete it, it delays no other"
            );
        });
    }

    /// Returns `true` if a sink of this process can take `event` right after its commit.
    ///
    /// Otherwise the row should be due immediately, so that the pump does not wait for the gap.
    pub(crate) fn delivers(&self, event: &Content) -> bool {
        let mut sinks = self.concerned(self.routes.concerning(event));
        sinks.any(|sink| sink.worker.takes(true))
    }

    /// Whether somebody would deliver a row that is written now. Else it would stay for ever.
    pub(crate) fn is_consumed(&self) -> bool {
        let is_served = !self.routes.all.is_empty();
        is_served || self.registry.known().is_consumed(self.store.collection())
    }
}
