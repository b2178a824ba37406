//! What a store executes for a sink with commit or audit order. The registry has the rules.

use std::time::Duration;

use async_trait::async_trait;
use bson::{Bson, Document, Timestamp, doc};
use futures::stream::BoxStream;

use super::change_stream::ChangeSource;
use crate::{
    error::{Error, Result},
    model::{
        route::RouteId,
        row::{RowId, RowRef},
        transition::Transition,
    },
    store::{Fetched, Store, StoredId},
};

pub const SAVE_OPERATION: &str = "saving the cursor of an ordered sink";
pub const SNAPSHOT_OPERATION: &str = "snapshotting rows for an ordered sink";

/// The rows of one outbox, as one ordered sink sees them.
#[async_trait]
pub trait OrderedRows: Send + Sync {
    /// Returns the rows after `start` that are [queued](Unsent::Queued) or that Toa manages, in
    /// delivery order.
    fn feed<'a>(&'a self, start: FeedStart, options: FeedOptions<'a>) -> Box<dyn OrderedFeed + 'a>;

    /// Returns batches of ids, each small enough for one transaction. An id may occur twice.
    fn scan(&self, class: Retained<'_>) -> BoxStream<'_, Result<Vec<StoredId>>>;

    /// Applies `transition` in a transaction during which the sink's cursor stays in the `snapshot`
    /// phase. Returns the number of rows that met its precondition, or `None` in any other phase.
    /// The caller retries after a transient error.
    async fn apply_in_snapshot(
        &self,
        rows: &[RowRef<StoredId>],
        transition: &Transition<'_>,
    ) -> Result<Option<u64>>;

    /// Returns those of `rows` that are in `class`.
    async fn filter(&self, rows: &[RowRef], class: Unsent<'_>) -> Result<Vec<RowRef>>;

    /// Reads the latest version of a row that the feed has returned, for a sink with `routes`.
    async fn reload(&self, row: &RowRef, routes: &[RouteId]) -> Result<StoredRow>;

    /// Returns those of `rows` that still exist, each with the routes of this sink that an operator
    /// has discarded.
    async fn find_existing(&self, rows: &[RowRef]) -> Result<Vec<(RowRef, Vec<RouteId>)>>;
}

/// The log of a database whose ids are not in commit order. Feeds follow it from a stored position.
///
/// Without one, a feed returns the lowest outstanding ids, and its cursor holds no position.
#[async_trait]
pub trait CommitLog: ChangeSource {
    /// Returns the names of the outboxes that a watermark covers, within the request timeout.
    async fn list_names(&self) -> Result<Vec<String>>;

    /// Returns the highest durable id in `outbox`.
    async fn max_id(&self, outbox: &str) -> Result<Option<Bson>>;

    /// Returns the id of a row that is [queued](Unsent::Queued) on `routes` of `sink`, if there is
    /// one. That is the lowest of the string ids, which Toa uses, if there are any.
    async fn first_queued(
        &self,
        outbox: &dyn Store,
        sink: &str,
        routes: &[RouteId],
    ) -> Result<Option<RowId>>;

    /// Durably increments the `epoch` of a cursor without reading it first. Returns the new
    /// document, or `None` if it is missing.
    async fn increment_epoch(
        &self,
        operation: &'static str,
        id: &Document,
    ) -> Result<Option<Document>>;

    /// Durably sets `fields` in a registry document without reading it. With a `phase`, does so
    /// only in a cursor that has it. Otherwise, creates a missing document.
    async fn set_fields(
        &self,
        operation: &'static str,
        id: &Document,
        phase: Option<Phase>,
        fields: Document,
    ) -> Result<()>;

    /// Replaces a cursor that has the same `_id` and `epoch` and a lower `version`, and sets the
    /// `fields` of a pause document, in one transaction. Returns `false` without such a cursor.
    async fn save_and_pause(
        &self,
        cursor: &Document,
        pause_id: &Document,
        fields: &Document,
    ) -> Result<bool>;
}

impl dyn CommitLog + '_ {
    /// Returns the time from which a feed returns only future commits.
    pub async fn next_start(&self) -> Result<Timestamp> {
        let mut time = self.fence().await?;
        time.increment += 1;
        Ok(time)
    }
}

/// A class of the rows that exist when a new sink starts.
#[derive(Clone, Copy)]
pub enum Retained<'a> {
    /// The finished rows that the server itself will delete.
    Expiring,
    /// At least the rows that do not list all of `routes` as outstanding, except for the new rows
    /// if it `skips_new`.
    Lacking {
        routes: &'a [RouteId],
        skips_new: bool,
    },
}

/// A class of the rows that an ordered sink has yet to receive.
#[derive(Clone, Copy)]
pub enum Unsent<'a> {
    /// The rows that its feed delivers: new rows without `notBefore`, and those with a delivery on
    /// one of these routes without `nextAttemptAt`.
    Queued(&'a [RouteId]),
    /// The scheduled rows that are not routed yet.
    Scheduled,
}

/// The position of a cursor that is past the `snapshot` phase.
pub struct FeedStart {
    pub phase: Phase,
    /// Where the stream opens without a `token`.
    pub time: Timestamp,
    /// The highest id of the backlog.
    pub max_id: Option<Bson>,
    /// The id of the last delivered row.
    pub row: Option<Bson>,
    pub token: Option<Bson>,
}

pub struct FeedOptions<'a> {
    pub batch_size: u32,
    /// How often to look for [passed rows](FeedEntry::passed_rows).
    pub interval: Duration,
    /// The sink's routes in this instance.
    pub routes: Vec<RouteId>,
    /// Returns the sink's other registered routes.
    pub remote_routes: &'a (dyn Fn() -> Vec<RouteId> + Sync),
    /// Returns the estimated server time in Unix milliseconds.
    pub now: &'a (dyn Fn() -> i64 + Sync),
}

/// The rows of an ordered sink. It is read ahead of delivery, so a row that it has returned may
/// stay outstanding for any length of time.
#[async_trait]
pub trait OrderedFeed: Send {
    /// Returns the next entry. An idle feed returns one without a row after a short wait.
    ///
    /// Not cancel safe. Discard the feed after an error or a cancellation.
    async fn next(&mut self) -> Result<FeedEntry, FeedError>;
}

/// The default is the entry of an idle feed.
#[derive(Default)]
pub struct FeedEntry {
    /// The cursor enters this phase once it advances past the entry.
    pub phase: Phase,
    /// Never a new row with `notBefore`.
    pub row: Option<Fetched>,
    /// When `row` was seen to exist and not to be discarded, if that is known. In Unix milliseconds
    /// by the local clock.
    pub read_at: Option<i64>,
    /// Whether the entry stands for a row of Toa that was deleted before it could be read.
    pub is_deleted_toa_row: bool,
    /// The resume token after this entry, if the feed has positions.
    pub token: Option<Bson>,
    /// Due rows that may be outstanding, but that neither this entry nor a later one returns:
    /// scheduled rows, malformed rows, and rows for remote routes. The relay hands them to the
    /// pumps, unless they are finished or still queued.
    pub passed_rows: Vec<RowRef>,
}

#[derive(Debug)]
pub enum FeedError {
    /// The feed cannot resume from the cursor's position.
    HistoryLost(String),
    Failed(Error),
}

impl From<Error> for FeedError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// The current state of a row that an ordered sink is about to retry.
pub enum StoredRow {
    Deleted,
    /// It was routed before the sink was registered, so its state says nothing about the sink.
    Unrouted,
    Published,
    /// It is unpublished, or Toa manages it.
    Unfinished(Fetched),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// Existing rows are being made outstanding. Nothing is delivered yet.
    Snapshot,
    /// Existing rows are delivered in `_id` order.
    Backlog,
    /// New rows are delivered in commit order.
    #[default]
    Stream,
}

impl Phase {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot",
            Self::Backlog => "backlog",
            Self::Stream => "stream",
        }
    }

    /// Returns the phase of a stored cursor.
    pub fn of(cursor: &Document) -> Self {
        Self::parse(cursor.get_str("phase").unwrap_or_default())
    }

    pub fn parse(name: &str) -> Self {
        match name {
            "snapshot" => Self::Snapshot,
            "stream" => Self::Stream,
            // Also the safe choice for an unknown phase, because it delivers all outstanding rows.
            _ => Self::Backlog,
        }
    }
}

/// Returns the `_id` of a cursor in the registry.
pub fn cursor_id(outbox: &str, sink: &str) -> Document {
    doc! { "cursor": { "collection": outbox, "sink": sink } }
}

/// Returns the resume token's `_data` string, which sorts in commit order.
pub fn token_position(token: &Bson) -> Option<&str> {
    token.as_document()?.get_str("_data").ok()
}
