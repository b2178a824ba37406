//! Delivers the numbered rows of one outbox to one key-ordered sink.
//!
//! The other sources yield rows in any order, so they only *offer* them. A row that directly
//! follows the last one of its key is queued. After an unknown head or a gap, the owner of the
//! key's lane [looks up](lookup) its first outstanding rows. It hands the worker one run per key,
//! and the next once the sink has accepted that. Their results are stored in the same order, so a
//! crash repeats only the latest rows, and the sink ends with the last.
//!
//! This is safe without the lease, which only prevents duplicates: a snapshot that contains a row
//! contains all earlier rows of its key, and a finished row becomes outstanding only as a replay.
//!
//! A key whose head waits for a retry is forgotten until the pump offers that row again. Polled
//! rows behind a blocked or slow key are parked. Nothing unparks them, because the owner continues
//! with a key until it has no outstanding rows. After a crash or an operator's intervention, a
//! periodic scan finds their keys.
//!
//! See the [glossary](toa_outbox_core::glossary) for *head*, *run* and *parked*.

mod lookup;

use std::{mem, pin::pin, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Fuse, FusedFuture, OptionFuture},
    stream::FuturesUnordered,
};
use toa_outbox_core::{
    error::Result,
    lease::{Lanes, Lease, Ownership},
    model::{failure::Reason, row::RowRef, transition::DeliveryUpdate},
    operations::{Operation, Operations},
    util::clock::LEASE_CHECK_INTERVAL,
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::pipeline::{
    completion::{Ack, Chain, Completion, Written},
    limit::PermitKind,
    malformed::MalformedReporter,
    outbox_state::OutboxState,
    sendable::Sendable,
    sequencer::{
        Sequencer, TenantShare,
        keys::{Keys, Loaded, SHARE_ROWS, Setback},
    },
    worker::{JobBuilder, SinkHandle},
};
use lookup::Lookup;

/// The range of the number of rows that keys of unknown length share in one lookup.
const MIN_LOOKUP_ROWS: usize = 8;
const MAX_LOOKUP_ROWS: usize = 2000;

/// The number of poll intervals between scans for waiting keys.
const SCAN_INTERVALS: u32 = 12;

/// The pause after a scan lasts at least this many times as long as its queries, which may have
/// passed the dead entries of a long history.
const SCAN_PAUSE_FACTOR: u32 = 10;

/// The task that looks up, sends and parks the rows of one [`Sequencer`].
pub(crate) struct KeyOrderDelivery {
    sink: Arc<SinkHandle>,
    sequencer: Arc<Sequencer>,
    outbox: Arc<OutboxState>,
    malformed: Arc<MalformedReporter>,
    lanes: Ownership,
    lookups: Operation,
    scans: Operation,
}

/// The first row of a run.
struct Head {
    row: RowRef,
    number: i64,
    /// Whether it has failed or was postponed before.
    is_waiting: bool,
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
        outbox: &Arc<OutboxState>,
        malformed: &Arc<MalformedReporter>,
        sink: &Arc<SinkHandle>,
        operations: &Operations,
    ) -> Option<Self> {
        Some(Self {
            sequencer: sink.sequencer.clone()?,
            lanes: outbox.ownership_of(sink.routes),
            sink: sink.clone(),
            outbox: outbox.clone(),
            malformed: malformed.clone(),
            lookups: outbox.add_read(operations, sink, "looking up keys in"),
            scans: outbox.add_read(operations, sink, "scanning for waiting keys in"),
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

        self.outbox.in_flight().request_write();
        while sending.next().await.is_some() {}
    }

    /// Keeps the keys moving: sends their runs, looks up their rows (one lookup at a time) and
    /// parks the rows that have to wait. Never returns.
    async fn deliver<'a>(&'a self, sending: &mut FuturesUnordered<BoxFuture<'a, ()>>) {
        let sequencer = &*self.sequencer;
        // The running lookup, which is "terminated" while there is none, and its row limit.
        let mut lookup = pin!(Fuse::terminated());
        let mut limit = MAX_LOOKUP_ROWS;
        let mut parking = FuturesUnordered::new();
        let mut availability = self.sink.driver().availability();
        let mut share = self.outbox.is_of_tenant().then(TenantShare::default);

        loop {
            // Start all work that is possible now.
            let (kind, needs_permit, needs_lookup) = {
                let lanes = self.lanes.lanes();
                let keys = &mut *sequencer.lock_keys();

                let mut kind = PermitKind::Backlog;
                if let Some(share) = &mut share {
                    share.update(keys, &self.sink.limit().tenant_queues);
                    if !share.has_backlog() {
                        kind = self.outbox.permit_kind(1);
                    }
                }

                self.send_ready(keys, kind, sending);
                if lookup.is_terminated()
                    && let Some(next) = self.next_lookup(keys, kind, &lanes, limit)
                {
                    lookup.set(next.fuse());
                }
                let parked = keys.take_parked();
                if !parked.is_empty() {
                    parking.push(self.park(&lanes, parked));
                }
                if mem::take(&mut keys.awaits_results) {
                    self.outbox.in_flight().request_write();
                }

                // Wake the tasks that wait for room in `keys`, which the steps above may have made.
                sequencer.wake_waiters();
                let needs_lookup = keys.needs_lookup() && lookup.is_terminated();
                (kind, keys.peek_run().is_some(), needs_lookup)
            };

            // Wait until some work ends, or more becomes possible.
            tokio::select! {
                next_limit = &mut lookup => limit = next_limit,
                Some(()) = sending.next() => {
                    while let Some(Some(())) = sending.next().now_or_never() {}
                }
                Some(rows) = parking.next() => sequencer.lock_keys().parked(rows),
                // The worker has room for the next run.
                () = self.sink.limit().ready(kind), if needs_permit => {}
                () = sequencer.wait_woken() => {}
                _ = availability.changed() => {}
                // A lookup could not start, for example because the lease has expired. Its renewal
                // sends no notification, so check again.
                () = sleep(LEASE_CHECK_INTERVAL), if needs_lookup => {}
            }
        }
    }

    /// Hands runs to the worker, in one job, until it has no room left. Adds a future for each run
    /// to `sending`, which resolves once its results are stored.
    fn send_ready<'a>(
        &'a self,
        keys: &mut Keys<Sendable>,
        kind: PermitKind,
        sending: &FuturesUnordered<BoxFuture<'a, ()>>,
    ) {
        let is_available = self.sink.is_available();
        let mut job = JobBuilder::new(&self.sink, kind);

        while let Some(next) = keys.peek_run() {
            // Give up a run while the sink is down or the lease has expired. A later lookup finds
            // its rows again.
            if !is_available || !next.row.lease.deadline.is_valid() {
                keys.give_up_run();
                continue;
            }
            if !job.has_room() {
                break;
            }

            // Note the first row, so that the key can be blocked on it if the run fails.
            let head = Head {
                row: next.row.row.to_ref(),
                number: next.number,
                is_waiting: next.has_failed,
            };
            // Move the key's rows into the job, until the run ends or the worker is full.
            let add_to_job = |next: Loaded<Sendable>| {
                job.push(next.row);
                job.has_room()
            };
            let Some((key, len, chain)) = keys.pop_run(add_to_job) else {
                break;
            };

            let (ack, run) = self.follow_run(key, len, chain, head);
            job.end_run(len, &ack);
            sending.push(Box::pin(run));
        }

        if let Some(job) = job.build() {
            job.send();
        }
    }

    /// Returns the ack for a run of `len` rows, and a future that reports its progress to the keys.
    fn follow_run(
        &self,
        key: Arc<str>,
        len: usize,
        chain: Chain,
        head: Head,
    ) -> (Ack, impl Future<Output = ()>) {
        let sequencer = &*self.sequencer;
        let (mut ack, written) = Ack::new(len);
        let accepted = ack.follow(chain);
        // Makes a rebalance wait for the run. The worker checks the lease again.
        let in_flight = self.outbox.in_flight();
        let guard = in_flight.track_ordered(self.sink.routes, len);

        let run = async move {
            let is_accepted = accepted.await.is_ok();
            if is_accepted {
                sequencer.lock_keys().sent(key.clone());
                sequencer.wake_task();
            }

            let written = written.await.ok();
            drop(guard);

            let mut keys = sequencer.lock_keys();
            let setback = head.setback(written, len, || keys.blocked_by(&key));
            keys.stored(&key, len, setback);
            if !is_accepted {
                keys.sent(key);
            }
        };
        (ack, run)
    }

    /// Selects waiting keys, and returns a future that reads and queues their rows, retrying until
    /// it succeeds.
    ///
    /// A key that is known to have many rows gets a lookup of its own. Other keys share one, which
    /// reads at most `limit` rows. The future returns the `limit` for the next lookup.
    ///
    /// Returns `None` if no lookup can start. Keys keep waiting while the sink is unavailable or no
    /// lane is owned, for example because this instance's lease has expired.
    fn next_lookup<'a>(
        &'a self,
        keys: &mut Keys<Sendable>,
        kind: PermitKind,
        lanes: &Lanes,
        limit: usize,
    ) -> Option<impl Future<Output = usize> + use<'a>> {
        if !keys.needs_lookup() || !self.sink.is_available() || lanes.list().is_empty() {
            return None;
        }

        // Keys can share a query only if their lanes are leased for the same routes. `lanes` covers
        // only this sink, so `pop` yields a lane's single lease, or `None` if it is not owned.
        let group_of = |lane| lanes.leases(lane).pop().map(LeaseGroup);
        // Select at most `limit / 2` keys, so that a lookup of keys with one row each stays below
        // the limit, and does not count as truncated.
        let selection = keys.start_lookup(limit / 2, group_of)?;
        // A shared lookup is sure to have room for only `SHARE_ROWS` rows per key.
        let shared_limit = limit.min(selection.keys.len() * SHARE_ROWS);
        let lookup = Lookup {
            // `room` is set only for a key with a lookup of its own: how many rows it can queue.
            limit: selection.room.unwrap_or(shared_limit),
            after: selection.after,
            keys: selection.keys,
            lease: selection.group.0,
            // Read at most half of the memory budget that the queues of all keys share.
            max_bytes: keys.budget / 2,
        };

        Some(async move {
            let try_lookup = || async {
                // A sink runs one lookup at a time across its outboxes, which bounds the memory.
                // The lookup of a light tenant is small, and must not wait for a locked tenant.
                let turn = (kind != PermitKind::Light).then(|| self.sink.limit().lock_lookup());
                let _turn = OptionFuture::from(turn).await;
                lookup
                    .run(&self.outbox, &self.malformed, self.sink.name())
                    .await
            };
            let (found, is_truncated) = self.lookups.retry(try_lookup).await;

            // Queue the rows of each key, and count those that were queued or that block a key.
            let keys = &mut *self.sequencer.lock_keys();
            let useful: usize = lookup
                .keys
                .into_iter()
                .zip(found)
                .map(|(key, found)| keys.loaded(key, found))
                .sum();

            // Adapt the limit of shared lookups. A truncated one may have spent it on the rows of a
            // long or blocked key, so base the next on the rows that were worth reading.
            let next = match selection.room {
                Some(_) => limit,
                None if is_truncated => 2 * useful,
                None => 2 * limit,
            };
            next.clamp(MIN_LOOKUP_ROWS, MAX_LOOKUP_ROWS)
        })
    }

    /// Parks those of `rows` whose lanes are still owned. The future returns the number of `rows`.
    fn park(&self, lanes: &Lanes, rows: Vec<(u8, RowRef)>) -> impl Future<Output = usize> + use<> {
        let completions = rows.iter().filter_map(|(lane, row)| {
            let routes = lanes.leases(*lane).pop()?.routes;
            Some(Completion::uniform(row, routes, &DeliveryUpdate::Parked))
        });
        let written = self.sink.submit_awaited(completions.collect());
        let count = rows.len();
        written.map(move |_| count)
    }

    /// Scans whenever lanes are assigned, and periodically because a former owner can park late.
    async fn scan_periodically(&self) {
        let mut lanes = self.lanes.clone();
        let interval = self.outbox.interval();
        loop {
            lanes.mark_unchanged();
            let scan = async {
                let pause = match self.scans.record(self.scan().await).flatten() {
                    Some(busy) => (interval * SCAN_INTERVALS).max(busy * SCAN_PAUSE_FACTOR),
                    None => interval,
                };
                sleep(pause).await;
            };
            tokio::select! {
                () = scan => {}
                () = lanes.changed() => {}
            }
        }
    }

    /// Pages through the keys that have outstanding deliveries for this sink, and requests a lookup
    /// for those in the owned lanes, which finds parked rows. Returns how long the queries took, or
    /// `None` if no lane is owned.
    async fn scan(&self) -> Result<Option<Duration>> {
        let sequencer = &*self.sequencer;
        let lanes = self.lanes.lanes();
        let owned = lanes.list();
        if owned.is_empty() {
            // The blocked keys now belong to another instance, so stop reporting them.
            sequencer.lock_keys().clear_blocked();
            return Ok(None);
        }

        // Look up the blocked keys again, because an operator may have discarded their first rows.
        // `deliver` runs the lookups.
        sequencer.lock_keys().recheck();
        sequencer.wake_task();

        let matchers = self.outbox.matchers(lanes.routes_for(&owned));

        let mut after = Arc::from("");
        let mut busy = Duration::ZERO;
        loop {
            // Only a limited number of keys is held in memory, so wait until there is room.
            sequencer.wait_until(Keys::has_capacity).await;
            let started = Instant::now();
            let page = self
                .outbox
                .store()
                .scan_keys(self.sink.name(), &matchers, &after)
                .await?;
            busy += started.elapsed();

            let Some((last, _)) = page.last() else {
                return Ok(Some(busy));
            };
            after = last.key.clone();

            // `activate` requests the lookup. The lane is `None` if the row's is malformed.
            for (sequence, lane) in &page {
                if let Some(lane) = lane.filter(|lane| owned.contains(lane)) {
                    sequencer.lock_keys().activate(sequence, lane);
                }
            }
            sequencer.wake_task();
        }
    }
}

impl Head {
    /// Returns what the key has to do after a run of `len` rows, unless they are all finished.
    /// `written` is `None` if a row got no outcome.
    fn setback(
        self,
        written: Option<Written>,
        len: usize,
        blocked_by: impl Fn() -> Option<Reason>,
    ) -> Option<Setback> {
        let Self { row, number, .. } = self;
        match written {
            Some(Written::Finished) => None,
            Some(Written::Refused) if len == 1 => Some(Setback::Blocked {
                // The previous number, or every poll of the row would send it again.
                number: number - 1,
                reason: format!("row {row}: the database rejects its update; discard the row")
                    .into(),
            }),
            // The row is still due, so a lookup would send it again at once. The pump paces that.
            None if self.is_waiting => Some(Setback::Blocked {
                number,
                reason: blocked_by()
                    .unwrap_or_else(|| format!("row {row}: its destination is backing off").into()),
            }),
            Some(Written::Outstanding | Written::Refused) | None => Some(Setback::Retry),
        }
    }
}
