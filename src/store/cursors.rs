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
//!   failure,   // { row, count, error, since } of the row that blocks the sink
//!   orderLoss, // { at, reason, recoveredAt } of the last fallback to id order
//!   at }       // the time of the last save
//! ```

mod order_loss;
#[cfg(feature = "sidecar")]
mod watermark;

use bson::{Bson, DateTime, Document, Timestamp, doc};
use mongodb::{Collection, options::ReturnDocument};

use super::{
    Store, change_stream, codec,
    registry::{self, HealthIssue},
    sanitize_error, timed, upsert,
};
use crate::{
    error::Result,
    model::{row::RowId, sink::IssueScope},
};

pub(crate) use order_loss::OrderLoss;
#[cfg(feature = "sidecar")]
pub(crate) use watermark::Watermark;

const SAVE_OPERATION: &str = "saving the cursor of an ordered sink";

#[derive(Clone)]
pub(crate) struct CursorStore {
    pub(super) outbox: Store,
    pub(super) cursors: Collection<Document>,
    pub(super) sink: String,
}

/// The owner's copy of a cursor. Saving it fails once another instance has acquired the cursor.
#[derive(Clone, Debug)]
pub(crate) struct Cursor {
    epoch: i64,
    version: i64,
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

    /// Returns how often `row` has failed when sent on its own, including under earlier owners.
    pub(crate) fn failures(&self, row: &RowId) -> u32 {
        let failure = self.failure.as_ref();
        let current = failure.filter(|failure| failure.get("row") == Some(&codec::id(row)));
        let count = current.and_then(|failure| u32::try_from(failure.get_i64("count").ok()?).ok());
        count.unwrap_or(0)
    }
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
    fn as_str(self) -> &'static str {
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

impl CursorStore {
    pub(crate) fn new(outbox: &Store, sink: &str) -> Self {
        Self {
            cursors: super::majority_collection(&outbox.database, registry::COLLECTION),
            outbox: outbox.clone(),
            sink: sink.to_owned(),
        }
    }

    pub(super) fn id_filter(&self) -> Document {
        id_filter(self.outbox.collection(), &self.sink)
    }

    /// Returns the `start` of a stream that returns only future commits.
    pub(crate) async fn next_start(&self) -> Result<Timestamp> {
        change_stream::next_operation_time(&self.outbox.database).await
    }

    /// Creates the cursor unless it exists. The write is majority-acknowledged, so later majority
    /// reads see every row committed before `start`.
    pub(crate) async fn create(&self, phase: Phase, start: Timestamp) -> Result<()> {
        let update = doc! { "$setOnInsert": {
            "epoch": 0_i64, "version": 0_i64, "phase": phase.as_str(), "start": start,
        } };
        let operation = "creating the cursor of an ordered sink";
        upsert(&self.cursors, operation, self.id_filter(), update).await?;
        Ok(())
    }

    /// Takes ownership of the cursor and fences earlier owners. Returns `None` if it is missing.
    pub(crate) async fn acquire(&self) -> Result<Option<Cursor>> {
        let request = self
            .cursors
            .find_one_and_update(self.id_filter(), doc! { "$inc": { "epoch": 1_i64 } })
            .return_document(ReturnDocument::After);
        let operation = "acquiring the cursor of an ordered sink";
        let document = timed(&self.cursors, operation, request).await?;
        Ok(document.as_ref().map(parse_cursor))
    }

    /// Advances the cursor to `row` and `token`. Returns `false` if ownership was lost. Safe to
    /// retry until the next save.
    pub(crate) async fn save(
        &self,
        cursor: &mut Cursor,
        row: Option<&RowId>,
        token: Option<&Bson>,
    ) -> Result<bool> {
        if let Some(row) = row {
            (cursor.row, cursor.failure) = (Some(codec::id(row)), None);
        }
        if let Some(token) = token {
            cursor.token = Some(token.clone());
        }
        self.write(cursor).await
    }

    /// Records why `row` blocks the sink, for `status` and later owners. Returns `false` if
    /// ownership was lost. An unchanged failure is not written again, and returns `true`.
    pub(crate) async fn record_failure(
        &self,
        cursor: &mut Cursor,
        row: &RowId,
        count: u32,
        reason: &str,
    ) -> Result<bool> {
        let (row, error) = (codec::id(row), sanitize_error(reason));
        let previous = cursor.failure.as_ref();
        let previous = previous.filter(|failure| failure.get("row") == Some(&row));
        let since = previous.and_then(|failure| failure.get_datetime("since").copied().ok());
        let since = since.unwrap_or_else(DateTime::now);
        let failure =
            doc! { "row": row, "count": i64::from(count), "error": &*error, "since": since };
        if cursor.failure.as_ref() == Some(&failure) {
            return Ok(true);
        }
        cursor.failure = Some(failure);
        self.write(cursor).await
    }

    async fn write(&self, cursor: &mut Cursor) -> Result<bool> {
        let (filter, update) = self.next_write(cursor);
        let request = self.cursors.update_one(filter, update);
        let result = timed(&self.cursors, SAVE_OPERATION, request).await?;
        Ok(result.matched_count > 0)
    }

    /// Returns the filter and update that store the next version of `cursor`.
    fn next_write(&self, cursor: &mut Cursor) -> (Document, Vec<Document>) {
        if let Some(loss) = &mut cursor.order_loss
            && cursor.phase == Phase::Stream
        {
            loss.recovered_at.get_or_insert_with(DateTime::now);
        }
        cursor.version += 1;
        let mut filter = self.id_filter();
        filter.extend(doc! { "epoch": cursor.epoch, "version": { "$lt": cursor.version } });
        let update = vec![doc! { "$set": {
            "version": cursor.version,
            "phase": cursor.phase.as_str(),
            "start": cursor.start,
            "maxId": set_or_remove(cursor.max_id.clone()),
            "row": set_or_remove(cursor.row.clone()),
            "token": set_or_remove(cursor.token.clone()),
            "failure": set_or_remove(cursor.failure.clone().map(Bson::from)),
            "orderLoss": set_or_remove(cursor.order_loss.as_ref().map(|loss| loss.encode().into())),
            "at": "$$NOW",
        } }];
        (filter, update)
    }
}

fn set_or_remove(value: Option<Bson>) -> Bson {
    match value {
        Some(value) => doc! { "$literal": value }.into(),
        None => "$$REMOVE".into(),
    }
}

pub(super) fn id_filter(collection: &str, sink: &str) -> Document {
    doc! { "_id": { "cursor": { "collection": collection, "sink": sink } } }
}

/// Returns the health issues that a cursor records. Returns `None` for other registry documents.
pub(super) fn parse_issues(document: &Document) -> Option<Vec<HealthIssue>> {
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
        let row = codec::decode_id(failure.get("row")?)?;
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

fn parse_cursor(document: &Document) -> Cursor {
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
