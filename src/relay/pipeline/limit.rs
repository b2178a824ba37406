//! Limits the rows and bytes in flight to one sink.
//!
//! A row is admitted while the usage is below the limit, whatever its own size. The bytes can
//! therefore exceed the budget by one row, and no row is too large to be delivered.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::{Mutex as AsyncMutex, MutexGuard, Notify},
    time::Instant,
};

use crate::{settings::Settings, util::lock::lock};

/// The total time that sources wait for permits before they treat the sink as slow.
const MAX_WAIT: Duration = Duration::from_millis(100);

/// Wait budget regained per row. Sources thus always wait for a sink that handles 4000 rows per
/// second, since rereading and updating a skipped row would cost about as much.
const WAIT_REFILL: Duration = Duration::from_micros(250);

/// This many rows are admitted regardless of the byte budget, so that one huge row that is stuck
/// does not block the sink.
const MIN_ROWS: usize = 2;

/// The capacity that all sources share to deliver to a sink.
pub(crate) struct InFlightLimit {
    shared: Arc<Shared>,
    large_read: AsyncMutex<()>,
    lookup: AsyncMutex<()>,
}

struct Shared {
    state: Mutex<State>,
    released: Notify,
}

struct State {
    capacity: Usage,
    total: Usage,
    /// The polled rows among `total`. They get three quarters of the capacity, which reserves the
    /// rest for fresh rows.
    backlog: Usage,
    /// Remaining wait time. Once it runs out, sources do not wait until half the capacity is free.
    wait_budget: Duration,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    rows: usize,
    bytes: usize,
}

/// A permit for one in-flight row, released on drop.
pub(crate) struct Permit {
    shared: Arc<Shared>,
    is_fresh: bool,
    bytes: usize,
}

impl InFlightLimit {
    pub(crate) fn new(settings: &Settings) -> Self {
        let state = Mutex::new(State {
            capacity: Usage {
                rows: settings.max_in_flight as usize,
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
        }
    }

    /// Admits a row that is expected to use `bytes` of memory.
    pub(crate) fn try_acquire(&self, is_fresh: bool, bytes: usize) -> Option<Permit> {
        let mut state = lock(&self.shared.state);
        if !state.admits(is_fresh) {
            return None;
        }
        if !state.wait_budget.is_zero() || state.is_half_free() {
            state.wait_budget = MAX_WAIT.min(state.wait_budget + WAIT_REFILL);
        }
        state.update(is_fresh, |usage| {
            usage.rows += 1;
            usage.bytes += bytes;
        });
        Some(Permit {
            shared: self.shared.clone(),
            is_fresh,
            bytes,
        })
    }

    /// Returns `true` if a permit is available now or within the wait budget. Cancel safe.
    pub(crate) async fn wait_briefly(&self, is_fresh: bool) -> bool {
        let budget = match &*lock(&self.shared.state) {
            state if state.admits(is_fresh) => return true,
            state if state.wait_budget.is_zero() => return false,
            state => state.wait_budget,
        };
        let start = Instant::now();
        let result = tokio::time::timeout(budget, self.ready(is_fresh)).await;
        let mut state = lock(&self.shared.state);
        state.wait_budget = match result {
            Ok(()) => state.wait_budget.saturating_sub(start.elapsed()),
            Err(_) => Duration::ZERO,
        };
        result.is_ok()
    }

    /// Waits until a permit is available, without taking it. Cancel safe.
    pub(crate) async fn ready(&self, is_fresh: bool) {
        loop {
            // Create the future before checking, so that no notification is missed.
            let released = self.shared.released.notified();
            if lock(&self.shared.state).admits(is_fresh) {
                return;
            }
            released.await;
        }
    }

    /// Waits for the right to hold a large batch of rows that have no permits yet. The pumps of all
    /// outboxes take turns. Cancel safe.
    pub(crate) async fn lock_large_read(&self) -> MutexGuard<'_, ()> {
        self.large_read.lock().await
    }

    /// Like [`lock_large_read`](Self::lock_large_read), for the lookups of a key-ordered sink. They
    /// need their own turn, because a pump keeps its turn while it waits for them.
    pub(crate) async fn lock_lookup(&self) -> MutexGuard<'_, ()> {
        self.lookup.lock().await
    }
}

impl State {
    fn admits(&self, is_fresh: bool) -> bool {
        let (capacity, total, backlog) = (self.capacity, self.total, self.backlog);
        let (backlog_rows, backlog_bytes) =
            ((capacity.rows * 3 / 4).max(1), capacity.bytes / 4 * 3);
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

    fn update(&mut self, is_fresh: bool, update: impl Fn(&mut Usage)) {
        update(&mut self.total);
        if !is_fresh {
            update(&mut self.backlog);
        }
    }
}

impl Permit {
    /// Replaces the estimate with the row's actual memory use.
    pub(crate) fn resize(&mut self, bytes: usize) {
        let previous = std::mem::replace(&mut self.bytes, bytes);
        self.update(|usage| usage.bytes = usage.bytes - previous + bytes);
    }

    fn update(&self, update: impl Fn(&mut Usage)) {
        let mut state = lock(&self.shared.state);
        // A limit that admits polled rows also admits fresh ones, so nothing is waiting for it.
        let was_full = !state.admits(false);
        state.update(self.is_fresh, update);
        drop(state);
        if was_full {
            self.shared.released.notify_waiters();
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.update(|usage| {
            usage.rows -= 1;
            usage.bytes -= self.bytes;
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures::FutureExt;

    use super::*;

    fn limit(max_in_flight: u32, max_in_flight_bytes: u64) -> InFlightLimit {
        InFlightLimit::new(&Settings {
            max_in_flight,
            max_in_flight_bytes,
            ..Settings::default()
        })
    }

    fn fill(limit: &InFlightLimit, is_fresh: bool, bytes: usize) -> Vec<Permit> {
        std::iter::from_fn(|| limit.try_acquire(is_fresh, bytes)).collect()
    }

    #[test]
    fn backlog_leaves_a_quarter_to_fresh_rows() {
        // The bytes per row, and the polled and fresh rows that are admitted.
        for (bytes, polled, fresh) in [(1, 75, 25), (50, 15, 5), (200, 4, 2), (5000, 2, 1)] {
            let limit = limit(100, 1000);
            let permits = [false, true].map(|is_fresh| fill(&limit, is_fresh, bytes));
            assert_eq!(permits.map(|it| it.len()), [polled, fresh], "{bytes}");
        }
    }

    #[test]
    fn resize_and_drop_wake_waiters() {
        let limit = limit(100, 1000);
        let mut permits = fill(&limit, false, 250);
        let mut ready = Box::pin(limit.ready(false));
        assert!((&mut ready).now_or_never().is_none());
        permits[0].resize(10);
        assert!(ready.now_or_never().is_some());
        permits[0].resize(900);
        let mut ready = Box::pin(limit.ready(false));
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
        let mut permits: VecDeque<Permit> =
            std::iter::from_fn(|| limit.try_acquire(true, 1)).collect();
        let start = Instant::now();
        for row in 0..rows {
            let release = async {
                tokio::time::sleep(interval).await;
                permits.pop_front();
            };
            if !tokio::join!(limit.wait_briefly(true), release).0 {
                return (row, start.elapsed());
            }
            permits.extend(limit.try_acquire(true, 1));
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
        assert!(limit.wait_briefly(true).await, "all permits are free again");
        let (rows, _) = measure_wait(&limit, Duration::ZERO, 1000).await;
        assert_eq!(rows, 1000);
    }
}
