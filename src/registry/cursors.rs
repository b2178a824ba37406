//! The positions of ordered sinks: one registry document per outbox and sink.
//!
//! ```js
//! { _id: { cursor: { collection, sink } },
//!   epoch,     // fencing token, incremented by each new owner
//!   version,   // incremented by each save, so that a delayed write has no effect
//!   phase,     // 'snapshot' -> 'backlog' -> 'stream'
//!   start,     // the cluster time at which the change stream starts
//!   maxId,     // the highest id of the backlog
//!   row,       // the id of the last delivered row
//!   token,     // the resume token; if absent, the stream opens at `start`
//!   failure,   // { row, stamp, count, error, since } of the row that blocks the sink
//!   orderLoss, // { at, reason, recoveredAt } of the last fallback to id order
//!   at }       // the time of the last save
//! ```

mod order_loss;

use std::time::Duration;

use async_trait::async_trait;
use bson::{Bson, DateTime, Document, Timestamp, doc};

use crate::{
    error::{Error, Result},
    model::{pause::Pause, route::RouteId, row::RowRef, sink::IssueScope},
    registry,
    registry::HealthIssue,
    routing::routes::Routes,
    store::{Fetched, StoredId, id, sanitize_error},
};

pub(crate) use order_loss::OrderLoss;
/// The cursor of one sink in one outbox, and the rows that it has to deliver.
///
/// Those are the new rows without `notBefore`, and the deliveries without `nextAttemptAt`.
#[async_trait]
pub(crate) trait CursorStore: Send + Sync {
    /// Creates the cursor with epoch and version 0, unless it exists. Fails if the user may not
    /// read the feed.
    async fn create(&self, start: Start) -> Result<()>;

    /// Increments the epoch, which fences earlier owners. Returns `None` if the cursor is missing.
    async fn acquire(&self) -> Result<Option<Cursor>>;

    /// Calls [`Cursor::next_version`] and stores the result, provided that the stored cursor has
    /// the same epoch and a lower version. Returns `false` otherwise.
    async fn write(&self, cursor: &mut Cursor) -> Result<bool>;

    /// Makes every existing row outstanding for the sink, so that retention cannot delete it, and
    /// ends the `snapshot` phase. Does nothing in other phases. Rows that are scheduled for later
    /// stay unrouted, and so do all new rows if it is the
    /// [only sink](registry::RegistrySnapshot::is_only_sink).
    ///
    /// Each batch must check the phase in its transaction. Once any instance has finished the
    /// snapshot, a slower one then cannot reopen rows that the sink has received since.
    async fn snapshot(&self, routes: &Routes) -> Result<()>;

    /// Ends the `snapshot` phase, if any. The backlog is then whatever is outstanding.
    async fn end_snapshot(&self) -> Result<()>;

    /// Returns the rows after `cursor`, which is past the `snapshot` phase, in delivery order.
    fn feed<'a>(&'a self, cursor: Cursor, options: FeedOptions<'a>) -> Box<dyn OrderedFeed + 'a>;

    /// Returns those of `rows` that are still outstanding on `routes` without `nextAttemptAt`,
    /// except for new rows that are scheduled.
    async fn filter_outstanding(&self, rows: &[RowRef], routes: &[RouteId]) -> Result<Vec<RowRef>>;

    /// Returns those of `rows` that are scheduled and not routed yet.
    async fn filter_scheduled(&self, rows: &[RowRef]) -> Result<Vec<RowRef>>;

    /// Reads the latest version of a row that the feed has returned, for a sink with `routes`.
    async fn reload(&self, row: &RowRef, routes: &[RouteId]) -> Result<StoredRow>;

    /// Returns those of `rows` that still exist, each with the routes of this sink that an operator
    /// has discarded.
    async fn find_existing(&self, rows: &[RowRef]) -> Result<Vec<(RowRef, Vec<RouteId>)>>;

    /// Resets `cursor` to deliver what is outstanding on `routes` in id order, and then stream from
    /// now. The caller saves it. Returns whether anything is outstanding, or `None` if ownership
    /// was lost. Called only after [`FeedError::HistoryLost`].
    async fn restart(&self, _cursor: &mut Cursor, _routes: &[RouteId]) -> Result<Option<bool>> {
        Ok(None)
    }

    /// Saves the cursor and pauses the sink in one transaction, so that a loss pauses it exactly
    /// once. Returns `false` if ownership was lost. Called only after [`restart`](Self::restart).
    ///
    /// Replaces an existing pause, because resuming that one must not approve the loss.
    async fn save_and_pause(&self, _cursor: &mut Cursor, _pause: &Pause) -> Result<bool> {
        Ok(false)
    }

    /// Advances the cursor to `row` and `token`. Returns `false` if ownership was lost. Safe to
    /// retry until the next save.
    async fn save(
        &self,
        cursor: &mut Cursor,
        row: Option<&RowRef>,
        token: Option<&Bson>,
    ) -> Result<bool> {
        if let Some(row) = row {
            (cursor.row, cursor.failure) = (Some(id::to_bson(&row.id)), None);
        }
        if let Some(token) = token {
            cursor.token = Some(token.clone());
        }
        self.write(cursor).await
    }

    /// Records why `row` blocks the sink, for `status` and later owners. Returns `false` if
    /// ownership was lost. An unchanged failure is not written again, and returns `true`.
    async fn record_failure(
        &self,
        cursor: &mut Cursor,
        row: &RowRef,
        count: u32,
        reason: &str,
    ) -> Result<bool> {
        let error = sanitize_error(reason);
        let previous = cursor.failure.as_ref();
        let previous = previous.filter(|failure| is_failure_of(failure, row));
        let since = previous.and_then(|failure| failure.get_datetime("since").copied().ok());
        let since = since.unwrap_or_else(DateTime::now);
        let failure = doc! {
            "row": id::to_bson(&row.id),
            "stamp": row.stamp.map(|it| it.0),
            "count": i64::from(count),
            "error": &*error,
            "since": since,
        };
        if cursor.failure.as_ref() == Some(&failure) {
            return Ok(true);
        }
        cursor.failure = Some(failure);
        self.write(cursor).await
    }
}

/// Where a new cursor begins.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Start {
    /// With the existing rows, in the `snapshot` phase.
    Existing,
    /// With future commits, in the `stream` phase.
    Now,
    /// At a cluster time from [`Watermarks::start`], in the `stream` phase.
    At(Timestamp),
}

/// Gives the ordered sinks of a discovering sidecar commit order from a new outbox's first row.
///
/// An outbox is discovered only after it has rows, so a cursor that started then would have to read
/// them in id order. It starts at an earlier time instead, the sink's watermark.
#[async_trait]
pub(crate) trait Watermarks: Send + Sync {
    /// Returns where the cursor of `sink` begins in a discovered outbox.
    async fn start(&self, collection: &str, sink: &str, starts_now: bool) -> Result<Start>;

    /// Advances the watermarks if that is due. Call this after each discovery round has attached
    /// its outboxes.
    async fn advance(&self) -> Result<()>;
}

pub(crate) struct FeedOptions<'a> {
    pub(crate) batch_size: u32,
    /// How often to look for [passed rows](FeedEntry::passed_rows).
    pub(crate) interval: Duration,
    /// The sink's routes in this instance.
    pub(crate) routes: Vec<RouteId>,
    /// Returns the sink's other registered routes.
    pub(crate) remote_routes: &'a (dyn Fn() -> Vec<RouteId> + Sync),
    /// Returns the estimated server time in Unix milliseconds.
    pub(crate) now: &'a (dyn Fn() -> i64 + Sync),
}

/// The rows of an ordered sink. It is read ahead of delivery, so a row that it has returned may
/// stay outstanding for any length of time.
#[async_trait]
pub(crate) trait OrderedFeed: Send {
    /// Returns the next entry. An idle feed returns one without a row after a short wait.
    ///
    /// Not cancel safe. Discard the feed after an error or a cancellation.
    async fn next(&mut self) -> Result<FeedEntry, FeedError>;
}

pub(crate) struct FeedEntry {
    /// The cursor enters this phase once it advances past the entry.
    pub(crate) phase: Phase,
    /// Never a new row with `notBefore`.
    pub(crate) row: Option<Fetched>,
    /// When `row` was seen to exist and not to be discarded, if that is known. In Unix milliseconds
    /// by the local clock.
    pub(crate) read_at: Option<i64>,
    /// The resume token after this entry, if the feed has positions.
    pub(crate) token: Option<Bson>,
    /// Due rows that may be outstanding, but that neither this entry nor a later one returns:
    /// scheduled rows, malformed rows, and rows for remote routes. The relay hands them to the
    /// pumps, unless they are finished or still queued.
    pub(crate) passed_rows: Vec<RowRef>,
}

#[derive(Debug)]
pub(crate) enum FeedError {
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
pub(crate) enum StoredRow {
    Deleted,
    /// It was routed before the sink was registered, so its state says nothing about the sink.
    Unrouted,
    Published,
    Unpublished(Fetched),
}

/// The owner's copy of a cursor. Saving it fails once another instance has acquired the cursor.
#[derive(Clone, Debug)]
pub(crate) struct Cursor {
    pub(crate) epoch: i64,
    pub(crate) version: i64,
    pub(crate) phase: Phase,
    pub(crate) start: Timestamp,
    pub(crate) max_id: Option<Bson>,
    pub(crate) row: Option<Bson>,
    pub(crate) token: Option<Bson>,
    pub(crate) failure: Option<Document>,
    pub(crate) order_loss: Option<OrderLoss>,
}

impl Cursor {
    /// Returns `true` if no owner has ever saved the cursor.
    pub(crate) fn is_unused(&self) -> bool {
        self.version == 0
    }

    /// Returns `true` if the sink has lost commit order and not yet returned to it.
    pub(crate) fn is_out_of_order(&self) -> bool {
        let loss = self.order_loss.as_ref();
        loss.is_some_and(|loss| loss.recovered_at.is_none())
    }

    /// Starts over in `phase`, with a backlog up to `max_id` and a stream from `start`.
    pub(crate) fn reset(&mut self, phase: Phase, start: Timestamp, max_id: Option<Bson>) {
        (self.phase, self.start, self.max_id) = (phase, start, max_id);
        (self.row, self.token, self.failure) = (None, None, None);
    }

    /// Prepares the cursor for a write.
    pub(crate) fn next_version(&mut self) {
        if let Some(loss) = &mut self.order_loss
            && self.phase == Phase::Stream
        {
            loss.recovered_at.get_or_insert_with(DateTime::now);
        }
        self.version += 1;
    }

    /// Returns how often `row` has failed when sent on its own, including under earlier owners.
    pub(crate) fn failures(&self, row: &RowRef) -> u32 {
        let failure = self.failure.as_ref();
        let current = failure.filter(|failure| is_failure_of(failure, row));
        let count = current.and_then(|failure| u32::try_from(failure.get_i64("count").ok()?).ok());
        count.unwrap_or(0)
    }
}

fn is_failure_of(failure: &Document, row: &RowRef) -> bool {
    failure.get("row") == Some(&id::to_bson(&row.id))
        && failure.get_i64("stamp").ok() == row.stamp.map(|it| it.0)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Existing rows are being made outstanding. Nothing is delivered yet.
    Snapshot,
    /// Existing rows are delivered in `_id` order.
    Backlog,
    /// New rows are delivered in commit order.
    Stream,
}

impl Phase {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot",
            Self::Backlog => "backlog",
            Self::Stream => "stream",
        }
    }

    fn parse(name: &str) -> Self {
        match name {
            "snapshot" => Self::Snapshot,
            "stream" => Self::Stream,
            // Also the safe choice for an unknown phase, because it delivers all outstanding rows.
            _ => Self::Backlog,
        }
    }
}

pub(crate) fn id_filter(collection: &str, sink: &str) -> Document {
    doc! { "_id": id(collection, sink) }
}

pub(crate) fn id(collection: &str, sink: &str) -> Document {
    doc! { "cursor": { "collection": collection, "sink": sink } }
}

/// Returns the id of a cursor in the `snapshot` phase, and `None` for other registry documents.
pub(crate) fn parse_snapshot_id(document: &Document) -> Option<Document> {
    let id = document.get_document("_id").ok()?;
    let phase = Phase::parse(document.get_str("phase").ok()?);
    (phase == Phase::Snapshot).then(|| id.clone())
}

/// Returns the health issues that a cursor records. Returns `None` for other registry documents.
pub(crate) fn parse_issues(document: &Document) -> Option<Vec<HealthIssue>> {
    let id = document.get_document("_id").ok()?;
    let key = id.get_document("cursor").ok()?;
    let (sink, collection) = (key.get_str("sink").ok()?, key.get_str("collection").ok()?);
    let issue = |scope, reason, since| HealthIssue {
        sink: sink.to_owned(),
        collection: Some(collection.to_owned()),
        scope,
        reason,
        since,
    };
    let blocked = document.get_document("failure").ok().and_then(|failure| {
        let row = StoredId::from_bson(failure.get("row")?.clone()).into_valid()?;
        let error = failure.get_str("error").unwrap_or_default();
        let reason = format!("blocked by row {row}: {error}");
        let since = registry::get_date(failure, "since");
        Some(issue(IssueScope::Sink, reason, since))
    });
    let lost = OrderLoss::parse(document).and_then(|loss| {
        let reason = loss.describe(collection, *document.get_datetime("now").ok()?)?;
        Some(issue(IssueScope::Order, reason, Some(loss.at.into())))
    });
    Some(blocked.into_iter().chain(lost).collect())
}

pub(crate) fn parse_cursor(document: &Document) -> Cursor {
    let get_i64 = |field| document.get_i64(field).unwrap_or(0);
    Cursor {
        epoch: get_i64("epoch"),
        version: get_i64("version"),
        phase: Phase::parse(document.get_str("phase").unwrap_or_default()),
        start: document.get_timestamp("start").unwrap_or(Timestamp {
            time: 0,
            increment: 0,
        }),
        max_id: document.get("maxId").cloned(),
        row: document.get("row").cloned(),
        token: document.get("token").cloned(),
        failure: document.get_document("failure").ok().cloned(),
        order_loss: OrderLoss::parse(document),
    }
}

/// Returns the resume token's `_data` string, which sorts in commit order.
pub(crate) fn token_position(token: &Bson) -> Option<&str> {
    token.as_document()?.get_str("_data").ok()
}
