//! How many rows were done in each minute of the last hour, and how long they took.
//!
//! The rows themselves say it, so it is true for all replicas together and right after a start. Of each minute the first rows are looked
//! at, and a minute that is over is looked at once.

use std::{collections::BTreeMap, sync::Mutex};

use serde::Serialize;

use super::{Collection, Date};
use crate::{
    error::Result,
    model::{lock::locked, row::now},
    store::inspect::Done,
};

/// How many minutes it goes back.
pub(crate) const MINUTES: i64 = 60;

const MINUTE: i64 = 60_000;

/// A minute, and the rows that were done in it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Minute {
    pub(crate) at: Date,
    /// Beyond some hundred it is estimated by how fast the first of them followed each other.
    pub(crate) rows: u64,
    /// From the time in a row's id until every sink had it, for the one in the middle.
    pub(crate) delay_millis: Option<i64>,
}

#[derive(Default)]
pub(crate) struct History {
    minutes: Mutex<BTreeMap<i64, Minute>>,
    /// Whoever has it looks.
    looking: tokio::sync::Mutex<()>,
}

impl History {
    /// What is known by now, the earliest minute first. The present one is not over and not among them.
    pub(crate) fn known(&self) -> Vec<Minute> {
        let first = first(now());
        let minutes = locked(&self.minutes);
        minutes.range(first..).map(|(_, minute)| *minute).collect()
    }

    /// Whether every minute is known.
    pub(crate) fn is_complete(&self) -> bool {
        self.known().len() as i64 == MINUTES
    }

    /// Looks at the minutes that are not known yet, the latest first, unless somebody does already.
    pub(crate) async fn look(&self, collections: &[Collection]) -> Result<()> {
        let Ok(_only) = self.looking.try_lock() else {
            return Ok(());
        };
        let first = first(now());
        locked(&self.minutes).retain(|at, _| *at >= first);
        for at in (0..MINUTES).rev().map(|index| first + index * MINUTE) {
            if locked(&self.minutes).contains_key(&at) {
                continue;
            }
            let (mut rows, mut delays) = (0, Vec::new());
            for collection in collections {
                let done = collection.store.done_within(at, at + MINUTE).await?;
                rows += number(&done, MINUTE);
                delays.extend(done.rows.iter().filter_map(|(_, delay)| *delay));
            }
            let minute = Minute {
                at: Date(at),
                rows,
                delay_millis: middle(delays),
            };
            locked(&self.minutes).insert(at, minute);
        }
        Ok(())
    }
}

/// When the first of the minutes began that are over at a moment and not too old.
fn first(now: i64) -> i64 {
    now - now.rem_euclid(MINUTE) - MINUTES * MINUTE
}

/// How many rows were done within a span, by the first of them.
fn number(done: &Done, span: i64) -> u64 {
    let rows = done.rows.len() as u64;
    let (Some((first, _)), Some((last, _)), true) =
        (done.rows.first(), done.rows.last(), done.more)
    else {
        return rows;
    };
    let took = u64::try_from(last - first).unwrap_or(0).max(1);
    // They were done together, and so may others have been in the rest of it.
    rows * (span.unsigned_abs() / took).max(1)
}

fn middle(mut delays: Vec<i64>) -> Option<i64> {
    delays.sort_unstable();
    delays.get(delays.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_minutes_that_are_over_count() {
        assert_eq!(first(100 * MINUTE + 5), 40 * MINUTE);
        assert_eq!(middle(vec![5, 1, 9]), Some(5));
        assert_eq!(middle(Vec::new()), None);
    }

    #[test]
    fn many_rows_are_estimated_by_the_first() {
        let done = |at: &[i64], more| Done {
            rows: at.iter().map(|&at| (at, None)).collect(),
            more,
        };
        assert_eq!(number(&done(&[], false), MINUTE), 0);
        assert_eq!(number(&done(&[5, 900], false), MINUTE), 2);
        assert_eq!(number(&done(&[0, 100, 6000], true), MINUTE), 30);
    }
}
