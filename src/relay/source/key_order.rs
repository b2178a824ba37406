//! Delivers the numbered rows of one outbox to one key-ordered sink.
//!
//! The other sources yield rows in any order, so they only *offer* them, which activates their
//! keys. The owner of a key's lane then [looks up](lookup) the key's first outstanding rows and
//! hands them to the worker, each once the result of the previous one is stored.
//!
//! This is safe without the lease, which only prevents duplicates: a snapshot that contains a row
//! contains all earlier rows of its key, and a finished row becomes outstanding only as a replay.
//!
//! A key whose first row waits for a retry is forgotten until the pump offers that row again. Polled
//! rows that have to wait are *parked*, which hides them from later polls. Nothing unparks them,
//! because the owner continues with a key until it has no outstanding rows. After a crash or an
//! operator's intervention, a periodic scan finds their keys.

mod keys;
mod lookup;
#[cfg(test)]
mod tests;

use std::{
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Fuse, FusedFuture},
    stream::FuturesUnordered,
};
use tokio::{
    sync::{Notify, oneshot, watch},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use crate::{
    error::Result,
    lease::{Lanes, Lease, Ownership},
    model::{
        entity_fields::EntityFields,
        row::{Row, RowRef, Sequence},
        sink::{HealthIssue, IssueScope},
    },
    operations::{Operation, Operations},
    relay::pipeline::{
        completer::{Completion, Written},
        dispatcher::Dispatcher,
        in_flight::Attempts,
        worker::{Job, SinkHandle},
    },
    store::{DeliveryUpdate, retry_delays},
    util::lock::lock,
};
use keys::{Found, Keys};
use lookup::{Lookup, Sendable};

/// The number of keys and row ids in memory at which offers are refused.
const MAX_KEYS: usize = 10_000;

/// The size of the queued rows at which lookups stop. A sink's outboxes split it evenly, but each
/// gets at least [`MIN_BYTES`].
const MAX_BYTES: usize = 8 << 20;
const MIN_BYTES: usize = 512 << 10;

/// The number of poll intervals between scans for waiting keys.
const SCAN_INTERVALS: u32 = 12;

/// Renewing an expired lease sends no notification, so waiting keys are checked at this interval.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long the sink is reported as degraded after a row that lacks a sequence number.
const DEGRADED_PERIOD: Duration = Duration::from_secs(600);

const MAX_REPORTED_KEYS: usize = 5;

/// The state that the sources share with the [`KeyedDelivery`] task.
pub(crate) struct Sequencer {
    pub(crate) sink: Arc<SinkHandle>,
    collection: String,
    keys: Mutex<Keys<Sendable>>,
    offered: Notify,
    has_capacity: watch::Sender<bool>,
    unnumbered_at: Mutex<Option<Instant>>,
}

impl Sequencer {
    pub(crate) fn new(sink: &Arc<SinkHandle>, collection: &str) -> Arc<Self> {
        let sequencer = Arc::new(Self {
            sink: sink.clone(),
            collection: collection.to_owned(),
            keys: Mutex::default(),
            offered: Notify::new(),
            has_capacity: watch::Sender::new(true),
            unnumbered_at: Mutex::default(),
        });
        lock(&sink.worker.sequencers).push(Arc::downgrade(&sequencer));
        sequencer
    }

    /// Activates the row's key. Without capacity it does nothing, and a later poll finds the row.
    pub(crate) fn offer(&self, row: &Row, fields: &EntityFields, is_polled: bool) {
        match &row.sequence {
            Some(sequence) if self.has_capacity() => {
                self.activate(sequence, row.lane, is_polled.then(|| row.to_ref()).as_ref());
            }
            None if row.not_before.is_none() && row.event.entity_id(fields).as_null().is_none() => {
                *lock(&self.unnumbered_at) = Some(Instant::now());
            }
            _ => {}
        }
    }

    fn activate(&self, sequence: &Sequence, lane: u8, polled: Option<&RowRef>) {
        let mut keys = lock(&self.keys);
        keys.offer(sequence, lane, polled);
        if keys.len() >= MAX_KEYS {
            self.has_capacity.send_replace(false);
        }
        drop(keys);
        self.offered.notify_one();
    }

    pub(crate) fn has_capacity(&self) -> bool {
        *self.has_capacity.borrow()
    }

    /// Waits until offers are accepted. Cancel safe.
    pub(crate) async fn wait_capacity(&self) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.has_capacity.subscribe().wait_for(|it| *it).await;
    }

    pub(crate) fn health_issues(&self) -> Vec<HealthIssue> {
        let (keys, collection) = (lock(&self.keys), &self.collection);
        let blocked = keys.blocked().take(MAX_REPORTED_KEYS);
        let mut reasons: Vec<String> = blocked
            .map(|(key, reason)| format!("key {key:?} in {collection} is blocked by {reason}"))
            .collect();
        if keys.blocked().len() > MAX_REPORTED_KEYS {
            reasons.push(format!("more keys in {collection} are blocked"));
        }
        let issues = reasons.into_iter().map(|reason| HealthIssue {
            scope: IssueScope::Key,
            reason,
        });
        let unnumbered = lock(&self.unnumbered_at).filter(|at| at.elapsed() < DEGRADED_PERIOD);
        let unnumbered = unnumbered.map(|_| HealthIssue {
            scope: IssueScope::Unnumbered,
            reason: format!(
                "rows of {collection} have a key but no sequence number, and are delivered in no \
                 order; open the outbox as ordered in every writer or, in SQL, run \
                 `toa-outbox init --ordered`"
            ),
        });
        issues.chain(unnumbered).collect()
    }
}

/// The task that looks up, sends and parks the rows of one [`Sequencer`].
pub(crate) struct KeyedDelivery {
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

impl KeyedDelivery {
    pub(crate) fn new(
        dispatcher: &Arc<Dispatcher>,
        sequencer: &Arc<Sequencer>,
        operations: &Operations,
    ) -> Self {
        let operation = |action: &str| {
            let store = &dispatcher.store;
            let scope = IssueScope::Outbox(store.collection().to_owned());
            operations.add_for(
                format!("{action} in {}", store.name()),
                [&sequencer.sink],
                scope,
            )
        };
        Self {
            lanes: dispatcher.lanes.restrict(sequencer.sink.routes),
            sequencer: sequencer.clone(),
            dispatcher: dispatcher.clone(),
            lookups: operation("looking up keys"),
            scans: operation("scanning for waiting keys"),
        }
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
        let (sequencer, worker) = (&*self.sequencer, &*self.sequencer.sink.worker);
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
        let sink = &self.sequencer.sink;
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

    /// Keys keep waiting while the sink is unavailable or no lane is owned, as after a lease expiry.
    fn next_lookup(&self, keys: &mut Keys<Sendable>, lanes: &Lanes, limit: u32) -> Option<Lookup> {
        let worker = &self.sequencer.sink.worker;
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
        let mut backoff = retry_delays();
        let worker = &*self.sequencer.sink.worker;
        let sink = &*worker.name;
        let (found, limit): (Vec<Found<Sendable>>, _) = loop {
            let turn = worker.limit.lock_lookup().await;
            let result = lookup.run(&self.dispatcher, sink).await;
            drop(turn);
            self.lookups.set_error(result.as_ref().err());
            if let Ok(result) = result {
                break result;
            }
            sleep(backoff.next().unwrap_or_default()).await;
        };
        let keys = &mut *lock(&self.sequencer.keys);
        for (key, found) in lookup.keys.into_iter().zip(found) {
            keys.loaded(key, found);
        }
        limit
    }

    fn park(&self, lanes: &Lanes, lane: u8, row: &RowRef) -> Option<oneshot::Receiver<Written>> {
        let routes = lanes.leases(lane).pop()?.routes;
        let mut completion = Completion::new(row, Attempts::first(routes));
        for route in routes.iter() {
            completion.record(route, Some(DeliveryUpdate::Parked));
        }
        let (ack, written) = oneshot::channel();
        completion.ack = Some(ack);
        // The completer outlives its senders.
        let _ = self.sequencer.sink.completions.send(completion);
        Some(written)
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
        let (store, sink) = (&self.dispatcher.store, &sequencer.sink.worker.name);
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
