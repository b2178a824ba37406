//! How many rows may be on their way to one sink.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use crate::model::lock::locked;

/// Sources wait so long for a sink that has no place, in all and not for each row. After that the sink counts as slow.
const PATIENCE: Duration = Duration::from_millis(100);

/// Each row gives so much of [`PATIENCE`] back. So sources always wait for a sink that takes 4000 rows a second: to read and settle a row once
/// more, for that sink alone, would cost the servers as much.
const EARNED: Duration = Duration::from_micros(250);

/// Cheap to clone, and shared by all who deliver to the sink.
#[derive(Clone)]
pub(crate) struct Places {
    all: Arc<Semaphore>,
    /// Of those, the ones that a backlog may have: what is committed meanwhile finds a place all the same.
    backlog: Arc<Semaphore>,
    most: usize,
    /// How long sources still wait for the sink. Once they have waited in vain, they do not until half of its places are free.
    patience: Arc<Mutex<Duration>>,
}

/// For one row on its way. Free again when it is dropped.
pub(crate) struct Place {
    _all: OwnedSemaphorePermit,
    _backlog: Option<OwnedSemaphorePermit>,
}

impl Places {
    pub(crate) fn new(rows: u32) -> Self {
        let most = rows as usize;
        Self {
            all: Arc::new(Semaphore::new(most)),
            backlog: Arc::new(Semaphore::new((most * 3 / 4).max(1))),
            most,
            patience: Arc::new(Mutex::new(PATIENCE)),
        }
    }

    /// One for a row that is new, or of a backlog, if there is one.
    pub(crate) fn take(&self, is_new: bool) -> Option<Place> {
        let backlog = match is_new {
            true => None,
            false => Some(self.backlog.clone().try_acquire_owned().ok()?),
        };
        Some(Place {
            _all: self.all.clone().try_acquire_owned().ok()?,
            _backlog: backlog,
        })
    }

    /// Waits a moment until there is one, but not where that took too long lately; whether there is. Cancel safe.
    pub(crate) async fn wait(&self, is_new: bool) -> bool {
        let mut patience = *locked(&self.patience);
        if self.all.available_permits() * 2 >= self.most {
            patience = patience.max(EARNED);
        }
        if patience.is_zero() {
            return false;
        }
        let begun = Instant::now();
        let is_free = tokio::time::timeout(patience, self.free(is_new)).await;
        let mut left = locked(&self.patience);
        *left = match is_free {
            Ok(()) => PATIENCE.min(left.saturating_sub(begun.elapsed()) + EARNED),
            Err(_) => Duration::ZERO,
        };
        is_free.is_ok()
    }

    /// Waits until there is one, however long that takes. Cancel safe.
    pub(crate) async fn free(&self, is_new: bool) {
        // Neither is ever closed. What is acquired is given back at once.
        if !is_new {
            let _ = self.backlog.acquire().await;
        }
        let _ = self.all.acquire().await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// A sink has all places taken and frees one `every` so often. Returns how many of so many rows get a place, and how long that takes.
    async fn waited(places: &Places, every: Duration, rows: usize) -> (usize, Duration) {
        let mut taken: VecDeque<Place> = std::iter::from_fn(|| places.take(true)).collect();
        let begun = Instant::now();
        for row in 0..rows {
            let frees = async {
                tokio::time::sleep(every).await;
                taken.pop_front();
            };
            if !tokio::join!(places.wait(true), frees).0 {
                return (row, begun.elapsed());
            }
            taken.extend(places.take(true));
        }
        (rows, begun.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn others_wait_a_moment_in_all_for_a_slow_sink_and_always_for_a_fast_one() {
        let places = Places::new(10);
        let (rows, took) = waited(&places, Duration::from_millis(10), 1000).await;
        assert!(rows < 12 && took < PATIENCE * 3 / 2, "{rows} {took:?}");
        assert!(places.wait(true).await, "all of them are free again");
        let (rows, _) = waited(&places, Duration::ZERO, 1000).await;
        assert_eq!(rows, 1000);
    }
}
