//! Gives the rows of one collection to the workers of the sinks that they are owed to, whichever source brought them.
//!
//! A worker that has no place for a row, or whose sink takes nothing, is not given it: the row stays owed to that sink, and the sweep for
//! the sink finds it later. So no sink waits for another.
//!
//! **The right to deliver.** A replica may send a row if it owns the row's lane. It may also send a row that it wrote itself, until an interval
//! before `pending`, the time that it put into the row: others leave the row alone until then, and the interval is a margin. The right goes with
//! each message, and is asked for again right before it is sent. Where a sink has a message still when the right ends, the row says so first, and
//! others keep away from it.

use std::{cell::LazyCell, sync::Arc, time::Duration};

use bson::RawDocument;
#[cfg(feature = "sidecar")]
use bson::RawDocumentBuf;
use futures::future::{join_all, select_all};

use super::{
    in_flight::{Attempts, BroughtBy, InFlight},
    pass::Tally,
    registrar::RegistryCache,
    settler::SweepTimer,
    source::tail::TailPlace,
    worker::{Job, Recipient, Worker},
};
use crate::{
    clock::{Moment, Term},
    lock::locked,
    report::Reports,
    routes::{RouteSet, Routes},
    row::{Content, Row, now},
    slots::{Lanes, Lease, Ownership},
    store::{Malformed, Owes, Store},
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
    /// Delivers a row that this process has just committed, without waiting. What cannot go now is tried again as soon as it can.
    pub(crate) fn publish(&self, row: Row) {
        let Some(lease) = self.lease(&self.lanes.lanes(), row.lane, row.pending) else {
            return;
        };
        let row = Arc::new(row);
        let wanted = self.owed(&row, &Owes::Everything, |_| true);
        let missed = match self.in_flight.has_room() {
            true => self.offer(&row, &wanted, &lease, BroughtBy::Writer, None),
            false => wanted.routes,
        };
        self.in_flight.unsent(&row.id, row.pending, missed);
    }

    /// Delivers what rows owe by some of the routes, due or not and whoever owns their lanes, and waits until what became of it is written.
    #[cfg(feature = "sidecar")]
    pub(crate) async fn deliver(
        &self,
        rows: &[RawDocumentBuf],
        only: RouteSet,
    ) -> super::pass::Pass {
        let (tally, pass) = Tally::new();
        // The rows were read when no worker had any of them.
        let read = self.in_flight.read();
        let lease = Lease {
            routes: only,
            term: Term::Endless,
            by_writer: false,
        };
        for raw in rows {
            let Some((row, owes)) = self.read(raw, Some(&tally)) else {
                continue;
            };
            let wanted = self.owed(&row, &owes, |_| true);
            self.room(only).await;
            let by = BroughtBy::Read(&read);
            self.offer(&row, &wanted, &lease, by, Some(&tally));
        }
        drop((read, tally));
        pass.await
    }

    /// The right to deliver a row that this process wrote: by every route for an interval less than `pending` keeps others from it,
    /// and after that what its lane is owned for.
    pub(super) fn lease(&self, lanes: &Lanes, lane: u8, pending: i64) -> Option<Lease> {
        let left = i128::from(pending) - i128::from(now()) - self.interval.as_millis() as i128;
        match u64::try_from(left) {
            Ok(left @ 1..) => Some(Lease {
                routes: routes_to(&self.sinks),
                term: Term::Until(Moment::now() + Duration::from_millis(left)),
                by_writer: true,
            }),
            _ => lanes.lease(lane),
        }
    }

    /// Which routes of a row may be tried now, and which attempt of each that is. `is_ours` where this process wrote it, and need not
    /// wait until `pending`.
    pub(super) fn due(&self, row: &Row, owes: &Owes, is_ours: bool) -> Attempts {
        let now = LazyCell::new(|| self.registry.now());
        let is_due = |due: i64| due <= *now || is_ours && due == row.pending;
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
    /// lease allows. Returns those that their workers should have taken, and did not.
    pub(super) fn offer(
        &self,
        row: &Arc<Row>,
        wanted: &Attempts,
        lease: &Lease,
        by: BroughtBy<'_>,
        tally: Option<&Tally>,
    ) -> RouteSet {
        let wanted = wanted.only(lease.routes);
        let mut missed = RouteSet::default();
        if wanted.routes.is_empty() {
            return missed;
        }
        let mut places = Vec::new();
        let is_new = !matches!(by, BroughtBy::Read(_));
        let place = |free: RouteSet| {
            let mut taken = RouteSet::default();
            for sink in &self.sinks {
                let routes = sink.routes.intersection(free);
                if routes.is_empty() {
                    continue;
                }
                let worker = &sink.worker;
                let place = worker.takes(is_new).then(|| worker.places.take(is_new));
                match place.flatten() {
                    Some(place) => {
                        taken = taken.union(routes);
                        places.push((sink, routes, place));
                    }
                    None => missed = missed.union(routes),
                }
            }
            taken
        };
        let by_lane = !lease.by_writer;
        let taken = self.in_flight.take(&row.id, &wanted, by, by_lane, place);
        if taken.is_empty() && missed.is_empty() {
            let concerned = self.concerned(wanted.routes);
            concerned.for_each(|sink| sink.meters.avoided.increment(1));
        }
        for (sink, routes, place) in places {
            if let Some(tally) = tally {
                tally.count(|pass| pass.found += 1);
            }
            let given = sink.worker.jobs.send(Job {
                row: row.clone(),
                attempts: wanted.only(routes),
                lease: lease.clone(),
                is_new,
                place,
                sink: sink.clone(),
                tally: tally.cloned(),
            });
            if given.is_err() {
                // The worker has stopped. The row is left to whoever comes next.
                self.in_flight.answered(&row.id, routes, routes);
                missed = missed.union(routes);
            }
        }
        missed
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
    pub(super) fn read(
        &self,
        raw: &RawDocument,
        tally: Option<&Tally>,
    ) -> Option<(Arc<Row>, Owes)> {
        match self.store.decode(raw) {
            Ok((row, owes)) => Some((Arc::new(row), owes)),
            Err(malformed) => {
                self.unreadable(&malformed, tally);
                None
            }
        }
    }

    /// Tells of a row that nobody can read.
    pub(super) fn unreadable(&self, malformed: &Malformed, tally: Option<&Tally>) {
        self.sinks
            .iter()
            .for_each(|sink| sink.meters.malformed.increment(1));
        if let Some(tally) = tally {
            tally.count(|pass| pass.malformed += 1);
        }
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

    /// Whether this process delivers an event that it writes now, so that others leave the row alone for a while. If none of its sinks takes the
    /// event, those of other programs need not wait for them: whoever owns the lane delivers it. While this replica owns none, there may be nobody
    /// yet who does.
    pub(crate) fn delivers(&self, event: &Content) -> bool {
        let is_left = || {
            let owns = !self.lanes.lanes().list().is_empty();
            let known = self.registry.known();
            owns && known.has_others(self.store.collection(), &self.routes)
        };
        let concerned = self.routes.concerning(event);
        let mut sinks = self.concerned(concerned).peekable();
        sinks.peek().is_some() && (sinks.any(|sink| sink.worker.takes(true)) || !is_left())
    }

    /// Whether somebody would deliver a row that is written now. Else it would stay for ever.
    pub(crate) fn is_consumed(&self) -> bool {
        let is_served = !self.routes.all.is_empty();
        is_served || self.registry.known().is_consumed(self.store.collection())
    }
}
