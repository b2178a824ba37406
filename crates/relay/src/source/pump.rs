//! Polls an outbox for due rows and due retries.
//!
//! Each outbox has one pump for new rows and one per sink for partially delivered rows, so a slow
//! sink delays no other. Each pump has its own index, and reads nothing while its sinks are down.
//!
//! Without a change stream, the pump for new rows also runs *fast polls*, which need only find the
//! rows inserted since the previous one. All other polls are *full*. While the outbox
//! is [idle](crate::upkeep::idle), a pump polls only on demand.
//!
//! A row that waits for a failing partition or event stays due, because updating it again would
//! cost more than reading it. A sink's pump pauses in proportion to the time that such reads take.
//!
//! A scheduled row, which has a `not_before` time, is routed before it is sent, because that update
//! waits for any open transaction that cancels the row. The pumps of its sinks then find it.
//!
//! See the [glossary](toa_outbox_core::glossary) for *routed*, *outstanding* and *partition*.

use std::{
    mem,
    panic::resume_unwind,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::{FutureExt, future::select_all};
use toa_outbox_core::{
    error::Result,
    lease::{Lanes, Ownership},
    model::{row::RowRef, sink::IssueScope},
    operations::{Operation, Operations},
    settings::Settings,
    store::{Fetched, ReadLimit, RemainingRoutes, RowBatch, RowCursor},
    util::clock::{next_tick, sleep_until_opt, ticker},
};
use tokio::{
    sync::{Mutex, MutexGuard, watch},
    task::{JoinError, JoinSet},
    time::{Instant, Interval, sleep, sleep_until, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::pipeline::{
    dispatcher::{Candidate, Dispatcher},
    in_flight::{ReadGuard, Source},
    limit::MAX_LIGHT_ROWS,
    outbox_state::OutboxState,
    pump_timer::{Activity, PollRange, PollTrigger, TimerSignals},
    worker::{SinkHandle, names_of, routes_to},
};

/// How long a poll waits for scheduled rows to be routed.
const ROUTING_WAIT: Duration = Duration::from_secs(1);

/// The minimum time between full polls.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How many times as long a pump pauses as it took to read rows that still have to wait.
const REREAD_PAUSE_FACTOR: u32 = 9;

/// Keeps one slow read from leaving a consumer idle for long.
const MAX_REREAD_PAUSE: Duration = Duration::from_secs(1);

/// The server limits a batch only to 16 MiB, and a pump holds it while it waits for capacity. Pumps
/// therefore take turns to hold batches above this size, one at a time per sink.
const LARGE_BATCH_BYTES: usize = 1 << 20;
const LARGE_TENANT_BATCH_BYTES: usize = 64 << 10;

/// The rows per read. It starts at the first, and grows with the backlog up to the second.
const MIN_READ_ROWS: u32 = 200;
const MAX_READ_ROWS: u32 = 2000;

/// The most rows that are decoded ahead of the sinks, and the size at which decoding stops.
const DECODE_ROWS: usize = 500;
const DECODE_BYTES: usize = 512 << 10;

/// Sizes the reads of one pump.
#[derive(Clone, Copy)]
pub(crate) struct ReadSize {
    limit: ReadLimit,
    max_rows: u32,
}

impl ReadSize {
    /// Returns the initial size for one of `outboxes`, which split the bytes.
    pub(crate) fn new(settings: &Settings, outboxes: usize) -> Self {
        let max_rows = settings.batch.unwrap_or(MAX_READ_ROWS);
        let mut limit = ReadLimit::rows(max_rows.min(MIN_READ_ROWS));
        limit.bytes = limit.bytes.max(LARGE_BATCH_BYTES / outboxes);
        Self { limit, max_rows }
    }

    /// Fits the next read to the rows of a full batch. Returns `true` if that at least doubles it.
    fn adapt(&mut self, batch: &dyn RowBatch) -> bool {
        let previous = self.limit.rows;
        if batch.row_count() >= previous as usize || batch.size() > self.limit.bytes {
            // Leave room for rows that are somewhat larger.
            let fitting = self.limit.bytes * 7 / 8 * batch.row_count() / batch.size().max(1);
            let fitting = u32::try_from(fitting).unwrap_or(u32::MAX);
            self.limit.rows = fitting.max(MIN_READ_ROWS).min(self.max_rows);
        }
        self.limit.rows >= 2 * previous
    }
}

pub(crate) struct Pump {
    outbox: Arc<OutboxState>,
    dispatcher: Arc<Dispatcher>,
    /// The sink whose partially delivered or failed rows to poll. `None` polls new rows.
    sink: Option<Arc<str>>,
    operation: Operation,
    read_size: ReadSize,
    /// The lane at which the last poll was interrupted. Resuming there prevents starvation.
    start_lane: u8,
    /// Whether the last poll stopped early, failed or was cancelled. The next one must be full.
    is_interrupted: bool,
    /// How many rows of this poll were in flight already. Only a tenant counts them, because they
    /// must not pass for the row of a hint.
    repeats: AtomicUsize,
    /// At most one update that routes scheduled rows.
    routing: Mutex<JoinSet<Result<()>>>,
    /// Whether each of its sinks was available and had lanes when the latest poll began.
    serves_all: bool,
    /// Cancelled once such a poll has dispatched rows, or has found none.
    polled: CancellationToken,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PollKind {
    Full,
    Fast,
}

/// Polls every interval unless the outbox is idle, and when woken, until cancelled. Polls never
/// overlap.
pub(crate) async fn run(pump: Arc<Mutex<Pump>>) {
    let mut schedule = {
        let pump = pump.lock().await;
        pump.operation.expect_within(pump.outbox.interval());
        Schedule::new(&pump)
    };

    loop {
        let mut kind = schedule.wait().await;
        let mut pump = pump.lock().await;
        if pump.is_interrupted {
            kind = PollKind::Full;
        }

        schedule.start(kind).await;
        tokio::select! {
            rows = pump.poll(kind) => schedule.finish(rows),
            // A poll uses the leases it began with. Start over, or a poll that is waiting for a
            // stalled sink would keep the other sinks from using their new ones.
            () = schedule.lanes.changed() => schedule.outbox.wake_pumps(),
        }
    }
}

/// Decides when a pump polls next, and which kind of poll that is.
struct Schedule {
    outbox: Arc<OutboxState>,
    reads_new_rows: bool,
    operation: Operation,
    activity: watch::Receiver<Activity>,

    // The triggers of a full poll.
    tick: Interval,
    lanes: Ownership,
    availability: Vec<watch::Receiver<bool>>,
    wakeups: watch::Receiver<()>,
    scheduled: watch::Receiver<Option<Instant>>,
    /// The earliest scheduled wakeup that no full poll has covered.
    wake_at: Option<Instant>,

    /// When the last full poll started.
    full_at: Instant,
    /// The earliest start of the next full poll.
    next_full_at: Instant,
    /// When the last poll of either kind started.
    polled_at: Instant,

    /// `Some` while fast polls are enabled.
    polling: watch::Receiver<Option<PollRange>>,
    /// The delay between fast polls, which doubles while they find nothing.
    delay: Duration,
    /// Whether the last poll failed, which suspends fast polls.
    has_failed: bool,
}

impl Schedule {
    fn new(pump: &Pump) -> Self {
        let outbox = pump.outbox.clone();
        let TimerSignals {
            wakeups,
            scheduled,
            polling,
            activity,
        } = outbox.timer().subscribe();
        let now = Instant::now();
        Self {
            reads_new_rows: pump.sink.is_none(),
            operation: pump.operation.clone(),
            activity,
            tick: ticker(outbox.interval()),
            lanes: pump.dispatcher.ownership().clone(),
            availability: pump
                .sinks()
                .map(|sink| sink.driver().availability())
                .collect(),
            wakeups,
            scheduled,
            wake_at: None,
            full_at: now,
            next_full_at: now,
            polled_at: now,
            polling,
            delay: Duration::ZERO,
            has_failed: false,
            outbox,
        }
    }

    /// Waits until a poll is due, and returns its kind.
    async fn wait(&mut self) -> PollKind {
        loop {
            // `scheduled` is the time for which another task has requested a poll. Keep the
            // earliest such time until a full poll has started after it, even if it has been
            // replaced since.
            self.wake_at = [self.wake_at, *self.scheduled.borrow_and_update()]
                .into_iter()
                .flatten()
                .filter(|&due_at| due_at > self.full_at)
                .min();

            // A pump that has failed goes on, because only a successful poll clears its error.
            let is_idle = self.activity.borrow_and_update().is_idle() && !self.has_failed;
            let _suspended = is_idle.then(|| self.operation.suspend());

            // `range` bounds the delay between fast polls, and is `None` while they are disabled. A
            // fast poll always waits for `range.min`. The remaining delay is skipped if a writer
            // in this process reports new rows.
            let allows_fast_polls = self.reads_new_rows && !self.has_failed && !is_idle;
            let range = self
                .polling
                .borrow_and_update()
                .filter(|_| allows_fast_polls);
            self.delay = range.map_or(Duration::ZERO, |range| {
                self.delay.clamp(range.min, range.max)
            });
            // Once the row of a hint is found, the full polls are enough until the next hint.
            let awaits_hint = range.is_some_and(|range| {
                range.trigger == PollTrigger::Hints && self.delay == range.max
            });
            let fast_poll_due = async {
                sleep_until_opt(range.map(|range| next_tick(self.polled_at, range.min))).await;
                let nudged = self.outbox.timer().wait_new_rows();
                if awaits_hint {
                    nudged.await;
                    return true;
                }
                let wait = timeout_at(next_tick(self.polled_at, self.delay), nudged);
                wait.await.is_ok()
            };

            return tokio::select! {
                biased;
                _ = self.tick.tick(), if !is_idle => {
                    // While fast polls are enabled, make the pumps of all outboxes tick at the same
                    // instants, so that the store can combine their queries.
                    if self.polling.borrow().is_some() {
                        self.tick.reset_at(next_tick(Instant::now(), self.outbox.interval()));
                    }
                    PollKind::Full
                }
                _ = self.wakeups.changed() => PollKind::Full,
                () = self.lanes.changed() => PollKind::Full,
                () = any_available(&mut self.availability) => PollKind::Full,
                () = sleep_until_opt(self.wake_at) => PollKind::Full,
                is_nudged = fast_poll_due => {
                    if is_nudged && self.follows_hints() {
                        self.delay = Duration::ZERO;
                    }
                    PollKind::Fast
                }
                // An input of the deadlines has changed, so compute them again.
                _ = self.activity.changed() => continue,
                _ = self.scheduled.changed() => continue,
                _ = self.polling.changed() => continue,
            };
        }
    }

    /// Records the start of a poll. A full one first waits out [`MIN_POLL_INTERVAL`].
    async fn start(&mut self, kind: PollKind) {
        if kind == PollKind::Full {
            if Instant::now() < self.next_full_at {
                sleep_until(self.next_full_at).await;
            }
            self.full_at = Instant::now();
            self.next_full_at = self.full_at + MIN_POLL_INTERVAL;

            // This poll covers every wakeup received so far.
            self.wakeups.mark_unchanged();
            self.lanes.mark_unchanged();
            for receiver in &mut self.availability {
                receiver.mark_unchanged();
            }
        }
        self.polled_at = Instant::now();
    }

    /// Records the number of rows that a poll found, or `None` if it failed.
    fn finish(&mut self, rows: Option<u64>) {
        self.has_failed = rows.is_none();
        self.delay = if rows == Some(0) {
            self.delay.saturating_mul(2)
        } else if self.follows_hints() {
            Duration::MAX
        } else {
            Duration::ZERO
        };
    }

    fn follows_hints(&self) -> bool {
        let range = *self.polling.borrow();
        range.is_some_and(|range| range.trigger == PollTrigger::Hints)
    }
}

impl Pump {
    /// Returns the pump for the retries of `sink`, or else for the new rows of all sinks.
    pub(crate) fn new(
        dispatcher: &Arc<Dispatcher>,
        sink: Option<&Arc<SinkHandle>>,
        operations: &Operations,
        read_size: ReadSize,
    ) -> Self {
        let outbox = dispatcher.outbox();
        Self {
            outbox: outbox.clone(),
            operation: operations.add_for(
                format!("polling {}", outbox.name()),
                names_of(sink.map_or(dispatcher.sinks(), std::slice::from_ref)),
                IssueScope::Outbox(outbox.table().to_owned()),
            ),
            dispatcher: dispatcher.clone(),
            sink: sink.map(|sink| sink.name().clone()),
            read_size,
            start_lane: 0,
            is_interrupted: false,
            repeats: AtomicUsize::new(0),
            routing: Mutex::default(),
            serves_all: false,
            polled: CancellationToken::new(),
        }
    }

    /// Returns a token that is cancelled once a poll for all of the pump's sinks has dispatched
    /// rows, or has found none.
    pub(crate) fn first_poll(&self) -> CancellationToken {
        self.polled.clone()
    }

    /// Returns the number of rows without the `repeats`, or `None` if the poll failed.
    async fn poll(&mut self, kind: PollKind) -> Option<u64> {
        let started = Instant::now();
        self.repeats.store(0, Relaxed);
        let result = self.try_poll(kind).await;
        let repeats = self.repeats.load(Relaxed) as u64;
        let rows = self
            .operation
            .record(result.map(|rows| rows.saturating_sub(repeats)));
        if let Some(rows @ 1..) = rows {
            tracing::debug!(
                rows,
                sink = self.sink.as_deref(),
                took = ?started.elapsed(),
                "polled due rows"
            );
        }

        self.operation.expect_within(self.outbox.interval());
        rows
    }

    fn sinks(&self) -> impl Iterator<Item = &Arc<SinkHandle>> {
        let is_selected = |name: &Arc<str>| self.sink.as_ref().is_none_or(|sink| sink == name);
        self.dispatcher
            .sinks()
            .iter()
            .filter(move |sink| is_selected(sink.name()))
    }

    /// Dispatches every due row in the owned lanes and returns the number of rows.
    pub(crate) async fn run_once(&mut self) -> Result<u64> {
        self.try_poll(PollKind::Full).await
    }

    /// Dispatches the due rows in the lanes of the available sinks, and returns their number. A
    /// poll that has to stop early notes its lane, where the next one resumes.
    async fn try_poll(&mut self, kind: PollKind) -> Result<u64> {
        // Records the duration of the poll when dropped.
        let _timer = self.sinks().next().map(|sink| sink.metrics.time_poll());
        // The lanes that this instance owns for the pump's sinks.
        let owned = self.outbox.ownership_of(routes_to(self.sinks())).lanes();
        let mut serves_all = true;
        for sink in self.sinks() {
            let count = owned.list_for(sink.routes).len();
            sink.metrics.set_lanes(count);
            if count == 0 {
                sink.metrics.unassigned.increment(1);
            }
            serves_all &= count > 0 && sink.is_available();
        }
        self.serves_all = serves_all;

        // Sinks can own different lanes. Leave out those that only an unavailable sink owns,
        // because the poll would stop at their first row, which no sink can accept.
        let available = self.sinks().filter(|sink| sink.is_available());
        let lanes = owned.list_for(routes_to(available));
        if lanes.is_empty() {
            return Ok(0);
        }

        // Stays set if the poll fails, is cancelled or stops early, which makes the next one full.
        self.is_interrupted = true;

        // Resume at the lane where the last poll stopped and wrap around, so that no lane starves.
        // `start_lane` is zero in a fast poll, which therefore has only one segment.
        let start_lane = mem::take(&mut self.start_lane);
        let (wrapped, leading): (Vec<u8>, Vec<u8>) =
            lanes.into_iter().partition(|&lane| lane < start_lane);

        let mut rows = 0;
        for segment in [leading, wrapped] {
            // Check again, because the sinks may have gone down during the first segment.
            let is_available = self.sinks().any(|sink| sink.is_available());
            if segment.is_empty() || !is_available {
                continue;
            }

            let (count, stopped_at) = self.dispatch(kind, &segment, &owned).await?;
            rows += count;
            if let Some(lane) = stopped_at {
                self.start_lane = lane;
                return Ok(rows);
            }
        }

        self.is_interrupted = false;
        self.mark_polled();
        Ok(rows)
    }

    fn mark_polled(&self) {
        if self.serves_all {
            self.polled.cancel();
        }
    }

    /// Dispatches the due rows of `lanes`. Returns the number of rows and, if the poll was
    /// interrupted, the lane where it stopped.
    ///
    /// `owned` holds the leases under which the rows are sent. It must predate the query: if a
    /// lease expires meanwhile, another instance may deliver these rows.
    async fn dispatch(
        &mut self,
        kind: PollKind,
        lanes: &[u8],
        owned: &Lanes,
    ) -> Result<(u64, Option<u8>)> {
        let in_flight = self.outbox.in_flight().clone();
        let sinks: Vec<_> = self.sinks().cloned().collect();

        // A read guard makes `in_flight` remember the rows that are completed while it lives, so
        // that a stale copy from the query is not sent again. It must predate the read of a row.
        // The server may read a row for one batch and return it only in the next, so each batch
        // uses the guard that was taken before the previous batch.
        let mut previous_read = in_flight.begin_read();
        let mut current_read = in_flight.begin_read();
        let mut reading_since = Instant::now();
        let mut batches = match kind {
            PollKind::Full => self.query_due(lanes).await?,
            PollKind::Fast => {
                self.outbox
                    .store()
                    .find_recent(lanes, self.read_size.limit)
                    .await?
            }
        };

        let mut rows = 0;
        // A pump holds its batch while it waits for the sinks. To bound memory, pumps take turns to
        // hold a large batch, and this is the lock for that turn.
        let mut large_read = None;
        while let Some(batch) = batches.next_batch().await? {
            // `adapt` fits the read size to this batch, and returns `true` if that doubled it. Only
            // a new query can use the new size, so restart if no row has been dispatched yet.
            let has_grown = self.read_size.adapt(&*batch) && rows == 0;
            // Suspend stall detection, because a slow sink may keep the poll waiting indefinitely.
            let _waiting = self.operation.suspend();

            let is_large = self.is_large(&*batch);
            if is_large && large_read.is_none() {
                large_read = lock_large_read(&sinks).now_or_never();
            }
            let needs_lock = is_large && large_read.is_none();

            if has_grown || needs_lock {
                // Free the batch before waiting for the lock. Then restart with the query of a full
                // poll, which reads the dropped rows again.
                drop((batch, batches));
                if needs_lock {
                    large_read = Some(lock_large_read(&sinks).await);
                }
                (previous_read, current_read) = (in_flight.begin_read(), in_flight.begin_read());
                reading_since = Instant::now();
                batches = self.query_due(lanes).await?;
                continue;
            }

            let (count, stopped_at) = self
                .dispatch_batch(batch, owned, &previous_read, reading_since)
                .await?;
            rows += count;
            if stopped_at.is_some() {
                return Ok((rows, stopped_at));
            }

            // Release the lock so that waiting pumps go first, and take it again for the next
            // batch.
            if large_read.take().is_some() {
                large_read = Some(lock_large_read(&sinks).await);
            }
            previous_read = mem::replace(&mut current_read, in_flight.begin_read());
            reading_since = Instant::now();
        }
        Ok((rows, None))
    }

    /// Returns `true` if holding `batch` needs a turn. A thousand tenants may have a backlog at
    /// once, so each may hold only a few rows without one.
    fn is_large(&self, batch: &dyn RowBatch) -> bool {
        if self.outbox.is_of_tenant() {
            batch.row_count() > MAX_LIGHT_ROWS || batch.size() > LARGE_TENANT_BATCH_BYTES
        } else {
            batch.size() > LARGE_BATCH_BYTES
        }
    }

    /// Decodes and dispatches a batch in chunks, and then routes its scheduled rows. Returns the
    /// number of dispatched rows and, if the poll has to stop, the lane of the next one.
    ///
    /// `read` is the guard that keeps rows which were completed since the query from being sent
    /// again. `reading_since` is when the read of this batch began.
    async fn dispatch_batch(
        &self,
        mut batch: Box<dyn RowBatch>,
        owned: &Lanes,
        read: &ReadGuard,
        mut reading_since: Instant,
    ) -> Result<(u64, Option<u8>)> {
        let mut fetched = batch.rows();
        let mut scheduled = Vec::new();
        let mut rows = 0;
        let mut stopped_at = None;

        while stopped_at.is_none()
            && let Some(candidates) = self.decode(&mut fetched, owned, &mut scheduled).await
        {
            let read_time = reading_since.elapsed();
            if self.outbox.is_of_tenant() {
                let rows = candidates.iter().map(|candidate| &*candidate.row);
                let repeats = self.outbox.in_flight().count_tracked(rows);
                self.repeats.fetch_add(repeats, Relaxed);
            }

            // `send` stops early if no sink can accept a row, or if `read` has expired.
            let count = self.send(&candidates, read).await;
            stopped_at = candidates.get(count).map(|unsent| unsent.row.lane);
            rows += count as u64;

            // Limit the database load from reading rows that still wait for a failing partition.
            self.pause_for_rereads(candidates.len(), read_time).await;
            reading_since = Instant::now();
        }

        // Free the batch before waiting for the database.
        drop(fetched);
        drop(batch);
        self.route_scheduled(scheduled).await?;
        Ok((rows, stopped_at))
    }

    /// Pauses a sink's pump, which has just read `rows` in `read_time`, in proportion to the time
    /// it spent on rows that still have to wait.
    async fn pause_for_rereads(&self, rows: usize, read_time: Duration) {
        let Some(sink) = self.sinks().next().filter(|_| self.sink.is_some()) else {
            return;
        };

        let rereads = sink.take_rereads().min(rows);
        if rereads > 0 {
            let in_vain = read_time.mul_f64(rereads as f64 / rows as f64);
            sleep(MAX_REREAD_PAUSE.min(in_vain * REREAD_PAUSE_FACTOR)).await;
        }
    }

    /// Decodes the next chunk of `rows`, and pairs each row with the leases on its lane in `owned`.
    /// Returns `None` at their end. Adds scheduled rows that are not routed yet to `scheduled`
    /// instead.
    async fn decode(
        &self,
        rows: &mut impl Iterator<Item = Fetched>,
        owned: &Lanes,
        scheduled: &mut Vec<RowRef>,
    ) -> Option<Vec<Candidate>> {
        let mut candidates = Vec::new();
        let mut bytes = 0;
        while candidates.len() < DECODE_ROWS
            && bytes < DECODE_BYTES
            && let Some(fetched) = rows.next()
        {
            // Yield to other tasks now and then. While the sinks have capacity, no other await in a
            // poll's loop over a batch does.
            tokio::task::coop::consume_budget().await;
            // `accept` reports and drops a malformed row, and ignores one that Toa manages.
            let Some((row, remaining)) = self.dispatcher.accept(fetched) else {
                continue;
            };

            // `All` means that the row has no explicit deliveries, so it is not routed yet.
            if row.not_before.is_some() && remaining == RemainingRoutes::All {
                scheduled.push(row.to_ref());
                continue;
            }

            bytes += row.event.size();
            let leases = owned.leases(row.lane);
            candidates.push(self.dispatcher.candidate(row, remaining, leases));
        }

        (!candidates.is_empty()).then_some(candidates)
    }

    /// Dispatches `candidates` as the sinks have room, and returns how many precede the one at
    /// which the poll has to stop.
    async fn send(&self, candidates: &[Candidate], read: &ReadGuard) -> usize {
        let dispatcher = &self.dispatcher;
        let mut sent = 0;
        while dispatcher.wait_capacity(&candidates[sent..]).await {
            let mut count = 0;
            // A key-ordered sink would accept the rows of an expired read.
            if read.is_valid() {
                count = dispatcher.dispatch(&candidates[sent..], Source::Pump(read));
            }

            if !read.is_valid() {
                // The read is too old, so poll again immediately.
                self.outbox.wake_pumps();
                break;
            }
            sent += count;
            // A large backlog must not delay a shutdown, so this does not wait for the poll's end.
            self.mark_polled();
        }
        sent
    }

    /// Routes scheduled rows in the background, so that an open cancellation delays only scheduled
    /// rows. Leaves them to a later poll while an earlier update is still waiting.
    async fn route_scheduled(&self, rows: Vec<RowRef>) -> Result<()> {
        let join = |result: Result<_, JoinError>| match result {
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            result => result.unwrap_or(Ok(())),
        };

        let mut routing = self.routing.lock().await;
        routing.try_join_next().map_or(Ok(()), join)?;
        if rows.is_empty() || !routing.is_empty() {
            return Ok(());
        }

        let outbox = self.outbox.clone();
        routing.spawn(async move { outbox.route_scheduled(&rows).await });
        let finished = timeout(ROUTING_WAIT, routing.join_next()).await;
        finished.ok().flatten().map_or(Ok(()), join)
    }

    /// Starts the query of a full poll.
    async fn query_due(&self, lanes: &[u8]) -> Result<Box<dyn RowCursor>> {
        let outbox = &self.outbox;
        let store = outbox.store();
        let now = outbox.now();
        let limit = self.read_size.limit;

        let Some(sink) = &self.sink else {
            let cutoff = outbox.poll_cutoff(now);
            return store.find_due(lanes, cutoff, limit).await;
        };

        let owned = outbox.lanes().routes_for(lanes);
        let matchers = outbox.matchers(routes_to(self.sinks()).intersection(owned));
        let order = self
            .sinks()
            .next()
            .map(|sink| sink.options().order)
            .unwrap_or_default();
        store
            .find_due_for_sink(sink, &matchers, order, now, lanes, limit)
            .await
    }
}

/// Takes the turn of any one sink, so that a stalled sink does not delay the others.
async fn lock_large_read(sinks: &[Arc<SinkHandle>]) -> MutexGuard<'_, ()> {
    let turns = sinks
        .iter()
        .map(|sink| Box::pin(sink.limit().lock_large_read()));
    // Not empty, because a pump without sinks owns no lanes.
    select_all(turns).await.0
}

/// Waits until one of the sinks becomes available.
async fn any_available(availability: &mut [watch::Receiver<bool>]) {
    while !availability.is_empty() {
        let changes = availability
            .iter_mut()
            .map(|receiver| Box::pin(receiver.changed()));
        let (result, index, _) = select_all(changes).await;
        if result.is_err() {
            break;
        }
        if *availability[index].borrow_and_update() {
            return;
        }
    }
    std::future::pending().await
}
