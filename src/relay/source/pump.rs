//! Finds what was left behind: rows that nobody has published though they are due, and routes that are due again.
//!
//! There is one sweep for the rows of a collection that owe everything, and one for what each sink is still owed of the others, so that
//! a sink that is slow holds up no other. Each reads by an index of its own, which has what is due and nothing else, and reads nothing
//! while there is nobody to give it to.
//!
//! Each batch is a [read](super::super::in_flight::InFlight::read) of its own, which lasts until the next batch has been handed over, too: a document
//! that did not fit into a batch comes first in the next, as it was when that batch was read.

use std::{
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::select_all;
use tokio::sync::{Mutex, watch};

use super::super::{
    dispatcher::{Dispatcher, routes_to},
    in_flight::BroughtBy,
    worker::{Recipient, Worker},
};
use crate::{
    error::Result,
    model::clock::{at, every},
    relay::lease::Lanes,
    routing::routes::RouteSet,
    sink::Open,
    store::{Batches, documents},
    telemetry::log::TaskErrors,
};

/// The least time from one sweep to the next that nobody asked for.
const PACE: Duration = Duration::from_millis(50);

/// One of the sweeps of a collection.
pub(in super::super) struct Sweep {
    pub(in super::super) dispatcher: Arc<Dispatcher>,
    /// The sink for which it finds rows that owe it something, once some of their routes are done or have failed. None: it finds the rows that
    /// owe everything.
    pub(in super::super) sink: Option<Arc<str>>,
    pub(in super::super) batch: u32,
    /// Where the last one was cut short, so that no lane starves.
    pub(in super::super) first: u8,
}

/// Sweeps whenever there may be something to find: each interval, and sooner where something has happened. Sweeps never overlap. Ends only by
/// being dropped.
pub(in super::super) async fn run(sweep: Arc<Mutex<Sweep>>, errors: TaskErrors) {
    let (dispatcher, workers): (_, Vec<Arc<Worker>>) = {
        let sweep = sweep.lock().await;
        let workers = sweep.served().map(|sink| sink.worker.clone());
        (sweep.dispatcher.clone(), workers.collect())
    };
    let mut open: Vec<_> = workers.iter().map(|sink| sink.open.clone()).collect();
    let mut tick = every(dispatcher.interval);
    let mut lanes = dispatcher.lanes.clone();
    let (mut asked, mut due) = (
        dispatcher.timer.asked.subscribe(),
        dispatcher.timer.due.subscribe(),
    );
    let mut swept = tokio::time::Instant::now();
    loop {
        let next = due.borrow_and_update().filter(|&due| due > swept);
        tokio::select! {
            _ = tick.tick() => {}
            _ = asked.changed() => {}
            () = lanes.changed() => {
                let own = workers.iter().filter_map(|sink| sink.own.as_ref());
                own.for_each(|own| own.takes_over());
            }
            () = opened(&mut open) => {}
            () = at(next) => {}
            _ = due.changed() => continue,
        }
        // Whatever has happened by now, this sweep sees.
        swept = tokio::time::Instant::now();
        asked.mark_unchanged();
        lanes.seen();
        open.iter_mut().for_each(watch::Receiver::mark_unchanged);
        sweep.lock().await.poll(&errors).await;
        tokio::time::sleep_until(swept + PACE).await;
    }
}

impl Sweep {
    /// Polls once, and sets or clears this pump's entry in `errors`.
    async fn poll(&mut self, errors: &TaskErrors) {
        let begun = Instant::now();
        let task = format!("poll {} {:?}", self.dispatcher.store.name(), self.sink);
        match self.once().await {
            Ok(rows) => {
                errors.set(&task, None);
                if rows > 0 {
                    tracing::debug!(rows, sink = self.sink.as_deref(), took = ?begun.elapsed(), "swept");
                }
            }
            Err(error) => {
                tracing::warn!(%error, "polling the outbox failed, retrying at the next interval");
                errors.set(&task, Some(&error));
            }
        }
    }

    fn served(&self) -> impl Iterator<Item = &Arc<Recipient>> {
        let is_it = |name: &Arc<str>| self.sink.as_ref().is_none_or(|sink| sink == name);
        self.dispatcher
            .sinks
            .iter()
            .filter(move |sink| is_it(&sink.worker.name))
    }

    fn routes(&self) -> RouteSet {
        routes_to(self.served())
    }

    /// Dispatches every due row in the owned lanes and returns the number of rows.
    ///
    /// Starts at the lane where the previous poll was interrupted.
    pub(in super::super) async fn once(&mut self) -> Result<u64> {
        let _timed = self.served().next().map(|sink| sink.meters.cycle());
        let lanes = self.dispatcher.lanes.only(self.routes()).lanes();
        let list = lanes.list();
        self.served().for_each(|sink| sink.meters.lanes(list.len()));
        if list.is_empty() {
            self.served()
                .for_each(|sink| sink.meters.unassigned.increment(1));
            return Ok(0);
        }
        let first = mem::take(&mut self.first);
        let (before, from): (Vec<u8>, Vec<u8>) = list.into_iter().partition(|&lane| lane < first);
        let mut rows = 0;
        for some in [from, before] {
            let is_open = self.served().any(|sink| sink.worker.takes(false));
            if some.is_empty() || !is_open {
                continue;
            }
            let (swept, cut) = self.dispatch(&some, &lanes).await?;
            rows += swept;
            if let Some(lane) = cut {
                self.first = lane;
                break;
            }
        }
        Ok(rows)
    }

    /// Dispatches the due rows of `lanes`. Returns the number of rows and, if the poll was
    /// interrupted, the lane where it stopped.
    ///
    /// `leases` must predate the query: once they expire, another instance may deliver these rows.
    async fn dispatch(&self, lanes: &[u8], leases: &Lanes) -> Result<(u64, Option<u8>)> {
        let (dispatcher, mut rows) = (&self.dispatcher, 0);
        let in_flight = &dispatcher.in_flight;
        // Announced before the first batch is asked for. The documents of a batch may be as they were when the batch
        // before it was read: they count as brought by the `earlier` read.
        let (mut earlier, mut latest) = (in_flight.read(), in_flight.read());
        let mut batches = self.due(lanes).await?;
        while let Some(batch) = dispatcher.store.next(&mut batches).await? {
            for raw in documents(&batch) {
                let Some((row, owes)) = dispatcher.read(raw) else {
                    continue;
                };
                let lease = leases.lease(row.lane);
                let has_room = dispatcher.room(self.routes()).await;
                let is_valid = earlier.is_valid();
                let Some(lease) = lease.filter(|_| has_room && is_valid) else {
                    // The read began too long ago. The rows are read again at once, and not after the interval.
                    if !is_valid {
                        dispatcher.timer.now();
                    }
                    return Ok((rows, Some(row.lane)));
                };
                let wanted = dispatcher.due(&row, &owes);
                dispatcher.offer(&row, &wanted, &lease, BroughtBy::Read(&earlier));
                rows += 1;
            }
            earlier = mem::replace(&mut latest, in_flight.read());
        }
        Ok((rows, None))
    }

    /// Asks for the rows in these lanes that are due.
    async fn due(&self, lanes: &[u8]) -> Result<Batches> {
        let dispatcher = &self.dispatcher;
        let (store, now) = (&dispatcher.store, dispatcher.registry.now());
        match &self.sink {
            None => {
                let (tail, interval) = (&dispatcher.tail, dispatcher.interval);
                let until = tail.sweep_until(store.collection(), now, interval);
                store.due(lanes, until, self.batch).await
            }
            Some(sink) => {
                let owned = dispatcher.lanes.lanes().routes_of(lanes);
                let served = dispatcher.routes.ids(self.routes().intersection(owned));
                let labels: Vec<&str> = served.iter().map(|route| &*route.label).collect();
                let is_ordered = dispatcher.is_ordered();
                store
                    .due_to(sink, &labels, is_ordered, now, lanes, self.batch)
                    .await
            }
        }
    }
}

/// Resolves when the sink of one of them takes everything again. Cancel safe.
async fn opened(open: &mut [watch::Receiver<Open>]) {
    while !open.is_empty() {
        let changed = open.iter_mut().map(|open| Box::pin(open.changed()));
        let (changed, which, _) = select_all(changed).await;
        if changed.is_err() {
            break;
        }
        if *open[which].borrow_and_update() == Open::All {
            return;
        }
    }
    std::future::pending().await
}
