//! Limits the number of rows in flight to one sink.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use crate::model::lock::lock;

/// The total time that sources wait for permits before they treat the sink as slow.
const MAX_WAIT: Duration = Duration::from_millis(100);

/// Wait budget regained per row. Sources thus always wait for a sink that handles 4000 rows per
/// second, since rereading and updating a skipped row would cost about as much.
const WAIT_REFILL: Duration = Duration::from_micros(250);

/// A semaphore shared by all sources that deliver to a sink. Cheap to clone.
#[derive(Clone)]
pub(crate) struct InFlightLimit {
    total: Arc<Semaphore>,
    /// Limits the backlog to three quarters of the permits, reserving the rest for fresh rows.
    backlog: Arc<Semaphore>,
    capacity: usize,
    /// Remaining wait time. After a timeout, sources do not wait until half the permits are free.
    wait_budget: Arc<Mutex<Duration>>,
}

/// A permit for one in-flight row, released on drop.
pub(crate) struct Permit {
    _total: OwnedSemaphorePermit,
    _backlog: Option<OwnedSemaphorePermit>,
}

impl InFlightLimit {
    pub(crate) fn new(rows: u32) -> Self {
        let capacity = rows as usize;
        Self {
            total: Arc::new(Semaphore::new(capacity)),
            backlog: Arc::new(Semaphore::new((capacity * 3 / 4).max(1))),
            capacity,
            wait_budget: Arc::new(Mutex::new(MAX_WAIT)),
        }
    }

    pub(crate) fn try_acquire(&self, is_fresh: bool) -> Option<Permit> {
        let backlog = if is_fresh {
            None
        } else {
            Some(self.backlog.clone().try_acquire_owned().ok()?)
        };
        Some(Permit {
            _total: self.total.clone().try_acquire_owned().ok()?,
            _backlog: backlog,
        })
    }

    /// Returns `true` if a permit becomes available within the wait budget. Cancel safe.
    pub(crate) async fn wait_briefly(&self, is_fresh: bool) -> bool {
        let mut budget = *lock(&self.wait_budget);
        if self.total.available_permits() * 2 >= self.capacity {
            budget = budget.max(WAIT_REFILL);
        }
        if budget.is_zero() {
            return false;
        }
        let start = Instant::now();
        let result = tokio::time::timeout(budget, self.ready(is_fresh)).await;
        let mut remaining = lock(&self.wait_budget);
        *remaining = match result {
            Ok(()) => MAX_WAIT.min(remaining.saturating_sub(start.elapsed()) + WAIT_REFILL),
            Err(_) => Duration::ZERO,
        };
        result.is_ok()
    }

    /// Waits until a permit is available, without keeping it. Cancel safe.
    pub(crate) async fn ready(&self, is_fresh: bool) {
        // Cannot fail, because the semaphores are never closed.
        if !is_fresh {
            let _ = self.backlog.acquire().await;
        }
        let _ = self.total.acquire().await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Simulates a saturated sink that frees one permit per `interval`. Returns the number of rows
    /// admitted and the elapsed time.
    async fn measure_wait(
        limit: &InFlightLimit,
        interval: Duration,
        rows: usize,
    ) -> (usize, Duration) {
        let mut permits: VecDeque<Permit> =
            std::iter::from_fn(|| limit.try_acquire(true)).collect();
        let start = Instant::now();
        for row in 0..rows {
            let release = async {
                tokio::time::sleep(interval).await;
                permits.pop_front();
            };
            if !tokio::join!(limit.wait_briefly(true), release).0 {
                return (row, start.elapsed());
            }
            permits.extend(limit.try_acquire(true));
        }
        (rows, start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn wait_budget_runs_out_only_for_slow_sink() {
        let limit = InFlightLimit::new(10);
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
