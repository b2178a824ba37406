//! Stores each kind of [`Metadata`] in its own collection. TTL indexes enforce retention.

mod commands;

use std::time::Duration;

use async_trait::async_trait;
use bson::{Bson, DateTime, Document, doc, oid::ObjectId};
use mongodb::{
    Collection, IndexModel,
    options::{CollectionOptions, IndexOptions, ReadConcern, WriteConcern},
};

use super::{
    MongoDatabase, WRITE_TIMEOUT, connection::server::Hello, fetch_all, majority_collection,
    primary, run_update, schema::create, server_now, timed,
};
use crate::{
    error::{Error, Result},
    lease::{
        group,
        group::codec::RequestError,
        protocol::{Request, Response},
    },
    registry,
    store::{
        audit_log::{self, AuditEntry, AuditResult},
        documents::Metadata,
        stats,
        stats::SinkMinute,
    },
};

const STATS_COLLECTION: &str = "outbox_stats";

/// `ConversionFailure`, which an insert raises on purpose once its deadline has passed.
const CONVERSION_FAILURE: i32 = 241;

impl MongoDatabase {
    fn registry_collection(&self) -> Collection<Document> {
        majority_collection(&self.database(), registry::COLLECTION)
    }

    fn stats_collection(&self) -> Collection<Document> {
        let database = &self.database();
        // Statistics are not worth waiting for replication.
        let options = CollectionOptions::builder()
            .selection_criteria(primary())
            .write_concern(WriteConcern::nodes(1));
        database.collection_with_options(STATS_COLLECTION, options.build())
    }

    /// Inserts a registry document. Returns `false` if it exists or `deadline` has passed.
    ///
    /// Only an upsert can read the server's clock, and its filter cannot prevent the insert. The
    /// pipeline therefore aborts a late one, by converting the `_id` to a number.
    async fn insert_record(
        &self,
        operation: &'static str,
        id: &Document,
        new: &Document,
        deadline: i64,
    ) -> Result<bool> {
        let sinks = self.registry_collection();
        // Matches nothing, so an existing document causes a duplicate key error.
        let filter = doc! { "_id": id, "$nor": [{ "_id": { "$exists": true } }] };
        let abort = doc! { "$toInt": "$_id" };
        let document = doc! { "$cond": [is_in_time(deadline), { "$literal": new }, abort] };
        let update = vec![doc! { "$replaceWith": document }];
        let request = sinks
            .find_one_and_update(filter, update)
            .upsert(true)
            .max_time(WRITE_TIMEOUT);
        match timed(&sinks, operation, request).await {
            Err(error) if error.is_duplicate() || error.has_code(CONVERSION_FAILURE) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Returns the server's time for a registry query that has no results to carry it.
    async fn fetch_time(&self, operation: &'static str) -> Result<i64> {
        let request = async { Ok(Hello::fetch(&self.database()).await) };
        let hello = timed(&self.registry_collection(), operation, request).await??;
        hello.local_time().ok_or_else(|| {
            let problem = "the server did not report its time";
            Error::store(operation, self.handle.name(), problem)
        })
    }
}

#[async_trait]
impl Metadata for MongoDatabase {
    fn metadata_name(&self, collection: &str) -> String {
        format!("{}.{collection}", self.handle.name())
    }

    async fn read_registry(
        &self,
        operation: &'static str,
        collection: Option<&str>,
    ) -> Result<(Vec<Document>, i64)> {
        let sinks = self.registry_collection();
        let filter = collection.map(routes_filter).unwrap_or_default();
        let fields = registry::FIELDS.iter().map(|&it| (it.into(), 1.into()));
        let mut projection = Document::from_iter(fields);
        projection.insert("now", "$$NOW");
        let query = sinks.find(filter).projection(projection);
        let query = query.read_concern(ReadConcern::majority());
        let documents = fetch_all(&sinks, operation, query).await?;
        let now = match documents.last().and_then(query_time) {
            Some(now) => now,
            None => self.fetch_time(operation).await?,
        };
        Ok((documents, now))
    }

    async fn get_record(
        &self,
        operation: &'static str,
        id: &Document,
    ) -> Result<(Option<Document>, i64)> {
        let sinks = self.registry_collection();
        let query = sinks
            .find_one(doc! { "_id": id })
            .projection(doc! { "record": "$$ROOT", "now": "$$NOW" })
            .read_concern(ReadConcern::local());
        let reply = timed(&sinks, operation, query).await?.unwrap_or_default();
        let now = match query_time(&reply) {
            Some(now) => now,
            None => self.fetch_time(operation).await?,
        };
        Ok((reply.get_document("record").ok().cloned(), now))
    }

    // Even a write that changes nothing waits until a majority has the state that it observed.
    async fn swap_record(
        &self,
        operation: &'static str,
        id: &Document,
        old: Option<&Document>,
        new: Option<&Document>,
        deadline: i64,
    ) -> Result<bool> {
        let (sinks, mut filter) = (self.registry_collection(), doc! { "_id": id });
        let Some(old) = old else {
            if let Some(new) = new {
                return self.insert_record(operation, id, new, deadline).await;
            }
            let no_op = doc! { "$setOnInsert": { "_id": id } };
            let request = sinks
                .find_one_and_update(filter, no_op)
                .max_time(WRITE_TIMEOUT);
            return Ok(timed(&sinks, operation, request).await?.is_none());
        };
        let is_current = doc! { "$eq": ["$$ROOT", { "$literal": old }] };
        filter.insert("$expr", doc! { "$and": [is_current, is_in_time(deadline)] });
        let matched = if let Some(new) = new {
            let request = sinks
                .find_one_and_replace(filter, new)
                .projection(doc! { "_id": 1 });
            timed(&sinks, operation, request.max_time(WRITE_TIMEOUT)).await?
        } else {
            let request = sinks.find_one_and_delete(filter).max_time(WRITE_TIMEOUT);
            timed(&sinks, operation, request).await?
        };
        Ok(matched.is_some())
    }

    async fn delete_record(&self, operation: &'static str, id: &Document) -> Result<()> {
        let sinks = self.registry_collection();
        let request = sinks
            .find_one_and_delete(doc! { "_id": id })
            .max_time(WRITE_TIMEOUT);
        timed(&sinks, operation, request).await.map(drop)
    }

    async fn execute_request(
        &self,
        group: &str,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, RequestError> {
        let command = commands::command(group::COLLECTION, group, request, timeout);
        match self.database().run_command(command).await {
            Ok(reply) => commands::parse_response(request, &reply),
            Err(error) => Err(RequestError::Failed(error.kind.to_string())),
        }
    }

    async fn poll_group(&self, group: &str, timeout: Duration) -> Result<Option<Document>> {
        let groups = majority_collection(&self.database(), group::COLLECTION);
        let query = groups
            .find_one(doc! { "_id": group })
            .projection(doc! { "protocol": 1, "epoch": 1, "members.ackedEpoch": 1 })
            .max_time(timeout);
        timed(&groups, "polling a group", query).await
    }

    async fn read_groups(&self) -> Result<(Vec<Document>, i64)> {
        let database = &self.database();
        let groups = database.collection::<Document>(group::COLLECTION);
        let query = groups
            .aggregate([doc! { "$addFields": { "now": "$$NOW" } }])
            .read_concern(ReadConcern::majority())
            .selection_criteria(primary());
        let documents = fetch_all(&groups, "reading group membership", query).await?;
        let now = documents.last().and_then(query_time).unwrap_or(0);
        Ok((documents, now))
    }

    async fn prepare_stats(&self) -> Result<()> {
        let minutes = self.stats_collection();
        let request = minutes
            .create_index(ttl_index(stats::RETENTION))
            .max_time(WRITE_TIMEOUT);
        timed(&minutes, "creating the TTL index", request).await?;
        Ok(())
    }

    async fn write_stats(&self, instance: ObjectId, entry: &SinkMinute) -> Result<()> {
        let minutes = self.stats_collection();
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

    async fn read_stats(&self, since: i64) -> Result<Vec<SinkMinute>> {
        let stages = [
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
        ];
        let minutes = self.stats_collection();
        let query = minutes.aggregate(stages).with_type::<SinkMinute>();
        fetch_all(&minutes, "reading delivery statistics", query).await
    }

    async fn insert_audit_entry(&self, entry: &AuditEntry) -> Result<()> {
        let log = majority_collection(&self.database(), audit_log::COLLECTION);
        // Best effort: without the `createIndex` privilege, entries never expire.
        let _ = log.create_index(ttl_index(audit_log::RETENTION)).await;
        let log = log.clone_with_type::<AuditEntry>();
        timed(&log, "writing an audit log entry", log.insert_one(entry)).await?;
        Ok(())
    }

    async fn set_audit_result(&self, id: &str, result: &AuditResult) -> Result<()> {
        let log = majority_collection(&self.database(), audit_log::COLLECTION);
        let request = async {
            let update = doc! { "$set": { "result": bson::serialize_to_bson(result)? } };
            log.update_one(doc! { "_id": id }, update).await
        };
        timed(&log, "updating an audit log entry", request).await?;
        Ok(())
    }

    async fn read_audit_log(&self, id: Option<&str>, limit: i64) -> Result<Vec<Document>> {
        let log = majority_collection(&self.database(), audit_log::COLLECTION);
        let filter = id.map_or_else(Document::new, |id| doc! { "_id": id });
        let query = log.find(filter).sort(doc! { "at": -1 }).limit(limit);
        fetch_all(&log, "reading the audit log", query).await
    }
}

/// Returns an expression that is true until `deadline`, in Unix milliseconds.
fn is_in_time(deadline: i64) -> Document {
    doc! { "$lte": [server_now(), deadline] }
}

/// Matches the registry documents that decide the routes of `collection`.
fn routes_filter(collection: &str) -> Document {
    // A range, because a filter on `_id.collection` cannot use the `_id` index.
    let scope = |collection: Option<&str>| {
        let bound = |sink: Bson| doc! { "collection": collection, "sink": sink };
        doc! { "_id": { "$gte": bound(Bson::MinKey), "$lte": bound(Bson::MaxKey) } }
    };
    let (declared, discovered) = (scope(Some(collection)), scope(None));
    doc! { "$or": [declared, discovered, { "_id": registry::outbox_id(collection) }] }
}

/// Returns the `$$NOW` that a query added to its result, in Unix milliseconds.
fn query_time(document: &Document) -> Option<i64> {
    Some(document.get_datetime("now").ok()?.timestamp_millis())
}

fn ttl_index(retention: Duration) -> IndexModel {
    let expiry = IndexOptions::builder().expire_after(retention).build();
    create::index(doc! { "at": 1 }, expiry)
}
