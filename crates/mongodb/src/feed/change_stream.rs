//! Change streams of the rows inserted into outboxes.

use std::time::Duration;

use async_trait::async_trait;
use bson::{Bson, Document, RawDocument, RawDocumentBuf, Timestamp, doc};
use futures::TryFutureExt;
use mongodb::{
    Database, action::Watch, change_stream::event::ResumeToken, error::Error as DriverError,
    options::ReadConcern,
};
use toa_outbox_core::{
    error::{Error, Result, mongo::is_unauthorized},
    store::{
        Fetched, Store, StoreOptions,
        feed::{
            Insert, InsertFeed, OutboxSet, Position,
            change_stream::{ChangeSource, ChangeStream, InsertEvent},
            ordered::token_position,
        },
    },
    util::clock::format_duration,
};

use super::pacing::Pacer;
use crate::{
    codec,
    collection::MongoStore,
    connection::{clients::MongoDatabase, request::primary, server::Hello},
    error::store_error,
    expr::has_type,
    inspect::summary::{event_key_expr, summarize},
    rows::toa,
    schema::catalog::OUTBOX_PATTERN,
};

/// How long the server holds an idle `getMore`, and so how soon an empty result arrives.
const MAX_AWAIT: Duration = Duration::from_millis(250);

/// Replaces [`MAX_AWAIT`] in a stream that has a [`Pacer`]. Zero can mean no limit.
const MIN_AWAIT: Duration = Duration::from_millis(1);

/// Without a limit, the server fills batches up to 16 MB.
const BATCH_SIZE: u32 = 1000;

/// The stream is considered dead if the server does not reply within this time.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

const READ_OPERATION: &str = "reading the change stream";

/// A change stream of inserts. Always reads from the primary, which sees commits first.
pub(crate) struct InsertStream {
    stream: mongodb::change_stream::ChangeStream<RawDocumentBuf>,
    database: String,
    /// Set if the stream uses the application's connection pool.
    pacer: Option<Pacer>,
    /// Applies to the rows of the [`InsertFeed`].
    options: StoreOptions,
    /// Set once the server has ended the stream because the collection was dropped or renamed.
    pub(crate) is_closed: bool,
}

impl InsertStream {
    /// Watches all inserts, including malformed rows. Empties `event` unless `with_payload` is set.
    pub(crate) async fn open_all(
        db: &MongoDatabase,
        outboxes: &OutboxSet,
        with_payload: bool,
    ) -> Result<Self> {
        let mut pipeline = inserts_into(outboxes, doc! {});
        if !with_payload {
            // Keep `event` with only its name and key, so that it is still recognized as a row.
            let has_event = has_type("$fullDocument.event", "object");
            let summary = doc! {
                "name": "$fullDocument.event.name",
                "key": event_key_expr("$fullDocument.event"),
            };
            let event = doc! { "$cond": [has_event, summary, "$$REMOVE"] };
            pipeline.push(doc! { "$set": { "fullDocument.event": event } });
        }

        Self::open_with(db, db.database().watch(), pipeline).await
    }

    /// Watches the inserts into the outboxes of all databases. An event has only its namespace.
    pub(crate) async fn open_cluster(db: &MongoDatabase) -> Result<Self> {
        let mut pipeline = inserts_into(&OutboxSet::All, doc! {});
        pipeline.push(doc! { "$project": { "ns": 1 } });
        Self::open_with(db, db.streams().client().watch(), pipeline).await
    }

    /// Watches unpublished rows inserted into one outbox. Ends if the collection is dropped.
    pub(crate) async fn open_outbox(store: &MongoStore) -> Result<Self> {
        let filter = doc! { "fullDocument.published": false };
        let rows = store.stream_rows();
        Ok(Self {
            options: store.options.clone(),
            ..Self::open_with(&store.db, rows.watch(), vec![inserts(filter)]).await?
        })
    }

    /// Watches one outbox from the token `after`, or else from `start`. Includes malformed rows
    /// unless they have `published: true`. Each row has only the fields that identify and route it.
    pub(crate) async fn resume_outbox(
        store: &MongoStore,
        start: Timestamp,
        after: Option<ResumeToken>,
    ) -> Result<Self> {
        let filter = doc! { "fullDocument.published": { "$ne": true } };
        let rows = store.stream_rows();
        let stream = match after {
            Some(token) => rows.watch().resume_after(token),
            None => rows.watch().start_at_operation_time(start),
        };

        let mut fields =
            doc! { "_id": 1, "lane": 1, "pending": 1, "notBefore": 1, "deliveries": 1 };
        fields.extend(toa::projection());
        let pointer = doc! { "$project": {
            "clusterTime": 1,
            "size": { "$bsonSize": "$fullDocument" },
            "fullDocument": fields,
        } };
        Self::open_with(&store.db, stream, vec![inserts(filter), pointer]).await
    }

    /// Sends the request that opens `stream`. On a client that is borrowed from the application, a
    /// [`Pacer`] waits between reads instead of the server, so that no connection is held.
    async fn open_with(
        db: &MongoDatabase,
        stream: Watch<'_>,
        pipeline: Vec<Document>,
    ) -> Result<Self> {
        let pacer = db.is_borrowed.then(Pacer::default);
        let max_await = if db.is_borrowed { MIN_AWAIT } else { MAX_AWAIT };
        let request = stream
            .pipeline(pipeline)
            .max_await_time(max_await)
            .batch_size(BATCH_SIZE)
            // The server refuses every other level.
            .read_concern(ReadConcern::majority())
            .selection_criteria(primary());

        let stream = with_timeout(request).await.map_err(|error| {
            let operation = if is_unauthorized(&error) {
                "opening the change stream (privileges find, changeStream)"
            } else {
                "opening the change stream"
            };
            store_error(operation, db.name(), error)
        })?;

        Ok(Self {
            stream: stream.with_type(),
            database: db.name().to_owned(),
            pacer,
            // The options for decoding rows. A caller that watches one outbox sets that outbox's.
            options: StoreOptions::default(),
            is_closed: false,
        })
    }

    /// See [`ChangeStream::next`].
    pub(crate) async fn next_event(&mut self) -> Result<Option<ChangeEvent>> {
        if let Some(pacer) = &self.pacer {
            pacer.wait().await;
        }
        let next = with_timeout(self.stream.next_if_any()).await;
        if let Some(pacer) = &mut self.pacer {
            pacer.record(matches!(next, Ok(Some(_))));
        }

        match next {
            Ok(None) if !self.stream.is_alive() => {
                self.is_closed = true;
                let message = "the server closed the stream; the database or collection may have \
                               been dropped";
                Err(self.error(DriverError::custom(message.to_owned())))
            }
            Ok(event) => Ok(event.map(ChangeEvent)),
            Err(error) => Err(self.error(error)),
        }
    }

    /// Returns the token that resumes after all events returned or filtered out so far.
    pub(crate) fn resume_token(&self) -> Option<Bson> {
        bson::serialize_to_bson(&self.stream.resume_token()?).ok()
    }

    fn error(&self, error: DriverError) -> Error {
        store_error(READ_OPERATION, &self.database, error)
    }
}

#[async_trait]
impl ChangeStream for InsertStream {
    async fn next(&mut self) -> Result<Option<Box<dyn InsertEvent>>> {
        Ok(self.next_event().await?.map(|event| Box::new(event) as _))
    }

    fn cluster_time(&self) -> Option<Timestamp> {
        let token = self.resume_token()?;
        let data = token_position(&token)?;

        // `_data` is hex: the timestamp type byte 0x82, then 4 bytes each of time and increment.
        let hex = data.strip_prefix("82")?;
        Some(Timestamp {
            time: u32::from_str_radix(hex.get(..8)?, 16).ok()?,
            increment: u32::from_str_radix(hex.get(8..16)?, 16).ok()?,
        })
    }
}

#[async_trait]
impl InsertFeed for InsertStream {
    async fn next(&mut self) -> Result<Option<Insert>> {
        let event = self.next_event().await?;
        Ok(event.and_then(|event| {
            let raw = event.document()?;
            Some(Insert {
                row: codec::decode(raw, &self.options),
                position: to_position(event.cluster_time()?),
                outbox: event.outbox()?.to_owned(),
                summary: summarize(raw),
                is_row: codec::is_row(raw),
            })
        }))
    }
}

/// `{ _id, ns: { coll }, clusterTime, fullDocument }`.
pub(crate) struct ChangeEvent(RawDocumentBuf);

impl ChangeEvent {
    /// Returns the names of the database and the collection.
    pub(crate) fn namespace(&self) -> Option<(&str, &str)> {
        let namespace = self.0.get_document("ns").ok()?;
        Some((
            namespace.get_str("db").ok()?,
            namespace.get_str("coll").ok()?,
        ))
    }

    pub(crate) fn document(&self) -> Option<&RawDocument> {
        self.0.get_document("fullDocument").ok()
    }

    /// Returns the size of the whole row in bytes, in a stream that returns only a part of it.
    pub(crate) fn size(&self) -> usize {
        let size = self.0.get_i32("size").ok();
        size.and_then(|size| size.try_into().ok()).unwrap_or(0)
    }

    pub(super) fn resume_token(&self) -> Option<Bson> {
        let token = self.0.get_document("_id").ok()?;
        Document::try_from(token).ok().map(Bson::from)
    }
}

impl InsertEvent for ChangeEvent {
    fn outbox(&self) -> Option<&str> {
        let namespace = self.0.get_document("ns").ok()?;
        namespace.get_str("coll").ok()
    }

    fn row(&self, outbox: &dyn Store) -> Option<Fetched> {
        Some(codec::decode(self.document()?, outbox.options()))
    }

    fn cluster_time(&self) -> Option<Timestamp> {
        self.0.get_timestamp("clusterTime").ok()
    }
}

#[async_trait]
impl ChangeSource for MongoDatabase {
    /// The server applies the filter, so rows of other instances are not transferred.
    async fn open(&self, outboxes: &OutboxSet, lanes: &[u8]) -> Result<Box<dyn ChangeStream>> {
        let lanes: Vec<i32> = lanes.iter().map(|&lane| lane.into()).collect();
        let filter =
            doc! { "fullDocument.published": false, "fullDocument.lane": { "$in": lanes } };
        let pipeline = inserts_into(outboxes, filter);
        let stream = InsertStream::open_with(self, self.database().watch(), pipeline).await?;
        Ok(Box::new(stream))
    }

    async fn fence(&self) -> Result<Timestamp> {
        operation_time(&self.database()).await
    }
}

pub(crate) fn to_position(time: Timestamp) -> Position {
    Position((u64::from(time.time) << 32) | u64::from(time.increment))
}

/// Returns a cluster time that is at or after every write majority-committed so far.
pub(crate) async fn operation_time(database: &Database) -> Result<Timestamp> {
    Ok(read_clock(database).await?.0)
}

/// Returns a cluster time that a change stream's position reaches only after the stream has
/// returned every write majority-committed so far.
///
/// On a sharded cluster, several shards can write at the same cluster time, so a stream at that
/// time may have returned only some of their writes.
pub(crate) async fn fence(store: &MongoStore) -> Result<Timestamp> {
    let (mut time, hello) = read_clock(&store.database()).await?;
    if hello.is_mongos() {
        time.increment += 1;
    }
    Ok(time)
}

async fn read_clock(database: &Database) -> Result<(Timestamp, Hello)> {
    let to_error = |error| store_error("reading the cluster time", database.name(), error);
    let request = async { Ok(Hello::fetch(database).await) };
    let hello = with_timeout(request).await.map_err(to_error)??;

    let missing_time = || DriverError::custom("the reply has no operationTime".to_owned());
    let time = hello
        .operation_time()
        .ok_or_else(|| to_error(missing_time()))?;
    Ok((time, hello))
}

/// Returns the error for a stream that responds but has not advanced for `duration`.
pub(super) fn stalled_error(store: &MongoStore, duration: Duration) -> Error {
    let duration = format_duration(Duration::from_secs(duration.as_secs()));
    let message = format!("it has not advanced for {duration}; check that every shard is up");
    store_error(
        READ_OPERATION,
        store.db.name(),
        DriverError::custom(message),
    )
}

fn with_timeout<T>(
    request: impl IntoFuture<Output = Result<T, DriverError>>,
) -> impl Future<Output = Result<T, DriverError>> {
    tokio::time::timeout(READ_TIMEOUT, request).unwrap_or_else(|_| {
        let timeout = format_duration(READ_TIMEOUT);
        Err(DriverError::custom(format!(
            "timed out after {timeout}; check that the primary, or every shard, is up"
        )))
    })
}

/// Returns the stage that selects the inserts which match `filter`.
fn inserts(mut filter: Document) -> Document {
    filter.insert("operationType", "insert");
    doc! { "$match": filter }
}

/// Like [`inserts`], for a stream of the whole database.
fn inserts_into(outboxes: &OutboxSet, mut filter: Document) -> Vec<Document> {
    match outboxes {
        OutboxSet::Only(names) => {
            filter.insert("ns.coll", doc! { "$in": names });
            vec![inserts(filter)]
        }
        // The server would push a `$match` down into its oplog scan, and there compile the pattern
        // anew for every write, including our own updates.
        OutboxSet::All => {
            let is_outbox =
                doc! { "$regexMatch": { "input": "$ns.coll", "regex": OUTBOX_PATTERN } };
            let keep = doc! { "$redact": { "$cond": [is_outbox, "$$KEEP", "$$PRUNE"] } };
            vec![inserts(filter), keep]
        }
    }
}
