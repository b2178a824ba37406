//! Delivers the numbered rows of one outbox to one key-ordered sink.
//!
//! The other sources yield rows in any order, so they only *offer* them, which activates their
//! keys. The owner of a key's lane then [looks up](lookup) the key's first outstanding rows and
//! hands them to the worker, each once the result of the previous one is stored.
//!
//! This is safe without the lease, which only prevents duplicates: a snapshot that contains a row
//! contains all earlier rows of its key, and a finished row becomes outstanding only as a replay.
//!
//! A key whose first row waits for a retry is forgotten until the pump offers that row again.
//! Polled rows that have to wait are *parked*, which hides them from later polls. Nothing unparks
//! them, because the owner continues with a key until it has no outstanding rows. After a crash or
//! an operator's intervention, a periodic scan finds their keys.

mod lookup;

use std::{pin::pin, sync::Arc};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Fuse, FusedFuture},
    stream::FuturesUnordered,
};
use tokio::{sync::oneshot, time::sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    error::Result,
    lease::{Lanes, Lease, Ownership},
    model::row::RowRef,
    operations::{Operation, Operations},
    relay::pipeline::{
        completion::{Completion, Written},
        dispatcher::Dispatcher,
        sequencer::{MAX_KEYS, Sendable, Sequencer, keys::Keys},
        worker::{Job, SinkHandle},
    },
    store::DeliveryUpdate,
    util::{clock::LEASE_CHECK_INTERVAL, lock::lock},
};
use lookup::Lookup;

/// The size of the queued rows at which lookups stop. A sink's outboxes split it evenly, but each
/// gets at least [`MIN_BYTES`].
const MAX_BYTES: usize = 8 << 20;
const MIN_BYTES: usize = 512 << 10;

/// The number of poll intervals between scans for waiting keys.
const SCAN_INTERVALS: u32 = 12;

/// The task that looks up, sends and parks the rows of one [`Sequencer`].
pub(crate) struct KeyOrderDelivery {
    sink: Arc<SinkHandle>,
    sequencer: Arc<Sequencer>,
    dispatcher: Arc<Dispatcher>,
    lanes: Ownership,
    lookups: Operation,
    scans: Operation,
}

/// The stored result of a row that was handed to the worker.
struct Sent {
    key: Arc<str>,
    number: i64,
    row: RowRef,
    written: Written,
}

/// A lease that compares equal to those for the same routes, which can share a lookup.
struct LeaseGroup(Lease);

impl PartialEq for LeaseGroup {
    fn eq(&self, other: &Self) -> bool {
        self.0.routes == other.0.routes
    }
}

impl KeyOrderDelivery {
    /// Returns `None` unless `sink` has key order.
    pub(crate) fn new(
        dispatcher: &Arc<Dispatcher>,
        sink: &Arc<SinkHandle>,
        operations: &Operations,
    ) -> Option<Self> {
        let mut sequencers = dispatcher.sequencers.iter();
        let (_, sequencer) = sequencers.find(|(keyed, _)| Arc::ptr_eq(keyed, sink))?;
        Some(Self {
            lanes: dispatcher.lanes.restrict(sink.routes),
            sink: sink.clone(),
            sequencer: sequencer.clone(),
            dispatcher: dispatcher.clone(),
            lookups: dispatcher.add_read(operations, sink, "looking up keys in"),
            scans: dispatcher.add_read(operations, sink, "scanning for waiting keys in"),
        })
    }

    /// Runs until `stop` is cancelled and the results of the rows in flight are stored.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut sending = FuturesUnordered::new();
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = self.deliver(&mut sending) => {}
            () = self.scan_periodically() => {}
        }
        while sending.next().await.is_some() {}
    }

    async fn deliver(&self, sending: &mut FuturesUnordered<BoxFuture<'static, Sent>>) {
        let (sequencer, worker) = (&*self.sequencer, &*self.sink.worker);
        let (mut lookup, mut limit) = (pin!(Fuse::terminated()), lookup::MAX_ROWS);
        let (mut parking, mut availability) =
            (FuturesUnordered::new(), worker.driver.availability());
        loop {
            let (needs_permit, needs_lookup) = {
                let (lanes, keys) = (self.lanes.lanes(), &mut *lock(&sequencer.keys));
                self.send_ready(keys, sending);
                if lookup.is_terminated()
                    && let Some(next) = self.next_lookup(keys, &lanes, limit)
                {
                    lookup.set(self.load(next).fuse());
                }
                let parked = keys.take_parked().into_iter();
                parking.extend(parked.filter_map(|(lane, row)| self.park(&lanes, lane, &row)));
                let has_capacity = keys.len() + parking.len() < MAX_KEYS;
                sequencer
                    .has_capacity
                    .send_if_modified(|it| std::mem::replace(it, has_capacity) != has_capacity);
                let needs_lookup = keys.needs_lookup() && lookup.is_terminated();
                (keys.peek_ready().is_some(), needs_lookup)
            };
            tokio::select! {
                next_limit = &mut lookup => limit = next_limit,
                Some(first) = sending.next() => {
                    let keys = &mut *lock(&sequencer.keys);
                    let others = std::iter::from_fn(|| sending.next().now_or_never()?);
                    [first].into_iter().chain(others).for_each(|sent| sent.record(keys));
                }
                Some(_) = parking.next() => while let Some(Some(_)) = parking.next().now_or_never() {},
                () = worker.limit.ready(false), if needs_permit => {}
                () = sequencer.offered.notified() => {}
                _ = availability.changed() => {}
                () = sleep(LEASE_CHECK_INTERVAL), if needs_lookup => {}
            }
        }
    }

    /// Hands rows to the worker until it has no permit left.
    fn send_ready(
        &self,
        keys: &mut Keys<Sendable>,
        sending: &FuturesUnordered<BoxFuture<'static, Sent>>,
    ) {
        let sink = &self.sink;
        while let Some(next) = keys.peek_ready() {
            let permit = if sink.worker.driver.is_available() && next.row.lease.deadline.is_valid()
            {
                // Until the row is rendered, assume one body of the row's size.
                let Some(permit) = sink.worker.limit.try_acquire(false, next.bytes * 2) else {
                    return;
                };
                Some(permit)
            } else {
                None
            };
            let Some((key, next)) = keys.pop_ready() else {
                return;
            };
            let Some(permit) = permit else {
                keys.reload(key);
                continue;
            };
            let (number, row) = (next.number, next.row.row.to_ref());
            // Makes a rebalance wait for the row. The worker checks the lease again.
            let guard = self.dispatcher.in_flight.track_ordered(sink.routes, 1);
            let (ack, written) = oneshot::channel();
            // If the worker has stopped, this drops `ack`.
            let _ = sink.worker.jobs.send(Job {
                row: next.row.row,
                attempts: next.row.attempts,
                lease: next.row.lease,
                permit,
                sink: sink.clone(),
                ack: Some(ack),
            });
            sending.push(Box::pin(async move {
                let written = written.await.unwrap_or(Written::Outstanding);
                drop(guard);
                Sent {
                    key,
                    number,
                    row,
                    written,
                }
            }));
        }
    }

    /// Keys keep waiting while the sink is unavailable or no lane is owned, as after a lease
    /// expiry.
    fn next_lookup(&self, keys: &mut Keys<Sendable>, lanes: &Lanes, limit: u32) -> Option<Lookup> {
        let worker = &self.sink.worker;
        let budget = MIN_BYTES.max(MAX_BYTES / lock(&worker.sequencers).len());
        if !keys.needs_lookup() || keys.bytes() >= budget || !worker.driver.is_available() {
            return None;
        }
        if lanes.list().is_empty() {
            return None;
        }
        let group_of = |lane| lanes.leases(lane).pop().map(LeaseGroup);
        // Half the limit, so that keys with a single row are not truncated.
        let (LeaseGroup(lease), keys) = keys.start_lookup(limit as usize / 2, group_of)?;
        Some(Lookup {
            keys,
            lease,
            limit,
            max_bytes: budget / 2,
        })
    }

    /// Runs the lookup until it succeeds, and returns the limit for the next one.
    async fn load(&self, lookup: Lookup) -> u32 {
        let worker = &*self.sink.worker;
        let run = || async {
            let _turn = worker.limit.lock_lookup().await;
            lookup.run(&self.dispatcher, &worker.name).await
        };
        let (found, limit) = self.lookups.retry(run).await;
        let keys = &mut *lock(&self.sequencer.keys);
        for (key, found) in lookup.keys.into_iter().zip(found) {
            keys.loaded(key, found);
        }
        limit
    }

    fn park(&self, lanes: &Lanes, lane: u8, row: &RowRef) -> Option<oneshot::Receiver<Written>> {
        let routes = lanes.leases(lane).pop()?.routes;
        let completion = Completion::uniform(row, routes, &DeliveryUpdate::Parked);
        Some(self.sink.submit_awaited(completion))
    }

    /// Scans whenever lanes are assigned, and periodically because a former owner can park late.
    async fn scan_periodically(&self) {
        let mut lanes = self.lanes.clone();
        let interval = self.dispatcher.interval;
        loop {
            lanes.mark_unchanged();
            let scan = async {
                let result = self.scan().await;
                self.scans.set_error(result.as_ref().err());
                let is_done = result.unwrap_or(false);
                sleep(interval * if is_done { SCAN_INTERVALS } else { 1 }).await;
            };
            tokio::select! {
                () = scan => {}
                () = lanes.changed() => {}
            }
        }
    }

    /// Activates the keys of all routed rows in the owned lanes. Returns `false` if there are none.
    async fn scan(&self) -> Result<bool> {
        let (sequencer, lanes) = (&*self.sequencer, self.lanes.lanes());
        let owned = lanes.list();
        if owned.is_empty() {
            lock(&sequencer.keys).clear_blocked();
            return Ok(false);
        }
        lock(&sequencer.keys).recheck_blocked();
        sequencer.offered.notify_one();
        let routes = self.dispatcher.routes.ids(lanes.routes_for(&owned));
        let labels: Vec<&str> = routes.iter().map(|route| &*route.label).collect();
        let (store, sink) = (&self.dispatcher.store, &self.sink.worker.name);
        let mut after = Arc::from("");
        loop {
            sequencer.wait_capacity().await;
            let page = store.scan_keys(sink, &labels, &after).await?;
            let Some((last, _)) = page.last() else {
                return Ok(true);
            };
            after = last.key.clone();
            for (sequence, lane) in &page {
                if let Some(lane) = lane.filter(|lane| owned.contains(lane)) {
                    sequencer.activate(sequence, lane, None);
                }
            }
        }
    }
}

impl Sent {
    fn record(self, keys: &mut Keys<Sendable>) {
        match self.written {
            Written::Finished => keys.finished(self.key),
            // The lookup tells whether the row is due again.
            Written::Outstanding => keys.reload(self.key),
            Written::Refused => {
                let reason = format!(
                    "row {}: the database rejects its update; discard the row",
                    self.row
                );
                // Blocks on the previous number, or every poll of the row would send it again.
                keys.block(self.key, self.number - 1, reason);
            }
        }
    }
}
