//! Rows as they are committed: a change stream on the outbox collections of a database.

use std::time::Duration;

use bson::{Bson, Document, RawDocument, RawDocumentBuf, Timestamp, doc};
use mongodb::{
    Database,
    action::Watch,
    change_stream::{ChangeStream, event::ResumeToken},
    error::Error as DriverError,
};

use super::{OUTBOXES, Store, primary, server::Hello};
use crate::error::{Error, Result};

/// How long the server keeps an idle request open: how soon one knows that there is nothing new.
const LONGEST_AWAIT: Duration = Duration::from_millis(250);

/// Rows the server sends at once: without a limit it fills 16 MB.
const BATCH: u32 = 1000;

/// How long without a word of the server, after which the stream counts as dead.
const SILENCE: Duration = Duration::from_secs(10);

/// Which outbox collections are followed.
pub(crate) enum Collections {
    These(Vec<String>),
    /// Every outbox collection, those too that are still to be created.
    All,
}

/// An open stream.
pub(crate) struct Feed {
    stream: ChangeStream<RawDocumentBuf>,
    database: String,
    /// Whether the server has ended it: the collection was dropped or renamed.
    pub(crate) is_over: bool,
}

/// A row that was committed, as its change event has it.
pub(crate) struct Inserted(RawDocumentBuf);

impl Inserted {
    /// The collection it is in.
    pub(crate) fn collection(&self) -> Option<&str> {
        let of = self.0.get_document("ns").ok()?;
        of.get_str("coll").ok()
    }

    pub(crate) fn row(&self) -> Option<&RawDocument> {
        self.0.get_document("fullDocument").ok()
    }

    /// Where the stream goes on after it.
    pub(crate) fn token(&self) -> Option<Bson> {
        let token = self.0.get_document("_id").ok()?;
        Document::try_from(token).ok().map(Bson::from)
    }

    /// When it was committed, by the order of all commits.
    pub(crate) fn at(&self) -> Option<Timestamp> {
        self.0.get_timestamp("clusterTime").ok()
    }
}

impl Feed {
    /// Opens a stream that brings what is committed in these lanes from here on. The server picks it out, so that what is another
    /// replica's is not sent to us.
    ///
    /// Always from the primary, which knows first, whatever the connection string prefers.
    pub(crate) async fn open(
        database: &Database,
        collections: &Collections,
        lanes: &[u8],
    ) -> Result<Self> {
        let lanes: Vec<i32> = lanes.iter().map(|&lane| lane.into()).collect();
        let mut wanted = inserts(collections);
        wanted.extend(doc! {
            "fullDocument.published": false,
            "fullDocument.lane": { "$in": lanes },
        });
        Self::open_by(database, database.watch(), wanted, None).await
    }

    /// The same of every row that is inserted, readable or not; without what is in its event unless it is to be `whole`.
    #[cfg(feature = "sidecar")]
    pub(crate) async fn of_all(
        database: &Database,
        collections: &Collections,
        whole: bool,
    ) -> Result<Self> {
        // That there is one shows that the document is a row.
        let is_there = doc! { "$eq": [{ "$type": "$fullDocument.event" }, "object"] };
        let event = doc! { "$cond": [is_there, { "$literal": {} }, "$$REMOVE"] };
        let emptied = (!whole).then(|| doc! { "$set": { "fullDocument.event": event } });
        Self::open_by(database, database.watch(), inserts(collections), emptied).await
    }

    /// The rows that are inserted into one collection and are owed to somebody. It ends when the collection is dropped.
    pub(crate) async fn of_one(rows: &Store) -> Result<Self> {
        let unpublished = doc! { "operationType": "insert", "fullDocument.published": false };
        Self::open_by(&rows.database, rows.followed.watch(), unpublished, None).await
    }

    /// Every row that is inserted into one collection and owes something, readable or not, from a place on, or from the time when the
    /// stream began.
    pub(crate) async fn of_one_from(
        rows: &Store,
        start: Timestamp,
        after: Option<ResumeToken>,
    ) -> Result<Self> {
        let inserted =
            doc! { "operationType": "insert", "fullDocument.published": { "$ne": true } };
        let stream = match after {
            Some(token) => rows.followed.watch().resume_after(token),
            None => rows.followed.watch().start_at_operation_time(start),
        };
        Self::open_by(&rows.database, stream, inserted, None).await
    }

    /// Brings the events that are `wanted`, each changed by another stage if there is one.
    async fn open_by(
        database: &Database,
        stream: Watch<'_>,
        wanted: Document,
        changed: Option<Document>,
    ) -> Result<Self> {
        let name = database.name().to_owned();
        let opened = stream
            .pipeline([doc! { "$match": wanted }].into_iter().chain(changed))
            .max_await_time(LONGEST_AWAIT)
            .batch_size(BATCH)
            .selection_criteria(primary());
        let opened = tokio::time::timeout(SILENCE, opened).await;
        let attempted = "opening the change stream (privileges find, changeStream)";
        let stream = opened
            .unwrap_or_else(|_| Err(silent()))
            .map_err(|error| Error::store(attempted, &name, error))?;
        Ok(Self {
            stream: stream.with_type(),
            database: name,
            is_over: false,
        })
    }

    /// The next row; none if there was none when the server was asked, which was after this was called. After an error,
    /// or dropped on the way, the stream is of no more use.
    pub(crate) async fn next(&mut self) -> Result<Option<Inserted>> {
        let next = tokio::time::timeout(SILENCE, self.stream.next_if_any()).await;
        match next.unwrap_or_else(|_| Err(silent())) {
            Ok(None) if !self.stream.is_alive() => {
                self.is_over = true;
                let why = "the server ended the stream; the database or the collection may have been dropped";
                Err(self.failed(DriverError::custom(why.to_owned())))
            }
            Ok(event) => Ok(event.map(Inserted)),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// Where it goes on after what it has brought, and after what it left out since.
    pub(crate) fn token(&self) -> Option<Bson> {
        bson::serialize_to_bson(&self.stream.resume_token()?).ok()
    }

    /// Up to which commit it has read, those included that it left out; none if the server does not tell. Where the server is busy, that may be
    /// before the last one, although it had nothing to bring.
    pub(crate) fn at(&self) -> Option<Timestamp> {
        let token = self.token()?;
        let data = token.as_document()?.get_str("_data").ok()?;
        // A token begins with the type of a timestamp, and with that.
        let hexadecimal = data.strip_prefix("82")?;
        let part = |from: usize| {
            let digits = hexadecimal.get(from..from + 8)?;
            u32::from_str_radix(digits, 16).ok()
        };
        Some(Timestamp {
            time: part(0)?,
            increment: part(8)?,
        })
    }

    fn failed(&self, error: DriverError) -> Error {
        Error::store("following the change stream", &self.database, error)
    }
}

/// A point in the order of all commits that comes after everything a majority has by now.
pub(crate) async fn fence(database: &Database) -> Result<Timestamp> {
    let failed = |error| Error::store("asking for the time", database.name(), error);
    let asked = tokio::time::timeout(SILENCE, Hello::ask(database)).await;
    let hello = asked.map_err(|_| failed(silent()))??;
    let untold = || DriverError::custom("the reply holds no operationTime".to_owned());
    hello.at().ok_or_else(|| failed(untold()))
}

/// A place in a stream as it was saved; why it is none.
pub(crate) fn place(token: &Bson) -> Result<ResumeToken, String> {
    bson::deserialize_from_bson(token.clone()).map_err(|error| error.to_string())
}

/// The same, for who has the rows of one collection.
pub(crate) async fn fence_of(rows: &Store) -> Result<Timestamp> {
    fence(&rows.database).await
}

fn silent() -> DriverError {
    DriverError::custom(format!("no answer within {} s", SILENCE.as_secs()))
}

fn inserts(collections: &Collections) -> Document {
    let collections = match collections {
        Collections::These(names) => doc! { "$in": names },
        Collections::All => doc! { "$regex": OUTBOXES },
    };
    doc! { "operationType": "insert", "ns.coll": collections }
}
