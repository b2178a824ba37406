//! Low-water marks, which let recurring scans skip the dead entries of an index.
//!
//! While a snapshot is open, PostgreSQL keeps an entry for every former version of a row, and each
//! scan from the start passes all of them. A [survey](super::survey) finds where the live ones are.
//!
//! A mark is a hint. An entry can appear behind it, after a late commit, a replay, a restore or a
//! change of the clock, and is then hidden until the mark expires. So a scan whose result decides
//! an order, or that no row is left, must not use one.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex},
};

use tokio::time::Instant;

use crate::connection::driver::list;

/// The latest mark of each index range, by the SQL that selects the range.
pub(super) type Marks = Mutex<HashMap<String, Arc<tokio::sync::Mutex<Option<Mark>>>>>;

/// The times at which a range of an index may have live entries.
#[derive(Clone)]
pub(crate) struct Mark {
    /// This time and all later ones.
    pub(super) floor: i64,
    /// Earlier times, so that a stuck row does not hold the floor back.
    pub(crate) stragglers: BTreeSet<i64>,
    /// Whether the range has enough dead entries for scans to use the mark.
    pub(super) is_needed: bool,
    pub(super) surveyed_at: Instant,
    /// When the range is next read from its start.
    pub(crate) expires_at: Instant,
}

impl Mark {
    /// Returns a table of the spans to read `after` a time and id, in order. Each starts after
    /// `(low, low_id)`, and ends with the time `high`.
    pub(super) fn spans(&self, after: Option<(i64, i64)>) -> String {
        let after = after.unwrap_or((i64::MIN, 0));
        let spans: Vec<_> = self
            .stragglers
            .range(..self.floor)
            .map(|&time| (time, time))
            .chain([(self.floor, i64::MAX)])
            .filter(|&(_, high)| high >= after.0)
            .map(|(low, high)| (after.max((low, i64::MIN)), high))
            .collect();

        format!(
            "unnest('{{{}}}'::bigint[], '{{{}}}'::bigint[], '{{{}}}'::bigint[]) \
             span (low, low_id, high)",
            list(spans.iter().map(|((low, _), _)| low)),
            list(spans.iter().map(|((_, id), _)| id)),
            list(spans.iter().map(|(_, high)| high)),
        )
    }
}
