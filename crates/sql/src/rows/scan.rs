//! Reads rows in two steps: a page of ids and sizes from an index, then batches of rows by id.
//!
//! That bounds each batch in bytes, and no snapshot is held while the reader waits for a sink. A
//! poll for new rows reads the small ones in the first step.
//!
//! A *scan* is a range of an index that is ordered by a time and the row id. `Rows` works through a
//! queue of scans, and keeps the ids and sizes that it has yet to read in `listed`.

use std::collections::{HashMap, VecDeque};

use async_trait::async_trait;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use toa_outbox_core::{
    error::Result,
    store::{BATCH_SIZE, Fetched, ReadLimit, RowBatch, RowClass, RowCursor},
};

use super::{
    codec::{self, Projection, column},
    mark::Mark,
    table::Table,
};
use crate::{
    connection::{
        driver::{NO_PARAMS, Params, list},
        record::Record,
    },
    dialect::Dialect,
    schema::columns::{
        State::{self, Finished, New, Partial},
        unconfirmed_condition,
    },
    text,
};

/// Returns the condition that a row has entries. A finished one does only if a message was dropped.
pub(super) fn has_entries() -> String {
    format!("delivery IS NOT NULL AND (state + 0 < {Finished} OR delivery LIKE '%partition%')")
}

/// A row's id and size.
pub(crate) type Entry = (i64, i64);

/// A place in an index: a time and a row id.
pub(crate) type Place = (i64, i64);

/// The positions in [`Scan::select_entries`].
pub(crate) mod entry {
    pub(crate) const ID: usize = 0;
    pub(crate) const SIZE: usize = 1;
    pub(crate) const TIME: usize = 2;
    /// The index of its scan, if several are listed in one statement.
    pub(super) const SCAN: usize = 3;
}

/// A range of an index whose last columns are a time and the row id.
#[derive(Clone)]
pub(crate) struct Scan {
    /// The table, followed by the `WHERE` clause.
    pub(super) source: String,
    pub(crate) params: Params,
    pub(crate) order: (&'static str, &'static str),
    /// An expression for the row's size. It is null for an entry that is to be skipped.
    size: String,
    pub(crate) is_descending: bool,
    /// Where [`Rows`] starts or continues, exclusively.
    after: Option<Place>,
    /// Restricts an ascending scan to the times that had live entries.
    pub(crate) mark: Option<Mark>,
}

impl Scan {
    fn new(source: String, order: (&'static str, &'static str), size: String) -> Self {
        Self {
            source,
            params: Params::default(),
            order,
            size,
            is_descending: false,
            after: None,
            mark: None,
        }
    }

    pub(crate) fn and(mut self, condition: impl AsRef<str>) -> Self {
        self.source = format!("{} AND {}", self.source, condition.as_ref());
        self
    }

    fn and_equals(mut self, column: &str, value: &str) -> Self {
        let placeholder = self.params.bind(value);
        self.and(format!("{column} = {placeholder}"))
    }

    /// Restricts the index's time column, as in `and_time("<=", now)`.
    pub(crate) fn and_time(self, operator: &str, time: i64) -> Self {
        let condition = format!("{} {operator} {time}", self.order.0);
        self.and(condition)
    }

    /// Makes [`Rows`] start at `time`. With a second lower bound, SQLite would reread pages.
    pub(crate) fn starting_at(self, time: i64) -> Self {
        Self {
            after: Some((time, -i64::MAX)),
            ..self
        }
    }

    /// Keeps the entries strictly between two places, in the scan's direction.
    pub(crate) fn between(
        &self,
        dialect: Dialect,
        after: Option<Place>,
        before: Option<Place>,
    ) -> Self {
        let scan = Self {
            after,
            ..self.clone()
        };
        let operator = if self.is_descending { '>' } else { '<' };

        match before {
            Some(place) => scan.and(dialect.compare(self.order, operator, place)),
            None => scan,
        }
    }

    /// Returns the place of a listed entry, given the positions of its time and its id.
    pub(crate) fn place_of(&self, record: &Record, time: usize, id: usize) -> Result<Place> {
        // A SQLite table that is not `STRICT` can hold a fractional time. Such a row is unreadable,
        // and the scan must get past it.
        if let Ok(text) = record.text(time)
            && let Ok(time) = text.parse::<f64>()
        {
            return Ok(if self.is_descending {
                (time.floor() as i64, i64::MAX)
            } else {
                (time.ceil() as i64, -i64::MAX)
            });
        }

        Ok((record.int(time)?, record.int(id)?))
    }

    /// Returns a query for the first `limit` entries. They have no size, which the index lacks.
    pub(crate) fn select_places(mut self, dialect: Dialect, limit: usize) -> String {
        self.size = "NULL".into();
        self.select_page(dialect, limit)
    }

    /// Like [`select_places`](Self::select_places), for only the entry at `offset`.
    pub(crate) fn select_nth(self, dialect: Dialect, offset: usize) -> String {
        format!("{} OFFSET {offset}", self.select_places(dialect, 1))
    }

    pub(crate) fn with_mark(self, mark: Option<Mark>) -> Self {
        let mark = mark.filter(|mark| mark.is_needed);
        Self { mark, ..self }
    }

    /// Returns a query for the first `limit` entries.
    pub(crate) fn select(&self, columns: &str, limit: impl TryInto<i64>) -> String {
        let (time, id) = self.order;
        let limit = limit.try_into().unwrap_or(i64::MAX);
        let direction = if self.is_descending { " DESC" } else { "" };
        let select = format!("SELECT {columns} FROM {}", self.source);
        let order = format!("ORDER BY {time}{direction}, {id}{direction} LIMIT {limit}");

        match &self.mark {
            None => format!("{select} {order}"),
            // The only plan is a nested loop, which keeps the order of the spans.
            Some(mark) => format!(
                "SELECT entry.* FROM {}, LATERAL ({select} AND ({time}, {id}) > \
                 (span.low, span.low_id) AND {time} <= span.high {order}) entry LIMIT {limit}",
                mark.spans(self.after),
            ),
        }
    }

    /// Like [`select_entries`](Self::select_entries), but continues after the previous page.
    fn select_page(&self, dialect: Dialect, limit: usize) -> String {
        self.resumed(dialect).select_entries(limit)
    }

    /// Leaves out the entries up to `after`, unless the spans of a mark do that.
    pub(crate) fn resumed(&self, dialect: Dialect) -> Self {
        let operator = if self.is_descending { '<' } else { '>' };
        match (self.after, &self.mark) {
            (Some(place), None) => self
                .clone()
                .and(dialect.compare(self.order, operator, place)),
            _ => self.clone(),
        }
    }

    /// Returns a query for the id, size and time of the first `limit` entries.
    pub(super) fn select_entries(&self, limit: impl TryInto<i64>) -> String {
        let (time, id) = self.order;
        let columns = format!("{id}, {} AS bytes, {time} AS sorted_by", self.size);
        self.select(&columns, limit)
    }
}

impl Table {
    fn scan_index(&self, index: &str, condition: &str, time: &'static str) -> Scan {
        let table = self.dialect().indexed(&self.name, index);
        Scan::new(
            format!("{table} WHERE {condition}"),
            (time, "id"),
            "size".into(),
        )
    }

    /// Scans all rows by id, which also serves as their time.
    pub(crate) fn scan_all(&self) -> Scan {
        let table = self.dialect().by_primary_key(&self.name);
        Scan::new(format!("{table} WHERE TRUE"), ("id", "id"), "size".into())
    }

    /// Scans the rows whose event ids are in the range `ids`, by id.
    pub(crate) fn scan_ids(&self, ids: std::ops::Range<String>) -> Scan {
        let table = self.dialect().indexed(&self.name, "by_event");
        // The addition keeps PostgreSQL from choosing the primary key.
        let mut scan = Scan::new(
            format!("{table} WHERE TRUE"),
            ("id + 0", "id"),
            "size".into(),
        );
        let (start, end) = (scan.params.bind(ids.start), scan.params.bind(ids.end));
        scan.and(format!("event_id >= {start} AND event_id < {end}"))
    }

    /// Scans the rows in one state: finished rows by `done_at`, and the others by `pending`.
    pub(crate) fn scan_state(&self, state: State) -> Scan {
        if state == Finished {
            let condition = format!("state = {Finished} AND done_at IS NOT NULL");
            self.scan_index("done", &condition, "done_at")
        } else {
            // SQLite uses a partial index only if the query repeats its condition.
            let condition = format!("state < {Finished} AND state = {state}");
            self.scan_index("due", &condition, "pending")
        }
    }

    /// Scans the finished rows of `key` by `done_at`, through the optional `index`.
    pub(crate) fn scan_history(&self, index: &str, key: &str) -> Scan {
        let table = self.dialect().hint(&self.name, index);
        let mut scan = self.scan_state(Finished);
        // The addition keeps PostgreSQL from choosing the index of all finished rows.
        scan.source = format!("{table} WHERE state + 0 = {Finished} AND done_at IS NOT NULL");
        scan.and_equals("msg_key", key)
    }

    /// Scans the rows that someone else has finished, by `done_at`.
    pub(super) fn scan_unconfirmed(&self) -> Scan {
        match unconfirmed_condition(self.dialect()) {
            Some(condition) => self.scan_index("unconfirmed", &condition, "done_at"),
            None => self.scan_index(
                "unconfirmed",
                "unconfirmed_at IS NOT NULL",
                "unconfirmed_at",
            ),
        }
    }

    /// Scans the rows that someone else has finished without a `done_at`, by `pending`.
    pub(crate) fn scan_undated(&self) -> Scan {
        let mut scan = self.scan_unconfirmed().and(match self.dialect() {
            Dialect::MySql => "unconfirmed_at = -1",
            Dialect::Postgres | Dialect::Sqlite => "done_at IS NULL",
        });
        scan.order.0 = "pending";
        scan
    }

    /// Scans the new rows by `not_before`.
    pub(crate) fn scan_new(&self) -> Scan {
        self.scan_index("new", &format!("state = {New}"), "not_before")
    }

    /// Scans the new rows that are not scheduled, by id.
    pub(crate) fn scan_unscheduled(&self) -> Scan {
        let mut scan = self.scan_new().and("not_before IS NULL");
        if self.dialect() == Dialect::MySql {
            // MySQL sorts the whole range if it is asked for the order of a column that is null.
            scan.order.0 = "id";
        }
        scan
    }

    fn scan_deliveries(&self, index: &str, time: &'static str, row_condition: &str) -> Scan {
        let table = self.dialect().indexed(&self.deliveries(), index);
        let source = format!("{table} WHERE {time} IS NOT NULL AND {}", self.is_live());
        Scan::new(
            source,
            (time, "row_id"),
            self.lookup_if("size", row_condition),
        )
    }

    /// Scans the outstanding deliveries by `due`. The caller must add a sink and a matcher.
    pub(crate) fn scan_outstanding(&self, row_condition: &str) -> Scan {
        let condition = format!("state + 0 = {Partial} AND {row_condition}");
        self.scan_deliveries("due", "due", &condition)
    }

    pub(crate) fn scan_route(&self, sink: &str, matcher: &str) -> Scan {
        self.scan_outstanding("TRUE")
            .and_equals("sink", sink)
            .and_equals("label", matcher)
    }

    /// Scans the dead letters of one `sink`, or of all.
    pub(crate) fn scan_dead(&self, sink: Option<&str>) -> Scan {
        let scan = |index| self.scan_deliveries(index, "dead_at", "TRUE");
        match sink {
            Some(sink) => scan("dead_sink").and_equals("sink", sink),
            None => scan("dead"),
        }
    }

    /// Scans the waiting or abandoned deliveries in a `partition` of `sink`, by row id.
    pub(super) fn scan_dropped(&self, sink: &str, partition: &str) -> Scan {
        self.scan_deliveries("unroutable", "row_id", "TRUE")
            .and("unroutable IS NOT NULL")
            .and_equals("sink", sink)
            .and_equals("unroutable", &text::encode_key(partition))
    }

    /// Returns an expression for a `column` of a delivery's row. Unlike a join, it has one plan.
    pub(crate) fn lookup(&self, column: &str) -> String {
        self.lookup_if(column, "TRUE")
    }

    /// Like [`lookup`](Self::lookup), but null unless the row meets `condition`.
    pub(crate) fn lookup_if(&self, column: &str, condition: &str) -> String {
        format!(
            "(SELECT {column} FROM {} o WHERE o.id = {}.row_id AND {condition})",
            self.quoted(),
            self.deliveries(),
        )
    }

    /// Returns the rows of each of `scans` in turn.
    pub(crate) fn read(
        &self,
        scans: impl IntoIterator<Item = Scan>,
        projection: Projection,
    ) -> Rows {
        Rows {
            table: self.clone(),
            scans: scans.into_iter().collect(),
            shared_params: None,
            listed: VecDeque::new(),
            projection,
            limit: ReadLimit::rows(BATCH_SIZE as u32),
            is_inline: false,
            condition: "TRUE".into(),
            predicate: Box::new(|_| true),
        }
    }

    pub(crate) fn read_class(&self, class: RowClass<'_>, projection: Projection) -> Rows {
        let scan = match class {
            RowClass::Unrouted => {
                // Not by `pending`, which is in the future for a new row if the clock was set back.
                let is_due = format!("coalesce(not_before, 0) <= {}", self.dialect().now());
                self.scan_state(New).and(is_due)
            }
            RowClass::OutstandingOn(route) => self.scan_route(&route.sink, &route.matcher),
            RowClass::DeadBefore(sink, before) => {
                self.scan_dead(Some(sink)).and_time("<", before.0)
            }
            RowClass::Waiting(selected) => {
                let scan = self.scan_dropped(selected.sink, selected.partition);
                match selected.matcher {
                    Some(matcher) => scan.and_equals("label", matcher),
                    None => scan,
                }
            }
        };

        self.read([scan], projection)
    }

    /// Returns the listed rows, in that order.
    pub(crate) fn read_entries(
        &self,
        entries: impl IntoIterator<Item = Entry>,
        projection: Projection,
    ) -> Rows {
        Rows {
            listed: entries.into_iter().collect(),
            ..self.read([], projection)
        }
    }

    /// Returns the condition that an entry is not stale.
    pub(crate) fn is_live(&self) -> String {
        format!("{} IS NOT NULL", self.lookup_if("state", &has_entries()))
    }
}

/// The result of some scans. A row may have changed since it was listed.
pub(crate) struct Rows {
    table: Table,
    scans: VecDeque<Scan>,
    /// Set if the scans run [side by side](Self::side_by_side).
    shared_params: Option<Params>,
    listed: VecDeque<Entry>,
    projection: Projection,
    limit: ReadLimit,
    /// Whether pages include their [small rows](Self::inline).
    is_inline: bool,
    condition: String,
    predicate: Box<dyn Fn(&Record) -> bool + Send + Sync>,
}

impl Rows {
    pub(crate) fn limit(self, limit: ReadLimit) -> Self {
        Self { limit, ..self }
    }

    /// Reads the small rows of a page together with its ids. The scans must be over the outbox
    /// itself, by `pending`, and imply the [condition](Self::matching).
    pub(crate) fn inline(self) -> Self {
        Self {
            is_inline: true,
            ..self
        }
    }

    /// Lists a page of every scan in one statement, rather than each scan in turn. The scans must
    /// be ascending, and use `params` instead of their own.
    pub(crate) fn side_by_side(self, params: Params) -> Self {
        Self {
            shared_params: Some(params),
            ..self
        }
    }

    /// Skips the rows that do not meet the SQL `condition` when they are read.
    pub(crate) fn matching(self, condition: String) -> Self {
        Self { condition, ..self }
    }

    pub(crate) fn filter(
        self,
        predicate: impl Fn(&Record) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            predicate: Box::new(predicate),
            ..self
        }
    }

    /// Returns the next batch of rows, or `None` at the end. A batch may be empty.
    ///
    /// First lists the ids and sizes of a page, and then reads as many rows as the limit allows.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Record>>> {
        // With `is_inline`, the small rows are read together with their page. Those that do not fit
        // this batch are dropped and read again later, because a row may change between calls.
        let mut by_id = HashMap::new();
        while self.listed.is_empty() {
            if self.scans.is_empty() {
                return Ok(None);
            }
            if self.is_inline {
                by_id = self.read_page().await?;
            } else {
                self.list_page().await?;
            }
        }

        // Take as many ids from `listed` as fit the limit, and read the rows that are still
        // missing.
        let ids = self.take_batch();
        let unread: Vec<_> = ids.iter().filter(|id| !by_id.contains_key(id)).collect();
        if !unread.is_empty() {
            let dialect = self.table.dialect();
            let sql = format!(
                "SELECT {} FROM {} WHERE id IN ({}) AND {}",
                self.projection.columns(dialect),
                dialect.by_primary_key(&self.table.name),
                list(unread),
                self.condition,
            );
            for record in self.table.fetch("reading rows", &sql, NO_PARAMS).await? {
                by_id.insert(record.int(column::ID)?, record);
            }
        }

        // Restore the listed order. A row is absent if it was deleted, or fails `condition` by now.
        let records = ids.iter().filter_map(|id| by_id.remove(id));
        Ok(Some(records.filter(&self.predicate).collect()))
    }

    /// Removes as many listed rows as fit the limit, but at least one, and returns their ids.
    fn take_batch(&mut self) -> Vec<i64> {
        let mut bytes = 0;
        let count = self
            .listed
            .iter()
            .take(self.limit.rows as usize)
            .take_while(|(_, size)| {
                bytes += size.unsigned_abs();
                bytes <= self.limit.bytes as u64 || self.projection == Projection::Summary
            })
            .count();

        self.listed
            .drain(..count.max(1))
            .map(|(id, _)| id)
            .collect()
    }

    /// Appends the ids and sizes of the first scan's next page to `listed`. Reads the small rows of
    /// that page in the same query, and returns them by id.
    async fn read_page(&mut self) -> Result<HashMap<i64, Record>> {
        let mut small = HashMap::new();
        let Some(mut scan) = self.scans.pop_front() else {
            return Ok(small);
        };

        let dialect = self.table.dialect();
        let limit = self.limit.rows as usize;
        // A row is small if it takes at most twice its share of the batch's bytes, which allows for
        // uneven sizes. The query omits the payload and headers of larger rows.
        let max_bytes = 2 * self.limit.bytes / limit;
        let columns = self.projection.columns_within(dialect, max_bytes);
        let sql = scan.resumed(dialect).select(&columns, limit);
        let records = self.table.fetch("reading rows", &sql, &scan.params).await?;

        // A full page may be followed by more, so queue the scan again after its last row.
        if let Some(last) = records.get(limit - 1) {
            scan.after = Some(scan.place_of(last, column::PENDING, column::ID)?);
            self.scans.push_front(scan);
        }

        for record in records {
            let id = record.int(column::ID)?;
            // Only a damaged table has a row without a size. Such a row is skipped.
            if let Ok(size) = record.int(column::SIZE) {
                self.listed.push_back((id, size));
                if size.unsigned_abs() <= max_bytes as u64 {
                    small.insert(id, record);
                }
            }
        }

        Ok(small)
    }

    /// Appends the ids and sizes of the next page to `listed`. There must be a scan left.
    ///
    /// The page comes from the first scan. If `shared_params` is set, the scans run side by side
    /// instead: one statement lists an equal share of the page from each.
    async fn list_page(&mut self) -> Result<()> {
        let count = if self.shared_params.is_some() {
            self.scans.len()
        } else {
            1
        };
        let scans: Vec<_> = self.scans.drain(..count).collect();
        let limit = (BATCH_SIZE as usize).div_ceil(count);

        let sql = select_pages(&scans, self.table.dialect(), limit);
        let params = self.shared_params.as_ref().unwrap_or(&scans[0].params);
        let mut records = self.table.poll("listing rows", &sql, params).await?;
        // Merge the scans, so that the oldest entries come first.
        if count > 1 {
            records
                .sort_by_key(|record| (record.int(entry::TIME).ok(), record.int(entry::ID).ok()));
        }

        // Group the entries by scan. Only a query for several scans has a column for that.
        let mut pages = vec![Vec::new(); count];
        for record in &records {
            let index = if count > 1 {
                record.count(entry::SCAN)?
            } else {
                0
            };
            pages[index as usize].push(record);
            // A null size marks an entry whose row the scan excludes, such as one of another lane.
            // It is not read, but still counts towards a full page.
            if let Ok(size) = record.int(entry::SIZE) {
                self.listed.push_back((record.int(entry::ID)?, size));
            }
        }

        // A scan whose page is full may have more, so queue it again after its last entry.
        for (mut scan, page) in scans.into_iter().zip(pages) {
            if let Some(last) = page.get(limit - 1) {
                scan.after = Some(scan.place_of(last, entry::TIME, entry::ID)?);
                self.scans.push_front(scan);
            }
        }

        Ok(())
    }

    pub(crate) fn into_stream(self) -> BoxStream<'static, Result<Record>> {
        let batches = stream::try_unfold(self, |mut rows| async move {
            let batch = rows.next().await?;
            Result::<_>::Ok(batch.map(|batch| (stream::iter(batch).map(Ok), rows)))
        });
        batches.try_flatten().boxed()
    }
}

/// Returns one query for the next `limit` [entries](entry) of each of `scans`.
fn select_pages(scans: &[Scan], dialect: Dialect, limit: usize) -> String {
    if let [scan] = scans {
        return scan.select_page(dialect, limit);
    }

    let pages: Vec<_> = scans
        .iter()
        .enumerate()
        .map(|(index, scan)| {
            let page = scan.select_page(dialect, limit);
            format!("SELECT part.*, {index} FROM ({page}) part")
        })
        .collect();
    pages.join(" UNION ALL ")
}

#[async_trait]
impl RowCursor for Rows {
    async fn next_batch(&mut self) -> Result<Option<Box<dyn RowBatch>>> {
        let records = self.next().await?;
        let table = self.table.clone();
        Ok(records.map(|records| Box::new(Batch { table, records }) as _))
    }
}

struct Batch {
    table: Table,
    records: Vec<Record>,
}

impl RowBatch for Batch {
    fn rows(&mut self) -> Box<dyn Iterator<Item = Fetched> + Send + '_> {
        Box::new(
            self.records
                .drain(..)
                .map(|record| self.table.decode(record)),
        )
    }

    fn row_count(&self) -> usize {
        self.records.len()
    }

    fn size(&self) -> usize {
        // The content of an oversized row is not read.
        self.records
            .iter()
            .filter_map(|record| record.count(column::SIZE).ok())
            .filter(|&size| size <= codec::MAX_BYTES as u64)
            .sum::<u64>() as usize
    }
}
