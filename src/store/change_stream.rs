//! Rows as they are committed: a change stream on the outbox collections of a database.

use std::time::Duration;

use bson::{Bson, Document, RawDocument, RawDocumentBuf, Timestamp, doc};
use mongodb::{
    Database,
    action::Watch,
    change_stream::{ChangeStream, event::ResumeToken},
    error::Error as DriverError,
};

use super::{OUTBOX_PATTERN, Store, primary, server::Hello};
use crate::error::{Error, Result};

/// How long the server keeps an idle request open: how soon one knows that there is nothing new.
const MAX_AWAIT: Duration = Duration::from_millis(250);

/// Rows the server sends at once: without a limit it fills 16 MB.
const BATCH_SIZE: u32 = 1000;

/// How long without a word of the server, after which the stream counts as dead.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Which outbox collections are followed.
pub(crate) enum Collections {
    Only(Vec<String>),
    /// Every outbox collection, those too that are still to be created.
    All,
}

/// An open stream.
pub(crate) struct InsertStream {
    stream: ChangeStream<RawDocumentBuf>,
    database: String,
    /// Whether the server has ended it: the collection was dropped or renamed.
    pub(crate) is_closed: bool,
}

/// A row that was committed, as its change event has it.
pub(crate) struct InsertEvent(RawDocumentBuf);

impl InsertEvent {
    /// The collection it is in.
    pub(crate) fn collection(&self) -> Option<&str> {
        let namespace = self.0.get_document("ns").ok()?;
        namespace.get_str("coll").ok()
    }

    pub(crate) fn row(&self) -> Option<&RawDocument> {
        self.0.get_document("fullDocument").ok()
    }

    /// Where the stream goes on after it.
    pub(crate) fn resume_token(&self) -> Option<Bson> {
        let token = self.0.get_document("_id").ok()?;
        Document::try_from(token).ok().map(Bson::from)
    }

    /// When it was committed, by the order of all commits.
    pub(crate) fn cluster_time(&self) -> Option<Timestamp> {
        self.0.get_timestamp("clusterTime").ok()
    }
}

impl InsertStream {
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
        let mut filter = insert_filter(collections);
        filter.extend(doc! {
            "fullDocument.published": false,
            "fullDocument.lane": { "$in": lanes },
        });
        Self::open_with(database, database.watch(), filter, None).await
    }

    /// The same of every row that is inserted, readable or not; without what is in its event unless it is to be `whole`.
    #[cfg(feature = "sidecar")]
    pub(crate) async fn open_all(
        database: &Database,
        collections: &Collections,
        with_payload: bool,
    ) -> Result<Self> {
        // That there is one shows that the document is a row.
        let has_event = doc! { "$eq": [{ "$type": "$fullDocument.event" }, "object"] };
        let event = doc! { "$cond": [has_event, { "$literal": {} }, "$$REMOVE"] };
        let strip_payload =
            (!with_payload).then(|| doc! { "$set": { "fullDocument.event": event } });
        Self::open_with(
            database,
            database.watch(),
            insert_filter(collections),
            strip_payload,
        )
        .await
    }

    /// The rows that are inserted into one collection and are owed to somebody. It ends when the collection is dropped.
    pub(crate) async fn open_outbox(store: &Store) -> Result<Self> {
        let filter = doc! { "operationType": "insert", "fullDocument.published": false };
        Self::open_with(&store.database, store.stream_rows.watch(), filter, None).await
    }

    /// Every row that is inserted into one collection and owes something, readable or not, from a place on, or from the time when the
    /// stream began.
    pub(crate) async fn resume_outbox(
        store: &Store,
        start: Timestamp,
        after: Option<ResumeToken>,
    ) -> Result<Self> {
        let filter = doc! { "operationType": "insert", "fullDocument.published": { "$ne": true } };
        let stream = match after {
            Some(token) => store.stream_rows.watch().resume_after(token),
            None => store.stream_rows.watch().start_at_operation_time(start),
        };
        Self::open_with(&store.database, stream, filter, None).await
    }

    /// Brings the events that are `wanted`, each changed by another stage if there is one.
    async fn open_with(
        database: &Database,
        stream: Watch<'_>,
        filter: Document,
        stage: Option<Document>,
    ) -> Result<Self> {
        let name = database.name().to_owned();
        let request = stream
            .pipeline([doc! { "$match": filter }].into_iter().chain(stage))
            .max_await_time(MAX_AWAIT)
            .batch_size(BATCH_SIZE)
            .selection_criteria(primary());
        let result = tokio::time::timeout(READ_TIMEOUT, request).await;
        let operation = "opening the change stream (privileges find, changeStream)";
        let stream = result
            .unwrap_or_else(|_| Err(timeout_error()))
            .map_err(|error| Error::store(operation, &name, error))?;
        Ok(Self {
            stream: stream.with_type(),
            database: name,
            is_closed: false,
        })
    }

    /// The next row; none if there was none when the server was asked, which was after this was called. After an error,
    /// or dropped on the way, the stream is of no more use.
    pub(crate) async fn next(&mut self) -> Result<Option<InsertEvent>> {
        let next = tokio::time::timeout(READ_TIMEOUT, self.stream.next_if_any()).await;
        match next.unwrap_or_else(|_| Err(timeout_error())) {
            Ok(None) if !self.stream.is_alive() => {
                self.is_closed = true;
                let message = "the server ended the stream; the database or the collection may have been dropped";
                Err(self.error(DriverError::custom(message.to_owned())))
            }
            Ok(event) => Ok(event.map(InsertEvent)),
            Err(error) => Err(self.error(error)),
        }
    }

    /// Where it goes on after what it has brought, and after what it left out since.
    pub(crate) fn resume_token(&self) -> Option<Bson> {
        bson::serialize_to_bson(&self.stream.resume_token()?).ok()
    }

    /// Up to which commit it has read, those included that it left out; none if the server does not tell. Where the server is busy, that may be
    /// before the last one, although it had nothing to bring.
    pub(crate) fn cluster_time(&self) -> Option<Timestamp> {
        let token = self.resume_token()?;
        let data = token.as_document()?.get_str("_data").ok()?;
        // A token begins with the type of a timestamp, and with that.
        let hex = data.strip_prefix("82")?;
        let parse_u32 = |offset: usize| {
            let digits = hex.get(offset..offset + 8)?;
            u32::from_str_radix(digits, 16).ok()
        };
        Some(Timestamp {
            time: parse_u32(0)?,
            increment: parse_u32(8)?,
        })
    }

    fn error(&self, error: DriverError) -> Error {
        Error::store("following the change stream", &self.database, error)
    }
}

/// A point in the order of all commits that comes after everything a majority has by now.
pub(crate) async fn operation_time(database: &Database) -> Result<Timestamp> {
    let to_error = |error| Error::store("asking for the time", database.name(), error);
    let result = tokio::time::timeout(READ_TIMEOUT, Hello::fetch(database)).await;
    let hello = result.map_err(|_| to_error(timeout_error()))??;
    let missing_time = || DriverError::custom("the reply holds no operationTime".to_owned());
    hello
        .operation_time()
        .ok_or_else(|| to_error(missing_time()))
}

/// A place in a stream as it was saved; why it is none.
pub(crate) fn parse_token(token: &Bson) -> Result<ResumeToken, String> {
    bson::deserialize_from_bson(token.clone()).map_err(|error| error.to_string())
}

/// The same, for who has the rows of one collection.
pub(crate) async fn operation_time_for(store: &Store) -> Result<Timestamp> {
    operation_time(&store.database).await
}

fn timeout_error() -> DriverError {
    DriverError::custom(format!("no answer within {} s", READ_TIMEOUT.as_secs()))
}

fn insert_filter(collections: &Collections) -> Document {
    let collections = match collections {
        Collections::Only(names) => doc! { "$in": names },
        Collections::All => doc! { "$regex": OUTBOX_PATTERN },
    };
    doc! { "operationType": "insert", "ns.coll": collections }
}
