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
        lock::locked,
        row::{Row, RowId},
    },
    telemetry::log::Reports,
};
use state::Transition;

pub(crate) use codec::{Malformed, decode, encode, row_id_in as row_id, seal};
#[cfg(feature = "sidecar")]
pub(crate) use discover::{Found, LeftAlone, found, is_row, others, undeclared};
pub use migrate::init;
#[cfg(test)]
pub(crate) use state::FRESH;
#[cfg(feature = "sidecar")]
pub(crate) use state::Owed;
pub(crate) use state::{Attempt, Dead, Fate, Owes, Registrations, kept_error};

/// How long one request may take before it counts as failed. Not a `maxTimeMS`, which adds up over the
/// life of a cursor: a long drain is no fault.
const PATIENCE: Duration = Duration::from_secs(30);

/// How many rows are changed by one update, where they are looked for first.
const AT_ONCE: i64 = 1000;

/// The server's code for a hint at an index that is not there, `BadValue`.
const BAD_HINT: i32 = 2;

/// What the name of an outbox collection is like, as a regular expression.
const OUTBOXES: &str = "._outbox$";

/// The outbox collection of one component.
#[derive(Clone)]
pub(crate) struct Store {
    database: Database,
    rows: Collection<RawDocumentBuf>,
    /// The same, through connections that may be held for long.
    followed: Collection<Document>,
    /// Whether a row without a digest is as bad as one with a wrong one.
    wants_digest: bool,
    /// Throttles warnings about missing indexes.
    reports: Arc<Mutex<Reports>>,
    /// What carries updates to the server, where a test has them late or twice.
    #[cfg(test)]
    carry: Option<Carry>,
}

#[cfg(test)]
pub(crate) type Carry =
    Arc<dyn Fn(Transition) -> futures::future::BoxFuture<'static, Transition> + Send + Sync>;

impl Store {
    pub(crate) fn new(database: &Database, collection: &str) -> Self {
        // Whatever the connection string prefers: another member may not have yet what was just written.
        let options = CollectionOptions::builder().selection_criteria(primary());
        Self {
            database: database.clone(),
            rows: database.collection_with_options(collection, options.build()),
            followed: database.collection(collection),
            wants_digest: false,
            reports: Arc::default(),
            #[cfg(test)]
            carry: None,
        }
    }

    #[cfg(test)]
    pub(crate) fn carried_by(mut self, carry: Carry) -> Self {
        self.carry = Some(carry);
        self
    }

    /// The same, whose change stream holds other connections to the database while it waits.
    #[cfg(feature = "sidecar")]
    pub(crate) fn followed_by(mut self, database: &Database) -> Self {
        self.followed = database.collection(self.collection());
        self
    }

    /// The same, with or without rows that have no digest.
    pub(crate) fn wanting_digest(mut self, wants_digest: bool) -> Self {
        self.wants_digest = wants_digest;
        self
    }

    /// A row of this collection that may be published, and what it owes.
    pub(crate) fn decode(&self, raw: &RawDocument) -> Result<(Row, Owes), Malformed> {
        let row = decode(raw)?;
        let problem = match state::owes(raw) {
            _ if self.wants_digest && codec::is_bare(raw) => {
                "digest is missing, and integrity = true wants one of every row"
            }
            Ok(owes) => return Ok((row, owes)),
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
        let inserted = self.rows.insert_one(row).session(session).await;
        let inserted = inserted.map_err(|error| self.failed("inserting a row", error));
        inserted.map(drop)
    }

    /// The row of this id, as the caller's transaction sees it.
    pub(crate) async fn stored(
        &self,
        session: &mut ClientSession,
        id: &RowId,
    ) -> Result<Option<RawDocumentBuf>> {
        let found = self.rows.find_one(doc! { "_id": codec::id(id) });
        let found = found.session(session).await;
        found.map_err(|error| self.failed("looking for a row", error))
    }

    /// The rows in `lanes` that owe everything and are due by the server's clock, in no particular order.
    ///
    /// One scan of the index on lane and pending, no sort. The bound is taken once: `$$NOW` does not
    /// move while the cursor is read, so rows that become due meanwhile are left to the next sweep. So are those that are due after `until`, in
    /// milliseconds since the epoch.
    pub(crate) async fn due(
        &self,
        lanes: &[u8],
        until: Option<i64>,
        batch: u32,
    ) -> Result<Batches> {
        let until = match until {
            Some(until) => doc! { "$min": [now(), until] },
            None => now(),
        };
        let due = doc! {
            "published": false,
            "owed": null,
            "lane": in_lanes(lanes),
            "$expr": { "$lte": ["$pending", until] },
        };
        self.find(due, Some(migrate::DUE_INDEX), batch).await
    }

    /// The rows in `lanes` that owe one of these labels to a sink, which may be tried by now, a time of the server's in milliseconds. What
    /// they owe by labels that nobody serves is not looked at, however much that is. Nor is what has no time, where the sink `is_ordered`: its
    /// stream brings that.
    pub(crate) async fn due_to(
        &self,
        sink: &str,
        labels: &[&str],
        is_ordered: bool,
        now: i64,
        lanes: &[u8],
        batch: u32,
    ) -> Result<Batches> {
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
        let due = doc! {
            "published": false,
            "lane": in_lanes(lanes),
            "owed": { "$elemMatch": delivery },
        };
        self.find(due, Some(migrate::DELIVERIES_INDEX), batch).await
    }

    /// The rows of `ids` that owe something, due or not.
    pub(crate) async fn unpublished(&self, ids: &[RowId], batch: u32) -> Result<Batches> {
        let ids: Vec<Bson> = ids.iter().map(codec::id).collect();
        let owing = doc! { "_id": { "$in": ids }, "published": false };
        self.find(owing, None, batch).await
    }

    /// The next of the rows that were asked for; none: that was all.
    pub(crate) async fn next(&self, batches: &mut Batches) -> Result<Option<RawBatch>> {
        within(&self.rows, "reading on what is due", batches.try_next()).await
    }

    async fn find(&self, filter: Document, index: Option<&str>, batch: u32) -> Result<Batches> {
        let found = by_index(index, |hint| {
            if let (Some(index), None) = (index, &hint) {
                locked(&self.reports).first(index, |times| {
                    let collection = self.name();
                    tracing::warn!(
                        collection,
                        index,
                        times,
                        "index is missing, polling without it; run `toa-outbox init`"
                    );
                });
            }
            let options = FindOptions::builder().hint(hint).build();
            let rows = self.rows.find(filter.clone()).with_options(options);
            let rows = rows.batch_size(batch);
            rows.read_concern(ReadConcern::majority()).batch()
        });
        within(&self.rows, "reading what is due", found).await
    }

    /// Runs a pipeline on the named index.
    async fn aggregate(
        &self,
        stages: &[Document],
        index: &str,
        options: AggregateOptions,
    ) -> Result<Cursor<RawDocumentBuf>, DriverError> {
        let asked = by_index(Some(index), |hint| {
            let mut options = options.clone();
            options.hint = hint;
            let rows = self.rows.aggregate(stages.to_vec()).with_options(options);
            rows.with_type::<RawDocumentBuf>()
        });
        asked.await
    }

    /// Some rows that owe a route: those that say so and, where it is registered, those that say nothing. Of each its id, and what is `seen`
    /// in it; and whether there may be more.
    pub(crate) async fn owing_at_all<T>(
        &self,
        route: &RouteId,
        is_registered: bool,
        seen: impl Fn(&RawDocument) -> T,
    ) -> Result<(Vec<(RowId, T)>, bool)> {
        let named = doc! { "sink": &*route.sink, "label": &*route.label };
        // One after the other, since each has an index of its own.
        let these = doc! { "published": false, "owed": { "$elemMatch": named } };
        let everything = doc! { "published": false, "owed": null, "lane": { "$gte": 0 } };
        let (mut owing, mut are_more) = (Vec::new(), false);
        for filter in [Some(these), is_registered.then_some(everything)] {
            let Some(filter) = filter else { continue };
            let found = self
                .rows
                .find(codec::exclude_toa_managed(filter))
                .limit(AT_ONCE);
            let seen = |row: RawDocumentBuf| Some((codec::row_id_in(&row)?, seen(&row)));
            let found = async { found.await?.map_ok(seen).try_collect::<Vec<_>>().await };
            let found = within(&self.rows, "looking for rows", found).await?;
            are_more |= found.len() as i64 >= AT_ONCE;
            owing.extend(found.into_iter().flatten());
        }
        Ok((owing, are_more))
    }

    /// The ids of some rows of which something was given up for a sink before a moment.
    pub(crate) async fn dead_before(
        &self,
        sink: &str,
        before: bson::DateTime,
    ) -> Result<Vec<Bson>> {
        let old = doc! { "sink": sink, "at": { "$lt": before } };
        self.some(doc! { "dead": { "$elemMatch": old } }).await
    }

    /// The ids of some rows that say that they owe a route.
    pub(crate) async fn owing(&self, route: &RouteId) -> Result<Vec<Bson>> {
        let named = doc! { "sink": &*route.sink, "label": &*route.label };
        self.some(doc! { "published": false, "owed": { "$elemMatch": named } })
            .await
    }

    /// The ids of some rows, no more than one update is for.
    async fn some(&self, filter: Document) -> Result<Vec<Bson>> {
        let found = self
            .rows
            .find(codec::exclude_toa_managed(filter))
            .limit(AT_ONCE);
        let found = found.projection(doc! { "_id": 1 });
        let found = all(&self.rows, "looking for rows", found).await?;
        Ok(found.iter().filter_map(|row| codec::id_in(row)).collect())
    }

    /// Changes what rows owe. Majority. How many rows it applied to.
    pub(crate) async fn apply(&self, transition: Transition) -> Result<u64> {
        #[cfg(test)]
        let transition = match &self.carry {
            Some(carry) => carry(transition).await,
            None => transition,
        };
        let updated = self
            .rows
            .update_many(
                codec::exclude_toa_managed(transition.filter),
                transition.update,
            )
            .hint(Hint::Keys(doc! { "_id": 1 }))
            .write_concern(WriteConcern::majority());
        let updated = within(&self.rows, "writing down what became of rows", updated).await?;
        Ok(updated.matched_count)
    }

    fn failed(&self, attempted: &'static str, error: DriverError) -> Error {
        Error::store(attempted, self.name(), error)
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
pub(crate) type Batches = RawBatchCursor;

/// The documents of a batch.
pub(crate) fn documents(batch: &RawBatch) -> impl Iterator<Item = &RawDocument> {
    let all = batch.doc_slices().into_iter().flatten();
    all.filter_map(|raw| raw.ok()?.as_document())
}

/// What time it is for the server, in milliseconds since the epoch.
fn now() -> Document {
    doc! { "$toLong": "$$NOW" }
}

/// All of them as a range: each lane that is asked for by itself makes the server pass anew over the keys of rows that were
/// published lately, which it keeps in the index for some minutes.
fn in_lanes(lanes: &[u8]) -> Document {
    match lanes.len() == usize::from(LANES) {
        true => doc! { "$gte": 0, "$lt": i32::from(LANES) },
        false => doc! { "$in": lanes.iter().map(|&lane| i32::from(lane)).collect::<Vec<_>>() },
    }
}

pub(crate) fn primary() -> SelectionCriteria {
    SelectionCriteria::ReadPreference(ReadPreference::Primary)
}

/// A collection that is read from the primary, and written so that a majority has it.
fn by_majority(database: &Database, name: &str) -> Collection<Document> {
    let options = CollectionOptions::builder()
        .selection_criteria(primary())
        .write_concern(WriteConcern::majority());
    database.collection_with_options(name, options.build())
}

/// Changes a document, or makes it where it is missing; as it is then.
async fn upsert(
    collection: &Collection<Document>,
    attempted: &'static str,
    filter: Document,
    update: impl Into<UpdateModifications>,
) -> Result<Option<Document>> {
    let update = update.into();
    let once = || {
        let made = collection
            .find_one_and_update(filter.clone(), update.clone())
            .upsert(true)
            .return_document(ReturnDocument::After);
        within(collection, attempted, made)
    };
    match once().await {
        // Two made it at once.
        Err(error) if error.is_duplicate() => once().await,
        made => made,
    }
}

/// Runs a query with a hint for the named index, or without one if that index does not exist.
async fn by_index<T, Asked: IntoFuture<Output = Result<T, DriverError>>>(
    index: Option<&str>,
    ask: impl Fn(Option<Hint>) -> Asked,
) -> Result<T, DriverError> {
    match ask(index.map(|name| Hint::Name(name.into()))).await {
        Err(error) if code(&error) == Some(BAD_HINT) => ask(None).await,
        answer => answer,
    }
}

/// Waits for all documents that one request on a collection brings, and no longer than [`PATIENCE`].
async fn all<T: DeserializeOwned>(
    collection: &Collection<impl Send + Sync>,
    attempted: &'static str,
    request: impl IntoFuture<Output = Result<Cursor<T>, DriverError>>,
) -> Result<Vec<T>> {
    let found = async { request.await?.try_collect().await };
    within(collection, attempted, found).await
}

/// Waits for one request on a collection, and no longer than [`PATIENCE`].
async fn within<T>(
    collection: &Collection<impl Send + Sync>,
    attempted: &'static str,
    request: impl IntoFuture<Output = Result<T, DriverError>>,
) -> Result<T> {
    within_time(PATIENCE, collection, attempted, request).await
}

/// The same, with a limit of its own.
async fn within_time<T>(
    longest: Duration,
    collection: &Collection<impl Send + Sync>,
    attempted: &'static str,
    request: impl IntoFuture<Output = Result<T, DriverError>>,
) -> Result<T> {
    let answer = tokio::time::timeout(longest, request).await;
    let silent = || DriverError::custom(format!("no answer within {} s", longest.as_secs()));
    answer
        .unwrap_or_else(|_| Err(silent()))
        .map_err(|error| Error::store(attempted, collection.namespace().to_string(), error))
}
