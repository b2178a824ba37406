//! The storage interface. Only this module and the stores know the stored formats.
//!
//! A [`Database`] holds outboxes and the metadata that relays share. A [`Store`] is one outbox: it
//! reads and updates rows, counts the [`Backlog`], answers operators as an [`Inspector`], and
//! manages its [`Schema`].

pub mod backlog;
pub mod check;
pub mod copy_trigger;
pub mod database;
pub(crate) mod delivery_time;
pub mod documents;
pub mod endpoints;
pub mod evidence;
pub mod feed;
pub mod fetched;
pub mod id;
pub mod inherited;
pub mod inspect;
pub mod migration;
pub(crate) mod scan;
pub(crate) mod schema;
pub mod state;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::future::BoxFuture;

use crate::{
    error::Result,
    model::{
        retention::Retention,
        route::RouteId,
        row::{RowRef, Sequence},
        sink::Order,
        transition::{RegisteredRoutes, Transition, UpdateGroup},
    },
};
use backlog::Backlog;
use feed::{InsertFeed, Position, ordered::OrderedRows};
use inherited::InheritedRows;
use inspect::Inspector;

pub use database::{
    ConnectError, ConnectOptions, Database, DatabaseRef, KnownSchema, MONGODB, NewRows, RelayGuard,
    RelayRole, SampledContents, StoreOptions, open_store, tenants,
};
pub use fetched::{
    Defect, Fetched, Malformed, ReadLimit, RowBatch, RowCursor, fetched_ref, is_toa_managed,
    row_problem,
};
pub use id::{StoredId, any_rows};
pub use scan::RowClass;
pub use schema::{DdlOptions, FinishedRows, Hazard, InitOptions, Schema, try_set_retention};
pub use state::{RemainingRoutes, sanitize_error, sanitize_reason};

/// The maximum number of rows that a lookup returns for a subsequent update.
pub const BATCH_SIZE: i64 = 1000;

/// The retention of a new outbox, unless one is configured.
pub const DEFAULT_RETENTION: Retention = Retention::For(Duration::from_secs(86_400));

pub type StoreRef = Arc<dyn Store>;

/// The rows of one outbox.
///
/// Reads return only committed rows, and a write is durable once it returns. Times are Unix
/// milliseconds by the server's clock. Any future may be dropped before it completes.
///
/// Polls and counts may omit a row for a while if it appears with a time long past, as after a late
/// commit. `scan`, `first_ids` and `find_sequenced` never do.
#[async_trait]
pub trait Store: Backlog + InheritedRows + Inspector + Schema {
    /// Returns the name for logs and issues, such as `shop.orders`, or else the table.
    fn name(&self) -> &str {
        self.options().name.as_deref().unwrap_or(self.outbox())
    }

    /// Returns `<database>.<outbox>`, for the errors of database requests.
    fn qualified_name(&self) -> String;

    /// Returns the name under which the registry knows the outbox.
    fn outbox(&self) -> &str;

    /// Returns the options that decide how rows are decoded.
    fn options(&self) -> &StoreOptions;

    /// Returns `true` if the outbox exists and has a row in any state.
    async fn has_rows(&self) -> Result<bool>;

    /// Returns `true` if the outbox has rows, but so few that a tool copies them with one insert.
    /// Always `false` where no tool copies rows without their schema.
    async fn fits_one_insert(&self) -> Result<bool> {
        Ok(false)
    }

    /// Returns the rows in `lanes` that have no `deliveries` and are due, in any order. `until`
    /// additionally caps their `pending` time.
    ///
    /// The cursor must end even while rows keep arriving. Each batch must be read no earlier than
    /// the request for the batch before it.
    async fn find_due(
        &self,
        lanes: &[u8],
        until: Option<i64>,
        limit: ReadLimit,
    ) -> Result<Box<dyn RowCursor>>;

    /// Like [`find_due`](Self::find_due), but may omit the rows that were inserted before the
    /// previous call. A caller that does not process every row must call `find_due` next.
    async fn find_recent(&self, lanes: &[u8], limit: ReadLimit) -> Result<Box<dyn RowCursor>> {
        self.find_due(lanes, None, limit).await
    }

    /// Returns the rows in `lanes` with a delivery to `sink`, under one of `matchers`, that is due
    /// at `now`. Deliveries under other matchers are not scanned. A row may appear once per
    /// matcher.
    ///
    /// Omits the deliveries that the sink's `order` schedules itself; see [`Order::is_due`].
    async fn find_due_for_sink(
        &self,
        sink: &str,
        matchers: &[&str],
        order: Order,
        now: i64,
        lanes: &[u8],
        limit: ReadLimit,
    ) -> Result<Box<dyn RowCursor>>;

    /// Returns `false` only if no row is unpublished, other than those whose `pending` time is
    /// after `until`. This is the cheapest query of an idle outbox.
    async fn may_have_work(&self, until: i64) -> Result<bool>;

    /// Returns the rows of one class, in any order.
    async fn scan(&self, class: RowClass<'_>) -> Result<Box<dyn RowCursor>>;

    /// Returns the ids of up to [`BATCH_SIZE`] rows of one class.
    async fn first_ids(&self, class: RowClass<'_>) -> Result<Vec<StoredId>>;

    /// Returns up to `limit` rows of `keys` with numbers above `after` that are new, or outstanding
    /// for `sink` under one of `matchers`, sorted by key and number. Replays do not count.
    ///
    /// Must read one snapshot. An ordinary read could return a row without its predecessor, if that
    /// is committed or routed behind the position of the scan.
    async fn find_sequenced(
        &self,
        sink: &str,
        matchers: &[&str],
        keys: &[Arc<str>],
        after: i64,
        limit: u32,
    ) -> Result<Box<dyn RowCursor>>;

    /// Returns the first row and the lane of some keys after `after` that have a delivery to `sink`
    /// under one of `matchers`, sorted by key. Returns nothing if there are no more keys.
    async fn scan_keys(
        &self,
        sink: &str,
        matchers: &[&str],
        after: &str,
    ) -> Result<Vec<(Sequence, Option<u8>)>>;

    /// Applies a transition atomically to each row, and returns the number of rows that met its
    /// precondition. `rows` may be empty. Another row with the same id is left unchanged.
    async fn apply_stored(
        &self,
        rows: &[RowRef<StoredId>],
        transition: &Transition<'_>,
    ) -> Result<u64>;

    /// Applies each group's [`Transition::Complete`], with no more statements than one group takes.
    /// No id may occur twice.
    ///
    /// Returns `false` if an update matched no row, which may mean that `registry` was stale.
    async fn complete(&self, groups: &[UpdateGroup], registry: &RegisteredRoutes) -> Result<bool>;

    /// Returns `true` if [`delete_expired`](Self::delete_expired) may find a row.
    async fn has_expired(&self, _retention: Duration) -> Result<bool> {
        Ok(false)
    }

    /// Deletes a batch of rows that finished more than `retention` ago, unless the server does that
    /// itself. Returns `true` if there may be more.
    ///
    /// Awaits `is_held` after listing the rows, and deletes none if that is `true`.
    async fn delete_expired(
        &self,
        _retention: Duration,
        _is_held: BoxFuture<'_, Result<bool>>,
    ) -> Result<bool> {
        Ok(false)
    }

    /// Follows the rows that are inserted from now on, each in the state it was inserted in.
    async fn watch(&self) -> Result<Box<dyn InsertFeed>>;

    /// Returns a position at or after that of every row committed so far.
    async fn position(&self) -> Result<Position>;

    /// Returns the rows of a sink with commit or audit order. Sends no request.
    fn ordered_rows(&self, sink: &str) -> Arc<dyn OrderedRows>;
}

impl dyn Store + '_ {
    /// Like [`apply_stored`](Store::apply_stored), for rows whose ids are valid.
    pub async fn apply(&self, rows: &[RowRef], transition: &Transition<'_>) -> Result<u64> {
        self.apply_stored(&id::stored_refs(rows), transition).await
    }

    /// Makes `route` due now in those of `rows` where it is outstanding without `nextAttemptAt`.
    pub async fn schedule(&self, rows: &[RowRef], route: &RouteId) -> Result<()> {
        let transition = Transition::Schedule(route);
        self.apply(rows, &transition).await.map(drop)
    }
}
