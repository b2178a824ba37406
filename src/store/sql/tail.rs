//! Follows inserts by primary key, which stays cheap however large or bloated the table is.
//!
//! This is best effort. A skipped id may belong to an open transaction, so it is checked again for
//! a while. The relay's full poll finds the rows that commit later than that.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use async_trait::async_trait;
use tokio::time::{Instant, sleep};

use super::{
    NO_PARAMS, Table,
    database::MAX_POLL_DELAY,
    list,
    row::Projection,
    scan::{Entry, Rows},
};
use crate::{
    error::Result,
    store::feed::{Insert, InsertFeed, Position},
};

pub(super) const PAGE_SIZE: usize = 5000;

/// How many skipped ids are checked again, and for how long.
const MAX_GAPS: usize = 256;
const GAP_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Tail {
    pub(super) max_id: i64,
    /// The skipped ids, and when each was noticed.
    gaps: BTreeMap<i64, Instant>,
}

impl Tail {
    pub(super) fn new(max_id: i64) -> Self {
        Self {
            max_id,
            gaps: BTreeMap::new(),
        }
    }

    /// Returns the rows that have appeared since the last call, in id order. Cancel safe.
    pub(super) async fn poll(&mut self, table: &Table) -> Result<Vec<Entry>> {
        let select = format!(
            "SELECT id, size FROM {}",
            table.dialect().by_primary_key(&table.name)
        );
        let mut sql = format!(
            "{select} WHERE id > {} ORDER BY id LIMIT {PAGE_SIZE}",
            self.max_id
        );
        self.gaps.retain(|_, since| since.elapsed() < GAP_TIMEOUT);
        if !self.gaps.is_empty() {
            sql = format!(
                "SELECT * FROM ({sql}) later UNION ALL {select} WHERE id IN ({})",
                list(self.gaps.keys())
            );
        }
        let records = table.fetch("polling for new rows", &sql, NO_PARAMS).await?;
        let mut entries = Vec::from_iter(records.iter().map(|it| (it.int(0), it.int(1))));
        entries.sort_unstable();
        entries.iter().for_each(|&(id, _)| self.observe(id));
        Ok(entries)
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

/// Follows the rows that are inserted into `tables` from now on.
pub(super) async fn watch(tables: Vec<Table>) -> Result<Box<dyn InsertFeed>> {
    let mut feed = Feed::default();
    for table in tables {
        feed.tails.push((Tail::new(table.max_id().await?), table));
    }
    Ok(Box::new(feed))
}

#[derive(Default)]
struct Feed {
    tails: Vec<(Tail, Table)>,
    unread: Vec<(String, Rows)>,
    buffer: VecDeque<Insert>,
}

#[async_trait]
impl InsertFeed for Feed {
    async fn next(&mut self) -> Result<Option<Insert>> {
        if self.unread.is_empty() {
            sleep(MAX_POLL_DELAY).await;
            for (tail, table) in &mut self.tails {
                let rows = table.read_entries(tail.poll(table).await?, Projection::Inserted);
                self.unread.push((table.name.clone(), rows));
            }
        }
        while self.buffer.is_empty()
            && let Some((name, rows)) = self.unread.last_mut()
        {
            match rows.next().await? {
                Some(rows) => self.buffer.extend(rows.into_iter().map(|(id, row)| Insert {
                    collection: name.clone(),
                    row,
                    position: Position(id.unsigned_abs()),
                })),
                None => drop(self.unread.pop()),
            }
        }
        Ok(self.buffer.pop_front())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembers_the_latest_skipped_ids() {
        let mut tail = Tail::new(1);
        [2, 6, 4].into_iter().for_each(|id| tail.observe(id));
        assert_eq!(Vec::from_iter(tail.gaps.keys().copied()), [3, 5]);
        tail.observe(i64::MAX);
        assert!(
            tail.gaps
                .keys()
                .copied()
                .eq(i64::MAX - MAX_GAPS as i64..i64::MAX)
        );
    }
}
