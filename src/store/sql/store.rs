//! One outbox table.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::{
    StreamExt, TryStreamExt,
    future::{BoxFuture, ready},
    stream::BoxStream,
};
use tokio::{sync::Mutex, time::Instant};

use super::{
    BATCH_SIZE, Dialect, NO_PARAMS, Params, Record, SqlDatabase, StoreOptions,
    feed::{inserts, inserts::Tail, ordered::SinkRows},
    list,
    rows::{
        codec,
        codec::{FINISHED, NEW, PARTIAL, Projection, STAMP, UNSCHEDULED},
    },
    schema::{META, Presence, Section, indexes::Hints, key_triggers::Numbering},
};
use crate::{
    error::{Result, SqlFailure},
    model::{
        lane::LANES,
        retention::Retention,
        route::{NAMED_PREFIX, RouteId},
        row::{RowId, RowRef, Sequence},
        sink::Order,
        transition::{PARKED, RegisteredRoutes, Transition, UpdateGroup},
    },
    settings::Settings,
    store::{
        Fetched, FinishedRows, Hazard, InitOptions, RelayRole, RowClass, RowCursor, Schema, Store,
        StoredId,
        check::{Drift, DriftKind, Writers},
        feed::{InsertFeed, Position, ordered::OrderedRows},
    },
    util::lock::lock,
};

/// The most entries that one page of a scan for keys returns.
const KEY_PAGE_SIZE: usize = 100;

#[derive(Clone)]
pub(crate) struct Table {
    pub(super) database: SqlDatabase,
    /// Validated and unqualified.
    pub(super) name: String,
    require_digest: bool,
    /// The position of `find_recent`.
    tail: Arc<Mutex<Option<Tail>>>,
    /// `None` until the names of the indexes are looked up.
    pub(super) hints: Arc<std::sync::Mutex<Option<Hints>>>,
    /// Since when polls have succeeded without finding a new row.
    pub(super) quiet_since: Arc<std::sync::Mutex<Option<Instant>>>,
}

impl Table {
    pub(super) fn new(database: &SqlDatabase, name: &str, options: StoreOptions) -> Self {
        Self {
            database: database.clone(),
            name: name.to_owned(),
            require_digest: options.require_digest,
            tail: Arc::default(),
            hints: Arc::default(),
            quiet_since: Arc::default(),
        }
    }

    pub(super) fn dialect(&self) -> Dialect {
        self.database.dialect
    }

    pub(super) fn quoted(&self) -> String {
        self.dialect().quote(&self.name)
    }

    pub(super) fn deliveries(&self) -> String {
        format!("{}_deliveries", self.name)
    }

    pub(super) async fn fetch(
        &self,
        operation: &'static str,
        sql: &str,
        params: &Params,
    ) -> Result<Vec<Record>> {
        let sql = self.resolve_hints(sql).await?;
        let result = self
            .database
            .query(operation, &self.name, &sql, params)
            .await;
        result.inspect_err(|_| {
            self.forget_hints();
            // A locked or unreadable table must not fail the polls of the others.
            *lock(&self.quiet_since) = None;
        })
    }

    /// Returns the only record, or one in which every column is null.
    pub(super) async fn fetch_one(
        &self,
        operation: &'static str,
        sql: &str,
        params: &Params,
    ) -> Result<Record> {
        Ok(self
            .fetch(operation, sql, params)
            .await?
            .pop()
            .unwrap_or_default())
    }

    /// Returns 0 for an empty table.
    pub(super) async fn max_id(&self) -> Result<i64> {
        let sql = format!("SELECT id FROM {} ORDER BY id DESC LIMIT 1", self.quoted());
        Ok(self
            .fetch_one("reading the highest id", &sql, NO_PARAMS)
            .await?
            .int(0))
    }

    /// Returns a query for `rows`, which uses the index on `event_id`.
    pub(super) fn select_rows(
        &self,
        rows: &[RowRef<StoredId>],
        projection: Projection,
    ) -> (String, Params) {
        let (dialect, mut params) = (self.dialect(), Params::default());
        let sql = format!(
            "SELECT {} FROM {} WHERE {}",
            projection.columns(dialect),
            dialect.indexed(&self.name, "by_event"),
            is_one_of(rows, dialect, &mut params),
        );
        (sql, params)
    }

    pub(super) async fn read_rows(
        &self,
        rows: &[RowRef<StoredId>],
        projection: Projection,
    ) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        for rows in rows.chunks(BATCH_SIZE as usize) {
            let (sql, params) = self.select_rows(rows, projection);
            records.extend(self.fetch("reading rows by id", &sql, &params).await?);
        }
        Ok(records)
    }

    /// Decodes a record that was read with its payload.
    pub(super) fn decode(&self, record: Record) -> Fetched {
        codec::decode(record, self.dialect(), self.require_digest)
    }

    /// Returns a query for `columns` of the numbered deliveries whose key meets `condition`.
    fn select_sequenced(
        &self,
        columns: &str,
        sink: &str,
        labels: &[&str],
        condition: &str,
        params: &mut Params,
    ) -> String {
        format!(
            "SELECT msg_key, seq, {columns} FROM {} WHERE seq IS NOT NULL AND sink = {} \
             AND msg_key {condition} AND label IN ({}) AND {} ORDER BY msg_key, seq",
            self.dialect().indexed(&self.deliveries(), "by_key"),
            params.bind(sink),
            params.bind_all(labels),
            self.is_live(),
        )
    }
}

/// Returns the condition that matches `rows`, but no other rows with their ids.
pub(super) fn is_one_of(
    rows: &[RowRef<StoredId>],
    dialect: Dialect,
    params: &mut Params,
) -> String {
    let ids = BTreeSet::from_iter(rows.iter().filter_map(|row| as_text(&row.id)));
    let stamps = rows.iter().filter_map(|row| Some(row.stamp?.0));
    let unstamped = rows.iter().filter(|row| row.stamp.is_none());
    let unstamped = BTreeSet::from_iter(unstamped.filter_map(|row| as_text(&row.id)));
    let opaque = rows.iter().filter_map(|row| match &row.id {
        StoredId::Opaque(bytes) => Some(bytes),
        _ => None,
    });
    let bound = ids.iter().map(|id| params.bind(*id));
    let values = bound.chain(opaque.map(|bytes| dialect.invalid_text(bytes)));
    let has_id = format!("event_id IN ({})", list(values));
    if unstamped == ids {
        return has_id;
    }
    // Separate lists are as exact as a list of pairs, which not every planner can hash.
    format!(
        "{has_id} AND ({STAMP} IN ({}) OR event_id IN ({}))",
        list(stamps),
        params.bind_all(unstamped),
    )
}

fn as_text(id: &StoredId) -> Option<&str> {
    match id {
        StoredId::Valid(RowId::Text(text)) => Some(text),
        _ => None,
    }
}

fn in_lanes(lanes: &[u8]) -> String {
    if lanes.len() == usize::from(LANES) {
        "TRUE".into()
    } else {
        format!("lane IN ({})", list(lanes))
    }
}

/// Returns those of `labels` that a table can have deliveries for.
fn named<'a>(labels: &[&'a str]) -> Vec<&'a str> {
    labels
        .iter()
        .copied()
        .filter(|label| label.starts_with(NAMED_PREFIX))
        .collect()
}

#[async_trait]
impl Store for Table {
    fn name(&self) -> String {
        self.database.qualify(&self.name)
    }

    fn collection(&self) -> &str {
        &self.name
    }

    fn schema(&self) -> &dyn Schema {
        self
    }

    fn requires_digest(&self) -> bool {
        self.require_digest
    }

    async fn has_rows(&self) -> Result<bool> {
        match self.max_id().await {
            Err(error) if error.is_sql(SqlFailure::MissingTable) => Ok(false),
            result => Ok(result? != 0),
        }
    }

    async fn find_due(
        &self,
        lanes: &[u8],
        until: Option<i64>,
        batch_size: u32,
    ) -> Result<Box<dyn RowCursor>> {
        let mut tail = self.tail.lock().await;
        if tail.is_none() {
            *tail = Some(Tail::start(self).await?);
        }
        let due = self.scan_due();
        if self.finds_nothing(&due.select("id", 1), NO_PARAMS).await {
            return Ok(Box::new(self.read([], Projection::Full)));
        }
        let until = self.database.now().await?.min(until.unwrap_or(i64::MAX));
        let scan = self
            .scan_state(NEW)
            .and_time("<=", until)
            .and(in_lanes(lanes));
        let rows = self.read([scan], Projection::Full).batch_size(batch_size);
        Ok(Box::new(rows.matching(format!(
            "state + 0 = {NEW} AND pending + 0 <= {until}"
        ))))
    }

    async fn find_recent(&self, lanes: &[u8], batch_size: u32) -> Result<Box<dyn RowCursor>> {
        let mut tail = self.tail.lock().await;
        if let Some(tail) = &mut *tail {
            let entries = tail.poll(self).await?;
            self.record_activity(!entries.is_empty());
            if entries.len() < inserts::PAGE_SIZE {
                let (now, lanes) = (self.dialect().now(), in_lanes(lanes));
                let rows = self
                    .read_entries(entries, Projection::Full)
                    .batch_size(batch_size);
                return Ok(Box::new(rows.matching(format!(
                    "state + 0 = {NEW} AND pending + 0 <= {now} AND {lanes}"
                ))));
            }
        }
        // A full poll is the faster way to catch up.
        *tail = None;
        drop(tail);
        self.find_due(lanes, None, batch_size).await
    }

    async fn find_due_for_sink(
        &self,
        sink: &str,
        labels: &[&str],
        order: Order,
        now: i64,
        lanes: &[u8],
        batch_size: u32,
    ) -> Result<Box<dyn RowCursor>> {
        let earliest = if order.is_due(None, now) {
            UNSCHEDULED
        } else {
            0
        };
        let (mut scans, mut params) = (Vec::new(), Params::default());
        let sink = params.bind(sink);
        for label in named(labels) {
            let is_route = format!("sink = {sink} AND label = {}", params.bind(label));
            let route = self.scan_outstanding(&in_lanes(lanes)).and(is_route);
            scans.push(route.clone().starting_at(earliest).and_time("<=", now));
            scans.extend(
                order
                    .is_due(Some(PARKED), now)
                    .then(|| route.starting_at(PARKED)),
            );
        }
        let rows = self.read(scans, Projection::Full).batch_size(batch_size);
        let rows = rows.side_by_side(params);
        Ok(Box::new(rows.matching(format!("state + 0 = {PARTIAL}"))))
    }

    async fn scan(&self, class: RowClass<'_>) -> Result<Box<dyn RowCursor>> {
        Ok(Box::new(self.read_class(class, Projection::Full).await?))
    }

    async fn scan_refs<'a>(
        &'a self,
        class: RowClass<'_>,
    ) -> Result<BoxStream<'a, Result<RowRef<StoredId>>>> {
        let records = self
            .read_class(class, Projection::Summary)
            .await?
            .into_stream();
        let refs = records.try_filter_map(|it| ready(Ok(codec::stored_ref(&it))));
        Ok(refs.boxed())
    }

    async fn find_sequenced(
        &self,
        sink: &str,
        labels: &[&str],
        keys: &[Arc<str>],
        limit: u32,
    ) -> Result<Box<dyn RowCursor>> {
        let (mut params, labels) = (Params::default(), named(labels));
        let keys = format!("IN ({})", params.bind_all(keys));
        let columns = format!("row_id, {} AS bytes", self.lookup("size", "TRUE"));
        // A routed row has up to one entry per label.
        let sql = format!(
            "SELECT * FROM ({} LIMIT {}) routed UNION ALL SELECT * FROM (\
             SELECT msg_key, seq, id, size AS bytes FROM {} WHERE state = {NEW} AND seq > 0 \
             AND msg_key {keys} AND not_before + 0 IS NULL ORDER BY msg_key, seq LIMIT {limit}) unrouted",
            self.select_sequenced(&columns, sink, &labels, &keys, &mut params),
            limit as usize * labels.len(),
            self.dialect().indexed(&self.name, "by_key"),
        );
        let records = self
            .fetch("querying the next rows of keys", &sql, &params)
            .await?;
        let sorted = BTreeSet::from_iter(
            records
                .iter()
                .map(|it| (it.text(0), it.int(1), (it.int(2), it.int(3)))),
        );
        let rows = self.read_entries(
            sorted.into_iter().take(limit as usize).map(|it| it.2),
            Projection::Full,
        );
        // Omitting a row that has finished since the snapshot cannot break the order.
        let routes = Vec::from_iter(labels.iter().map(|label| RouteId::new(sink, label)));
        Ok(Box::new(rows.filter(move |record| {
            codec::is_outstanding(record, |it| {
                it.attempt.replays == 0 && routes.contains(&it.route)
            })
        })))
    }

    async fn scan_keys(
        &self,
        sink: &str,
        labels: &[&str],
        after: &str,
    ) -> Result<Vec<(Sequence, Option<u8>)>> {
        let mut params = Params::default();
        let after = format!("> {}", params.bind(after));
        let sql = self.select_sequenced(
            &self.lookup("lane", "TRUE"),
            sink,
            labels,
            &after,
            &mut params,
        );
        let records = self
            .poll(
                "scanning for waiting keys",
                &format!("{sql} LIMIT {KEY_PAGE_SIZE}"),
                &params,
            )
            .await?;
        let mut keys = Vec::from_iter(records.iter().filter_map(|it| {
            let sequence = Sequence {
                key: it.text(0)?.into(),
                number: it.int(1),
            };
            Some((
                sequence,
                it.int_opt(2).and_then(|lane| u8::try_from(lane).ok()),
            ))
        }));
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
        self.expire(retention, is_held).await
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

#[async_trait]
impl Schema for Table {
    async fn finished_rows(&self) -> Result<FinishedRows> {
        let sql = format!(
            "SELECT id FROM {} WHERE state = {FINISHED} LIMIT 1",
            self.quoted()
        );
        let finished = self.fetch("looking for finished rows", &sql, NO_PARAMS);
        Ok(if finished.await?.is_empty() {
            FinishedRows::None
        } else {
            FinishedRows::Retained
        })
    }

    async fn hazards(&self) -> Result<Vec<Hazard>> {
        self.find_hazards().await
    }

    async fn repair_index(&self, pause: Duration) -> Result<usize> {
        self.reindex(self.indexed_rows(false), pause).await
    }

    async fn check_access(&self, _: RelayRole) -> Result<()> {
        self.database
            .check_writes(&self.name, "state", false)
            .await?;
        self.database
            .check_writes(&self.deliveries(), "due", true)
            .await
    }

    async fn ensure_schema(&self, auto_migrate: bool, role: RelayRole) -> Result<()> {
        let may_create = auto_migrate && role != RelayRole::Discovering;
        self.database
            .ensure(Section::Outbox, &self.name, may_create)
            .await
    }

    async fn ensure_keys(&self, settings: &Settings) -> Result<()> {
        self.database
            .ensure(Section::Outbox, &self.name, settings.auto_migrate)
            .await?;
        self.database
            .ensure(Section::Keys, &self.name, settings.auto_migrate)
            .await
    }

    async fn init(&self, options: InitOptions) -> Result<Option<String>> {
        let (database, name) = (&self.database, self.name.as_str());
        for migration in options.migrations.chunks(1) {
            database.migrate(Section::Meta, META, migration).await?;
            database.migrate(Section::Outbox, name, migration).await?;
            if database.presence(Section::Keys, name).await? != Presence::Missing {
                database.migrate(Section::Keys, name, migration).await?;
            }
        }
        let mut sections = vec![(Section::Meta, META), (Section::Outbox, name)];
        sections.extend(options.ordered.then_some((Section::Keys, name)));
        // Check every name before creating anything.
        let mut incomplete = Vec::new();
        for (section, name) in sections {
            if database.presence(section, name).await? != Presence::Complete
                || section == Section::Outbox && database.lacks_insert_trigger(name).await?
            {
                incomplete.push((section, name));
            }
        }
        for (section, name) in incomplete {
            database.create(section, name).await?;
            database.ensure(section, name, false).await?;
        }
        self.rebuild().await?;
        if let Some(bytes) = options.max_size {
            let sql = format!(
                "UPDATE {name}_usage SET max_bytes = {}",
                super::connection::driver::or_null(i64::try_from(bytes).ok())
            );
            database
                .update("setting the size limit", name, &sql, NO_PARAMS)
                .await?;
        }
        database.definer(name).await
    }

    async fn drift(&self, _: Option<Retention>) -> Result<Vec<Drift>> {
        let (database, name) = (&self.database, self.name.as_str());
        let presence = database.presence(Section::Outbox, name).await?;
        let is_complete = presence == Presence::Complete;
        let problem = match presence {
            Presence::Missing if self.has_rows().await? => {
                let message = format!(
                    "a table that belongs to it, such as {name}_deliveries, does not exist"
                );
                Some((DriftKind::Broken, message))
            }
            Presence::Missing => Some((DriftKind::Missing, "the table does not exist".into())),
            Presence::Broken(problem) => Some((DriftKind::Broken, problem)),
            Presence::Complete if database.lacks_insert_trigger(name).await? => {
                let message = "the trigger toa_outbox_check is missing or disabled, so malformed \
                               rows may be accepted";
                Some((DriftKind::Validator, message.into()))
            }
            Presence::Complete => None,
        };
        let mut drift = Vec::from_iter(problem.map(|(kind, it)| Drift::repairable(kind, it, name)));
        match database.numbering(name).await? {
            Numbering::Absent | Numbering::Working => {}
            Numbering::Broken(problem) => drift.push(Drift::new(
                DriftKind::Broken,
                problem,
                format!(
                    "as an administrator whose account will be kept, run: toa-outbox init --ordered {name}"
                ),
            )),
            Numbering::Unverified => drift.push(Drift::new(
                DriftKind::Unmanaged,
                "cannot verify the definer of the triggers, without which every insert fails",
                format!(
                    "grant this user `INSERT (name)` on {name}, which is too little to write an event"
                ),
            )),
        }
        if is_complete {
            drift.extend(self.derived_drift().await?);
            drift.extend(self.publication_drift().await?);
        }
        Ok(drift)
    }

    async fn detached_sources(&self) -> Result<Vec<String>> {
        self.database.detached_sources(&self.name).await
    }

    async fn writers(&self) -> Result<Option<Writers>> {
        self.list_writers().await
    }
}
