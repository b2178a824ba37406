//! How many rows may be on their way to one sink.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use crate::model::lock::lock;

/// Sources wait so long for a sink that has no place, in all and not for each row. After that the sink counts as slow.
const MAX_WAIT: Duration = Duration::from_millis(100);

/// Each row gives so much of [`PATIENCE`] back. So sources always wait for a sink that takes 4000 rows a second: to read and settle a row once
/// more, for that sink alone, would cost the servers as much.
const WAIT_REFILL: Duration = Duration::from_micros(250);

/// Cheap to clone, and shared by all who deliver to the sink.
#[derive(Clone)]
pub(crate) struct InFlightLimit {
    total: Arc<Semaphore>,
    /// Of those, the ones that a backlog may have: what is committed meanwhile finds a place all the same.
    backlog: Arc<Semaphore>,
    capacity: usize,
    /// How long sources still wait for the sink. Once they have waited in vain, they do not until half of its places are free.
    wait_budget: Arc<Mutex<Duration>>,
}

/// For one row on its way. Free again when it is dropped.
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

    /// One for a row that is new, or of a backlog, if there is one.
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

    /// Waits a moment until there is one, but not where that took too long lately; whether there is. Cancel safe.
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

    /// Waits until there is one, however long that takes. Cancel safe.
    pub(crate) async fn ready(&self, is_fresh: bool) {
        // Neither is ever closed. What is acquired is given back at once.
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

    /// A sink has all places taken and frees one `every` so often. Returns how many of so many rows get a place, and how long that takes.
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
        assert!(limit.wait_briefly(true).await, "all of them are free again");
        let (rows, _) = measure_wait(&limit, Duration::ZERO, 1000).await;
        assert_eq!(rows, 1000);
    }
}
