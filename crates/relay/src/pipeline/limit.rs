//! Limits the rows and bytes in flight to one sink.
//!
//! A row is admitted while the usage is below the limit, whatever its own size. The bytes can
//! therefore exceed the budget by one row, and no row is too large to be delivered.

use std::{
    ops::RangeInclusive,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use toa_outbox_core::{settings::Settings, sink::Limits, util::lock::lock};
use tokio::{
    sync::{Mutex as AsyncMutex, MutexGuard as AsyncMutexGuard, Notify},
    time::Instant,
};

/// The range of the default row limit.
const DEFAULT_ROWS: RangeInclusive<usize> = 1000..=4000;

/// The total time that sources wait for permits before they treat the sink as slow.
const MAX_WAIT: Duration = Duration::from_millis(100);

/// Wait budget regained per row. Sources thus always wait for a sink that handles 4000 rows per
/// second, since rereading and updating a skipped row would cost about as much.
pub(super) const WAIT_REFILL: Duration = Duration::from_micros(250);

/// This many rows are admitted regardless of the byte budget, so that one huge row that is stuck
/// does not block the sink.
const MIN_ROWS: usize = 2;

/// The most rows that a tenant may have in flight on [light](PermitKind::Light) permits.
pub(crate) const MAX_LIGHT_ROWS: usize = 32;

/// The part of a sink's capacity that a row may use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PermitKind {
    /// For a row that was just committed, which may use all of it.
    Fresh,
    /// For a row that was read from the outbox. A backlog may not use the capacity that is reserved
    /// for fresh rows, so that it does not delay them.
    Backlog,
    /// For the rows of a tenant that has few. They count as fresh, and do not queue behind the
    /// backlog of another tenant.
    Light,
}

/// The capacity that all sources share to deliver to a sink.
pub(crate) struct InFlightLimit {
    shared: Arc<Shared>,
    large_read: AsyncMutex<()>,
    lookup: AsyncMutex<()>,
    pub(crate) tenant_queues: TenantQueues,
}

/// Counts the tenants that have a backlog queued for a sink with key order.
#[derive(Clone, Default)]
pub(crate) struct TenantQueues(Arc<()>);

impl TenantQueues {
    /// Returns the number of clones of the sink's value.
    pub(crate) fn count(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

struct Shared {
    state: Mutex<State>,
    released: Notify,
}

struct State {
    capacity: Usage,
    total: Usage,
    /// The polled rows among `total`. They get three quarters of the capacity, which reserves the
    /// remainder for fresh rows.
    backlog: Usage,
    /// Remaining wait time. Once it runs out, sources do not wait until half the capacity is free.
    wait_budget: Duration,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
}

/// The locked limit, which admits the rows of one permit.
pub(crate) struct Admission<'a> {
    shared: &'a Arc<Shared>,
    state: MutexGuard<'a, State>,
    kind: PermitKind,
    usage: Usage,
}

/// A permit for some in-flight rows, released on drop.
pub(crate) struct Permit {
    shared: Arc<Shared>,
    kind: PermitKind,
    usage: Usage,
}

/// Returns the most rows in flight to a sink. By default, they can fill all of its batches.
pub(super) fn max_rows(settings: &Settings, limits: &Limits) -> usize {
    let batches = limits.batch_size.saturating_mul(limits.concurrency);
    let default = batches.clamp(*DEFAULT_ROWS.start(), *DEFAULT_ROWS.end());
    settings.max_in_flight.map_or(default, |rows| rows as usize)
}

impl InFlightLimit {
    pub(crate) fn new(settings: &Settings, limits: &Limits) -> Self {
        let state = Mutex::new(State {
            capacity: Usage {
                rows: max_rows(settings, limits),
                bytes: usize::try_from(settings.max_in_flight_bytes).unwrap_or(usize::MAX),
            },
            total: Usage::default(),
            backlog: Usage::default(),
            wait_budget: MAX_WAIT,
        });

        let released = Notify::new();
        Self {
            shared: Arc::new(Shared { state, released }),
            large_read: AsyncMutex::default(),
            lookup: AsyncMutex::default(),
            tenant_queues: TenantQueues::default(),
        }
    }

    /// Returns the part of the capacity that [backlog](PermitKind::Backlog) permits may use.
    pub(crate) fn backlog_capacity(&self) -> Usage {
        lock(&self.shared.state).backlog_capacity()
    }

    /// Locks the limit. No permit of the sink may be resized or dropped meanwhile.
    pub(crate) fn lock(&self, kind: PermitKind) -> Admission<'_> {
        Admission {
            shared: &self.shared,
            state: lock(&self.shared.state),
            kind,
            usage: Usage::default(),
        }
    }

    /// Returns `true` if a permit is available now or within the wait budget. Cancel safe.
    pub(crate) async fn wait_briefly(&self, kind: PermitKind) -> bool {
        let budget = {
            let state = lock(&self.shared.state);
            if state.admits(kind) {
                return true;
            }
            state.wait_budget
        };
        if budget.is_zero() {
            return false;
        }

        let start = Instant::now();
        let result = tokio::time::timeout(budget, self.ready(kind)).await;

        let mut state = lock(&self.shared.state);
        state.wait_budget = match result {
            Ok(()) => state.wait_budget.saturating_sub(start.elapsed()),
            Err(_) => Duration::ZERO,
        };
        result.is_ok()
    }

    /// Waits until a permit is available, without taking it. Cancel safe.
    pub(crate) async fn ready(&self, kind: PermitKind) {
        loop {
            // Create the future before checking, so that no notification is missed.
            let released = self.shared.released.notified();
            if lock(&self.shared.state).admits(kind) {
                return;
            }
            released.await;
        }
    }

    /// Waits for the right to hold a large batch of rows that have no permits yet. The pumps of all
    /// outboxes take turns. Cancel safe.
    pub(crate) async fn lock_large_read(&self) -> AsyncMutexGuard<'_, ()> {
        self.large_read.lock().await
    }

    /// Like [`lock_large_read`](Self::lock_large_read), for the lookups of a key-ordered sink. They
    /// need their own turn, because a pump keeps its turn while it waits for them.
    pub(crate) async fn lock_lookup(&self) -> AsyncMutexGuard<'_, ()> {
        self.lookup.lock().await
    }
}

impl State {
    fn backlog_capacity(&self) -> Usage {
        Usage {
            rows: (self.capacity.rows * 3 / 4).max(1),
            bytes: self.capacity.bytes / 4 * 3,
        }
    }

    fn admits(&self, kind: PermitKind) -> bool {
        let Self {
            capacity,
            total,
            backlog,
            ..
        } = self;

        let Usage {
            rows: backlog_rows,
            bytes: backlog_bytes,
        } = self.backlog_capacity();
        let is_fresh = kind != PermitKind::Backlog;
        let has_bytes = if is_fresh {
            // The backlog's excess must not use up the reserve.
            total.bytes - backlog.bytes.saturating_sub(backlog_bytes) < capacity.bytes
        } else {
            total.bytes < capacity.bytes && backlog.bytes < backlog_bytes
        };

        let has_rows = total.rows < capacity.rows && (is_fresh || backlog.rows < backlog_rows);
        has_rows && (has_bytes || total.rows < MIN_ROWS)
    }

    fn is_half_free(&self) -> bool {
        self.total.rows <= self.capacity.rows / 2 && self.total.bytes <= self.capacity.bytes / 2
    }

    /// Replaces the usage `from` with `to`.
    fn replace(&mut self, kind: PermitKind, from: Usage, to: Usage) {
        self.total.replace(from, to);
        if kind == PermitKind::Backlog {
            self.backlog.replace(from, to);
        }
    }
}

impl Usage {
    fn replace(&mut self, from: Self, to: Self) {
        self.rows = self.rows - from.rows + to.rows;
        self.bytes = self.bytes - from.bytes + to.bytes;
    }

    pub(crate) fn remove(&mut self, row_bytes: usize) {
        self.rows -= 1;
        self.bytes -= row_bytes;
    }
}

impl Admission<'_> {
    pub(crate) fn has_room(&self) -> bool {
        self.state.admits(self.kind)
    }

    /// Returns `true` if sources skip the sink rather than [wait](InFlightLimit::wait_briefly).
    pub(crate) fn is_slow(&self) -> bool {
        self.state.wait_budget.is_zero()
    }

    /// Admits a row that is expected to use `bytes` of memory.
    pub(super) fn admit(&mut self, bytes: usize) {
        if !self.is_slow() || self.state.is_half_free() {
            self.state.wait_budget = MAX_WAIT.min(self.state.wait_budget + WAIT_REFILL);
        }

        let before = self.usage;
        self.usage.rows += 1;
        self.usage.bytes += bytes;
        self.state.replace(self.kind, before, self.usage);
    }

    /// Returns the permit for the admitted rows, which nothing else releases.
    pub(super) fn into_permit(self) -> Permit {
        Permit {
            shared: self.shared.clone(),
            kind: self.kind,
            usage: self.usage,
        }
    }
}

impl Permit {
    pub(super) fn kind(&self) -> PermitKind {
        self.kind
    }

    pub(crate) fn usage(&self) -> Usage {
        self.usage
    }

    pub(crate) fn resize(&mut self, usage: Usage) {
        let mut state = lock(&self.shared.state);
        // A limit that admits polled rows also admits fresh ones, so nothing is waiting for it.
        let was_full = !state.admits(PermitKind::Backlog);
        state.replace(self.kind, self.usage, usage);
        self.usage = usage;
        drop(state);

        if was_full {
            self.shared.released.notify_waiters();
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.resize(Usage::default());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures::FutureExt;

    use super::*;

    fn limit(max_in_flight: u32, max_in_flight_bytes: u64) -> InFlightLimit {
        let mut settings = Settings::default();
        settings.max_in_flight = Some(max_in_flight);
        settings.max_in_flight_bytes = max_in_flight_bytes;
        InFlightLimit::new(&settings, &Limits::default())
    }

    /// Admits rows until the limit is full, with a permit for each.
    fn fill(limit: &InFlightLimit, kind: PermitKind, bytes: usize) -> Vec<Permit> {
        let permits = std::iter::from_fn(|| {
            let mut admission = Some(limit.lock(kind)).filter(Admission::has_room)?;
            admission.admit(bytes);
            Some(admission.into_permit())
        });
        permits.collect()
    }

    #[test]
    fn backlog_leaves_a_quarter_to_fresh_rows() {
        // The bytes per row, and the polled and fresh rows that are admitted.
        for (bytes, polled, fresh) in [(1, 75, 25), (50, 15, 5), (200, 4, 2), (5000, 2, 1)] {
            let limit = limit(100, 1000);
            let permits =
                [PermitKind::Backlog, PermitKind::Fresh].map(|kind| fill(&limit, kind, bytes));
            assert_eq!(permits.map(|it| it.len()), [polled, fresh], "{bytes}");
        }
    }

    #[test]
    fn resize_and_drop_wake_waiters() {
        let limit = limit(100, 1000);
        let mut permits = fill(&limit, PermitKind::Backlog, 250);
        let mut ready = Box::pin(limit.ready(PermitKind::Backlog));
        assert!((&mut ready).now_or_never().is_none());

        permits[0].resize(Usage { rows: 1, bytes: 10 });
        assert!(ready.now_or_never().is_some());

        permits[0].resize(Usage {
            rows: 1,
            bytes: 900,
        });
        let mut ready = Box::pin(limit.ready(PermitKind::Backlog));
        assert!((&mut ready).now_or_never().is_none());

        permits.remove(0);
        assert!(ready.now_or_never().is_some());
    }

    /// Simulates a saturated sink that frees one permit per `interval`. Returns the number of rows
    /// admitted and the elapsed time.
    async fn measure_wait(
        limit: &InFlightLimit,
        interval: Duration,
        rows: usize,
    ) -> (usize, Duration) {
        let mut permits: VecDeque<Permit> = fill(limit, PermitKind::Fresh, 1).into();
        let start = Instant::now();

        for row in 0..rows {
            let release = async {
                tokio::time::sleep(interval).await;
                permits.pop_front();
            };
            if !tokio::join!(limit.wait_briefly(PermitKind::Fresh), release).0 {
                return (row, start.elapsed());
            }
            permits.extend(fill(limit, PermitKind::Fresh, 1));
        }
        (rows, start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn wait_budget_runs_out_only_for_slow_sink() {
        let limit = limit(10, 1000);
        let (rows, elapsed) = measure_wait(&limit, Duration::from_millis(10), 1000).await;
        assert!(
            rows < 12 && elapsed < MAX_WAIT * 3 / 2,
            "{rows} {elapsed:?}"
        );

        assert!(
            limit.wait_briefly(PermitKind::Fresh).await,
            "all permits are free again"
        );
        let (rows, _) = measure_wait(&limit, Duration::ZERO, 1000).await;
        assert_eq!(rows, 1000);
    }
}
