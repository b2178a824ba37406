//! A handle to one outbox table, and the ways to send a query to it.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use toa_outbox_core::{
    error::Result,
    model::row::{RowId, RowRef},
    store::{BATCH_SIZE, Fetched, StoreOptions, StoredId},
    util::lock::lock,
};
use tokio::time::Instant;

use super::{
    codec::{self, Projection, STAMP},
    mark::Marks,
    tail::Tail,
};
use crate::{
    connection::{
        driver::{NO_PARAMS, Params, list},
        handle::SqlHandle,
        record::Record,
    },
    dialect::Dialect,
    schema::indexes::Hints,
};

/// An outbox is quiet once it has had no new row for this long.
const QUIET_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct Table {
    pub(crate) database: SqlHandle,
    /// Validated and unqualified.
    pub(crate) name: String,
    pub(crate) options: StoreOptions,
    /// The position of `find_recent`.
    pub(crate) tail: Arc<tokio::sync::Mutex<Option<Tail>>>,
    pub(super) marks: Arc<Marks>,
    /// `None` until the names of the indexes are looked up.
    hints: Arc<Mutex<Option<Hints>>>,
    /// Since when polls have succeeded without finding a new row.
    quiet_since: Arc<Mutex<Option<Instant>>>,
}

impl Table {
    pub(crate) fn new(database: &SqlHandle, name: &str, options: StoreOptions) -> Self {
        Self {
            database: database.clone(),
            name: name.to_owned(),
            options,
            tail: Arc::default(),
            marks: Arc::default(),
            hints: Arc::default(),
            quiet_since: Arc::default(),
        }
    }

    pub(crate) fn dialect(&self) -> Dialect {
        self.database.dialect
    }

    pub(crate) fn quoted(&self) -> String {
        self.dialect().quote(&self.name)
    }

    pub(crate) fn deliveries(&self) -> String {
        format!("{}_deliveries", self.name)
    }

    pub(crate) async fn fetch(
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

    /// Runs a query that always returns one record, such as an aggregate.
    pub(crate) async fn fetch_one(
        &self,
        operation: &'static str,
        sql: &str,
        params: &Params,
    ) -> Result<Record> {
        self.fetch(operation, sql, params).await.map(Record::single)
    }

    /// Like [`fetch`](Self::fetch), for a recurring query whose result is small and usually empty.
    pub(crate) async fn poll(
        &self,
        operation: &'static str,
        sql: &str,
        params: &Params,
    ) -> Result<Vec<Record>> {
        match self.poll_combined(sql, params).await {
            Some(records) => Ok(records),
            None => self.fetch(operation, sql, params).await,
        }
    }

    /// Returns `true` if the outbox is quiet, and the query has no result.
    pub(crate) async fn finds_nothing(&self, sql: &str, params: &Params) -> bool {
        let records = self.poll_combined(sql, params).await;
        records.is_some_and(|records| records.is_empty())
    }

    /// Returns `None` if the outbox is not quiet, or if any of the combined polls has failed.
    async fn poll_combined(&self, sql: &str, params: &Params) -> Option<Vec<Record>> {
        if !self.is_quiet() || self.dialect() == Dialect::Sqlite {
            return None;
        }

        let sql = params.inline(&self.apply_hints(sql), self.dialect());
        self.database.enqueue_poll(sql).await.ok()
    }

    pub(super) fn is_quiet(&self) -> bool {
        lock(&self.quiet_since).is_some_and(|since| since.elapsed() >= QUIET_AFTER)
    }

    /// Records whether a successful poll for new rows has found any.
    pub(crate) fn record_activity(&self, has_new_rows: bool) {
        if has_new_rows {
            *lock(&self.quiet_since) = None;
        } else {
            self.record_quiet();
        }
    }

    /// Records that there are no new rows.
    pub(crate) fn record_quiet(&self) {
        lock(&self.quiet_since).get_or_insert_with(Instant::now);
    }

    /// Looks up the names of the indexes, unless they are known or the database takes no hints.
    pub(super) async fn load_hints(&self) -> Result<()> {
        if self.dialect() == Dialect::Postgres || lock(&self.hints).is_some() {
            return Ok(());
        }

        let hints = self.database.index_hints(&self.name).await?;
        *lock(&self.hints) = Some(hints);
        Ok(())
    }

    /// Replaces the default index names in the hints of `sql` with the real ones.
    pub(crate) async fn resolve_hints(&self, sql: &str) -> Result<String> {
        if sql.contains(" INDEX") {
            self.load_hints().await?;
        }
        Ok(self.apply_hints(sql))
    }

    /// Like [`resolve_hints`](Self::resolve_hints), but sends no request.
    pub(super) fn apply_hints(&self, sql: &str) -> String {
        lock(&self.hints)
            .iter()
            .flatten()
            .fold(sql.to_owned(), |sql, (default, real)| {
                sql.replace(default, real)
            })
    }

    /// Makes the next request look the names up again. Call this after one has failed.
    pub(super) fn forget_hints(&self) {
        *lock(&self.hints) = None;
    }

    /// Returns 0 for an empty table. So it does for a foreign table with other ids than integers,
    /// because the check of the schema explains that better.
    pub(crate) async fn max_id(&self) -> Result<i64> {
        let sql = format!("SELECT id FROM {} ORDER BY id DESC LIMIT 1", self.quoted());
        let records = self
            .fetch("reading the highest id", &sql, NO_PARAMS)
            .await?;
        Ok(records
            .first()
            .and_then(|last| last.int(0).ok())
            .unwrap_or(0))
    }

    /// Returns a query for `rows`, which uses the index on `event_id`.
    pub(super) fn select_rows(
        &self,
        rows: &[RowRef<StoredId>],
        projection: Projection,
    ) -> (String, Params) {
        let dialect = self.dialect();
        let mut params = Params::default();
        let sql = format!(
            "SELECT {} FROM {} WHERE {}",
            projection.columns(dialect),
            dialect.indexed(&self.name, "by_event"),
            is_one_of(rows, dialect, &mut params),
        );
        (sql, params)
    }

    pub(crate) async fn read_rows(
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
    pub(crate) fn decode(&self, record: Record) -> Fetched {
        codec::decode(record, self.dialect(), self.options.require_digest)
    }
}

/// Returns the SQL condition that matches `rows` by event id and, where a row has one, by stamp. A
/// stamp is computed from the row's primary key and creation time, and keeps the condition from
/// matching a later row that reuses the event id.
pub(super) fn is_one_of(
    rows: &[RowRef<StoredId>],
    dialect: Dialect,
    params: &mut Params,
) -> String {
    // Valid ids are bound as parameters. An opaque id is not UTF-8, so it is written as a literal.
    let ids: BTreeSet<_> = rows.iter().filter_map(|row| as_text(&row.id)).collect();
    let opaque = rows.iter().filter_map(|row| match &row.id {
        StoredId::Opaque(bytes) => Some(bytes),
        _ => None,
    });
    let bound = ids.iter().map(|id| params.bind(*id));
    let values = bound.chain(opaque.map(|bytes| dialect.invalid_text(bytes)));
    let has_id = format!("event_id IN ({})", list(values));

    let unstamped: BTreeSet<_> = rows
        .iter()
        .filter(|row| row.stamp.is_none())
        .filter_map(|row| as_text(&row.id))
        .collect();
    // Every valid id is wanted whatever its stamp, so there are no stamps to compare.
    if unstamped == ids {
        return has_id;
    }

    // A stamp belongs to one row, so separate lists of ids and stamps are as exact as a list of
    // pairs, which not every planner can hash.
    format!(
        "{has_id} AND ({STAMP} IN ({}) OR event_id IN ({}))",
        list(rows.iter().filter_map(|row| Some(row.stamp?.0))),
        params.bind_all(unstamped),
    )
}

fn as_text(id: &StoredId) -> Option<&str> {
    match id {
        StoredId::Valid(RowId::Text(text)) => Some(text),
        _ => None,
    }
}
