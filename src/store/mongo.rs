//! The MongoDB implementation of the storage interface.

pub(crate) mod codec;
pub(crate) mod connection;
mod database;
mod documents;
pub(crate) mod feed;
mod inspect;
pub(crate) mod rows;
pub(crate) mod schema;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, atomic::AtomicBool},
    time::Duration,
};

use bson::{Document, RawDocument, RawDocumentBuf, doc};
use futures::TryStreamExt;
use mongodb::{
    ClientSession, Collection, Cursor, Database,
    error::{Error as DriverError, ErrorKind, WriteConcernError, WriteError, WriteFailure},
    options::{
        AggregateOptions, CollectionOptions, Hint, ReadConcern, ReadPreference, ReturnDocument,
        SelectionCriteria, UpdateModifications, WriteConcern,
    },
};
use serde::{Deserialize, de::DeserializeOwned};
use tokio::sync::OnceCell;

use super::{Fetched, Store, StoreOptions, id};
use crate::{
    error::{Error, Result, code},
    model::row::RowId,
    telemetry::log::LogThrottle,
    util::clock::millis,
};
use connection::clients::Handle;
use rows::backlog;
#[cfg(test)]
use rows::update::RowUpdate;

pub(crate) use database::MongoDatabase;

/// The client-side timeout of one request. The server ends a read once its connection is closed.
/// For reads, `maxTimeMS` is unsuitable: it accumulates over the life of a cursor, and would abort
/// a long drain.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The `maxTimeMS` of each recurring write. Without it, a stalled write would keep its connection
/// on the server after we have given up and opened another.
const WRITE_TIMEOUT: Duration = Duration::from_secs(25);

/// `BadValue`, which the server returns if a hinted index does not exist.
const BAD_HINT: i32 = 2;

const OUTBOX_PATTERN: &str = "._outbox$";

#[derive(Clone)]
pub(crate) struct MongoStore {
    handle: Handle,
    collection: Arc<str>,
    require_digest: bool,
    /// How far ahead `pending` may be in a row that counts as backlog.
    horizon: Duration,
    /// Detected before the first row update.
    is_mongos: Arc<OnceCell<bool>>,
    /// Set for good once the outbox is seen with an unsupported shard key.
    has_ambiguous_ids: Arc<AtomicBool>,
    /// The real names of the polls' indexes, where they are not the default ones.
    index_names: Arc<Mutex<HashMap<String, String>>>,
    log_throttle: Arc<Mutex<LogThrottle>>,
    /// Lets tests delay or duplicate updates.
    #[cfg(test)]
    interceptor: Option<Interceptor>,
}

#[cfg(test)]
pub(crate) type Interceptor =
    Arc<dyn Fn(RowUpdate) -> futures::future::BoxFuture<'static, RowUpdate> + Send + Sync>;

impl MongoStore {
    pub(crate) fn new(database: &Database, collection: &str) -> Self {
        Self::open(Handle::new(database), collection)
    }

    fn open(handle: Handle, collection: &str) -> Self {
        Self {
            handle,
            collection: collection.into(),
            require_digest: false,
            horizon: backlog::MIN_HORIZON,
            is_mongos: Arc::default(),
            has_ambiguous_ids: Arc::default(),
            index_names: Arc::default(),
            log_throttle: Arc::default(),
            #[cfg(test)]
            interceptor: None,
        }
    }

    fn database(&self) -> Database {
        self.handle.database()
    }

    fn rows(&self) -> Collection<RawDocumentBuf> {
        self.database().collection(&self.collection)
    }

    /// Returns the outbox for change streams, which may use a separate connection pool.
    fn stream_rows(&self) -> Collection<Document> {
        self.handle.streams().collection(&self.collection)
    }

    pub(crate) fn with_options(mut self, options: StoreOptions) -> Self {
        self.require_digest = options.require_digest;
        self.horizon = backlog::MIN_HORIZON.saturating_add(options.gap);
        self
    }

    #[cfg(test)]
    pub(crate) fn with_interceptor(mut self, interceptor: Interceptor) -> Self {
        self.interceptor = Some(interceptor);
        self
    }

    pub(crate) async fn insert(
        &self,
        session: &mut ClientSession,
        row: &RawDocumentBuf,
    ) -> Result<()> {
        let result = self.rows().insert_one(row).session(session).await;
        let result = result.map_err(|error| self.error("inserting a row", error));
        result.map(drop)
    }

    pub(crate) async fn find_by_id(
        &self,
        session: &mut ClientSession,
        id: &RowId,
    ) -> Result<Option<Fetched>> {
        let collection = &self.rows();
        let query = collection.find_one(doc! { "_id": id::to_bson(id) });
        let result = query.session(session).await;
        let row = result.map_err(|error| self.error("reading a row", error))?;
        Ok(row.map(|row| self.decode(&row)))
    }

    fn decode(&self, raw: &RawDocument) -> Fetched {
        codec::decode(raw, self.require_digest)
    }

    async fn aggregate(
        &self,
        stages: &[Document],
        index: &str,
        options: AggregateOptions,
    ) -> Result<Cursor<RawDocumentBuf>, DriverError> {
        let collection = &self.rows();
        with_hint(Some(index), |hint| {
            let mut options = options.clone();
            options.hint = hint;
            let rows = collection.aggregate(stages.to_vec()).with_options(options);
            rows.with_type::<RawDocumentBuf>()
        })
        .await
    }

    fn error(&self, operation: &'static str, error: DriverError) -> Error {
        Error::store(operation, self.name(), error)
    }
}

/// Returns the projection of the fields that [`codec::read_ref`] needs.
fn ref_projection() -> Document {
    doc! { "_id": 1, "lane": 1, "pending": 1 }
}

/// Returns an expression for the server's time in Unix milliseconds.
fn server_now() -> Document {
    doc! { "$toLong": "$$NOW" }
}

pub(crate) fn primary() -> SelectionCriteria {
    SelectionCriteria::ReadPreference(ReadPreference::Primary)
}

/// Starts a transaction, which would otherwise inherit its options from the client.
async fn start_transaction(session: &mut ClientSession) -> Result<(), DriverError> {
    session
        .start_transaction()
        .selection_criteria(primary())
        .read_concern(ReadConcern::local())
        .write_concern(WriteConcern::majority())
        .await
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
            .max_time(WRITE_TIMEOUT)
            .return_document(ReturnDocument::After);
        timed(collection, operation, request)
    };
    match attempt().await {
        // A concurrent upsert inserted the document first.
        Err(error) if error.is_duplicate() => attempt().await,
        result => result,
    }
}

/// Runs one `statement` of an `update` command, and returns the number of matched documents. The
/// driver's own method cannot set `maxTimeMS`.
///
/// <https://www.mongodb.com/docs/manual/reference/command/update/>
async fn run_update(
    collection: &Collection<impl Send + Sync>,
    operation: &'static str,
    statement: Document,
) -> Result<u64> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Reply {
        n: u64,
        #[serde(default)]
        write_errors: Vec<WriteError>,
        write_concern_error: Option<WriteConcernError>,
    }

    let request = async {
        let database = collection.client().database(&collection.namespace().db);
        let command = doc! {
            "update": collection.name(),
            "updates": [statement],
            "writeConcern": { "w": "majority" },
            "maxTimeMS": millis(WRITE_TIMEOUT),
        };
        let reply = database.run_command(command).selection_criteria(primary());
        let mut reply: Reply = bson::deserialize_from_document(reply.await?)?;
        let failure = reply.write_errors.pop().map(WriteFailure::WriteError);
        match failure.or(reply
            .write_concern_error
            .map(WriteFailure::WriteConcernError))
        {
            Some(failure) => Err(ErrorKind::Write(failure).into()),
            None => Ok(reply.n),
        }
    };
    timed(collection, operation, request).await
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
