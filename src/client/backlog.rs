//! Enforces [`Settings::backlog_limit`](crate::Settings::backlog_limit) on writes.
//!
//! The backlog is estimated as the last count from the database plus what this process has written
//! since. Writes trigger the counts, so an idle outbox runs no queries.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use toa_outbox_core::{
    error::{Error, Result},
    model::{backlog_limit::BacklogLimit, sink::IssueScope},
    operations::{Operation, Operations},
    settings::Settings,
    store::StoreRef,
    telemetry::command::CliCommand,
    util::{clock::format_duration, lock::lock},
};
use tokio::time::timeout;

/// Minimum time between counts while the estimate is below the limit.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum time between counts at the limit, where a stale estimate rejects writes needlessly.
const COUNT_INTERVAL_WHEN_FULL: Duration = Duration::from_millis(100);

/// The time between counts is also at least this multiple of the last count's duration.
const SLOW_COUNT_FACTOR: u32 = 10;

/// How the backlog limit applies to a write.
#[derive(Clone, Copy)]
pub(super) enum LimitMode {
    Enforce,
    /// The row counts towards the limit, but is never refused by it.
    CountOnly,
}

/// Rejects writes while the estimated backlog is at its limit.
pub(super) struct BacklogLimiter {
    limit: BacklogLimit,
    count_timeout: Duration,
    store: StoreRef,
    estimate: Mutex<BacklogEstimate>,
    /// Held while counting, so that concurrent writers share one query.
    count_lock: tokio::sync::Mutex<()>,
    operation: Operation,
}

impl BacklogLimiter {
    /// Returns `None` if `settings` has no limit.
    pub(super) fn new(
        settings: &Settings,
        store: StoreRef,
        operations: &Operations,
    ) -> Option<Self> {
        let limit = settings.backlog_limit?;
        let name = format!("checking the backlog limit of {}", store.name());
        Some(Self {
            limit,
            count_timeout: settings.backlog_count_timeout,
            store,
            estimate: Mutex::new(BacklogEstimate::new(limit.value())),
            count_lock: tokio::sync::Mutex::default(),
            operation: operations.add_for_all(name, IssueScope::Auxiliary),
        })
    }

    /// Adds a row of `size` bytes to the estimate, recounting first if it is stale. Cancel safe.
    pub(super) async fn admit(&self, size: usize) -> Result<()> {
        let weight = self.limit.weight(size);
        let is_stale = || lock(&self.estimate).is_stale(weight, Instant::now());
        if is_stale() {
            // A row that fits the old estimate need not wait for another writer's count.
            let fits = lock(&self.estimate).fits(weight);
            let guard = if fits {
                self.count_lock.try_lock().ok()
            } else {
                Some(self.count_lock.lock().await)
            };
            if guard.is_some() && is_stale() {
                self.recount().await;
            }
        }

        let mut estimate = lock(&self.estimate);
        if !estimate.fits(weight) {
            return Err(Error::backlog_full(self.limit.describe()));
        }
        estimate.written += weight;
        Ok(())
    }

    /// Adds a row of `size` bytes to the estimate without checking the limit.
    pub(super) fn record(&self, size: usize) {
        lock(&self.estimate).written += self.limit.weight(size);
    }

    async fn recount(&self) {
        let started = Instant::now();
        let written_before = lock(&self.estimate).written;
        let count = self.store.size(self.limit);
        let backlog = timeout(self.count_timeout, count)
            .await
            .unwrap_or_else(|_| {
                let cause = format!("timed out after {}", format_duration(self.count_timeout));
                Err(Error::store(
                    "counting the backlog",
                    self.store.qualified_name(),
                    cause,
                ))
            });

        lock(&self.estimate).last_count = Some(Count {
            backlog: backlog.as_ref().ok().copied(),
            written_before,
            finished: Instant::now(),
            duration: started.elapsed(),
        });

        let Err(error) = backlog else {
            return self.operation.set_error(None);
        };
        let advice = format!(
            "; the backlog limit is not enforced; run `{}` if indexes are missing",
            CliCommand::init(self.store.outbox())
        );
        self.operation.fail(&error, &advice);
    }
}

/// The estimated backlog, in the unit of the limit (rows or bytes).
struct BacklogEstimate {
    limit: u64,
    /// Total written by this process, including rolled-back rows.
    written: u64,
    last_count: Option<Count>,
}

struct Count {
    /// `None` if the query failed.
    backlog: Option<u64>,
    /// The value of [`BacklogEstimate::written`] when the query started.
    written_before: u64,
    finished: Instant,
    duration: Duration,
}

impl BacklogEstimate {
    fn new(limit: u64) -> Self {
        Self {
            limit,
            written: 0,
            last_count: None,
        }
    }

    /// Nothing fits before the first count, and everything fits after a failed one.
    fn fits(&self, weight: u64) -> bool {
        self.last_count.as_ref().is_some_and(|count| {
            let added = self.written - count.written_before + weight;
            count
                .backlog
                .is_none_or(|backlog| backlog.saturating_add(added) <= self.limit)
        })
    }

    fn is_stale(&self, weight: u64, now: Instant) -> bool {
        let interval = if self.fits(weight) {
            COUNT_INTERVAL
        } else {
            COUNT_INTERVAL_WHEN_FULL
        };
        self.last_count.as_ref().is_none_or(|count| {
            now >= count.finished + interval.max(count.duration * SLOW_COUNT_FACTOR)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An estimate with a limit of 10, counted after this process had written 100.
    fn estimate_with(
        backlog: Option<u64>,
        finished: Instant,
        duration: Duration,
    ) -> BacklogEstimate {
        let count = Count {
            backlog,
            written_before: 100,
            finished,
            duration,
        };
        BacklogEstimate {
            limit: 10,
            written: 100,
            last_count: Some(count),
        }
    }

    #[test]
    fn first_write_waits_for_a_count() {
        let estimate = BacklogEstimate::new(10);
        assert!(!estimate.fits(1) && estimate.is_stale(1, Instant::now()));
    }

    #[test]
    fn own_writes_are_added_to_the_count() {
        let mut estimate = estimate_with(Some(8), Instant::now(), Duration::ZERO);
        assert!(estimate.fits(2) && !estimate.fits(3));
        estimate.written += 1;
        assert!(estimate.fits(1) && !estimate.fits(2));
    }

    #[test]
    fn recounts_sooner_at_the_limit() {
        let now = Instant::now();
        let estimate = estimate_with(Some(9), now, Duration::ZERO);
        assert!(!estimate.is_stale(2, now));
        assert!(estimate.is_stale(2, now + COUNT_INTERVAL_WHEN_FULL));
        assert!(!estimate.is_stale(1, now + COUNT_INTERVAL_WHEN_FULL));
        assert!(estimate.is_stale(1, now + COUNT_INTERVAL));
    }

    #[test]
    fn slow_counts_run_less_often() {
        let now = Instant::now();
        let second = Duration::from_secs(1);
        let estimate = estimate_with(Some(10), now, second);
        assert!(!estimate.is_stale(1, now + second * 9));
        assert!(estimate.is_stale(1, now + second * 10));
    }

    #[test]
    fn failed_count_rejects_nothing_and_is_retried() {
        let now = Instant::now();
        let estimate = estimate_with(None, now, Duration::ZERO);
        assert!(estimate.fits(11) && !estimate.is_stale(1, now));
        assert!(estimate.is_stale(1, now + COUNT_INTERVAL));
    }
}
