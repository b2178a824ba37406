//! MongoDB storage. Only this module and its submodules know the stored document formats.

pub(crate) mod access;
#[cfg(feature = "sidecar")]
pub(crate) mod audit_log;
pub(crate) mod backfill;
pub(crate) mod backlog;
mod cancel;
pub(crate) mod change_stream;
mod codec;
pub(crate) mod cursors;
mod discover;
#[cfg(feature = "sidecar")]
pub(crate) mod inspect;
pub(crate) mod keys;
pub(crate) mod members;
mod migrate;
pub(crate) mod registry;
pub(crate) mod schema_check;
pub(crate) mod sequenced;
pub(crate) mod server;
pub(crate) mod sharding;
pub(crate) mod state;
pub(crate) mod stats;

use std::{
    sync::{Arc, Mutex, atomic::AtomicBool},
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
use tokio::sync::OnceCell;

use crate::{
    error::{Error, Result, code},
    model::{
        clock::millis,
        lane::LANES,
        lock::lock,
        route::RouteId,
        row::{Row, RowId},
        sink::Order,
        transition::{PARKED, Transition},
    },
    telemetry::log::LogThrottle,
};
use state::{RowUpdate, StoredId};

#[cfg(feature = "sidecar")]
pub(crate) use crate::model::transition::{DeadDelivery, PendingDelivery};
pub(crate) use codec::{
    Malformed, decode, encode, encode_with_digest, id as encode_id, read_row_id as row_id,
};
#[cfg(feature = "sidecar")]
pub(crate) use discover::{
    Candidate, SkipReason, discover, is_row, other_databases, undeclared_outboxes,
};
pub use migrate::init;
#[cfg(test)]
pub(crate) use state::REGISTRY_MAX_AGE;
pub(crate) use state::{
    Attempt, DeliveryUpdate, RegisteredRoutes, RemainingRoutes, is_scheduled, sanitize_error,
};

/// The client-side timeout of one request. `maxTimeMS` is unsuitable because it accumulates over
/// the life of a cursor, and would abort a long drain.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of rows that a lookup returns for a subsequent update.
const BATCH_SIZE: i64 = 1000;

/// `BadValue`, which the server returns if a hinted index does not exist.
const BAD_HINT: i32 = 2;

const OUTBOX_PATTERN: &str = "._outbox$";

#[derive(Clone)]
pub(crate) struct Store {
    database: Database,
    rows: Collection<RawDocumentBuf>,
    /// The same collection as `rows`, for change streams. May use a separate connection pool.
    stream_rows: Collection<Document>,
    require_digest: bool,
    /// How far ahead `pending` may be in a row that counts as backlog.
    horizon: Duration,
    /// Detected before the first row update.
    is_mongos: Arc<OnceCell<bool>>,
    /// Set for good once the outbox is seen with an unsupported shard key.
    has_ambiguous_ids: Arc<AtomicBool>,
    log_throttle: Arc<Mutex<LogThrottle>>,
    /// Lets tests delay or duplicate updates.
    #[cfg(test)]
    interceptor: Option<Interceptor>,
}

#[cfg(test)]
pub(crate) type Interceptor =
    Arc<dyn Fn(RowUpdate) -> futures::future::BoxFuture<'static, RowUpdate> + Send + Sync>;

impl Store {
    pub(crate) fn new(database: &Database, collection: &str) -> Self {
        // Override the connection string's read preference: a secondary may lack recent writes.
        let options = CollectionOptions::builder().selection_criteria(primary());
        Self {
            database: database.clone(),
            rows: database.collection_with_options(collection, options.build()),
            stream_rows: database.collection(collection),
            require_digest: false,
            horizon: backlog::MIN_HORIZON,
            is_mongos: Arc::default(),
            has_ambiguous_ids: Arc::default(),
            log_throttle: Arc::default(),
            #[cfg(test)]
            interceptor: None,
        }
    }

    /// Counts rows as backlog while they are reserved for their writer, however long `gap` is.
    pub(crate) fn with_gap(mut self, gap: Duration) -> Self {
        self.horizon = backlog::MIN_HORIZON.saturating_add(gap);
        self
    }

    #[cfg(test)]
    pub(crate) fn with_interceptor(mut self, interceptor: Interceptor) -> Self {
        self.interceptor = Some(interceptor);
        self
    }

    /// Opens change streams through `database`, so that their long polls use its connection pool.
    #[cfg(feature = "sidecar")]
    pub(crate) fn with_stream_database(mut self, database: &Database) -> Self {
        self.stream_rows = database.collection(self.collection());
        self
    }

    #[cfg(feature = "sidecar")]
    pub(crate) fn require_digest(mut self, require_digest: bool) -> Self {
        self.require_digest = require_digest;
        self
    }

    pub(crate) fn decode(&self, raw: &RawDocument) -> Result<(Row, RemainingRoutes), Malformed> {
        let row = decode(raw)?;
        let problem = match state::parse_remaining(raw) {
            _ if self.require_digest && codec::lacks_digest(raw) => {
                "digest is missing, but `integrity = true` requires one"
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

    /// Returns `<database>.<collection>`, for errors and logs.
    pub(crate) fn name(&self) -> String {
        self.rows.namespace().to_string()
    }

    pub(crate) fn collection(&self) -> &str {
        self.rows.name()
    }

    pub(crate) async fn insert(
        &self,
        session: &mut ClientSession,
        row: &RawDocumentBuf,
    ) -> Result<()> {
        let result = self.rows.insert_one(row).session(session).await;
        let result = result.map_err(|error| self.error("inserting a row", error));
        result.map(drop)
    }

    pub(crate) async fn find_by_id(
        &self,
        session: &mut ClientSession,
        id: &RowId,
    ) -> Result<Option<RawDocumentBuf>> {
        let query = self.rows.find_one(doc! { "_id": codec::id(id) });
        let result = query.session(session).await;
        result.map_err(|error| self.error("reading a row", error))
    }

    /// Returns the rows in `lanes` that have no `deliveries` and are due by the server's clock,
    /// unsorted. `until`, in Unix milliseconds, additionally caps their `pending` time.
    ///
    /// `$$NOW` is fixed for the life of the cursor, so rows that become due while it is read are
    /// left to the next poll.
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
            "deliveries": null,
            "lane": lane_filter(lanes),
            "$expr": { "$lte": ["$pending", until] },
        };
        self.find(filter, Some(migrate::DUE_INDEX), batch_size)
            .await
    }

    /// Returns the rows in `lanes` with a delivery to `sink`, under one of `labels`, that is due at
    /// `now` (server time, Unix milliseconds). Deliveries under other labels are not scanned.
    ///
    /// Omits the deliveries that the sink's `order` schedules by other means; see [`Order::is_due`].
    pub(crate) async fn find_due_for_sink(
        &self,
        sink: &str,
        labels: &[&str],
        order: Order,
        now: i64,
        lanes: &[u8],
        batch_size: u32,
    ) -> Result<BatchCursor> {
        let mut delivery = doc! { "sink": sink, "label": { "$in": labels } };
        // MongoDB 8.0 derives no index bounds from `$not: { $gt: now }` inside `$elemMatch`.
        let others = [None, Some(PARKED)].into_iter();
        let others = others.filter(|&time| order.is_due(time, now));
        let others = others.map(|time| doc! { "nextAttemptAt": time });
        let due = others.chain([doc! { "nextAttemptAt": { "$lte": now } }]);
        delivery.insert("$or", due.collect::<Vec<_>>());
        let filter = doc! {
            "published": false,
            "lane": lane_filter(lanes),
            "deliveries": { "$elemMatch": delivery },
        };
        self.find(filter, Some(migrate::DELIVERIES_INDEX), batch_size)
            .await
    }

    /// Returns the scheduled rows that are not routed yet and have no dead letter on `route`.
    pub(crate) async fn find_scheduled(&self, route: &RouteId) -> Result<BatchCursor> {
        let filter = state::is_scheduled_for(route);
        self.find(filter, Some(migrate::DUE_INDEX), BATCH_SIZE as u32)
            .await
    }

    /// Passes the ids of the rows that are due and have no `deliveries` to `each`.
    pub(crate) async fn list_due(&self, mut each: impl FnMut(RowId) -> Result<()>) -> Result<()> {
        let filter = doc! {
            "published": false,
            "deliveries": null,
            "lane": { "$gte": 0 },
            "$expr": { "$lte": ["$pending", server_now()] },
        };
        let query = self.rows.find(filter).projection(doc! { "_id": 1 });
        let query = query.read_concern(ReadConcern::majority()).batch();
        let mut cursor = timed(&self.rows, "listing due rows", query).await?;
        while let Some(batch) = self.next_batch(&mut cursor).await? {
            let mut ids = documents(&batch).filter_map(codec::read_row_id);
            ids.try_for_each(&mut each)?;
        }
        Ok(())
    }

    async fn has_rows(&self) -> Result<bool> {
        let query = self.rows.find_one(doc! {}).projection(doc! { "_id": 1 });
        Ok(timed(&self.rows, "reading a row", query).await?.is_some())
    }

    pub(crate) async fn next_batch(&self, cursor: &mut BatchCursor) -> Result<Option<RawBatch>> {
        timed(&self.rows, "fetching more due rows", cursor.try_next()).await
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
        timed(&self.rows, "querying due rows", query).await
    }

    async fn aggregate(
        &self,
        stages: &[Document],
        index: &str,
        options: AggregateOptions,
    ) -> Result<Cursor<RawDocumentBuf>, DriverError> {
        with_hint(Some(index), |hint| {
            let mut options = options.clone();
            options.hint = hint;
            let rows = self.rows.aggregate(stages.to_vec()).with_options(options);
            rows.with_type::<RawDocumentBuf>()
        })
        .await
    }

    /// Returns a batch of rows that are outstanding on `route`, and `true` if there may be more.
    /// Rows without `deliveries` are included only if the route `is_registered`, and they are not
    /// scheduled for later.
    pub(crate) async fn find_outstanding<T>(
        &self,
        route: &RouteId,
        is_registered: bool,
        extract: impl Fn(&RawDocument) -> T,
    ) -> Result<(Vec<(RowId, T)>, bool)> {
        let delivery = doc! { "sink": &*route.sink, "label": &*route.label };
        // Two queries rather than an `$or`, because each has its own index.
        let explicit = doc! { "published": false, "deliveries": { "$elemMatch": delivery } };
        let implicit = doc! { "published": false, "deliveries": null, "lane": { "$gte": 0 } };
        let implicit = state::exclude_early(implicit);
        let (mut matches, mut has_more) = (Vec::new(), false);
        for filter in [Some(explicit), is_registered.then_some(implicit)] {
            let Some(filter) = filter else { continue };
            let filter = codec::exclude_toa_managed(filter);
            let query = self.rows.find(filter).limit(BATCH_SIZE);
            let to_entry = |row: RawDocumentBuf| Some((codec::read_row_id(&row)?, extract(&row)));
            let query = async { query.await?.map_ok(to_entry).try_collect::<Vec<_>>().await };
            let rows = timed(&self.rows, "querying outstanding rows", query).await?;
            has_more |= rows.len() as i64 >= BATCH_SIZE;
            matches.extend(rows.into_iter().flatten());
        }
        Ok((matches, has_more))
    }

    pub(crate) async fn dead_ids_before(
        &self,
        sink: &str,
        before: bson::DateTime,
    ) -> Result<Vec<Bson>> {
        let expired = doc! { "sink": sink, "at": { "$lt": before } };
        self.find_ids(doc! { "dead": { "$elemMatch": expired } })
            .await
    }

    /// Returns a batch of ids of rows that list `route` in `deliveries`.
    pub(crate) async fn outstanding_ids(&self, route: &RouteId) -> Result<Vec<Bson>> {
        let delivery = doc! { "sink": &*route.sink, "label": &*route.label };
        self.find_ids(doc! { "published": false, "deliveries": { "$elemMatch": delivery } })
            .await
    }

    async fn find_ids(&self, filter: Document) -> Result<Vec<Bson>> {
        let query = self.rows.find(codec::exclude_toa_managed(filter));
        let query = query.limit(BATCH_SIZE).projection(doc! { "_id": 1 });
        let rows = fetch_all(&self.rows, "querying row ids", query).await?;
        Ok(rows.iter().filter_map(|row| codec::raw_id(row)).collect())
    }

    /// Applies a transition with majority write concern, and returns the number of matched rows.
    pub(crate) async fn apply(
        &self,
        ids: &[impl StoredId],
        transition: &Transition<'_>,
    ) -> Result<u64> {
        self.ensure_unique_ids().await?;
        let update = RowUpdate::new(ids, transition);
        #[cfg(test)]
        let update = match &self.interceptor {
            Some(interceptor) => interceptor(update).await,
            None => update,
        };
        let request = self
            .rows
            .update_many(update.filter, update.update)
            .hint(Hint::Keys(doc! { "_id": 1 }))
            .write_concern(WriteConcern::majority());
        let result = timed(&self.rows, "updating delivery state", request).await?;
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

pub(crate) type BatchCursor = RawBatchCursor;

pub(crate) fn documents(batch: &RawBatch) -> impl Iterator<Item = &RawDocument> {
    let slices = batch.doc_slices().into_iter().flatten();
    slices.filter_map(|raw| raw.ok()?.as_document())
}

/// Returns an expression for the server's time in Unix milliseconds.
fn server_now() -> Document {
    doc! { "$toLong": "$$NOW" }
}

/// Matches `lanes`, as one range if it contains all of them. With `$in`, every lane's seek passes
/// over the index keys of recently published rows, which the server retains for some minutes.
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

fn majority_collection(database: &Database, name: &str) -> Collection<Document> {
    let options = CollectionOptions::builder()
        .selection_criteria(primary())
        .write_concern(WriteConcern::majority());
    database.collection_with_options(name, options.build())
}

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
        // A concurrent upsert inserted the document first.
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

async fn fetch_all<T: DeserializeOwned>(
    collection: &Collection<impl Send + Sync>,
    operation: &'static str,
    request: impl IntoFuture<Output = Result<Cursor<T>, DriverError>>,
) -> Result<Vec<T>> {
    let query = async { request.await?.try_collect().await };
    timed(collection, operation, query).await
}

async fn timed<T>(
    collection: &Collection<impl Send + Sync>,
    operation: &'static str,
    request: impl IntoFuture<Output = Result<T, DriverError>>,
) -> Result<T> {
    timed_with(REQUEST_TIMEOUT, collection, operation, request).await
}

async fn timed_with<T>(
    timeout: Duration,
    collection: &Collection<impl Send + Sync>,
    operation: &'static str,
    request: impl IntoFuture<Output = Result<T, DriverError>>,
) -> Result<T> {
    let result = tokio::time::timeout(timeout, request).await;
    let timeout_error = || DriverError::custom(format!("timed out after {}s", timeout.as_secs()));
    result
        .unwrap_or_else(|_| Err(timeout_error()))
        .map_err(|error| Error::store(operation, collection.namespace().to_string(), error))
}
