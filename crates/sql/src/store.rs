//! The polls and updates that a relay sends to one outbox.
//!
//! A routed row has an entry in the [index of deliveries](crate::rows::deliveries) for each
//! outstanding route, and its [state](crate::schema::columns::State) is `Partial` until none is
//! left. On PostgreSQL, scans start from a low-water mark (see `rows::mark`).
//!
//! In SQL, `column + 0` keeps the planner from choosing an index on that column.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *matcher* and *routed*, and
//! [`lane`](toa_outbox_core::model::lane) for how instances divide the rows.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::{
    StreamExt, TryStreamExt,
    future::{BoxFuture, ready, try_join_all},
};
use toa_outbox_core::{
    error::Result,
    model::{
        lane::LANES,
        route::{NAMED_PREFIX, RouteId},
        row::{RowRef, Sequence},
        sink::Order,
        transition::{PARKED, RegisteredRoutes, Transition, UpdateGroup},
    },
    store::{
        BATCH_SIZE, ReadLimit, RowClass, RowCursor, Store, StoreOptions, StoredId,
        feed::{InsertFeed, Position, ordered::OrderedRows},
    },
    util::clock::millis,
};

use super::{
    connection::{
        driver::{NO_PARAMS, Params, list},
        record::{Record, integers},
    },
    feed::{inserts, ordered::SinkRows},
    rows::{
        codec::{self, Projection},
        table::Table,
        tail,
    },
    schema::columns::{
        State::{Finished, New, Partial},
        UNSCHEDULED,
    },
};
use crate::error::SqlFailure;

/// The most entries that one page of a scan for keys returns.
const KEY_PAGE_SIZE: usize = 100;

impl Table {
    /// Returns a query for `columns` of the numbered deliveries that meet `condition`.
    fn select_sequenced(
        &self,
        columns: &str,
        source: &str,
        sink: &str,
        matchers: &[&str],
        condition: &str,
        params: &mut Params,
    ) -> String {
        format!(
            "SELECT msg_key, seq, {columns} FROM {source} WHERE seq IS NOT NULL AND sink = {} \
             AND {condition} AND label IN ({}) AND {} ORDER BY msg_key, seq",
            params.bind(sink),
            params.bind_all(matchers),
            self.is_live(),
        )
    }

    /// Returns up to `limit` rows that finished more than `retention` ago.
    async fn find_expired(&self, retention: Duration, limit: i64) -> Result<Vec<Record>> {
        let scan = self
            .marked_state(Finished)
            .await?
            .and(format!("done_at < {}", self.cutoff(retention)));
        self.poll("finding expired rows", &scan.select("id", limit), NO_PARAMS)
            .await
    }

    fn cutoff(&self, retention: Duration) -> String {
        format!("{} - {}", self.dialect().now(), millis(retention))
    }
}

fn in_lanes(lanes: &[u8]) -> String {
    if lanes.len() == usize::from(LANES) {
        "TRUE".into()
    } else {
        format!("lane IN ({})", list(lanes))
    }
}

/// Returns those of `matchers` that a table can have deliveries for.
fn named<'a>(matchers: &[&'a str]) -> Vec<&'a str> {
    matchers
        .iter()
        .copied()
        .filter(|matcher| matcher.starts_with(NAMED_PREFIX))
        .collect()
}

#[async_trait]
impl Store for Table {
    fn qualified_name(&self) -> String {
        self.database.qualify(&self.name)
    }

    fn outbox(&self) -> &str {
        &self.name
    }

    fn options(&self) -> &StoreOptions {
        &self.options
    }

    async fn has_rows(&self) -> Result<bool> {
        match self.max_id().await {
            Err(error) if SqlFailure::MissingTable.caused(&error) => Ok(false),
            result => Ok(result? != 0),
        }
    }

    /// Returns the new rows in `lanes` that are due by the server's clock, and by `until` if given.
    async fn find_due(
        &self,
        lanes: &[u8],
        until: Option<i64>,
        limit: ReadLimit,
    ) -> Result<Box<dyn RowCursor>> {
        // Between full polls like this one, `find_recent` reads only the ids after `tail`. Set that
        // position before the scan, so that no insert falls between the two.
        let mut tail = self.tail.lock().await;
        if tail.is_none() {
            *tail = Some(inserts::start(self).await?);
        }

        // If the outbox has been idle, first look for any due row, in a query that is combined with
        // those of other outboxes. If there is none, return an empty cursor. For a busy outbox,
        // `finds_nothing` returns `false` without a query.
        let due = self.marked_due().await?;
        if self.finds_nothing(&due.select("id", 1), NO_PARAMS).await {
            return Ok(Box::new(self.read([], Projection::Full)));
        }

        // Scan the new rows, from their mark if they have one, by `pending`: the time at which a
        // row becomes due.
        let until = self.database.now().await?.min(until.unwrap_or(i64::MAX));
        let scan = self
            .marked_state(New)
            .await?
            .and_time("<=", until)
            .and(in_lanes(lanes));
        // Rows are listed first and read later, so check again that each is still new and due.
        // `inline` saves that second query for small rows.
        let is_due = format!("state + 0 = {New} AND pending + 0 <= {until}");
        Ok(Box::new(
            self.read([scan], Projection::Full)
                .limit(limit)
                .inline()
                .matching(is_due),
        ))
    }

    async fn find_recent(&self, lanes: &[u8], limit: ReadLimit) -> Result<Box<dyn RowCursor>> {
        let mut tail = self.tail.lock().await;
        if let Some(tail) = &mut *tail {
            let entries = inserts::poll(self, tail).await?;
            self.record_activity(!entries.is_empty());
            if entries.len() < tail::PAGE_SIZE {
                let now = self.dialect().now();
                let lanes = in_lanes(lanes);
                let is_due = format!("state + 0 = {New} AND pending + 0 <= {now} AND {lanes}");
                let rows = self.read_entries(entries, Projection::Full).limit(limit);
                return Ok(Box::new(rows.matching(is_due)));
            }
        }

        // A full poll is the faster way to catch up.
        *tail = None;
        drop(tail);
        self.find_due(lanes, None, limit).await
    }

    /// Returns the routed rows in `lanes` with a delivery to `sink`, under one of `matchers`, that
    /// is due at `now`. One statement lists a share of each matcher, so that none starves the
    /// others.
    async fn find_due_for_sink(
        &self,
        sink: &str,
        matchers: &[&str],
        order: Order,
        now: i64,
        lanes: &[u8],
        limit: ReadLimit,
    ) -> Result<Box<dyn RowCursor>> {
        // A delivery without a time is stored as `UNSCHEDULED`, which is negative. If the sink's
        // `order` is commit or audit, its cursor sends those in sequence, so this scan starts at 0
        // to leave them out. Otherwise they remain from an earlier configuration, and are due.
        let earliest = if order.is_due(None, now) {
            UNSCHEDULED
        } else {
            0
        };
        // SQL outboxes have only named events, so drop the labels of entity changes.
        let matchers = named(matchers);

        // Find each route's low-water mark, for all lanes and only the deliveries that have a time.
        let surveys: Vec<_> = matchers
            .iter()
            .map(|matcher| self.marked_routed(self.scan_route(sink, matcher).starting_at(0)))
            .collect();
        let ranges = try_join_all(surveys).await?;

        let mut scans = Vec::new();
        let mut params = Params::default();
        let sink = params.bind(sink);
        for (matcher, mut range) in matchers.into_iter().zip(ranges) {
            // The mark must not hide the deliveries without a time.
            if let Some(mark) = &mut range.mark {
                mark.stragglers.insert(UNSCHEDULED);
            }

            let is_route = format!("sink = {sink} AND label = {}", params.bind(matcher));
            let route = self.scan_outstanding(&in_lanes(lanes)).and(is_route);
            let due = route.clone().with_mark(range.mark);
            scans.push(due.starting_at(earliest).and_time("<=", now));
            // A `PARKED` delivery waits for an earlier row of its key, and its time is `i64::MAX`.
            // If the sink no longer has key order, nothing else would send it, so it is due.
            if order.is_due(Some(PARKED), now) {
                scans.push(route.starting_at(PARKED));
            }
        }

        // Rows are listed first and read later, so check again that each is still `Partial`.
        let rows = self
            .read(scans, Projection::Full)
            .limit(limit)
            .side_by_side(params);
        Ok(Box::new(rows.matching(format!("state + 0 = {Partial}"))))
    }

    async fn may_have_work(&self, until: i64) -> Result<bool> {
        // The query has no mark, so it would pass the dead entries.
        if self.may_need_marks() {
            return Ok(true);
        }

        let sql = format!(
            "SELECT id FROM {} WHERE state < {Finished} AND state IN ({New}, {Partial}) \
             AND pending <= {until} LIMIT 1",
            self.dialect().indexed(&self.name, "due"),
        );
        let rows = self.poll("probing for rows", &sql, NO_PARAMS).await?;
        Ok(!rows.is_empty())
    }

    async fn scan(&self, class: RowClass<'_>) -> Result<Box<dyn RowCursor>> {
        Ok(Box::new(self.read_class(class, Projection::Full)))
    }

    async fn first_ids(&self, class: RowClass<'_>) -> Result<Vec<StoredId>> {
        self.read_class(class, Projection::Summary)
            .into_stream()
            .try_filter_map(|record| ready(Ok(codec::stored_ref(&record).map(|row| row.id))))
            .take(BATCH_SIZE as usize)
            .try_collect()
            .await
    }

    /// Returns up to `limit` rows of `keys` whose numbers are above `after`, sorted by key and
    /// number. They are new, or outstanding for `sink` under one of `matchers`.
    ///
    /// Lists the routed and the new rows in one statement, so that a row cannot be missed as it
    /// moves from new to routed.
    async fn find_sequenced(
        &self,
        sink: &str,
        matchers: &[&str],
        keys: &[Arc<str>],
        after: i64,
        limit: u32,
    ) -> Result<Box<dyn RowCursor>> {
        let mut params = Params::default();
        // SQL outboxes have only named events, so drop the labels of entity changes.
        let matchers = named(matchers);
        let keys = format!("msg_key IN ({}) AND seq > {after}", params.bind_all(keys));
        let source = self.dialect().indexed(&self.deliveries(), "by_key");
        let columns = format!("row_id, {} AS bytes", self.lookup("size"));

        // A routed row has up to one entry per matcher, so that half has a higher limit. Scheduled
        // rows are outside key order. `seq > 0` repeats the condition of the partial index.
        let sql = format!(
            "SELECT * FROM ({} LIMIT {}) routed UNION ALL SELECT * FROM (\
             SELECT msg_key, seq, id, size AS bytes FROM {} WHERE state = {New} AND seq > 0 \
             AND {keys} AND not_before + 0 IS NULL ORDER BY msg_key, seq LIMIT {limit}) unrouted",
            self.select_sequenced(&columns, &source, sink, &matchers, &keys, &mut params),
            limit as usize * matchers.len(),
            self.dialect().indexed(&self.name, "by_key"),
        );

        let records = self
            .fetch("querying the next rows of keys", &sql, &params)
            .await?;

        // Merge both halves by key and number, which also drops a row's repeated entries. A row
        // with invalid values stays, so that decoding reports it.
        let mut sorted = BTreeSet::new();
        for record in &records {
            let position = (record.text(0).ok(), record.int(1).ok());
            let entry = (record.int(2)?, record.int(3).unwrap_or(0));
            sorted.insert((position, entry));
        }
        let entries = sorted
            .into_iter()
            .take(limit as usize)
            .map(|(_, entry)| entry);
        let rows = self.read_entries(entries, Projection::Full);

        // The rows are read after they were listed, so drop those that were delivered meanwhile,
        // which cannot break the order. An operator's replay is outside key order, and does not
        // count.
        let routes: Vec<_> = matchers
            .iter()
            .map(|matcher| RouteId::new(sink, matcher))
            .collect();
        Ok(Box::new(rows.filter(move |record| {
            codec::is_outstanding(record, |delivery| {
                delivery.attempt.replays == 0 && routes.contains(&delivery.route)
            })
        })))
    }

    async fn scan_keys(
        &self,
        sink: &str,
        matchers: &[&str],
        after: &str,
    ) -> Result<Vec<(Sequence, Option<u8>)>> {
        let source = self.marked_deliveries("by_key").await?;
        let mut params = Params::default();
        let after = format!("msg_key > {}", params.bind(after));
        let lane = self.lookup("lane");
        let sql = self.select_sequenced(&lane, &source, sink, matchers, &after, &mut params);
        let sql = format!("{sql} LIMIT {KEY_PAGE_SIZE}");

        let records = self
            .poll("scanning for waiting keys", &sql, &params)
            .await?;

        let mut keys = Vec::new();
        for record in &records {
            let sequence = Sequence {
                key: record.text(0)?.into(),
                number: record.int(1)?,
            };
            let lane = record.int(2).ok().and_then(|lane| u8::try_from(lane).ok());
            keys.push((sequence, lane));
        }
        keys.dedup_by(|(later, _), (first, _)| later.key == first.key);
        Ok(keys)
    }

    async fn apply_stored(
        &self,
        rows: &[RowRef<StoredId>],
        transition: &Transition<'_>,
    ) -> Result<u64> {
        // One transaction, because callers take any match as proof that the snapshot was fresh.
        if rows.is_empty() {
            return Ok(0);
        }
        self.write_batch(|| self.transition(rows, transition)).await
    }

    async fn complete(&self, groups: &[UpdateGroup], registry: &RegisteredRoutes) -> Result<bool> {
        let matched = self.write_batch(|| self.complete_groups(groups, registry));
        Ok(matched.await? > 0)
    }

    async fn has_expired(&self, retention: Duration) -> Result<bool> {
        Ok(!self.find_expired(retention, 1).await?.is_empty())
    }

    async fn delete_expired(
        &self,
        retention: Duration,
        is_held: BoxFuture<'_, Result<bool>>,
    ) -> Result<bool> {
        let operation = "deleting expired rows";
        let expired = self.find_expired(retention, BATCH_SIZE).await?;
        let cutoff = self.cutoff(retention);
        if expired.is_empty() || is_held.await? {
            return Ok(false);
        }

        // A row may have been replayed since it was listed.
        let sql = format!(
            "{} WHERE id IN ({}) AND state + 0 = {Finished} AND done_at + 0 < {cutoff}",
            self.dialect().delete_from(&self.name),
            list(integers(&expired, 0)?),
        );

        let deleted = self
            .write_batch(|| self.database.update(operation, &self.name, &sql, NO_PARAMS))
            .await?;
        Ok(deleted == BATCH_SIZE.unsigned_abs())
    }

    async fn watch(&self) -> Result<Box<dyn InsertFeed>> {
        inserts::watch(vec![self.clone()]).await
    }

    async fn position(&self) -> Result<Position> {
        Ok(Position(self.max_id().await?.unsigned_abs()))
    }

    fn ordered_rows(&self, sink: &str) -> Arc<dyn OrderedRows> {
        Arc::new(SinkRows::new(self, sink))
    }
}
