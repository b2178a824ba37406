//! Sends requests with our timeouts, read preference and write concern.

use crate::error::{MongoErrorExt, store_error};
use std::time::Duration;

use bson::{Document, doc};
use futures::TryStreamExt;
use mongodb::{
    ClientSession, Collection, Cursor, Database,
    error::{Error as DriverError, ErrorKind, WriteConcernError, WriteError, WriteFailure},
    options::{
        CollectionOptions, Hint, ReadConcern, ReadPreference, ReturnDocument, SelectionCriteria,
        UpdateModifications, WriteConcern,
    },
};
use serde::{Deserialize, de::DeserializeOwned};
use toa_outbox_core::{
    error::{
        Result,
        mongo::{
            code,
            codes::{BAD_HINT, NO_QUERY_EXECUTION_PLANS},
        },
    },
    util::clock::{format_duration, millis},
};

/// The client-side timeout of one request. The server ends a read once its connection is closed.
/// For reads, `maxTimeMS` is unsuitable: it accumulates over the life of a cursor, and would abort
/// a long drain.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The `maxTimeMS` of each recurring write. Without it, a stalled write would keep its connection
/// on the server after we have given up and opened another.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(25);

/// Returns an expression for the server's time in Unix milliseconds.
pub(crate) fn server_now() -> Document {
    doc! { "$toLong": "$$NOW" }
}

pub fn primary() -> SelectionCriteria {
    SelectionCriteria::ReadPreference(ReadPreference::Primary)
}

/// Starts a transaction, which would otherwise inherit its options from the client.
pub(crate) async fn start_transaction(session: &mut ClientSession) -> Result<(), DriverError> {
    session
        .start_transaction()
        .selection_criteria(primary())
        .read_concern(ReadConcern::local())
        .write_concern(WriteConcern::majority())
        .await
}

pub(crate) fn majority_collection(database: &Database, name: &str) -> Collection<Document> {
    let options = CollectionOptions::builder()
        .selection_criteria(primary())
        .write_concern(WriteConcern::majority());
    database.collection_with_options(name, options.build())
}

pub(crate) async fn upsert(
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
pub(crate) async fn run_update(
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
        let reply = database
            .run_command(command)
            .selection_criteria(primary())
            .await?;
        let mut reply: Reply = bson::deserialize_from_document(reply)?;

        // The server reports these failures inside a successful reply, so `run_command` does not.
        if let Some(error) = reply.write_errors.pop() {
            return Err(ErrorKind::Write(WriteFailure::WriteError(error)).into());
        }
        if let Some(error) = reply.write_concern_error {
            return Err(ErrorKind::Write(WriteFailure::WriteConcernError(error)).into());
        }
        Ok(reply.n)
    };
    timed(collection, operation, request).await
}

/// Runs a query with a hint for the named index, or without one if that index does not exist.
/// If the server forbids collection scans, scans the `_id` index instead.
pub(crate) async fn with_hint<T, Fut: IntoFuture<Output = Result<T, DriverError>>>(
    index: Option<&str>,
    query: impl Fn(Option<Hint>) -> Fut,
) -> Result<T, DriverError> {
    let mut hint = index.map(|name| Hint::Name(name.into()));
    loop {
        hint = match (query(hint.clone()).await, hint) {
            (Err(error), Some(Hint::Name(_))) if code(&error) == Some(BAD_HINT) => None,
            (Err(error), None) if code(&error) == Some(NO_QUERY_EXECUTION_PLANS) => {
                Some(Hint::Keys(doc! { "_id": 1 }))
            }
            (result, _) => return result,
        };
    }
}

pub(crate) async fn fetch_all<T: DeserializeOwned>(
    collection: &Collection<impl Send + Sync>,
    operation: &'static str,
    request: impl IntoFuture<Output = Result<Cursor<T>, DriverError>>,
) -> Result<Vec<T>> {
    let query = async { request.await?.try_collect().await };
    timed(collection, operation, query).await
}

pub(crate) async fn timed<T>(
    collection: &Collection<impl Send + Sync>,
    operation: &'static str,
    request: impl IntoFuture<Output = Result<T, DriverError>>,
) -> Result<T> {
    timed_with(REQUEST_TIMEOUT, collection, operation, request).await
}

pub(crate) async fn timed_with<T>(
    timeout: Duration,
    collection: &Collection<impl Send + Sync>,
    operation: &'static str,
    request: impl IntoFuture<Output = Result<T, DriverError>>,
) -> Result<T> {
    let timeout_error =
        || DriverError::custom(format!("timed out after {}", format_duration(timeout)));
    tokio::time::timeout(timeout, request)
        .await
        .unwrap_or_else(|_| Err(timeout_error()))
        .map_err(|error| store_error(operation, collection.namespace().to_string(), error))
}
