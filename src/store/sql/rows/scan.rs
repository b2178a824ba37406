//! Reads rows in two steps: a page of ids and sizes from an index, then batches of rows by id.
//!
//! That bounds each batch in bytes, and no snapshot is held while the reader waits for a sink. A
//! poll for new rows reads the small ones in the first step.

use std::collections::{HashMap, VecDeque};

use async_trait::async_trait;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};

use super::{
    codec::{self, Projection, column},
    mark::Mark,
    table::Table,
};
use crate::{
    error::Result,
    store::{
        BATCH_SIZE, Fetched, ReadLimit, RowBatch, RowClass, RowCursor,
        sql::{
            connection::driver::{NO_PARAMS, Params, Record, list},
            dialect::Dialect,
            schema::columns::{FINISHED, NEW, PARTIAL},
        },
    },
};

/// The condition that a row has entries. A finished one does only if a message was dropped.
pub(super) const HAS_ENTRIES: &str =
    "delivery IS NOT NULL AND (state + 0 < 3 OR delivery LIKE '%partition%')";

/// A row's id and size.
pub(crate) type Entry = (i64, i64);

/// A range of an index whose last columns are a time and the row id.
#[derive(Clone)]
pub(crate) struct Scan {
    /// The table, followed by the `WHERE` clause.
    pub(super) source: String,
    pub(crate) params: Params,
    pub(super) order: (&'static str, &'static str),
    /// An expression for the row's size. It is null for an entry that is to be skipped.
    size: String,
    pub(crate) is_descending: bool,
    /// The time and id after which [`Rows`] starts or continues.
    after: Option<(i64, i64)>,
    /// Restricts an ascending scan to the times that had live entries.
    pub(crate) mark: Option<Mark>,
}

impl Scan {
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

    /// Keeps the entries strictly between two pairs of a time and an id, in the scan's direction.
    pub(crate) fn between(
        &self,
        dialect: Dialect,
        [after, before]: [Option<(i64, i64)>; 2],
    ) -> Self {
        let operator = if self.is_descending { '>' } else { '<' };
        let is_earlier = before.map(|it| dialect.compare(self.order, operator, it));
        let scan = is_earlier.into_iter().fold(self.clone(), Self::and);
        Self { after, ..scan }
    }

    /// Returns a query for the entry at `offset`. It has no size, which the index does not store.
    pub(crate) fn select_nth(mut self, dialect: Dialect, offset: usize) -> String {
        self.size = "NULL".into();
        format!("{} OFFSET {offset}", self.select_page(dialect, 1))
    }

    pub(crate) fn with_mark(self, mark: Option<Mark>) -> Self {
        let mark = mark.filter(|it| it.is_needed);
        Self { mark, ..self }
    }

    /// Returns a query for the first `limit` entries.
    pub(crate) fn select(&self, columns: &str, limit: impl TryInto<i64>) -> String {
        let ((time, id), limit) = (self.order, limit.try_into().unwrap_or(i64::MAX));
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
    pub(super) fn resumed(&self, dialect: Dialect) -> Self {
        let operator = if self.is_descending { '<' } else { '>' };
        let is_later = self
            .after
            .filter(|_| self.mark.is_none())
            .map(|it| dialect.compare(self.order, operator, it));
        is_later.into_iter().fold(self.clone(), Self::and)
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
        Scan {
            source: format!(
                "{} WHERE {condition}",
                self.dialect().indexed(&self.name, index)
            ),
            params: Params::default(),
            order: (time, "id"),
            size: "size".into(),
            after: None,
            mark: None,
            is_descending: false,
        }
    }

    /// Scans the rows in one state: finished rows by `done_at`, and the others by `pending`.
    pub(crate) fn scan_state(&self, state: i64) -> Scan {
        if state == FINISHED {
            let condition = format!("state = {FINISHED} AND done_at IS NOT NULL");
            self.scan_index("done", &condition, "done_at")
        } else {
            // SQLite uses a partial index only if the query repeats its condition.
            let condition = format!("state < {FINISHED} AND state = {state}");
            self.scan_index("due", &condition, "pending")
        }
    }

    /// Scans the finished rows of `key` by `done_at`, through the optional `index`.
    pub(crate) fn scan_history(&self, index: &str, key: &str) -> Scan {
        let table = self.dialect().hint(&self.name, index);
        let mut scan = self.scan_state(FINISHED);
        // The addition keeps PostgreSQL from choosing the index of all finished rows.
        scan.source = format!("{table} WHERE state + 0 = {FINISHED} AND done_at IS NOT NULL");
        scan.and_equals("msg_key", key)
    }

    /// Scans the rows that someone else has finished, by `done_at`.
    pub(super) fn scan_unconfirmed(&self) -> Scan {
        match self.dialect().unconfirmed() {
            Some(condition) => self.scan_index("unconfirmed", condition, "done_at"),
            None => self.scan_index("unconfirmed", "TRUE", "unconfirmed_at"),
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
        self.scan_index("new", &format!("state = {NEW}"), "not_before")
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
        let source = self.dialect().indexed(&self.deliveries(), index);
        Scan {
            source: format!("{source} WHERE {time} IS NOT NULL AND {}", self.is_live()),
            params: Params::default(),
            order: (time, "row_id"),
            size: self.lookup("size", row_condition),
            after: None,
            mark: None,
            is_descending: false,
        }
    }

    /// Scans the outstanding deliveries by `due`. The caller must add a sink and a label.
    pub(crate) fn scan_outstanding(&self, row_condition: &str) -> Scan {
        let condition = format!("state + 0 = {PARTIAL} AND {row_condition}");
        self.scan_deliveries("due", "due", &condition)
    }

    pub(crate) fn scan_route(&self, sink: &str, label: &str) -> Scan {
        self.scan_outstanding("TRUE")
            .and_equals("sink", sink)
            .and_equals("label", label)
    }

    /// Scans the dead letters of one `sink`, or of all.
    pub(crate) fn scan_dead(&self, sink: Option<&str>) -> Scan {
        let scan = |index| self.scan_deliveries(index, "dead_at", "TRUE");
        match sink {
            Some(sink) => scan("dead_sink").and_equals("sink", sink),
            None => scan("dead"),
        }
    }

    /// Returns an expression for a `column` of a delivery's row. Unlike a join, it has one plan.
    pub(crate) fn lookup(&self, column: &str, condition: &str) -> String {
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
                self.scan_state(NEW).and(is_due)
            }
            RowClass::OutstandingOn(route) => self.scan_route(&route.sink, &route.label),
            RowClass::DeadBefore(sink, before) => {
                self.scan_dead(Some(sink)).and_time("<", before.0)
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
        format!("{} IS NOT NULL", self.lookup("state", HAS_ENTRIES))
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

    /// Returns the next rows, or `None` at the end. May return no rows.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Record>>> {
        // Only the next batch may use these, because later ones must be more recent.
        let mut by_id = HashMap::new();
        while self.listed.is_empty() {
            if self.scans.is_empty() {
                return Ok(None);
            } else if self.is_inline {
                by_id = self.read_page().await?;
            } else {
                self.list_page().await?;
            }
        }

        let mut bytes = 0;
        let fitting = self
            .listed
            .iter()
            .take(self.limit.rows as usize)
            .take_while(|(_, size)| {
                bytes += size.unsigned_abs();
                bytes <= self.limit.bytes as u64 || self.projection == Projection::Summary
            });
        let count = fitting.count().max(1);
        let ids: Vec<_> = self.listed.drain(..count).map(|(id, _)| id).collect();
        let unread: Vec<_> = ids.iter().filter(|id| !by_id.contains_key(id)).collect();
        if !unread.is_empty() {
            let table = &self.table;
            let dialect = self.table.dialect();
            let sql = format!(
                "SELECT {} FROM {} WHERE id IN ({}) AND {}",
                self.projection.columns(dialect),
                dialect.by_primary_key(&table.name),
                list(unread),
                self.condition,
            );
            let records = table.fetch("reading rows", &sql, NO_PARAMS).await?;
            by_id.extend(records.into_iter().map(|it| (it.int(column::ID), it)));
        }
        let records = ids.iter().filter_map(|id| by_id.remove(id));
        Ok(Some(records.filter(&self.predicate).collect()))
    }

    /// Lists the next entries, and returns those of their rows that are small, by id.
    async fn read_page(&mut self) -> Result<HashMap<i64, Record>> {
        let Some(mut scan) = self.scans.pop_front() else {
            return Ok(HashMap::new());
        };
        let (dialect, ReadLimit { rows, bytes }) = (self.table.dialect(), self.limit);
        // Rows differ in size, so each may have twice its share.
        let max_bytes = 2 * bytes / rows as usize;
        let columns = self.projection.columns_within(dialect, max_bytes);
        let sql = scan.resumed(dialect).select(&columns, rows);
        let records = self.table.fetch("reading rows", &sql, &scan.params).await?;
        if let Some(last) = records.get(rows as usize - 1) {
            scan.after = Some((last.int(column::PENDING), last.int(column::ID)));
            self.scans.push_front(scan);
        }
        let entry = |it: &Record| Some((it.int(column::ID), it.int_opt(column::SIZE)?));
        self.listed.extend(records.iter().filter_map(entry));
        let records = records.into_iter();
        let small = records.filter(|it| it.count(column::SIZE) <= max_bytes as u64);
        Ok(small.map(|it| (it.int(column::ID), it)).collect())
    }

    /// Lists the next entries. There must be a scan left.
    async fn list_page(&mut self) -> Result<()> {
        let count = self.shared_params.as_ref().map_or(1, |_| self.scans.len());
        let scans: Vec<_> = self.scans.drain(..count).collect();
        let limit = (BATCH_SIZE as usize).div_ceil(count);
        let page = |scan: &Scan| scan.select_page(self.table.dialect(), limit);
        let sql = if let [scan] = &scans[..] {
            page(scan)
        } else {
            let pages = scans
                .iter()
                .map(page)
                .enumerate()
                .map(|(index, it)| format!("SELECT part.*, {index} FROM ({it}) part"));
            Vec::from_iter(pages).join(" UNION ALL ")
        };
        let params = self.shared_params.as_ref().unwrap_or(&scans[0].params);
        let mut records = self.table.poll("listing rows", &sql, params).await?;
        if count > 1 {
            records.sort_by_key(|it| (it.int(2), it.int(0)));
        }
        let entries = records.iter();
        self.listed
            .extend(entries.filter_map(|it| Some((it.int(0), it.int_opt(1)?))));
        for (index, mut scan) in scans.into_iter().enumerate() {
            // A single page has no index column, which reads as 0.
            let mut page = records.iter().filter(|it| it.count(3) == index as u64);
            if let Some(last) = page.nth(limit - 1) {
                scan.after = Some((last.int(2), last.int(0)));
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
        Box::new(self.records.drain(..).map(|it| self.table.decode(it)))
    }

    fn len(&self) -> usize {
        self.records.len()
    }

    fn size(&self) -> usize {
        let sizes = self.records.iter().map(|it| it.count(column::SIZE));
        // The content of an oversized row is not read.
        sizes
            .filter(|&size| size <= codec::MAX_BYTES as u64)
            .sum::<u64>() as usize
    }
}
