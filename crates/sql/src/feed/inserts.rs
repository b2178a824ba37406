//! Follows inserts by primary key, which stays cheap however large or bloated the table is.

use std::collections::VecDeque;

use async_trait::async_trait;
use toa_outbox_core::{
    error::Result,
    store::feed::{Insert, InsertFeed, Position},
};
use tokio::time::sleep;

use super::MAX_POLL_DELAY;
use crate::{
    connection::{driver::NO_PARAMS, record::Record},
    inspect::summary::summarize,
    rows::{
        codec::{Projection, column},
        scan::{Entry, Rows},
        table::Table,
        tail::{MAX_GAPS, Tail},
    },
};

const OPERATION: &str = "polling for new rows";

/// Returns the position after the last row.
pub(crate) async fn start(table: &Table) -> Result<Tail> {
    after_last(table, "TRUE").await
}

/// Like [`start`], but early enough to notice the ids of the latest open transactions.
pub(crate) async fn start_early(table: &Table) -> Result<Tail> {
    let id = table.max_id().await?.saturating_sub(MAX_GAPS as i64);
    after_last(table, &format!("id <= {id}")).await
}

async fn after_last(table: &Table, condition: &str) -> Result<Tail> {
    let select = select(table);
    let sql = format!("{select} WHERE {condition} ORDER BY id DESC LIMIT 1");
    let records = table.fetch(OPERATION, &sql, NO_PARAMS).await?;
    records.first().map_or(Ok(Tail::default()), Tail::after)
}

/// Returns the rows that have appeared since the last call, in id order. Cancel safe.
pub(crate) async fn poll(table: &Table, tail: &mut Tail) -> Result<Vec<Entry>> {
    if table.is_emptied().await? {
        return Ok(Vec::new());
    }

    let sql = tail.query(&select(table));
    let records = table.poll(OPERATION, &sql, NO_PARAMS).await?;
    if let Some(is_seen) = tail.rewind_to(&records)? {
        *tail = after_last(table, &is_seen).await?;
        return Ok(Vec::new());
    }

    tail.advance(&records)
}

fn select(table: &Table) -> String {
    let source = table.dialect().by_primary_key(&table.name);
    format!("SELECT id, size AS bytes, created_at FROM {source}")
}

/// Follows the rows that are inserted into `tables` from now on.
pub(crate) async fn watch(tables: Vec<Table>) -> Result<Box<dyn InsertFeed>> {
    let mut feed = Feed::default();
    for table in tables {
        feed.tails.push((start(&table).await?, table));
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
                let rows = table.read_entries(poll(table, tail).await?, Projection::Inserted);
                self.unread.push((table.clone(), rows));
            }
        }

        while let Some((table, rows)) = self.unread.last_mut() {
            if let Some(record) = self.buffer.pop_front() {
                return Ok(Some(Insert {
                    position: Position(record.count(column::ID)?),
                    outbox: table.name.clone(),
                    summary: summarize(&record),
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
