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

use super::MAX_POLL_DELAY;
use crate::{
    error::Result,
    store::{
        feed::{Insert, InsertFeed, Position},
        sql::{
            connection::driver::{NO_PARAMS, Record, list},
            rows::{
                codec::{Projection, column},
                scan::{Entry, Rows},
                table::Table,
            },
        },
    },
};

const OPERATION: &str = "polling for new rows";

pub(crate) const PAGE_SIZE: usize = 5000;

/// How many skipped ids are checked again, and for how long.
const MAX_GAPS: usize = 256;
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
    /// Starts after the last row.
    pub(crate) async fn start(table: &Table) -> Result<Self> {
        Self::after_last(table, "TRUE").await
    }

    async fn after_last(table: &Table, condition: &str) -> Result<Self> {
        let sql = format!(
            "{} WHERE {condition} ORDER BY id DESC LIMIT 1",
            select(table)
        );
        let last = table.fetch_one(OPERATION, &sql, NO_PARAMS).await?;
        Ok(Self {
            max_id: last.int(0),
            created_at: last.int(2),
            ..Self::default()
        })
    }

    /// Returns the rows that have appeared since the last call, in id order. Cancel safe.
    pub(crate) async fn poll(&mut self, table: &Table) -> Result<Vec<Entry>> {
        let (select, max_id) = (select(table), self.max_id);
        let mut sql = format!(
            "SELECT * FROM ({select} WHERE id > {max_id} ORDER BY id LIMIT {PAGE_SIZE}) later \
             UNION ALL SELECT * FROM ({select} WHERE id <= {max_id} ORDER BY id DESC LIMIT 1) seen \
             WHERE created_at > {}",
            self.created_at,
        );
        self.gaps.retain(|_, since| since.elapsed() < GAP_TIMEOUT);
        if !self.gaps.is_empty() {
            sql += &format!(
                " UNION ALL {select} WHERE id IN ({})",
                list(self.gaps.keys())
            );
        }
        let records = table.poll(OPERATION, &sql, NO_PARAMS).await?;
        let is_reused = |id| id <= max_id && !self.gaps.contains_key(&id);
        if records.iter().any(|it| is_reused(it.int(0))) {
            let is_seen = format!("id <= {max_id} AND created_at <= {}", self.created_at);
            *self = Self::after_last(table, &is_seen).await?;
            return Ok(Vec::new());
        }
        let entries = BTreeMap::from_iter(records.iter().map(|it| (it.int(0), it.int(1))));
        entries.keys().for_each(|&id| self.observe(id));
        let times = records.iter().map(|it| it.int(2));
        self.created_at = times.fold(self.created_at, i64::max);
        Ok(Vec::from_iter(entries))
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

fn select(table: &Table) -> String {
    let source = table.dialect().by_primary_key(&table.name);
    format!("SELECT id, size AS bytes, created_at FROM {source}")
}

/// Follows the rows that are inserted into `tables` from now on.
pub(crate) async fn watch(tables: Vec<Table>) -> Result<Box<dyn InsertFeed>> {
    let mut feed = Feed::default();
    for table in tables {
        feed.tails.push((Tail::start(&table).await?, table));
    }
    Ok(Box::new(feed))
}

#[derive(Default)]
struct Feed {
    tails: Vec<(Tail, Table)>,
    unread: Vec<(Table, Rows)>,
    /// Rows of the last table in `unread`.
    buffer: VecDeque<Record>,
}

#[async_trait]
impl InsertFeed for Feed {
    async fn next(&mut self) -> Result<Option<Insert>> {
        if self.unread.is_empty() {
            sleep(MAX_POLL_DELAY).await;
            for (tail, table) in &mut self.tails {
                let rows = table.read_entries(tail.poll(table).await?, Projection::Inserted);
                self.unread.push((table.clone(), rows));
            }
        }
        while let Some((table, rows)) = self.unread.last_mut() {
            if let Some(record) = self.buffer.pop_front() {
                return Ok(Some(Insert {
                    position: Position(record.count(column::ID)),
                    collection: table.name.clone(),
                    summary: crate::store::sql::inspect::summary::summarize(&record),
                    is_row: true,
                    row: table.decode(record),
                }));
            }
            match rows.next().await? {
                Some(records) => self.buffer = records.into(),
                None => drop(self.unread.pop()),
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembers_the_latest_skipped_ids() {
        let mut tail = Tail::default();
        [1, 2, 6, 4].into_iter().for_each(|id| tail.observe(id));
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
