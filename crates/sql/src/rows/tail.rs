//! A position among the ids of a table, from which inserts are followed.
//!
//! This is best effort. A skipped id may belong to an open transaction, so it is checked again for
//! a while. The relay's full poll finds the rows that commit later than that.

use std::{collections::BTreeMap, time::Duration};

use toa_outbox_core::error::Result;
use tokio::time::Instant;

use crate::connection::{
    driver::list,
    record::{Record, integers},
};

// The columns of every record here.
const ID: usize = 0;
const SIZE: usize = 1;
const CREATED_AT: usize = 2;

pub(crate) const PAGE_SIZE: usize = 5000;

/// How many skipped ids are checked again, and for how long.
pub(crate) const MAX_GAPS: usize = 256;
const GAP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct Tail {
    max_id: i64,
    /// The latest `created_at` so far. A later row at or below `max_id` shows that ids went back,
    /// as they do after a restore, failover or `TRUNCATE`.
    created_at: i64,
    /// The skipped ids, and when each was noticed.
    gaps: BTreeMap<i64, Instant>,
}

impl Tail {
    /// Starts after `last`.
    pub(crate) fn after(last: &Record) -> Result<Self> {
        Ok(Self {
            max_id: last.int(ID)?,
            created_at: last.int(CREATED_AT).unwrap_or(0),
            ..Self::default()
        })
    }

    /// Extends `select` to a query for the rows that have appeared since the last one.
    pub(crate) fn query(&mut self, select: &str) -> String {
        let max_id = self.max_id;
        let mut sql = format!(
            "SELECT * FROM ({select} WHERE id > {max_id} ORDER BY id LIMIT {PAGE_SIZE}) later \
             UNION ALL SELECT * FROM ({select} WHERE id <= {max_id} ORDER BY id DESC LIMIT 1) seen \
             WHERE created_at > {}",
            self.created_at,
        );

        self.gaps.retain(|_, since| since.elapsed() < GAP_TIMEOUT);
        if !self.gaps.is_empty() {
            let gaps = list(self.gaps.keys());
            sql += &format!(" UNION ALL {select} WHERE id IN ({gaps})");
        }

        sql
    }

    /// If `records` show that ids went back, returns the condition for the rows that were seen.
    pub(crate) fn rewind_to(&self, records: &[Record]) -> Result<Option<String>> {
        let Self {
            max_id,
            created_at,
            gaps,
        } = self;
        let went_back = integers(records, ID)?
            .iter()
            .any(|id| id <= max_id && !gaps.contains_key(id));

        Ok(went_back.then(|| format!("id <= {max_id} AND created_at <= {created_at}")))
    }

    /// Moves past `records`, and returns their ids and sizes in id order.
    pub(crate) fn advance(&mut self, records: &[Record]) -> Result<Vec<(i64, i64)>> {
        // A row with an invalid size or time is still followed, so that decoding reports it.
        let mut sizes = BTreeMap::new();
        for record in records {
            sizes.insert(record.int(ID)?, record.int(SIZE).unwrap_or(0));
            self.created_at = self.created_at.max(record.int(CREATED_AT).unwrap_or(0));
        }

        for &id in sizes.keys() {
            self.observe(id);
        }
        Ok(sizes.into_iter().collect())
    }

    fn observe(&mut self, id: i64) {
        self.gaps.remove(&id);

        let skipped = (self.max_id.saturating_add(1)..id).rev().take(MAX_GAPS);
        self.gaps.extend(skipped.map(|id| (id, Instant::now())));
        while self.gaps.len() > MAX_GAPS {
            self.gaps.pop_first();
        }

        self.max_id = self.max_id.max(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembers_the_latest_skipped_ids() {
        let mut tail = Tail::default();
        [1, 2, 6, 4].into_iter().for_each(|id| tail.observe(id));
        assert_eq!(tail.gaps.keys().copied().collect::<Vec<_>>(), [3, 5]);

        tail.observe(i64::MAX);
        assert!(
            tail.gaps
                .keys()
                .copied()
                .eq(i64::MAX - MAX_GAPS as i64..i64::MAX)
        );
    }
}
