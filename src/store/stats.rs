//! Delivery statistics: one document per instance, sink and minute, deleted by a TTL index.
//!
//! ```js
//! { _id: { instance, sink, minute }, at, delivered, failed, lagMillis }
//! ```

use std::time::Duration;

use bson::{DateTime, Document, doc, oid::ObjectId};
use mongodb::{
    Collection, Database,
    options::{CollectionOptions, IndexOptions, WriteConcern},
};

use super::{migrate, primary, timed};
use crate::{error::Result, model::stats::Counts};

const COLLECTION: &str = "outbox_stats";

/// Twice the window that the console shows, to allow for clock skew.
const RETENTION: Duration = Duration::from_secs(2 * 3600);

/// The counts of one sink and minute, over all instances.
#[cfg(feature = "sidecar")]
#[derive(Debug, serde::Deserialize)]
pub(crate) struct SinkMinute {
    pub(crate) sink: String,
    /// The start of the minute, in Unix milliseconds.
    pub(crate) minute: i64,
    pub(crate) counts: Counts,
}

pub(crate) struct StatsStore {
    collection: Collection<Document>,
    /// Distinguishes the documents of this writer, so that it is the only one to update them.
    instance: ObjectId,
}

impl StatsStore {
    pub(crate) fn new(database: &Database) -> Self {
        // Statistics are not worth waiting for replication.
        let options = CollectionOptions::builder()
            .selection_criteria(primary())
            .write_concern(WriteConcern::nodes(1));
        Self {
            collection: database.collection_with_options(COLLECTION, options.build()),
            instance: ObjectId::new(),
        }
    }

    pub(crate) async fn create_ttl_index(&self) -> Result<()> {
        let expiry = IndexOptions::builder().expire_after(RETENTION).build();
        let index = migrate::index(doc! { "at": 1 }, expiry);
        let request = self.collection.create_index(index);
        timed(&self.collection, "creating the TTL index", request).await?;
        Ok(())
    }

    /// Stores this instance's cumulative counts. A repeated or delayed write changes nothing.
    pub(crate) async fn write(&self, sink: &str, minute: i64, counts: Counts) -> Result<()> {
        let filter = doc! { "_id": { "instance": self.instance, "sink": sink, "minute": minute } };
        let update = doc! { "$max": {
            "at": DateTime::from_millis(minute),
            "delivered": counts.delivered,
            "failed": counts.failed,
            "lagMillis": counts.lag_millis,
        } };
        let request = self.collection.update_one(filter, update).upsert(true);
        timed(&self.collection, "writing delivery statistics", request).await?;
        Ok(())
    }

    /// Returns the minutes that start at `since` (Unix milliseconds) or later, unsorted.
    #[cfg(feature = "sidecar")]
    pub(crate) async fn read(&self, since: i64) -> Result<Vec<SinkMinute>> {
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
        let query = self.collection.aggregate(stages).with_type::<SinkMinute>();
        super::fetch_all(&self.collection, "reading delivery statistics", query).await
    }
}
