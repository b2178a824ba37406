//! Lets the pumps leave recent rows to the change listener.

use std::{sync::Mutex, time::Duration};

use bson::Timestamp;
use toa_outbox_core::{model::row::Date, util::lock::lock};
use tokio::time::Instant;

/// The listener counts as caught up while its lag is below this.
pub(crate) const LAG_THRESHOLD: Duration = Duration::from_secs(1);

/// The listener's position, which lets pumps skip rows that the stream will yield soon.
#[derive(Default)]
pub(crate) struct StreamProgress(Mutex<ProgressState>);

#[derive(Default)]
struct ProgressState {
    /// The last event's cluster time and when it arrived. `None` if caught up or not listening.
    last_commit: Option<(Timestamp, Instant)>,
    /// When the stream was last empty, unless it has yielded an event or ended since.
    caught_up_at: Option<Instant>,
    /// The outbox that uses most of the listener's time, and its lead, up to [`LAG_THRESHOLD`].
    busiest: (String, Duration),
    /// Whether a pump has deferred rows to the listener since it last caught up.
    has_deferred: bool,
}

impl StreamProgress {
    pub(crate) fn set_position(&self, commit_time: Option<Timestamp>) {
        let mut progress = lock(&self.0);
        progress.last_commit = commit_time.map(|commit_time| (commit_time, Instant::now()));
        progress.caught_up_at = None;
    }

    /// Returns `true` if the pumps should run, to find deferred rows that were not dispatched.
    pub(crate) fn mark_caught_up(&self) -> bool {
        let mut progress = lock(&self.0);
        progress.last_commit = None;
        progress.caught_up_at = Some(Instant::now());
        std::mem::take(&mut progress.has_deferred)
    }

    /// Returns `true` if the stream is open, and neither lags nor hangs. `now` is the server's time
    /// in Unix milliseconds.
    pub(crate) fn is_current(&self, now: i64) -> bool {
        let progress = lock(&self.0);
        let lag = match progress.last_commit {
            Some((commit_time, _)) => {
                Some(Date(now).duration_since(Date(i64::from(commit_time.time) * 1000)))
            }
            None => progress.caught_up_at.map(|at| at.elapsed()),
        };
        // A cluster time is rounded down to the second.
        lag.is_some_and(|lag| lag < 2 * LAG_THRESHOLD)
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
    async fn stream_is_current_until_it_lags_hangs_or_ends() {
        let progress = StreamProgress::default();
        assert!(!progress.is_current(0), "not opened");

        progress.mark_caught_up();
        assert!(progress.is_current(0));
        tokio::time::advance(2 * LAG_THRESHOLD).await;
        assert!(!progress.is_current(0), "hangs");

        progress.set_position(Some(Timestamp {
            time: 100,
            increment: 7,
        }));
        assert!(progress.is_current(101_500));
        assert!(!progress.is_current(102_000), "lags");

        progress.mark_caught_up();
        progress.set_position(None);
        assert!(!progress.is_current(0), "ended");
    }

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
