//! Lets the pumps leave recent rows to the change listener.

use std::{sync::Mutex, time::Duration};

use bson::Timestamp;
use tokio::time::Instant;

use crate::util::lock::lock;

/// The listener counts as caught up while its lag is below this.
pub(crate) const LAG_THRESHOLD: Duration = Duration::from_secs(1);

/// The listener's position, which lets pumps skip rows that the stream will yield soon.
#[derive(Default)]
pub(crate) struct StreamProgress(Mutex<ProgressState>);

#[derive(Default)]
struct ProgressState {
    /// The last event's cluster time and when it arrived. `None` if caught up or not listening.
    last_commit: Option<(Timestamp, Instant)>,
    /// The outbox that uses most of the listener's time, and its lead, up to [`LAG_THRESHOLD`].
    busiest: (String, Duration),
    /// Whether a pump has deferred rows to the listener since it last caught up.
    has_deferred: bool,
}

impl StreamProgress {
    pub(crate) fn set_position(&self, commit_time: Option<Timestamp>) {
        lock(&self.0).last_commit = commit_time.map(|commit_time| (commit_time, Instant::now()));
    }

    /// Returns `true` if the pumps should run, to find deferred rows that were not dispatched.
    pub(crate) fn mark_caught_up(&self) -> bool {
        self.set_position(None);
        std::mem::take(&mut lock(&self.0).has_deferred)
    }

    pub(crate) fn record_time(&self, outbox: &str, elapsed: Duration) {
        let (busiest, lead) = &mut lock(&self.0).busiest;
        if busiest == outbox {
            *lead = LAG_THRESHOLD.min(*lead + elapsed);
        } else if let Some(remaining) = lead.checked_sub(elapsed) {
            *lead = remaining;
        } else {
            *busiest = outbox.to_owned();
            *lead = LAG_THRESHOLD.min(elapsed - *lead);
        }
    }

    /// Returns the time up to which a pump should poll, in Unix milliseconds. `None` is no limit.
    ///
    /// A lagging listener will yield the later rows, so polling would read them twice. Once it lags
    /// by a full interval, the cutoff applies only to the busiest outbox, and only while the stream
    /// advances. A stalled or busy listener therefore cannot delay other outboxes.
    pub(crate) fn poll_cutoff(&self, outbox: &str, now: i64, interval: Duration) -> Option<i64> {
        let mut progress = lock(&self.0);
        let (commit_time, updated_at) = progress.last_commit?;

        // Round up: only a poll can find rows that the listener passed but could not dispatch.
        let cutoff = (i64::from(commit_time.time) + 1) * 1000;
        let lag = Duration::from_millis(u64::try_from(now - cutoff).ok()?);

        let is_advancing = updated_at.elapsed() < LAG_THRESHOLD;
        let is_busiest = progress.busiest.0 == outbox;
        let will_deliver = lag < interval || (is_advancing && is_busiest);
        if lag < LAG_THRESHOLD || !will_deliver {
            return None;
        }

        progress.has_deferred = true;
        Some(cutoff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pump_defers_recent_rows_to_lagging_listener() {
        let progress = StreamProgress::default();
        let interval = Duration::from_secs(5);
        let cutoff = |now| progress.poll_cutoff("pots", now, interval);
        let commit_time = Some(Timestamp {
            time: 100,
            increment: 7,
        });

        assert_eq!(cutoff(103_000), None, "no listener");
        progress.set_position(commit_time);
        assert_eq!(cutoff(100_500), None, "no lag");
        assert_eq!(cutoff(101_900), None, "lag below threshold");
        assert_eq!(cutoff(103_000), Some(101_000));

        for _ in 0..10 {
            progress.record_time("pots", Duration::from_millis(20));
            progress.record_time("cups", Duration::from_millis(10));
        }
        assert_eq!(cutoff(109_000), Some(101_000), "this outbox is busiest");

        progress.record_time("cups", Duration::from_secs(1));
        assert_eq!(cutoff(103_000), Some(101_000));
        assert_eq!(cutoff(109_000), None, "another outbox is busiest");

        progress.record_time("pots", 2 * LAG_THRESHOLD);
        assert_eq!(cutoff(109_000), Some(101_000));
        tokio::time::advance(LAG_THRESHOLD).await;
        assert_eq!(cutoff(109_000), None, "listener stalled");

        assert!(progress.mark_caught_up(), "rows were deferred");
        assert_eq!(cutoff(103_000), None, "listener caught up");
        assert!(!progress.mark_caught_up());
    }
}
