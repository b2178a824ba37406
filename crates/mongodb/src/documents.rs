//! Stores each kind of [`Documents`] in its own collection. TTL indexes enforce retention.

mod commands;

use std::time::Duration;

use async_trait::async_trait;
use bson::{Bson, DateTime, Document, doc, oid::ObjectId};
use mongodb::{
    Collection, IndexModel,
    options::{CollectionOptions, IndexOptions, ReadConcern, WriteConcern},
};
use toa_outbox_core::{
    error::{
        Error, Result,
        mongo::{codes::CONVERSION_FAILURE, describe},
    },
    lease::{
        group::{GroupStore, codec::RequestError},
        protocol::{Request, Response},
    },
    model::stats::SinkMinute,
    store::documents::{
        AUDIT_COLLECTION, AUDIT_RETENTION, Documents, Key, Query, REGISTRY_COLLECTION,
        STATS_RETENTION, outbox_id,
    },
};

use super::{
    connection::{
        clients::MongoDatabase,
        request::{
            WRITE_TIMEOUT, fetch_all, majority_collection, primary, run_update, server_now, timed,
        },
        server::Hello,
    },
    schema::{access, access::WriteKind, ddl},
};
use crate::error::MongoErrorExt;

const GROUPS_COLLECTION: &str = "outbox_members";

pub(crate) const STANDINGS_COLLECTION: &str = "outbox_endpoints";

/// Has one document per instance, sink and minute:
/// `{ _id: { instance, sink, minute }, at, delivered, failed, lagMillis }`.
const STATS_COLLECTION: &str = "outbox_stats";

impl MongoDatabase {
    /// Returns the collection and the `_id` of a document.
    fn locate(&self, key: Key<'_>) -> (Collection<Document>, Bson) {
        match key {
            Key::Registry(id) => (self.registry(), id.into()),
            Key::Audit(id) => (
                majority_collection(&self.database(), AUDIT_COLLECTION),
                id.into(),
            ),
            Key::Standing(id) => (self.standings(), id.into()),
        }
    }

    fn standings(&self) -> Collection<Document> {
        majority_collection(&self.database(), STANDINGS_COLLECTION)
    }

    fn stats_collection(&self) -> Collection<Document> {
        // Statistics are not worth waiting for replication.
        let options = CollectionOptions::builder()
            .selection_criteria(primary())
            .write_concern(WriteConcern::nodes(1));
        self.database()
            .collection_with_options(STATS_COLLECTION, options.build())
    }

    /// Inserts a document. Returns `false` if it exists or `deadline` has passed.
    ///
    /// Only an upsert can read the server's clock, and its filter cannot prevent the insert. The
    /// pipeline therefore aborts a late one with a [`CONVERSION_FAILURE`], by converting the `_id`
    /// to a number.
    async fn insert(
        &self,
        operation: &'static str,
        key: Key<'_>,
        new: &Document,
        deadline: i64,
    ) -> Result<bool> {
        let (collection, id) = self.locate(key);
        if let Key::Audit(_) = key {
            // The deadline applies only to the registry, so an audit entry is a plain insert. The
            // TTL index is created here, as the audit collection may not exist yet.
            // Best effort: without the `createIndex` privilege, entries never expire.
            let index = collection.create_index(ttl_index(AUDIT_RETENTION));
            let _ = timed(&collection, operation, index).await;

            return match timed(&collection, operation, collection.insert_one(new)).await {
                Err(error) if error.is_duplicate() => Ok(false),
                result => result.map(|_| true),
            };
        }

        // Matches nothing, so an existing document causes a duplicate key error.
        let filter = doc! { "_id": id, "$nor": [{ "_id": { "$exists": true } }] };
        let abort = doc! { "$toInt": "$_id" };
        let document = doc! { "$cond": [is_in_time(deadline), { "$literal": new }, abort] };
        let update = vec![doc! { "$replaceWith": document }];

        let request = collection
            .find_one_and_update(filter, update)
            .upsert(true)
            .max_time(WRITE_TIMEOUT);
        match timed(&collection, operation, request).await {
            Err(error) if error.is_duplicate() || error.has_code(CONVERSION_FAILURE) => Ok(false),
            result => result.map(|_| true),
        }
    }

    async fn read_registry(
        &self,
        operation: &'static str,
        filter: Document,
    ) -> Result<(Vec<Document>, i64)> {
        let sinks = self.registry();
        let query = sinks
            .find(filter)
            .projection(with_time())
            .read_concern(ReadConcern::majority());
        let replies = fetch_all(&sinks, operation, query).await?;

        let now = self.read_time(operation, replies.last()).await?;
        Ok((replies.into_iter().filter_map(into_record).collect(), now))
    }

    /// Returns the server's time from the `result` of a query, or else with another request.
    async fn read_time(&self, operation: &'static str, result: Option<&Document>) -> Result<i64> {
        if let Some(now) = result.and_then(query_time) {
            return Ok(now);
        }

        let request = async { Ok(Hello::fetch(&self.database()).await) };
        let hello = timed(&self.registry(), operation, request).await??;
        hello.local_time().ok_or_else(|| {
            let problem = "the server did not report its time";
            Error::store(operation, self.name(), problem)
        })
    }
}

#[async_trait]
impl Documents for MongoDatabase {
    fn qualified_name(&self, collection: &str) -> String {
        format!("{}.{collection}", self.name())
    }

    async fn list_documents(
        &self,
        operation: &'static str,
        query: Query<'_>,
    ) -> Result<(Vec<Document>, i64)> {
        match query {
            Query::Registry => self.read_registry(operation, Document::new()).await,
            Query::Routes(outbox) => self.read_registry(operation, routes_filter(outbox)).await,
            Query::Audit { before, limit } => {
                let log = majority_collection(&self.database(), AUDIT_COLLECTION);
                let filter = before.map(|id| doc! { "_id": { "$lt": id } });
                let query = log.find(filter.unwrap_or_default());
                let query = query.sort(doc! { "_id": -1 }).limit(limit);
                let entries = fetch_all(&log, operation, query).await?;
                Ok((entries, self.read_time(operation, None).await?))
            }
            Query::Standings(ids) => {
                let standings = self.standings();
                let query = standings.find(doc! { "_id": { "$in": ids } });
                Ok((fetch_all(&standings, operation, query).await?, 0))
            }
            Query::Stats(since) => {
                let minutes = self.stats_collection();
                let query = minutes.aggregate(sum_minutes(since));
                Ok((fetch_all(&minutes, operation, query).await?, 0))
            }
        }
    }

    async fn get_document(
        &self,
        operation: &'static str,
        key: Key<'_>,
    ) -> Result<(Option<Document>, i64)> {
        let (collection, id) = self.locate(key);
        let query = collection
            .find_one(doc! { "_id": id })
            .projection(with_time())
            .read_concern(ReadConcern::local());
        let reply = timed(&collection, operation, query)
            .await?
            .unwrap_or_default();

        let now = self.read_time(operation, Some(&reply)).await?;
        Ok((into_record(reply), now))
    }

    /// Compare-and-swap: replaces, deletes or inserts the document only if it still equals `old`.
    /// `None` stands for a missing document. Returns `false` if the document differs, or if the
    /// write reaches the server after `deadline`, in Unix milliseconds.
    ///
    /// Even a write that changes nothing waits until a majority has the state that it observed.
    async fn swap_document(
        &self,
        operation: &'static str,
        key: Key<'_>,
        old: Option<&Document>,
        new: Option<&Document>,
        deadline: i64,
    ) -> Result<bool> {
        let (collection, id) = self.locate(key);
        let mut filter = doc! { "_id": &id };

        let Some(old) = old else {
            if let Some(new) = new {
                return self.insert(operation, key, new, deadline).await;
            }

            // Confirm that the document is missing, with a write rather than a read in order to
            // wait for a majority. Without `upsert`, this inserts nothing.
            let no_op = doc! { "$setOnInsert": { "_id": id } };
            let request = collection
                .find_one_and_update(filter, no_op)
                .max_time(WRITE_TIMEOUT);
            return Ok(timed(&collection, operation, request).await?.is_none());
        };

        let is_current = doc! { "$eq": ["$$ROOT", { "$literal": old }] };
        filter.insert("$expr", doc! { "$and": [is_current, is_in_time(deadline)] });

        let matched = if let Some(new) = new {
            let request = collection
                .find_one_and_replace(filter, new)
                .projection(doc! { "_id": 1 })
                .max_time(WRITE_TIMEOUT);
            timed(&collection, operation, request).await?
        } else {
            let request = collection
                .find_one_and_delete(filter)
                .max_time(WRITE_TIMEOUT);
            timed(&collection, operation, request).await?
        };
        Ok(matched.is_some())
    }

    async fn delete_document(&self, operation: &'static str, key: Key<'_>) -> Result<()> {
        let (collection, id) = self.locate(key);
        let request = collection
            .find_one_and_delete(doc! { "_id": id })
            .max_time(WRITE_TIMEOUT);
        timed(&collection, operation, request).await.map(drop)
    }

    async fn write_stats(&self, instance: ObjectId, entry: &SinkMinute) -> Result<()> {
        let minutes = self.stats_collection();
        // Never write documents that would not expire.
        let create_index = || {
            let request = minutes
                .create_index(ttl_index(STATS_RETENTION))
                .max_time(WRITE_TIMEOUT);
            timed(&minutes, "creating the TTL index", request)
        };
        self.stats_index.get_or_try_init(create_index).await?;

        let id = doc! { "instance": instance, "sink": &entry.sink, "minute": entry.minute };
        let update = doc! { "$max": {
            "at": DateTime::from_millis(entry.minute),
            "delivered": entry.counts.delivered,
            "failed": entry.counts.failed,
            "lagMillis": entry.counts.lag_millis,
        } };
        let statement = doc! { "q": { "_id": id }, "u": update, "upsert": true };
        run_update(&minutes, "writing delivery statistics", statement).await?;
        Ok(())
    }
}

#[async_trait]
impl GroupStore for MongoDatabase {
    fn groups_name(&self) -> String {
        self.qualified_name(GROUPS_COLLECTION)
    }

    async fn execute_request(
        &self,
        group: &str,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, RequestError> {
        let command = commands::command(GROUPS_COLLECTION, group, request, timeout);
        match self.database().run_command(command).await {
            Ok(reply) => commands::parse_response(request, &reply),
            Err(error) => Err(RequestError::Failed(describe(&error))),
        }
    }

    async fn poll_group(&self, group: &str, timeout: Duration) -> Result<Option<Document>> {
        let groups = majority_collection(&self.database(), GROUPS_COLLECTION);
        let query = groups
            .find_one(doc! { "_id": group })
            .projection(doc! { "protocol": 1, "epoch": 1, "members.ackedEpoch": 1 })
            .max_time(timeout);
        timed(&groups, "polling the membership", query).await
    }

    async fn read_groups(&self) -> Result<(Vec<Document>, i64)> {
        let groups = self.database().collection::<Document>(GROUPS_COLLECTION);
        let query = groups
            .aggregate([doc! { "$addFields": { "now": "$$NOW" } }])
            .read_concern(ReadConcern::majority())
            .selection_criteria(primary());
        let documents = fetch_all(&groups, "reading the membership", query).await?;
        let now = documents.last().and_then(query_time).unwrap_or(0);
        Ok((documents, now))
    }
}

/// Returns an expression that is true until `deadline`, in Unix milliseconds.
fn is_in_time(deadline: i64) -> Document {
    doc! { "$lte": [server_now(), deadline] }
}

/// Matches the registry documents that decide the routes of `outbox`.
fn routes_filter(outbox: &str) -> Document {
    // A range, because a filter on `_id.collection` cannot use the `_id` index.
    let scope = |outbox: Option<&str>| {
        let bound = |sink: Bson| doc! { "collection": outbox, "sink": sink };
        doc! { "_id": { "$gte": bound(Bson::MinKey), "$lte": bound(Bson::MaxKey) } }
    };
    let declared = scope(Some(outbox));
    let discovered = scope(None);
    doc! { "$or": [declared, discovered, { "_id": outbox_id(outbox) }] }
}

/// Returns the stages that sum the statistics of all instances into [`SinkMinute`]s.
fn sum_minutes(since: i64) -> [Document; 3] {
    [
        doc! { "$match": { "at": { "$gte": DateTime::from_millis(since) } } },
        doc! { "$group": {
            "_id": { "sink": "$_id.sink", "minute": "$_id.minute" },
            "delivered": { "$sum": "$delivered" },
            "failed": { "$sum": "$failed" },
            "lagMillis": { "$max": "$lagMillis" },
        } },
        doc! { "$replaceWith": {
            "sink": "$_id.sink",
            "minute": "$_id.minute",
            "counts": { "delivered": "$delivered", "failed": "$failed", "lagMillis": "$lagMillis" },
        } },
    ]
}

/// Returns the projection that puts a whole document beside the server's time.
fn with_time() -> Document {
    doc! { "record": "$$ROOT", "now": "$$NOW" }
}

/// Returns the document in a result of [`with_time`].
fn into_record(mut reply: Document) -> Option<Document> {
    reply.get_document_mut("record").ok().map(std::mem::take)
}

/// Returns the `$$NOW` that a query added to its result, in Unix milliseconds.
fn query_time(document: &Document) -> Option<i64> {
    Some(document.get_datetime("now").ok()?.timestamp_millis())
}

/// Returns an index that expires each document `retention` after its time `at`.
pub fn ttl_index(retention: Duration) -> IndexModel {
    let expiry = IndexOptions::builder().expire_after(retention).build();
    ddl::index(doc! { "at": 1 }, expiry)
}

/// Checks access to the membership collection and the registry, which every relay writes.
pub(super) async fn check_access(handle: &MongoDatabase) -> Result<()> {
    let database = &handle.database();
    // The groups of a tenant are in its home.
    if handle.tenancy.is_none() {
        access::check(database, GROUPS_COLLECTION, WriteKind::Upsert).await?;
    }
    access::check(database, REGISTRY_COLLECTION, WriteKind::Upsert).await?;
    access::check(database, REGISTRY_COLLECTION, WriteKind::Remove).await
}
