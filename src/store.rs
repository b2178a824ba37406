//! Every query on the outbox collection. Only this file and its parts know how a row is spelled.

pub(crate) mod access;
#[cfg(feature = "sidecar")]
pub(crate) mod audit_log;
pub(crate) mod backfill;
pub(crate) mod backlog;
pub(crate) mod change_stream;
mod codec;
pub(crate) mod cursors;
mod discover;
#[cfg(feature = "sidecar")]
pub(crate) mod inspect;
pub(crate) mod members;
mod migrate;
pub(crate) mod registry;
pub(crate) mod schema_check;
pub(crate) mod server;
pub(crate) mod state;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use backon::{BackoffBuilder, ExponentialBuilder};
use bson::{Bson, Document, RawDocument, RawDocumentBuf, doc};
use futures::TryStreamExt;
use mongodb::{
    ClientSession, Collection, Cursor, Database,
    error::Error as DriverError,
    options::{
        AggregateOptions, CollectionOptions, FindOptions, Hint, ReadConcern, ReadPreference,
        ReturnDocument, SelectionCriteria, UpdateModifications, WriteConcern,
    },
    raw_batch_cursor::{RawBatch, RawBatchCursor},
};
use serde::de::DeserializeOwned;

use crate::{
    error::{Error, Result, code},
    model::route::RouteId,
    model::{
        clock::millis,
        lane::LANES,
        lock::lock,
        row::{Row, RowId},
    },
    telemetry::log::LogThrottle,
};
use state::Transition;

pub(crate) use codec::{Malformed, decode, encode, encode_with_digest, read_row_id as row_id};
#[cfg(feature = "sidecar")]
pub(crate) use discover::{
    Candidate, SkipReason, discover, is_row, other_databases, undeclared_outboxes,
};
pub use migrate::init;
#[cfg(feature = "sidecar")]
pub(crate) use state::PendingDelivery;
#[cfg(test)]
pub(crate) use state::REGISTRY_MAX_AGE;
pub(crate) use state::{
    Attempt, DeadDelivery, DeliveryUpdate, RegisteredRoutes, RemainingRoutes, sanitize_error,
};

/// How long one request may take before it counts as failed. Not a `maxTimeMS`, which adds up over the
/// life of a cursor: a long drain is no fault.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How many rows are changed by one update, where they are looked for first.
const BATCH_SIZE: i64 = 1000;

/// The server's code for a hint at an index that is not there, `BadValue`.
const BAD_HINT: i32 = 2;

/// What the name of an outbox collection is like, as a regular expression.
const OUTBOX_PATTERN: &str = "._outbox$";

/// The outbox collection of one component.
#[derive(Clone)]
pub(crate) struct Store {
    database: Database,
    rows: Collection<RawDocumentBuf>,
    /// The same, through connections that may be held for long.
    stream_rows: Collection<Document>,
    /// Whether a row without a digest is as bad as one with a wrong one.
    require_digest: bool,
    /// Throttles warnings about missing indexes.
    log_throttle: Arc<Mutex<LogThrottle>>,
    /// What carries updates to the server, where a test has them late or twice.
    #[cfg(test)]
    interceptor: Option<Interceptor>,
}

#[cfg(test)]
pub(crate) type Interceptor =
    Arc<dyn Fn(Transition) -> futures::future::BoxFuture<'static, Transition> + Send + Sync>;

impl Store {
    pub(crate) fn new(database: &Database, collection: &str) -> Self {
        // Whatever the connection string prefers: another member may not have yet what was just written.
        let options = CollectionOptions::builder().selection_criteria(primary());
        Self {
            database: database.clone(),
            rows: database.collection_with_options(collection, options.build()),
            stream_rows: database.collection(collection),
            require_digest: false,
            log_throttle: Arc::default(),
            #[cfg(test)]
            interceptor: None,
        }
    }

    #[cfg(test)]
    pub(crate) fn with_interceptor(mut self, interceptor: Interceptor) -> Self {
        self.interceptor = Some(interceptor);
        self
    }

    /// The same, whose change stream holds other connections to the database while it waits.
    #[cfg(feature = "sidecar")]
    pub(crate) fn with_stream_database(mut self, database: &Database) -> Self {
        self.stream_rows = database.collection(self.collection());
        self
    }

    /// The same, with or without rows that have no digest.
    pub(crate) fn require_digest(mut self, require_digest: bool) -> Self {
        self.require_digest = require_digest;
        self
    }

    /// A row of this collection that may be published, and what it owes.
    pub(crate) fn decode(&self, raw: &RawDocument) -> Result<(Row, RemainingRoutes), Malformed> {
        let row = decode(raw)?;
        let problem = match state::parse_remaining(raw) {
            _ if self.require_digest && codec::lacks_digest(raw) => {
                "digest is missing, and integrity = true wants one of every row"
            }
            Ok(remaining) => return Ok((row, remaining)),
            Err(problem) => problem,
        };
        Err(Malformed {
            id: row.id.to_string(),
            problem: problem.into(),
            is_toa_managed: false,
            #[cfg(feature = "sidecar")]
            is_altered: false,
        })
    }

    /// `<database>.<collection>`, as errors and logs name it.
    pub(crate) fn name(&self) -> String {
        self.rows.namespace().to_string()
    }

    /// The collection's name in its database.
    pub(crate) fn collection(&self) -> &str {
        self.rows.name()
    }

    /// Inserts an encoded row in the caller's transaction.
    pub(crate) async fn insert(
        &self,
        session: &mut ClientSession,
        row: &RawDocumentBuf,
    ) -> Result<()> {
        let result = self.rows.insert_one(row).session(session).await;
        let result = result.map_err(|error| self.error("inserting a row", error));
        result.map(drop)
    }

    /// The row of this id, as the caller's transaction sees it.
    pub(crate) async fn find_by_id(
        &self,
        session: &mut ClientSession,
        id: &RowId,
    ) -> Result<Option<RawDocumentBuf>> {
        let query = self.rows.find_one(doc! { "_id": codec::id(id) });
        let result = query.session(session).await;
        result.map_err(|error| self.error("looking for a row", error))
    }

    /// The rows in `lanes` that owe everything and are due by the server's clock, in no particular order.
    ///
    /// One scan of the index on lane and pending, no sort. The bound is taken once: `$$NOW` does not
    /// move while the cursor is read, so rows that become due meanwhile are left to the next sweep. So are those that are due after `until`, in
    /// milliseconds since the epoch.
    pub(crate) async fn find_due(
        &self,
        lanes: &[u8],
        until: Option<i64>,
        batch_size: u32,
    ) -> Result<BatchCursor> {
        let until = match until {
            Some(until) => doc! { "$min": [server_now(), until] },
            None => server_now(),
        };
        let filter = doc! {
            "published": false,
            "owed": null,
            "lane": lane_filter(lanes),
            "$expr": { "$lte": ["$pending", until] },
        };
        self.find(filter, Some(migrate::DUE_INDEX), batch_size)
            .await
    }

    /// The rows in `lanes` that owe one of these labels to a sink, which may be tried by now, a time of the server's in milliseconds. What
    /// they owe by labels that nobody serves is not looked at, however much that is. Nor is what has no time, where the sink `is_ordered`: its
    /// stream brings that.
    pub(crate) async fn find_due_for_sink(
        &self,
        sink: &str,
        labels: &[&str],
        is_ordered: bool,
        now: i64,
        lanes: &[u8],
        batch_size: u32,
    ) -> Result<BatchCursor> {
        let mut delivery = doc! { "sink": sink, "label": { "$in": labels } };
        if is_ordered {
            delivery.insert("due", doc! { "$lte": now });
        } else {
            // MongoDB 8.0 derives no index bounds from `$not: { $gt: now }` inside `$elemMatch`.
            delivery.insert(
                "$or",
                vec![doc! { "due": { "$lte": now } }, doc! { "due": null }],
            );
        }
        let filter = doc! {
            "published": false,
            "lane": lane_filter(lanes),
            "owed": { "$elemMatch": delivery },
        };
        self.find(filter, Some(migrate::DELIVERIES_INDEX), batch_size)
            .await
    }

    /// The rows of `ids` that owe something, due or not.
    pub(crate) async fn find_unpublished(
        &self,
        ids: &[RowId],
        batch_size: u32,
    ) -> Result<BatchCursor> {
        let ids: Vec<Bson> = ids.iter().map(codec::id).collect();
        let filter = doc! { "_id": { "$in": ids }, "published": false };
        self.find(filter, None, batch_size).await
    }

    /// The next of the rows that were asked for; none: that was all.
    pub(crate) async fn next_batch(&self, cursor: &mut BatchCursor) -> Result<Option<RawBatch>> {
        timed(&self.rows, "reading on what is due", cursor.try_next()).await
    }

    async fn find(
        &self,
        filter: Document,
        index: Option<&str>,
        batch_size: u32,
    ) -> Result<BatchCursor> {
        let query = with_hint(index, |hint| {
            if let (Some(index), None) = (index, &hint) {
                lock(&self.log_throttle).log(index, |count| {
                    let collection = self.name();
                    tracing::warn!(
                        collection,
                        index,
                        count,
                        "index is missing, polling without it; run `toa-outbox init`"
                    );
                });
            }
            let options = FindOptions::builder().hint(hint).build();
            let rows = self.rows.find(filter.clone()).with_options(options);
            let rows = rows.batch_size(batch_size);
            rows.read_concern(ReadConcern::majority()).batch()
        });
        timed(&self.rows, "reading what is due", query).await
    }

    /// Runs a pipeline on the named index.
    async fn aggregate(
        &self,
        stages: &[Document],
        index: &str,
        options: AggregateOptions,
    ) -> Result<Cursor<RawDocumentBuf>, DriverError> {
        let query = with_hint(Some(index), |hint| {
            let mut options = options.clone();
            options.hint = hint;
            let rows = self.rows.aggregate(stages.to_vec()).with_options(options);
            rows.with_type::<RawDocumentBuf>()
        });
        query.await
    }

    /// Some rows that owe a route: those that say so and, where it is registered, those that say nothing. Of each its id, and what is `seen`
    /// in it; and whether there may be more.
    pub(crate) async fn find_outstanding<T>(
        &self,
        route: &RouteId,
        is_registered: bool,
        extract: impl Fn(&RawDocument) -> T,
    ) -> Result<(Vec<(RowId, T)>, bool)> {
        let delivery = doc! { "sink": &*route.sink, "label": &*route.label };
        // One after the other, since each has an index of its own.
        let explicit = doc! { "published": false, "owed": { "$elemMatch": delivery } };
        let implicit = doc! { "published": false, "owed": null, "lane": { "$gte": 0 } };
        let (mut matches, mut has_more) = (Vec::new(), false);
        for filter in [Some(explicit), is_registered.then_some(implicit)] {
            let Some(filter) = filter else { continue };
            let query = self
                .rows
                .find(codec::exclude_toa_managed(filter))
                .limit(BATCH_SIZE);
            let to_entry = |row: RawDocumentBuf| Some((codec::read_row_id(&row)?, extract(&row)));
            let query = async { query.await?.map_ok(to_entry).try_collect::<Vec<_>>().await };
            let rows = timed(&self.rows, "looking for rows", query).await?;
            has_more |= rows.len() as i64 >= BATCH_SIZE;
            matches.extend(rows.into_iter().flatten());
        }
        Ok((matches, has_more))
    }

    /// The ids of some rows of which something was given up for a sink before a moment.
    pub(crate) async fn dead_ids_before(
        &self,
        sink: &str,
        before: bson::DateTime,
    ) -> Result<Vec<Bson>> {
        let expired = doc! { "sink": sink, "at": { "$lt": before } };
        self.find_ids(doc! { "dead": { "$elemMatch": expired } })
            .await
    }

    /// The ids of some rows that say that they owe a route.
    pub(crate) async fn outstanding_ids(&self, route: &RouteId) -> Result<Vec<Bson>> {
        let delivery = doc! { "sink": &*route.sink, "label": &*route.label };
        self.find_ids(doc! { "published": false, "owed": { "$elemMatch": delivery } })
            .await
    }

    /// The ids of some rows, no more than one update is for.
    async fn find_ids(&self, filter: Document) -> Result<Vec<Bson>> {
        let query = self
            .rows
            .find(codec::exclude_toa_managed(filter))
            .limit(BATCH_SIZE);
        let query = query.projection(doc! { "_id": 1 });
        let rows = fetch_all(&self.rows, "looking for rows", query).await?;
        Ok(rows.iter().filter_map(|row| codec::raw_id(row)).collect())
    }

    /// Changes what rows owe. Majority. How many rows it applied to.
    pub(crate) async fn apply(&self, transition: Transition) -> Result<u64> {
        #[cfg(test)]
        let transition = match &self.interceptor {
            Some(interceptor) => interceptor(transition).await,
            None => transition,
        };
        let request = self
            .rows
            .update_many(
                codec::exclude_toa_managed(transition.filter),
                transition.update,
            )
            .hint(Hint::Keys(doc! { "_id": 1 }))
            .write_concern(WriteConcern::majority());
        let result = timed(&self.rows, "writing down what became of rows", request).await?;
        Ok(result.matched_count)
    }

    fn error(&self, operation: &'static str, error: DriverError) -> Error {
        Error::store(operation, self.name(), error)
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

/// Rows that were asked for, as they come.
pub(crate) type BatchCursor = RawBatchCursor;

/// The documents of a batch.
pub(crate) fn documents(batch: &RawBatch) -> impl Iterator<Item = &RawDocument> {
    let slices = batch.doc_slices().into_iter().flatten();
    slices.filter_map(|raw| raw.ok()?.as_document())
}

/// What time it is for the server, in milliseconds since the epoch.
fn server_now() -> Document {
    doc! { "$toLong": "$$NOW" }
}

/// All of them as a range: each lane that is asked for by itself makes the server pass anew over the keys of rows that were
/// published lately, which it keeps in the index for some minutes.
fn lane_filter(lanes: &[u8]) -> Document {
    if lanes.len() == usize::from(LANES) {
        doc! { "$gte": 0, "$lt": i32::from(LANES) }
    } else {
        doc! { "$in": lanes.iter().map(|&lane| i32::from(lane)).collect::<Vec<_>>() }
    }
}

pub(crate) fn primary() -> SelectionCriteria {
    SelectionCriteria::ReadPreference(ReadPreference::Primary)
}

/// A collection that is read from the primary, and written so that a majority has it.
fn majority_collection(database: &Database, name: &str) -> Collection<Document> {
    let options = CollectionOptions::builder()
        .selection_criteria(primary())
        .write_concern(WriteConcern::majority());
    database.collection_with_options(name, options.build())
}

/// Changes a document, or makes it where it is missing; as it is then.
async fn upsert(
    collection: &Collection<Document>,
    operation: &'static str,
    filter: Document,
    update: impl Into<UpdateModifications>,
) -> Result<Option<Document>> {
    let update = update.into();
    let attempt = || {
        let request = collection
            .find_one_and_update(filter.clone(), update.clone())
            .upsert(true)
            .return_document(ReturnDocument::After);
        timed(collection, operation, request)
    };
    match attempt().await {
        // Two made it at once.
        Err(error) if error.is_duplicate() => attempt().await,
        result => result,
    }
}

/// Runs a query with a hint for the named index, or without one if that index does not exist.
async fn with_hint<T, Fut: IntoFuture<Output = Result<T, DriverError>>>(
    index: Option<&str>,
    query: impl Fn(Option<Hint>) -> Fut,
) -> Result<T, DriverError> {
    match query(index.map(|name| Hint::Name(name.into()))).await {
        Err(error) if code(&error) == Some(BAD_HINT) => query(None).await,
        result => result,
    }
}

/// Waits for all documents that one request on a collection brings, and no longer than [`PATIENCE`].
async fn fetch_all<T: DeserializeOwned>(
    collection: &Collection<impl Send + Sync>,
    operation: &'static str,
    request: impl IntoFuture<Output = Result<Cursor<T>, DriverError>>,
) -> Result<Vec<T>> {
    let query = async { request.await?.try_collect().await };
    timed(collection, operation, query).await
}

/// Waits for one request on a collection, and no longer than [`PATIENCE`].
async fn timed<T>(
    collection: &Collection<impl Send + Sync>,
    operation: &'static str,
    request: impl IntoFuture<Output = Result<T, DriverError>>,
) -> Result<T> {
    timed_with(REQUEST_TIMEOUT, collection, operation, request).await
}

/// The same, with a limit of its own.
async fn timed_with<T>(
    timeout: Duration,
    collection: &Collection<impl Send + Sync>,
    operation: &'static str,
    request: impl IntoFuture<Output = Result<T, DriverError>>,
) -> Result<T> {
    let result = tokio::time::timeout(timeout, request).await;
    let timeout_error = || DriverError::custom(format!("no answer within {} s", timeout.as_secs()));
    result
        .unwrap_or_else(|_| Err(timeout_error()))
        .map_err(|error| Error::store(operation, collection.namespace().to_string(), error))
}
