//! The storage interface. Only this module and its submodules know the stored formats.
//!
//! A [`Database`] holds outboxes and the metadata that relays share. A [`Store`] is one outbox.
//! Every implementation returns rows as raw BSON documents, in the shape that [`state`] describes.

#[cfg(feature = "sidecar")]
pub(crate) mod audit_log;
pub(crate) mod backlog;
pub(crate) mod change_stream;
#[cfg(feature = "sidecar")]
pub(crate) mod check;
mod codec;
#[cfg(all(test, feature = "sidecar", feature = "sql"))]
mod conformance;
#[cfg(feature = "sidecar")]
mod connect;
pub(crate) mod cursors;
mod database;
mod discover;
pub(crate) mod feed;
#[cfg(feature = "sidecar")]
pub(crate) mod inspect;
pub(crate) mod members;
pub(crate) mod metadata;
pub(crate) mod migration;
pub(crate) mod mongo;
pub(crate) mod registry;
#[cfg(feature = "sql")]
pub(crate) mod sql;
pub(crate) mod state;
pub(crate) mod stats;
#[cfg(feature = "sidecar")]
mod url_file;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use backon::{BackoffBuilder, ExponentialBuilder};
use bson::{Bson, DateTime, RawDocument, RawDocumentBuf};
#[cfg(feature = "sidecar")]
use futures::stream::BoxStream;

#[cfg(feature = "sidecar")]
use crate::model::row::Date;
use crate::{
    error::Result,
    model::{
        backlog_limit::BacklogLimit,
        retention::Retention,
        route::RouteId,
        row::{Row, RowRef, Sequence},
        settings::Settings,
        sink::Order,
        transition::Transition,
    },
};
#[cfg(feature = "sidecar")]
use backlog::LaneBacklog;
use backlog::{BacklogStats, RowFilter};
#[cfg(feature = "sidecar")]
use check::{Drift, Writers};
use cursors::CursorStore;
use feed::{InsertFeed, Position};
#[cfg(feature = "sidecar")]
use inspect::{FailureStats, Filter, RowMatch, RowSummary, ScanDepth, UnreadableReport};

#[cfg(test)]
pub(crate) use crate::model::transition::REGISTRY_MAX_AGE;
#[cfg(feature = "sidecar")]
pub(crate) use crate::model::transition::{DeadDelivery, PendingDelivery};
#[cfg(feature = "micro")]
pub(crate) use codec::decode;
pub(crate) use codec::{
    Malformed, any_rows, encode, encode_with_digest, read_ref, read_sequence, ref_document,
    refs as encode_refs,
};
#[cfg(feature = "sidecar")]
pub(crate) use connect::{
    ConnectError, ConnectOptions, Purpose, connect, ddl, describe_error, has_one_pool,
    resolve_name, url_kind, validate_url,
};
pub(crate) use database::{Database, DatabaseRef, NewRows, RelayGuard, RelayRole, StoreOptions};
#[cfg(feature = "sidecar")]
pub(crate) use discover::{
    Candidate, NameFilter, SkipReason, discover, is_row, undeclared_outboxes,
};
pub use mongo::init;
pub(crate) use state::{
    Attempt, DeliveryUpdate, RegisteredRoutes, RemainingRoutes, sanitize_error,
};

/// The maximum number of rows that a lookup returns for a subsequent update.
const BATCH_SIZE: i64 = 1000;

/// The retention of a new outbox, unless one is configured.
pub(crate) const DEFAULT_RETENTION: Retention = Retention::For(Duration::from_secs(86_400));

pub(crate) type StoreRef = Arc<dyn Store>;

pub(crate) type RowPredicate<'a> = dyn Fn(&RawDocument) -> bool + Sync + 'a;

/// One outbox.
///
/// Reads return only committed rows, and a write is durable once it returns. Times are Unix
/// milliseconds by the server's clock. Any future may be dropped before it completes.
#[async_trait]
pub(crate) trait Store: Send + Sync {
    /// Returns `<database>.<collection>`, for errors and logs.
    fn name(&self) -> String;

    /// Returns the name under which the registry knows the outbox.
    fn collection(&self) -> &str;

    /// Decodes a row that this store returned, and verifies its digest.
    fn decode(&self, raw: &RawDocument) -> Result<(Row, RemainingRoutes), Malformed>;

    /// Returns `true` if a row is so large that its delivery state may not fit.
    #[cfg(feature = "sidecar")]
    fn is_full(&self, _raw: &RawDocument) -> bool {
        false
    }

    /// Returns `true` if the outbox exists and has a row in any state.
    async fn has_rows(&self) -> Result<bool>;

    /// Returns the rows in `lanes` that have no `deliveries` and are due, in any order. `until`
    /// additionally caps their `pending` time.
    ///
    /// The cursor must end even while rows keep arriving. Each batch must be read no earlier than
    /// the request for the batch before it.
    async fn find_due(
        &self,
        lanes: &[u8],
        until: Option<i64>,
        batch_size: u32,
    ) -> Result<Box<dyn RowCursor>>;

    /// Like [`find_due`](Self::find_due), but may omit the rows that were inserted before the
    /// previous call. A caller that does not process every row must call `find_due` next.
    async fn find_recent(&self, lanes: &[u8], batch_size: u32) -> Result<Box<dyn RowCursor>> {
        self.find_due(lanes, None, batch_size).await
    }

    /// Returns the rows in `lanes` with a delivery to `sink`, under one of `labels`, that is due at
    /// `now`. Deliveries under other labels are not scanned. A row may appear once per label.
    ///
    /// Omits the deliveries that the sink's `order` schedules itself; see [`Order::is_due`].
    async fn find_due_for_sink(
        &self,
        sink: &str,
        labels: &[&str],
        order: Order,
        now: i64,
        lanes: &[u8],
        batch_size: u32,
    ) -> Result<Box<dyn RowCursor>>;

    /// Returns the scheduled rows that are not routed yet and have no dead letter on `route`.
    async fn find_scheduled(&self, route: &RouteId) -> Result<Box<dyn RowCursor>>;

    /// Passes the rows that are due and have no `deliveries` to `each`.
    async fn list_due(&self, each: &mut (dyn FnMut(RowRef) -> Result<()> + Send)) -> Result<()>;

    /// Returns a batch of rows that are outstanding on `route`, each with the result of `test`, and
    /// `true` if there may be more. Rows without `deliveries` are included only if the route
    /// `is_registered`, and they are not scheduled for later.
    async fn find_outstanding(
        &self,
        route: &RouteId,
        is_registered: bool,
        test: &RowPredicate<'_>,
    ) -> Result<(Vec<(RowRef, bool)>, bool)>;

    /// Returns a batch of ids of rows with a dead letter for `sink` that is older than `before`.
    /// An id may appear once per dead letter.
    async fn dead_ids_before(&self, sink: &str, before: DateTime) -> Result<Vec<Bson>>;

    /// Returns a batch of ids of rows that list `route` in `deliveries`.
    async fn outstanding_ids(&self, route: &RouteId) -> Result<Vec<Bson>>;

    /// Returns up to `limit` numbered rows of `keys` that are new, or outstanding for `sink` under
    /// one of `labels`, sorted by key and sequence number. Replays do not count as outstanding.
    ///
    /// Must read one snapshot. An ordinary read could return a row without its predecessor, if that
    /// is committed or routed behind the position of the scan.
    async fn find_sequenced(
        &self,
        sink: &str,
        labels: &[&str],
        keys: &[Arc<str>],
        limit: u32,
    ) -> Result<Box<dyn RowCursor>>;

    /// Returns the first row and the lane of some keys after `after` that have a delivery to `sink`
    /// under one of `labels`, sorted by key. Returns nothing if there are no more keys.
    async fn scan_keys(
        &self,
        sink: &str,
        labels: &[&str],
        after: &str,
    ) -> Result<Vec<(Sequence, Option<u8>)>>;

    /// Applies a transition atomically to each row, and returns the number of rows that met its
    /// precondition. `rows` may be empty. Another row with the same id is left unchanged.
    async fn apply(&self, rows: &[RowRef<Bson>], transition: &Transition<'_>) -> Result<u64>;

    /// Looks for what an outbox without a manifest has retained.
    async fn history(&self) -> Result<History>;

    /// Makes the server delete finished rows after `retention`, if it can do that itself.
    async fn set_retention(&self, _retention: Retention) -> Result<()> {
        Ok(())
    }

    /// Returns `true` if [`delete_expired`](Self::delete_expired) may find a row.
    async fn has_expired(&self, _retention: Duration) -> Result<bool> {
        Ok(false)
    }

    /// Deletes a batch of rows that finished more than `retention` ago, unless the server does that
    /// itself. Returns `true` if there may be more.
    async fn delete_expired(&self, _retention: Duration) -> Result<bool> {
        Ok(false)
    }

    /// Summarizes up to `max` rows of one class.
    async fn backlog_stats(&self, kind: RowFilter<'_>, max: u64) -> Result<BacklogStats>;

    /// Compares the index of deliveries with the rows, unless the server maintains it. Returns the
    /// number of rows that it repaired, and waits for `pause` after each page that needed no repair.
    async fn repair_index(&self, _pause: Duration) -> Result<usize> {
        Ok(0)
    }

    /// Counts the dead letters of `sink` in up to `max` rows.
    async fn count_dead(&self, sink: &str, max: u64) -> Result<u64>;

    /// Counts the rows that `sink` skipped as unroutable in each of `partitions`, up to `max` rows
    /// in total. Leaves out the partitions that have none.
    async fn count_unroutable(
        &self,
        sink: &str,
        partitions: &[&str],
        max: u64,
    ) -> Result<Vec<(String, u64)>>;

    /// Measures unpublished and dead-lettered rows in the unit of `limit`, stopping at the limit.
    async fn backlog_size(&self, limit: BacklogLimit) -> Result<u64>;

    /// Follows the rows that are inserted from now on, each in the state it was inserted in.
    async fn watch(&self) -> Result<Box<dyn InsertFeed>>;

    /// Returns a position at or after that of every row committed so far.
    async fn position(&self) -> Result<Position>;

    /// Returns the cursor of a sink with commit or audit order. Sends no request.
    fn cursor(&self, sink: &str) -> Arc<dyn CursorStore>;

    /// Fails if the user lacks a privilege that `role` needs on the outbox, which may not exist.
    async fn check_access(&self, role: RelayRole) -> Result<()>;

    /// Fails if the outbox is sharded in a way that the relay does not support. `ordered_sink` is
    /// one of its sinks with commit or audit order. Call this only if [`Database::is_sharded`].
    async fn check_sharding(&self, _ordered_sink: Option<&str>) -> Result<()> {
        Ok(())
    }

    /// Returns `true` if the outbox exists and lacks a [migration].
    async fn is_outdated(&self) -> Result<bool>;

    /// Prepares the outbox at startup. With `auto_migrate`, creates it and any missing indexes,
    /// except that discovery runs no DDL on SQL. Safe to run concurrently. Missing privileges are
    /// logged as a warning rather than returned.
    async fn ensure_schema(&self, settings: &Settings, role: RelayRole) -> Result<()>;

    /// Fails if [`ensure_schema`](Self::ensure_schema) would, or might. Changes nothing.
    #[cfg(feature = "sidecar")]
    async fn check_schema(&self) -> Result<()>;

    /// Prepares the key counters for the writer of an ordered outbox. Runs before
    /// [`ensure_schema`](Self::ensure_schema), so the outbox may not exist yet.
    async fn ensure_keys(&self, settings: &Settings) -> Result<()>;

    /// Gives the outbox the schema of the latest [migration], creating it if needed. Idempotent.
    /// Fails if its name is taken by something that is not an outbox.
    #[cfg(feature = "sidecar")]
    async fn init(&self, options: InitOptions) -> Result<()>;

    /// Returns who can write to the outbox, if the database can tell.
    #[cfg(feature = "sidecar")]
    async fn writers(&self) -> Result<Option<Writers>> {
        Ok(None)
    }

    /// Returns the account that must be kept, because every insert runs triggers as that account.
    #[cfg(feature = "sidecar")]
    async fn definer(&self) -> Result<Option<String>> {
        Ok(None)
    }

    /// Shards the outbox and, if `with_keys`, its key counters. Otherwise like
    /// [`check_sharding`](Self::check_sharding).
    #[cfg(feature = "sidecar")]
    async fn shard(&self, _ordered_sink: Option<&str>, _with_keys: bool) -> Result<()> {
        Ok(())
    }

    /// Compares the outbox with what [`init`](Self::init) creates. A `retention` of `None` accepts
    /// any that the server applies.
    #[cfg(feature = "sidecar")]
    async fn drift(&self, retention: Option<Retention>) -> Result<Vec<Drift>>;

    /// Returns the id of the row of one class that a poll finds first in each lane.
    #[cfg(feature = "sidecar")]
    async fn first_by_lane(&self, kind: RowFilter<'_>) -> Result<Vec<Bson>>;

    /// Returns the total size of up to `max` rows of one class.
    #[cfg(feature = "sidecar")]
    async fn count_bytes(&self, kind: RowFilter<'_>, max: u64) -> Result<u64>;

    /// Counts unpublished rows by lane, scanning up to `max` rows of each class.
    #[cfg(feature = "sidecar")]
    async fn lane_backlog(&self, max: Option<u64>) -> Result<LaneBacklog>;

    /// Returns the rows with these ids, which may have any BSON type.
    #[cfg(feature = "sidecar")]
    async fn find_by_ids(&self, ids: &[Bson]) -> Result<Vec<RawDocumentBuf>>;

    /// Like [`find_by_ids`](Self::find_by_ids), but need not read the payloads.
    #[cfg(feature = "sidecar")]
    async fn summaries(&self, ids: &[Bson]) -> Result<Vec<RowSummary>> {
        let rows = self.find_by_ids(ids).await?;
        Ok(rows.iter().map(|row| RowSummary::from_raw(row)).collect())
    }

    /// Groups the failures in up to `max_rows` dead-lettered and `max_rows` outstanding rows.
    #[cfg(feature = "sidecar")]
    async fn failure_stats(&self, max_rows: u64) -> Result<Vec<FailureStats>>;

    /// Returns the latest `publishedAt`, or `None` if no index can find it.
    #[cfg(feature = "sidecar")]
    async fn last_published_at(&self) -> Result<Option<DateTime>>;

    /// Counts undeliverable rows and collects examples.
    #[cfg(feature = "sidecar")]
    async fn scan_unreadable(&self, depth: ScanDepth) -> Result<UnreadableReport>;

    /// Returns the id of a row that has no `notBefore`, but is due too late to count as backlog.
    /// Such rows exist only where writers set `pending`.
    #[cfg(feature = "sidecar")]
    async fn find_postdated(&self) -> Result<Option<String>> {
        Ok(None)
    }

    /// Returns up to 20 routes that rows list but that are not in `known`, with their row counts.
    #[cfg(feature = "sidecar")]
    async fn unknown_routes(&self, known: &[RouteId]) -> Result<Vec<(RouteId, u64)>>;

    /// Returns the rows that match `filter`, as streams that are each sorted by
    /// [`Filter::sort_key`]. `routes` are those of the outbox, with their registration times.
    #[cfg(feature = "sidecar")]
    async fn query<'a>(
        &'a self,
        component: &str,
        filter: &Filter,
        routes: &[(RouteId, Date)],
    ) -> Result<Vec<BoxStream<'a, Result<RowMatch>>>>;

    /// Returns `true` if [`query`](Self::query) leaves rows unexamined because `filter` is bounded.
    #[cfg(feature = "sidecar")]
    async fn exceeds_window(&self, filter: &Filter, routes: &[(RouteId, Date)]) -> Result<bool>;
}

impl dyn Store {
    /// Makes `route` due now in those of `rows` where it is outstanding without `nextAttemptAt`.
    pub(crate) async fn schedule(&self, rows: &[RowRef], route: &RouteId) -> Result<()> {
        let transition = Transition::Schedule(route);
        self.apply(&encode_refs(rows), &transition).await.map(drop)
    }
}

/// What an outbox without a manifest reveals about its retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum History {
    /// It has no finished rows.
    None,
    /// The server deletes its finished rows already.
    Expiring(Retention),
    /// It may have finished rows, which nothing deletes.
    Retained,
}

/// What the DDL for a migration tool includes.
#[cfg(feature = "sidecar")]
#[cfg_attr(not(feature = "sql"), expect(dead_code, reason = "only SQL has DDL"))]
pub(crate) struct DdlOptions<'a> {
    pub(crate) migrations: &'a [migration::Migration],
    pub(crate) ordered: bool,
    /// The name for an outbox that has none yet. It must be
    /// [valid](crate::routing::naming::is_valid_name).
    pub(crate) name: Option<&'a str>,
    /// `None` keeps the current retention, or uses the default for a new outbox.
    pub(crate) retention: Option<Retention>,
}

#[cfg(feature = "sidecar")]
#[derive(Clone, Copy)]
pub(crate) struct InitOptions {
    /// Whether to create the key counters too.
    pub(crate) ordered: bool,
    /// The limit on the size of the unfinished rows, if the database
    /// [enforces one](Database::can_limit_size). `u64::MAX` removes it, and `None` keeps it.
    pub(crate) max_size: Option<u64>,
}

/// The result of a query, read in batches.
#[async_trait]
pub(crate) trait RowCursor: Send {
    /// Returns `None` after the last batch. Not cancel safe.
    async fn next_batch(&mut self) -> Result<Option<Box<dyn RowBatch>>>;
}

/// Rows in the buffer that they were read into.
pub(crate) trait RowBatch: Send + Sync {
    fn documents(&self) -> Box<dyn Iterator<Item = &RawDocument> + Send + '_>;

    /// Returns the size in bytes.
    fn size(&self) -> usize;
}

impl RowBatch for Vec<RawDocumentBuf> {
    fn documents(&self) -> Box<dyn Iterator<Item = &RawDocument> + Send + '_> {
        Box::new(self.iter().map(|row| &**row))
    }

    fn size(&self) -> usize {
        self.iter().map(|row| row.as_bytes().len()).sum()
    }
}

/// Returns the delays between retries of a database write: an endless exponential backoff from
/// 100 ms to 5 s, plus jitter.
pub(crate) fn retry_delays() -> impl Iterator<Item = Duration> {
    ExponentialBuilder::default()
        .with_min_delay(Duration::from_millis(100))
        .with_max_delay(Duration::from_secs(5))
        .without_max_times()
        .with_jitter()
        .build()
}
