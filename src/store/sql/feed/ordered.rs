//! Feeds an ordered sink with its lowest outstanding ids.
//!
//! If one row was committed before another was inserted, it has the lower id, and every snapshot
//! that contains the second row contains the first. So it is delivered first. A row that commits
//! late stays outstanding and is never skipped, which is why the cursor holds no position.

use std::{
    collections::{BTreeMap, VecDeque},
    mem::take,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use bson::{Document, doc};
use tokio::time::{Instant, sleep_until};

use crate::{
    error::Result,
    model::{
        route::RouteId,
        row::{EventKind, RowRef, Stamp, now_millis},
        transition::Transition,
    },
    registry::{
        Registry, RegistrySnapshot, cursors,
        cursors::{
            Cursor, CursorStore, FeedEntry, FeedError, FeedOptions, OrderedFeed, Phase, Start,
            StoredRow, parse_cursor,
        },
    },
    routing::routes::Routes,
    store::{
        DatabaseRef, StoredId, any_rows,
        id::stored_refs,
        sql::{
            BATCH_SIZE, NO_PARAMS, Params, Record, Table,
            database::{MAX_POLL_DELAY, MIN_POLL_DELAY},
            documents::{REGISTRY, parse_document, record_name},
            rows::{
                codec,
                codec::{NEW, Projection, STAMP, UNSCHEDULED, column},
                scan::Rows,
            },
            schema::META,
        },
        state,
    },
    util::clock::next_tick,
};

const OPERATION: &str = "saving the cursor of an ordered sink";

const BATCHES_PER_POLL: usize = 8;

pub(crate) struct SqlCursor {
    table: Table,
    sink: String,
    id: Document,
}

impl Table {
    async fn load_registry(&self) -> Result<RegistrySnapshot> {
        let database: DatabaseRef = Arc::new(self.database.clone());
        Registry::new(&database).load_routes(&self.name).await
    }

    /// Returns `true` while a new ordered sink has yet to claim the finished rows.
    pub(crate) async fn is_backfilling(&self) -> Result<bool> {
        let registry = self.load_registry().await?;
        for sink in registry.records(&self.name).iter() {
            if sink.is_ordered()
                && !sink.is_removed()
                && SqlCursor::new(self, &sink.sink).is_in_snapshot().await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl SqlCursor {
    pub(crate) fn new(table: &Table, sink: &str) -> Self {
        Self {
            table: table.clone(),
            sink: sink.to_owned(),
            id: cursors::id(&table.name, sink),
        }
    }

    async fn modify<T>(&self, edit: impl Fn(&mut Option<Document>) -> T) -> Result<T> {
        let (database, name) = (&self.table.database, record_name(&self.id));
        database
            .modify(OPERATION, (REGISTRY, &name), |stored, _| edit(stored))
            .await
    }

    async fn is_in_snapshot(&self) -> Result<bool> {
        self.modify(|stored| stored.as_ref().is_some_and(is_in_snapshot))
            .await
    }

    /// Returns `false` if the snapshot phase has ended.
    async fn snapshot_batch(&self, rows: &[RowRef<StoredId>], routes: &Routes) -> Result<bool> {
        let (table, mut params) = (&self.table, Params::default());
        // The lock keeps the phase from changing until the commit.
        let sql = format!(
            "SELECT body FROM {META} WHERE kind = '{REGISTRY}' AND name = {} {}",
            params.bind(record_name(&self.id)),
            table.dialect().for_update(),
        );
        loop {
            let (snapshot, mut session) = (table.load_registry().await?, table.begin().await?);
            let cursor = session.query(&sql, &params).await?;
            let cursor = cursor
                .first()
                .and_then(|record| parse_document(record.text(0)?));
            if !cursor.as_ref().is_some_and(is_in_snapshot) {
                return Ok(false);
            }
            let registry = &snapshot.registered_routes(&table.name, routes);
            // The first instance to finish ends the snapshot, so it adds the others' routes too.
            let transition = Transition::AddRoutes {
                routes: &registry.routes_to(&self.sink),
                registry,
            };
            let matched = table.transition_in(&mut session, rows, &transition).await?;
            session.commit().await?;
            if matched > 0 || snapshot.is_fresh() {
                return Ok(true);
            }
        }
    }

    async fn filter_map<T>(
        &self,
        rows: &[RowRef],
        extract: impl Fn(&Record) -> Option<T>,
    ) -> Result<Vec<T>> {
        let rows = self
            .table
            .read_rows(&stored_refs(rows), Projection::Summary)
            .await?;
        Ok(rows.iter().filter_map(extract).collect())
    }
}

fn is_in_snapshot(cursor: &Document) -> bool {
    parse_cursor(cursor).phase == Phase::Snapshot
}

/// Returns `true` if the cursor has to deliver the row on one of `routes`.
fn is_queued(record: &Record, routes: &[RouteId]) -> bool {
    codec::is_outstanding(record, |entry| {
        entry.next_attempt_at.is_none() && routes.contains(&entry.route)
    })
}

#[async_trait]
impl CursorStore for SqlCursor {
    async fn create(&self, start: Start) -> Result<()> {
        let phase = if matches!(start, Start::Existing) {
            Phase::Snapshot
        } else {
            Phase::Stream
        };
        let cursor =
            doc! { "_id": &self.id, "epoch": 0_i64, "version": 0_i64, "phase": phase.as_str() };
        self.modify(|stored| {
            stored.get_or_insert_with(|| cursor.clone());
        })
        .await
    }

    async fn acquire(&self) -> Result<Option<Cursor>> {
        self.modify(|stored| {
            let stored = stored.as_mut()?;
            stored.insert("epoch", parse_cursor(stored).epoch + 1);
            Some(parse_cursor(stored))
        })
        .await
    }

    async fn write(&self, cursor: &mut Cursor) -> Result<bool> {
        cursor.next_version();
        self.modify(|stored| {
            let old = stored.as_ref().map(parse_cursor);
            let is_owner =
                old.is_some_and(|old| old.epoch == cursor.epoch && old.version < cursor.version);
            if is_owner {
                stored.get_or_insert_default().extend(doc! {
                    "epoch": cursor.epoch,
                    "version": cursor.version,
                    "phase": cursor.phase.as_str(),
                    "failure": &cursor.failure,
                });
            }
            is_owner
        })
        .await
    }

    async fn snapshot(&self, routes: &Routes) -> Result<()> {
        if !self.is_in_snapshot().await? {
            return Ok(());
        }
        let (table, mut after, max_id) = (&self.table, 0, self.table.max_id().await?);
        let registry = table.load_registry().await?;
        let skips_new = registry.is_only_sink(&table.name, &self.sink);
        loop {
            let sql = format!(
                "SELECT id, event_id, state FROM {} WHERE id > {after} AND id <= {max_id} \
                 ORDER BY id LIMIT {BATCH_SIZE}",
                table.quoted(),
            );
            let records = table
                .fetch("snapshotting rows for an ordered sink", &sql, NO_PARAMS)
                .await?;
            let Some(last) = records.last() else {
                return self.end_snapshot().await;
            };
            after = last.int(0);
            let records = records.iter().filter(|it| !skips_new || it.int(2) != NEW);
            let ids = records.filter_map(|record| record.event_id(1));
            let rows = any_rows(ids.filter(|id| matches!(id, StoredId::Valid(_))));
            if !rows.is_empty()
                && !table
                    .write_batch(|| self.snapshot_batch(&rows, routes))
                    .await?
            {
                return Ok(());
            }
        }
    }

    async fn end_snapshot(&self) -> Result<()> {
        self.modify(|stored| {
            if let Some(cursor) = stored {
                cursor.insert("phase", Phase::Stream.as_str());
            }
        })
        .await
    }

    fn feed<'a>(&'a self, _: Cursor, options: FeedOptions<'a>) -> Box<dyn OrderedFeed + 'a> {
        Box::new(Feed {
            table: &self.table,
            options,
            unread: None,
            buffer: VecDeque::new(),
            read_at: 0,
            returned: BTreeMap::new(),
            delay: Duration::ZERO,
            bypassing: None,
            next_scan: Instant::now(),
        })
    }

    async fn filter_outstanding(&self, rows: &[RowRef], routes: &[RouteId]) -> Result<Vec<RowRef>> {
        self.filter_map(rows, |record| {
            codec::read_ref(record).filter(|_| is_queued(record, routes))
        })
        .await
    }

    async fn filter_scheduled(&self, rows: &[RowRef]) -> Result<Vec<RowRef>> {
        self.filter_map(rows, |record| {
            codec::read_ref(record).filter(|_| codec::is_scheduled(record))
        })
        .await
    }

    async fn reload(&self, row: &RowRef, routes: &[RouteId]) -> Result<StoredRow> {
        let rows = stored_refs(std::slice::from_ref(row));
        let mut rows = self.table.read_rows(&rows, Projection::Full).await?;
        Ok(match rows.pop() {
            None => StoredRow::Deleted,
            Some(it) if !state::was_routed_to(&codec::read_delivery(&it), routes) => {
                StoredRow::Unrouted
            }
            Some(it) if codec::is_published(&it) => StoredRow::Published,
            Some(it) => StoredRow::Unpublished(self.table.decode(it)),
        })
    }

    async fn find_existing(&self, rows: &[RowRef]) -> Result<Vec<(RowRef, Vec<RouteId>)>> {
        self.filter_map(rows, |record| {
            let routes = state::discarded(&codec::read_delivery(record), &self.sink);
            Some((codec::read_ref(record)?, routes))
        })
        .await
    }
}

struct Feed<'a> {
    table: &'a Table,
    options: FeedOptions<'a>,
    /// The rest of the last poll.
    unread: Option<Rows>,
    buffer: VecDeque<Record>,
    /// When `buffer` was read, in Unix milliseconds.
    read_at: i64,
    /// The rows that were returned, and that were still outstanding at the last poll.
    returned: BTreeMap<i64, Option<RowRef>>,
    delay: Duration,
    /// The running scan for rows that bypass the feed, and when to start the next one.
    bypassing: Option<Rows>,
    next_scan: Instant,
}

impl Feed<'_> {
    /// Lists the lowest outstanding ids that were not returned yet.
    ///
    /// This must be one statement, or a row could be missed as it moves from new to routed.
    async fn poll(&mut self) -> Result<Rows> {
        let (table, started) = (self.table, Instant::now());
        // Each poll lists the returned rows again, so it covers several of the sink's batches.
        let limit = self.returned.len() + self.options.batch_size as usize * BATCHES_PER_POLL;
        let mut params = Params::default();
        let mut queries = vec![
            table
                .scan_unscheduled()
                .select(&format!("id, size AS bytes, {STAMP} AS stamp"), limit),
        ];
        let [size, stamp] = ["size", STAMP].map(|column| table.lookup(column, "TRUE"));
        let columns = format!("row_id, {size} AS bytes, {stamp} AS stamp");
        for route in self
            .options
            .routes
            .iter()
            .filter(|it| it.kind() == EventKind::Named)
        {
            let (sink, label) = (params.bind(&*route.sink), params.bind(&*route.label));
            let scan = table
                .scan_outstanding("TRUE")
                .and(format!("sink = {sink} AND label = {label}"));
            queries.push(scan.and_time("<=", UNSCHEDULED).select(&columns, limit));
        }
        let parts = queries
            .iter()
            .map(|query| format!("SELECT * FROM ({query}) part"));
        let sql = Vec::from_iter(parts).join(" UNION ALL ");
        let records = table
            .poll("querying the rows of an ordered sink", &sql, &params)
            .await?;
        table.record_activity(!records.is_empty());
        let mut lowest = BTreeMap::from_iter(records.iter().map(|it| (it.int(0), it)));
        // The union is complete only up to its first `limit` ids.
        let end = lowest.keys().nth(limit - 1).copied().unwrap_or(i64::MAX);
        self.returned.retain(|id, row| {
            let Some(record) = lowest.get(id) else {
                return *id > end;
            };
            // After a truncation, the id belongs to a row that was not returned.
            let stamp = Some(Stamp(record.int(2)));
            row.as_ref().is_none_or(|it| it.stamp == stamp) && lowest.remove(id).is_some()
        });
        lowest.retain(|id, _| *id <= end);
        self.delay = match lowest.len() {
            // An old snapshot makes empty polls slow.
            0 => (self.delay * 2)
                .clamp(MIN_POLL_DELAY, MAX_POLL_DELAY)
                .max(started.elapsed() * 2),
            _ if end < i64::MAX => Duration::ZERO,
            _ => MIN_POLL_DELAY,
        };
        let entries = lowest.into_iter().map(|(id, record)| (id, record.int(1)));
        Ok(table.read_entries(entries, Projection::Full))
    }

    /// Returns the next [passed rows](FeedEntry::passed_rows), if a scan is due or running.
    async fn passed_rows(&mut self) -> Result<Vec<RowRef>> {
        let (table, mut passed) = (self.table, Vec::new());
        if self.bypassing.is_none() && self.next_scan <= Instant::now() {
            self.next_scan = Instant::now() + self.options.interval;
            passed.extend(self.returned.values().flatten().cloned());
            let remote = (self.options.remote_routes)().into_iter();
            let remote = remote.map(|it| {
                table
                    .scan_route(&it.sink, &it.label, "TRUE")
                    .and_time("<=", UNSCHEDULED)
            });
            let scheduled = table.scan_new().and_time("<=", (self.options.now)());
            let (rows, routes) = (
                table.read(remote.chain([scheduled]), Projection::Summary),
                self.options.routes.clone(),
            );
            self.bypassing = Some(rows.filter(move |record| !is_queued(record, &routes)));
        }
        if let Some(mut scan) = self.bypassing.take()
            && let Some(rows) = scan.next().await?
        {
            passed.extend(rows.iter().filter_map(codec::read_ref));
            self.bypassing = Some(scan);
        }
        Ok(passed)
    }
}

#[async_trait]
impl OrderedFeed for Feed<'_> {
    async fn next(&mut self) -> Result<FeedEntry, FeedError> {
        let mut entry = FeedEntry {
            phase: Phase::Stream,
            row: None,
            read_at: None,
            token: None,
            passed_rows: Vec::new(),
        };
        loop {
            if let Some(record) = self.buffer.pop_front() {
                self.returned
                    .insert(record.int(column::ID), codec::read_ref(&record));
                // An operator may have discarded the row since it was listed.
                entry.row =
                    is_queued(&record, &self.options.routes).then(|| self.table.decode(record));
                entry.read_at = Some(self.read_at);
                return Ok(entry);
            }
            let mut unread = match take(&mut self.unread) {
                Some(unread) => unread,
                None => {
                    sleep_until(next_tick(Instant::now(), self.delay)).await;
                    self.poll().await?
                }
            };
            self.read_at = now_millis();
            let Some(rows) = unread.next().await? else {
                entry.passed_rows = self.passed_rows().await?;
                return Ok(entry);
            };
            (self.buffer, self.unread) = (rows.into(), Some(unread));
        }
    }
}
