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
    in_flight::Source,
    worker::{SinkHandle, Worker},
};
use crate::{
    error::Result,
    model::clock::{sleep_until_opt, ticker},
    relay::lease::Lanes,
    routing::routes::RouteSet,
    sink::Availability,
    store::{BatchCursor, documents},
    telemetry::log::TaskErrors,
};

/// The least time from one sweep to the next that nobody asked for.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One of the sweeps of a collection.
pub(in super::super) struct Pump {
    pub(in super::super) dispatcher: Arc<Dispatcher>,
    /// The sink for which it finds rows that owe it something, once some of their routes are done or have failed. None: it finds the rows that
    /// owe everything.
    pub(in super::super) sink: Option<Arc<str>>,
    pub(in super::super) batch_size: u32,
    /// Where the last one was cut short, so that no lane starves.
    pub(in super::super) start_lane: u8,
}

/// Sweeps whenever there may be something to find: each interval, and sooner where something has happened. Sweeps never overlap. Ends only by
/// being dropped.
pub(in super::super) async fn run(pump: Arc<Mutex<Pump>>, errors: TaskErrors) {
    let (dispatcher, workers): (_, Vec<Arc<Worker>>) = {
        let pump = pump.lock().await;
        let workers = pump.sinks().map(|sink| sink.worker.clone());
        (pump.dispatcher.clone(), workers.collect())
    };
    let mut availability: Vec<_> = workers
        .iter()
        .map(|worker| worker.availability.clone())
        .collect();
    let mut tick = ticker(dispatcher.interval);
    let mut lanes = dispatcher.lanes.clone();
    let (mut wakeups, mut scheduled) = (
        dispatcher.timer.wakeups.subscribe(),
        dispatcher.timer.scheduled.subscribe(),
    );
    let mut polled_at = tokio::time::Instant::now();
    loop {
        let wake_at = scheduled
            .borrow_and_update()
            .filter(|&due_at| due_at > polled_at);
        tokio::select! {
            _ = tick.tick() => {}
            _ = wakeups.changed() => {}
            () = lanes.changed() => {
                let drivers = workers.iter().filter_map(|worker| worker.driver.as_ref());
                drivers.for_each(|driver| driver.on_takeover());
            }
            () = any_available(&mut availability) => {}
            () = sleep_until_opt(wake_at) => {}
            _ = scheduled.changed() => continue,
        }
        // Whatever has happened by now, this sweep sees.
        polled_at = tokio::time::Instant::now();
        wakeups.mark_unchanged();
        lanes.mark_unchanged();
        availability
            .iter_mut()
            .for_each(watch::Receiver::mark_unchanged);
        pump.lock().await.poll(&errors).await;
        tokio::time::sleep_until(polled_at + MIN_POLL_INTERVAL).await;
    }
}

impl Pump {
    /// Polls once, and sets or clears this pump's entry in `errors`.
    async fn poll(&mut self, errors: &TaskErrors) {
        let started = Instant::now();
        let task = format!("poll {} {:?}", self.dispatcher.store.name(), self.sink);
        match self.run_once().await {
            Ok(rows) => {
                errors.set(&task, None);
                if rows > 0 {
                    tracing::debug!(rows, sink = self.sink.as_deref(), took = ?started.elapsed(), "swept");
                }
            }
            Err(error) => {
                tracing::warn!(%error, "polling the outbox failed, retrying at the next interval");
                errors.set(&task, Some(&error));
            }
        }
    }

    fn sinks(&self) -> impl Iterator<Item = &Arc<SinkHandle>> {
        let is_selected = |name: &Arc<str>| self.sink.as_ref().is_none_or(|sink| sink == name);
        self.dispatcher
            .sinks
            .iter()
            .filter(move |sink| is_selected(&sink.worker.name))
    }

    fn routes(&self) -> RouteSet {
        routes_to(self.sinks())
    }

    /// Dispatches every due row in the owned lanes and returns the number of rows.
    ///
    /// Starts at the lane where the previous poll was interrupted.
    pub(in super::super) async fn run_once(&mut self) -> Result<u64> {
        let _timer = self.sinks().next().map(|sink| sink.metrics.time_poll());
        let lanes = self.dispatcher.lanes.restrict(self.routes()).lanes();
        let owned = lanes.list();
        self.sinks()
            .for_each(|sink| sink.metrics.set_lanes(owned.len()));
        if owned.is_empty() {
            self.sinks()
                .for_each(|sink| sink.metrics.unassigned.increment(1));
            return Ok(0);
        }
        let start_lane = mem::take(&mut self.start_lane);
        let (wrapped, leading): (Vec<u8>, Vec<u8>) =
            owned.into_iter().partition(|&lane| lane < start_lane);
        let mut rows = 0;
        for segment in [leading, wrapped] {
            let is_available = self.sinks().any(|sink| sink.worker.is_available(false));
            if segment.is_empty() || !is_available {
                continue;
            }
            let (count, stopped_at) = self.dispatch(&segment, &lanes).await?;
            rows += count;
            if let Some(lane) = stopped_at {
                self.start_lane = lane;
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
        let (mut previous_read, mut current_read) =
            (in_flight.begin_read(), in_flight.begin_read());
        let mut batches = self.query_due(lanes).await?;
        while let Some(batch) = dispatcher.store.next_batch(&mut batches).await? {
            for raw in documents(&batch) {
                let Some((row, remaining)) = dispatcher.decode(raw) else {
                    continue;
                };
                let lease = leases.lease(row.lane);
                let has_capacity = dispatcher.wait_capacity(self.routes()).await;
                let is_valid = previous_read.is_valid();
                let Some(lease) = lease.filter(|_| has_capacity && is_valid) else {
                    // The read began too long ago. The rows are read again at once, and not after the interval.
                    if !is_valid {
                        dispatcher.timer.wake();
                    }
                    return Ok((rows, Some(row.lane)));
                };
                let attempts = dispatcher.due_attempts(&row, &remaining);
                dispatcher.dispatch(&row, &attempts, &lease, Source::Pump(&previous_read));
                rows += 1;
            }
            previous_read = mem::replace(&mut current_read, in_flight.begin_read());
        }
        Ok((rows, None))
    }

    /// Asks for the rows in these lanes that are due.
    async fn query_due(&self, lanes: &[u8]) -> Result<BatchCursor> {
        let dispatcher = &self.dispatcher;
        let (store, now) = (&dispatcher.store, dispatcher.registry.now());
        match &self.sink {
            None => {
                let (progress, interval) = (&dispatcher.progress, dispatcher.interval);
                let cutoff = progress.poll_cutoff(store.collection(), now, interval);
                store.find_due(lanes, cutoff, self.batch_size).await
            }
            Some(sink) => {
                let owned = dispatcher.lanes.lanes().routes_for(lanes);
                let route_ids = dispatcher.routes.ids(self.routes().intersection(owned));
                let labels: Vec<&str> = route_ids.iter().map(|route| &*route.label).collect();
                let is_ordered = dispatcher.is_ordered();
                store
                    .find_due_for_sink(sink, &labels, is_ordered, now, lanes, self.batch_size)
                    .await
            }
        }
    }
}

/// Resolves when the sink of one of them takes everything again. Cancel safe.
async fn any_available(availability: &mut [watch::Receiver<Availability>]) {
    while !availability.is_empty() {
        let changes = availability
            .iter_mut()
            .map(|receiver| Box::pin(receiver.changed()));
        let (result, index, _) = select_all(changes).await;
        if result.is_err() {
            break;
        }
        if *availability[index].borrow_and_update() == Availability::Open {
            return;
        }
    }
    std::future::pending().await
}
