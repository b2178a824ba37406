//! Per-minute throughput and latency for the last hour.
//!
//! The figures are computed from stored rows, so they cover all instances and survive restarts.
//! Each completed minute is sampled once, from its first rows, and cached.

use std::{collections::BTreeMap, sync::Mutex};

use serde::Serialize;

use super::{Date, OutboxHandle};
use crate::{
    error::Result,
    model::{lock::lock, row::now_millis},
    store::inspect::PublishHistory,
};

pub(crate) const WINDOW_MINUTES: i64 = 60;

const MINUTE_MS: i64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MinuteStats {
    pub(crate) at: Date,
    /// Rows published in this minute, extrapolated if there are more than the sample holds.
    pub(crate) rows: u64,
    /// Median time from the timestamp in a row's id until every sink had received the row.
    pub(crate) delay_millis: Option<i64>,
}

#[derive(Default)]
pub(crate) struct History {
    minutes: Mutex<BTreeMap<i64, MinuteStats>>,
    refresh_lock: tokio::sync::Mutex<()>,
}

impl History {
    /// Returns the cached minutes, oldest first. The current minute is excluded.
    pub(crate) fn snapshot(&self) -> Vec<MinuteStats> {
        let start = window_start(now_millis());
        let minutes = lock(&self.minutes);
        minutes.range(start..).map(|(_, minute)| *minute).collect()
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.snapshot().len() as i64 == WINDOW_MINUTES
    }

    /// Loads the missing minutes, newest first. Returns immediately if a refresh is in progress.
    pub(crate) async fn refresh(&self, collections: &[OutboxHandle]) -> Result<()> {
        let Ok(_guard) = self.refresh_lock.try_lock() else {
            return Ok(());
        };
        let start = window_start(now_millis());
        lock(&self.minutes).retain(|at, _| *at >= start);
        for index in (0..WINDOW_MINUTES).rev() {
            let at = start + index * MINUTE_MS;
            if lock(&self.minutes).contains_key(&at) {
                continue;
            }
            let (mut rows, mut delays) = (0, Vec::new());
            for outbox in collections {
                let sample = outbox.store.published_between(at, at + MINUTE_MS).await?;
                rows += estimate_rows(&sample, MINUTE_MS);
                delays.extend(sample.rows.iter().filter_map(|(_, delay)| *delay));
            }
            let minute = MinuteStats {
                at: Date(at),
                rows,
                delay_millis: median(delays),
            };
            lock(&self.minutes).insert(at, minute);
        }
        Ok(())
    }
}

fn window_start(now: i64) -> i64 {
    now - now.rem_euclid(MINUTE_MS) - WINDOW_MINUTES * MINUTE_MS
}

/// Extrapolates the number of rows published in a window from a sample of its first rows.
fn estimate_rows(sample: &PublishHistory, window_ms: i64) -> u64 {
    let rows = sample.rows.len() as u64;
    let (Some((first, _)), Some((last, _)), true) =
        (sample.rows.first(), sample.rows.last(), sample.has_more)
    else {
        return rows;
    };
    let elapsed = u64::try_from(last - first).unwrap_or(0).max(1);
    // Assume that the sampled rate held for the whole window.
    rows * (window_ms.unsigned_abs() / elapsed).max(1)
}

fn median(mut delays: Vec<i64>) -> Option<i64> {
    delays.sort_unstable();
    delays.get(delays.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_excludes_current_minute() {
        assert_eq!(window_start(100 * MINUTE_MS + 5), 40 * MINUTE_MS);
        assert_eq!(median(vec![5, 1, 9]), Some(5));
        assert_eq!(median(Vec::new()), None);
    }

    #[test]
    fn row_count_is_extrapolated_from_sample() {
        let sample = |at: &[i64], truncated| PublishHistory {
            rows: at.iter().map(|&at| (at, None)).collect(),
            has_more: truncated,
        };
        assert_eq!(estimate_rows(&sample(&[], false), MINUTE_MS), 0);
        assert_eq!(estimate_rows(&sample(&[5, 900], false), MINUTE_MS), 2);
        assert_eq!(estimate_rows(&sample(&[0, 100, 6000], true), MINUTE_MS), 30);
    }
}
