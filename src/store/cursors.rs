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
    Store, codec, kept_error,
    registry::{self, Trouble},
    upsert, within,
};
use crate::{error::Result, model::row::RowId};

/// The cursor of one sink over one collection.
#[derive(Clone)]
pub(crate) struct Cursors {
    pub(super) rows: Store,
    pub(super) all: Collection<Document>,
    pub(super) sink: String,
}

/// Where a sink is, as its owner knows it: nobody else changes it, and whoever does takes it from him.
#[derive(Clone, Debug)]
pub(crate) struct Cursor {
    epoch: i64,
    number: i64,
    pub(crate) phase: Phase,
    pub(crate) start: Timestamp,
    /// The last id of the backlog, and the last of it that was delivered.
    pub(crate) upper: Option<Bson>,
    pub(crate) row: Option<Bson>,
    pub(crate) token: Option<Bson>,
    /// Why the row that is next was not taken, as that is stored.
    pub(crate) failed: Option<Document>,
}

impl Cursor {
    /// How often this row, which is next, has failed alone, whoever was the owner.
    pub(crate) fn failures(&self, row: &RowId) -> u32 {
        let failed = self.failed.as_ref();
        let same = failed.filter(|failed| failed.get("row") == Some(&codec::id(row)));
        let times = same.and_then(|failed| u32::try_from(failed.get_i64("times").ok()?).ok());
        times.unwrap_or(0)
    }
}

/// What it is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Nothing yet: what the outbox holds is being kept for it.
    Pin,
    /// What it is owed of that, by id.
    Backlog,
    /// What is committed, in that order, while what the outbox held is taken off it.
    Skip,
    /// What is committed, in that order.
    Stream,
}

impl Phase {
    fn word(self) -> &'static str {
        match self {
            Self::Pin => "pin",
            Self::Backlog => "backlog",
            Self::Skip => "skip",
            Self::Stream => "stream",
        }
    }

    fn of(word: &str) -> Self {
        match word {
            "pin" => Self::Pin,
            "skip" => Self::Skip,
            "stream" => Self::Stream,
            // Whatever it is: what is owed is delivered.
            _ => Self::Backlog,
        }
    }
}

impl Cursors {
    pub(crate) fn new(rows: &Store, sink: &str) -> Self {
        Self {
            all: super::by_majority(&rows.database, registry::COLLECTION),
            rows: rows.clone(),
            sink: sink.to_owned(),
        }
    }

    pub(super) fn id(&self) -> Document {
        id(self.rows.collection(), &self.sink)
    }

    /// Makes it where it is missing, to begin at `start`. Majority: what was committed before is there for whoever reads as a majority has
    /// it.
    pub(crate) async fn begin(&self, start: Timestamp, from_now: bool) -> Result<()> {
        let phase = if from_now { Phase::Skip } else { Phase::Pin };
        let new = doc! { "$setOnInsert": {
            "epoch": 0_i64, "number": 0_i64, "phase": phase.word(), "start": start,
        } };
        let attempted = "making the cursor of an ordered sink";
        upsert(&self.all, attempted, self.id(), new).await.map(drop)
    }

    /// Makes this process its owner: from now on nobody who was saves anything any more. None where there is none.
    pub(crate) async fn take_over(&self) -> Result<Option<Cursor>> {
        let taken = self
            .all
            .find_one_and_update(self.id(), doc! { "$inc": { "epoch": 1_i64 } })
            .return_document(ReturnDocument::After);
        let attempted = "taking over the cursor of an ordered sink";
        let taken = within(&self.all, attempted, taken).await?;
        Ok(taken.as_ref().map(read))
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
            (cursor.row, cursor.failed) = (Some(codec::id(row)), None);
        }
        if let Some(token) = token {
            cursor.token = Some(token.clone());
        }
        self.write(cursor).await
    }

    /// Notes why the row that is next was not taken, if that is news, for whoever asks and for whoever is the owner then; whether it still
    /// is this owner's. Safe to repeat until the next.
    pub(crate) async fn failed(
        &self,
        cursor: &mut Cursor,
        row: &RowId,
        times: u32,
        reason: &str,
    ) -> Result<bool> {
        let (row, error) = (codec::id(row), kept_error(reason));
        let before = cursor.failed.as_ref();
        let before = before.filter(|failed| failed.get("row") == Some(&row));
        let since = before.and_then(|failed| failed.get_datetime("since").copied().ok());
        let since = since.unwrap_or_else(DateTime::now);
        let failed =
            doc! { "row": row, "times": i64::from(times), "error": &*error, "since": since };
        if cursor.failed.as_ref() == Some(&failed) {
            return Ok(true);
        }
        cursor.failed = Some(failed);
        self.write(cursor).await
    }

    /// What is committed from `start` on the stream brings, after what is owed of ids up to `upper`.
    pub(crate) async fn restart(
        &self,
        cursor: &mut Cursor,
        start: Timestamp,
        upper: Option<Bson>,
    ) -> Result<bool> {
        (cursor.phase, cursor.start, cursor.upper) = (Phase::Backlog, start, upper);
        (cursor.row, cursor.token, cursor.failed) = (None, None, None);
        self.write(cursor).await
    }

    async fn write(&self, cursor: &mut Cursor) -> Result<bool> {
        cursor.number += 1;
        let mut mine = self.id();
        mine.extend(doc! { "epoch": cursor.epoch, "number": { "$lt": cursor.number } });
        let update = vec![doc! { "$set": {
            "number": cursor.number,
            "phase": cursor.phase.word(),
            "start": cursor.start,
            "upper": or_removed(cursor.upper.clone()),
            "row": or_removed(cursor.row.clone()),
            "token": or_removed(cursor.token.clone()),
            "failed": or_removed(cursor.failed.clone().map(Bson::from)),
            "at": "$$NOW",
        } }];
        let saved = self.all.update_one(mine, update);
        let saved = within(&self.all, "saving the cursor of an ordered sink", saved).await?;
        Ok(saved.matched_count > 0)
    }
}

/// What a field becomes by an update; none: it is taken off.
fn or_removed(value: Option<Bson>) -> Bson {
    match value {
        Some(value) => doc! { "$literal": value }.into(),
        None => "$$REMOVE".into(),
    }
}

pub(super) fn id(collection: &str, sink: &str) -> Document {
    doc! { "_id": { "cursor": { "collection": collection, "sink": sink } } }
}

/// The row that holds up an ordered sink, and why, if that is what a document says.
pub(super) fn trouble(document: &Document) -> Option<Trouble> {
    let id = document.get_document("_id").ok()?;
    let of = id.get_document("cursor").ok()?;
    let failed = document.get_document("failed").ok()?;
    let row = codec::id_of(failed.get("row")?)?;
    let error = failed.get_str("error").unwrap_or_default();
    Some(Trouble {
        sink: of.get_str("sink").ok()?.to_owned(),
        collection: Some(of.get_str("collection").ok()?.to_owned()),
        scope: crate::model::sink::IssueScope::Sink,
        reason: format!("it is held up by row {row}: {error}"),
        since: registry::date(failed, "since"),
    })
}

fn read(document: &Document) -> Cursor {
    let number = |field| document.get_i64(field).unwrap_or(0);
    Cursor {
        epoch: number("epoch"),
        number: number("number"),
        phase: Phase::of(document.get_str("phase").unwrap_or_default()),
        start: document.get_timestamp("start").unwrap_or(Timestamp {
            time: 0,
            increment: 0,
        }),
        upper: document.get("upper").cloned(),
        row: document.get("row").cloned(),
        token: document.get("token").cloned(),
        failed: document.get_document("failed").ok().cloned(),
    }
}
