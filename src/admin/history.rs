//! How many rows were done in each minute of the last hour, and how long they took.
//!
//! The rows themselves say it, so it is true for all replicas together and right after a start. Of each minute the first rows are looked
//! at, and a minute that is over is looked at once.

use std::{collections::BTreeMap, sync::Mutex};

use serde::Serialize;

use super::{Date, OutboxHandle};
use crate::{
    error::Result,
    model::{lock::lock, row::now_millis},
    store::inspect::PublishHistory,
};

/// How many minutes it goes back.
pub(crate) const WINDOW_MINUTES: i64 = 60;

const MINUTE_MS: i64 = 60_000;

/// A minute, and the rows that were done in it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MinuteStats {
    pub(crate) at: Date,
    /// Beyond some hundred it is estimated by how fast the first of them followed each other.
    pub(crate) rows: u64,
    /// From the time in a row's id until every sink had it, for the one in the middle.
    pub(crate) delay_millis: Option<i64>,
}

#[derive(Default)]
pub(crate) struct History {
    minutes: Mutex<BTreeMap<i64, MinuteStats>>,
    /// Whoever has it looks.
    refresh_lock: tokio::sync::Mutex<()>,
}

impl History {
    /// What is known by now, the earliest minute first. The present one is not over and not among them.
    pub(crate) fn snapshot(&self) -> Vec<MinuteStats> {
        let start = window_start(now_millis());
        let minutes = lock(&self.minutes);
        minutes.range(start..).map(|(_, minute)| *minute).collect()
    }

    /// Whether every minute is known.
    pub(crate) fn is_complete(&self) -> bool {
        self.snapshot().len() as i64 == WINDOW_MINUTES
    }

    /// Looks at the minutes that are not known yet, the latest first, unless somebody does already.
    pub(crate) async fn refresh(&self, collections: &[OutboxHandle]) -> Result<()> {
        let Ok(_guard) = self.refresh_lock.try_lock() else {
            return Ok(());
        };
        let start = window_start(now_millis());
        lock(&self.minutes).retain(|at, _| *at >= start);
        for at in (0..WINDOW_MINUTES)
            .rev()
            .map(|index| start + index * MINUTE_MS)
        {
            if lock(&self.minutes).contains_key(&at) {
                continue;
            }
            let (mut rows, mut delays) = (0, Vec::new());
            for collection in collections {
                let sample = collection
                    .store
                    .published_between(at, at + MINUTE_MS)
                    .await?;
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

/// When the first of the minutes began that are over at a moment and not too old.
fn window_start(now: i64) -> i64 {
    now - now.rem_euclid(MINUTE_MS) - WINDOW_MINUTES * MINUTE_MS
}

/// How many rows were done within a span, by the first of them.
fn estimate_rows(sample: &PublishHistory, window_ms: i64) -> u64 {
    let rows = sample.rows.len() as u64;
    let (Some((first, _)), Some((last, _)), true) =
        (sample.rows.first(), sample.rows.last(), sample.has_more)
    else {
        return rows;
    };
    let elapsed = u64::try_from(last - first).unwrap_or(0).max(1);
    // They were done together, and so may others have been in the rest of it.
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
