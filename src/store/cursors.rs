//! Where ordered sinks are: one document for each collection of rows and sink, beside the one that registers it.
//!
//! ```js
//! { _id: { cursor: { collection, sink } },
//!   epoch,     // counts owners: who takes over counts it up, and an earlier one saves nothing any more
//!   number,    // counts saves, for the same with requests that come late
//!   phase,     // 'pin' ──► 'backlog' ──► 'stream'; 'skip' ──► 'stream' where it begins now
//!   start,     // what was committed from here on the stream brings
//!   upper,     // the last id of the backlog
//!   row,       // the last that was delivered
//!   token,     // where the stream goes on after that; none: at the start
//!   failed,    // { row, times, error, since }: why what is next was not taken, and how often it has failed alone
//!   at }       // when it was saved last
//! ```

use bson::{Bson, DateTime, Document, Timestamp, doc};
use mongodb::{Collection, options::ReturnDocument};

use super::{
    Store, codec,
    registry::{self, HealthIssue},
    sanitize_error, timed, upsert,
};
use crate::{error::Result, model::row::RowId};

/// The cursor of one sink over one collection.
#[derive(Clone)]
pub(crate) struct CursorStore {
    pub(super) outbox: Store,
    pub(super) cursors: Collection<Document>,
    pub(super) sink: String,
}

/// Where a sink is, as its owner knows it: nobody else changes it, and whoever does takes it from him.
#[derive(Clone, Debug)]
pub(crate) struct Cursor {
    epoch: i64,
    version: i64,
    pub(crate) phase: Phase,
    pub(crate) start: Timestamp,
    /// The last id of the backlog, and the last of it that was delivered.
    pub(crate) max_id: Option<Bson>,
    pub(crate) row: Option<Bson>,
    pub(crate) token: Option<Bson>,
    /// Why the row that is next was not taken, as that is stored.
    pub(crate) failure: Option<Document>,
}

impl Cursor {
    /// How often this row, which is next, has failed alone, whoever was the owner.
    pub(crate) fn failures(&self, row: &RowId) -> u32 {
        let failure = self.failure.as_ref();
        let current = failure.filter(|failure| failure.get("row") == Some(&codec::id(row)));
        let count = current.and_then(|failure| u32::try_from(failure.get_i64("times").ok()?).ok());
        count.unwrap_or(0)
    }
}

/// What it is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Nothing yet: what the outbox holds is being kept for it.
    Snapshot,
    /// What it is owed of that, by id.
    Backlog,
    /// What is committed, in that order, while what the outbox held is taken off it.
    Skip,
    /// What is committed, in that order.
    Stream,
}

impl Phase {
    fn as_str(self) -> &'static str {
        match self {
            Self::Snapshot => "pin",
            Self::Backlog => "backlog",
            Self::Skip => "skip",
            Self::Stream => "stream",
        }
    }

    fn parse(name: &str) -> Self {
        match name {
            "pin" => Self::Snapshot,
            "skip" => Self::Skip,
            "stream" => Self::Stream,
            // Whatever it is: what is owed is delivered.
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

    /// Makes it where it is missing, to begin at `start`. Majority: what was committed before is there for whoever reads as a majority has
    /// it.
    pub(crate) async fn create(&self, start: Timestamp, from_now: bool) -> Result<()> {
        let phase = if from_now {
            Phase::Skip
        } else {
            Phase::Snapshot
        };
        let update = doc! { "$setOnInsert": {
            "epoch": 0_i64, "number": 0_i64, "phase": phase.as_str(), "start": start,
        } };
        let operation = "making the cursor of an ordered sink";
        upsert(&self.cursors, operation, self.id_filter(), update)
            .await
            .map(drop)
    }

    /// Makes this process its owner: from now on nobody who was saves anything any more. None where there is none.
    pub(crate) async fn acquire(&self) -> Result<Option<Cursor>> {
        let request = self
            .cursors
            .find_one_and_update(self.id_filter(), doc! { "$inc": { "epoch": 1_i64 } })
            .return_document(ReturnDocument::After);
        let operation = "taking over the cursor of an ordered sink";
        let document = timed(&self.cursors, operation, request).await?;
        Ok(document.as_ref().map(parse_cursor))
    }

    /// Moves it forward: past this row, and to where the stream goes on. Whether it still is this owner's. Majority; safe to repeat
    /// until the next.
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

    /// Notes why the row that is next was not taken, if that is news, for whoever asks and for whoever is the owner then; whether it still
    /// is this owner's. Safe to repeat until the next.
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
            doc! { "row": row, "times": i64::from(count), "error": &*error, "since": since };
        if cursor.failure.as_ref() == Some(&failure) {
            return Ok(true);
        }
        cursor.failure = Some(failure);
        self.write(cursor).await
    }

    /// What is committed from `start` on the stream brings, after what is owed of ids up to `upper`.
    pub(crate) async fn restart(
        &self,
        cursor: &mut Cursor,
        start: Timestamp,
        max_id: Option<Bson>,
    ) -> Result<bool> {
        (cursor.phase, cursor.start, cursor.max_id) = (Phase::Backlog, start, max_id);
        (cursor.row, cursor.token, cursor.failure) = (None, None, None);
        self.write(cursor).await
    }

    async fn write(&self, cursor: &mut Cursor) -> Result<bool> {
        cursor.version += 1;
        let mut filter = self.id_filter();
        filter.extend(doc! { "epoch": cursor.epoch, "number": { "$lt": cursor.version } });
        let update = vec![doc! { "$set": {
            "number": cursor.version,
            "phase": cursor.phase.as_str(),
            "start": cursor.start,
            "upper": set_or_remove(cursor.max_id.clone()),
            "row": set_or_remove(cursor.row.clone()),
            "token": set_or_remove(cursor.token.clone()),
            "failed": set_or_remove(cursor.failure.clone().map(Bson::from)),
            "at": "$$NOW",
        } }];
        let request = self.cursors.update_one(filter, update);
        let result = timed(
            &self.cursors,
            "saving the cursor of an ordered sink",
            request,
        )
        .await?;
        Ok(result.matched_count > 0)
    }
}

/// What a field becomes by an update; none: it is taken off.
fn set_or_remove(value: Option<Bson>) -> Bson {
    match value {
        Some(value) => doc! { "$literal": value }.into(),
        None => "$$REMOVE".into(),
    }
}

pub(super) fn id_filter(collection: &str, sink: &str) -> Document {
    doc! { "_id": { "cursor": { "collection": collection, "sink": sink } } }
}

/// The row that holds up an ordered sink, and why, if that is what a document says.
pub(super) fn parse_issue(document: &Document) -> Option<HealthIssue> {
    let id = document.get_document("_id").ok()?;
    let key = id.get_document("cursor").ok()?;
    let failure = document.get_document("failed").ok()?;
    let row = codec::decode_id(failure.get("row")?)?;
    let error = failure.get_str("error").unwrap_or_default();
    Some(HealthIssue {
        sink: key.get_str("sink").ok()?.to_owned(),
        collection: Some(key.get_str("collection").ok()?.to_owned()),
        scope: crate::model::sink::IssueScope::Sink,
        reason: format!("it is held up by row {row}: {error}"),
        since: registry::get_date(failure, "since"),
    })
}

fn parse_cursor(document: &Document) -> Cursor {
    let get_i64 = |field| document.get_i64(field).unwrap_or(0);
    Cursor {
        epoch: get_i64("epoch"),
        version: get_i64("number"),
        phase: Phase::parse(document.get_str("phase").unwrap_or_default()),
        start: document.get_timestamp("start").unwrap_or(Timestamp {
            time: 0,
            increment: 0,
        }),
        max_id: document.get("upper").cloned(),
        row: document.get("row").cloned(),
        token: document.get("token").cloned(),
        failure: document.get_document("failed").ok().cloned(),
    }
}
