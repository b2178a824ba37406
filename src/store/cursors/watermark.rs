//! Records which outboxes had rows at a point in time, per discovering ordered sink.
//!
//! ```js
//! { _id: { watermark: sink },
//!   start,     // a cluster time
//!   nonEmpty } // the outboxes that had rows from before `start`
//! ```
//!
//! A change stream from `start` returns every row of any other outbox. This does not depend on the
//! sink's state, so an old or overwritten watermark is still correct.

use bson::{Document, Timestamp, doc};
use futures::{StreamExt, future::ready, stream};
use mongodb::Database;
use serde::Deserialize;

use crate::{
    error::Result,
    store::{OUTBOX_PATTERN, change_stream, majority_collection, registry, timed, upsert},
};

const CONCURRENCY: usize = 16;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Watermark {
    pub(crate) start: Timestamp,
    non_empty: Vec<String>,
}

impl Watermark {
    /// Reads the cluster time, and then which outboxes have rows.
    pub(crate) async fn measure(database: &Database) -> Result<Self> {
        let start = change_stream::next_operation_time(database).await?;
        let filter = doc! { "name": { "$regex": OUTBOX_PATTERN }, "type": "collection" };
        let names = database.list_collection_names().filter(filter);
        let sinks = majority_collection(database, registry::COLLECTION);
        let operation = "listing collections (privilege listCollections)";
        let names = timed(&sinks, operation, names).await?;
        let keep_non_empty = |name: String| async move {
            let rows = majority_collection(database, &name);
            let query = rows.find_one(doc! {}).projection(doc! { "_id": 1 });
            // An unreadable collection may have rows.
            let is_empty = matches!(timed(&rows, "reading a row", query).await, Ok(None));
            (!is_empty).then_some(name)
        };
        let names = stream::iter(names).map(keep_non_empty);
        let names = names.buffered(CONCURRENCY).filter_map(ready);
        Ok(Self {
            start,
            non_empty: names.collect().await,
        })
    }

    /// Returns a time that precedes every row of `collection`, if one is known.
    pub(crate) fn before_first_row(&self, collection: &str) -> Option<Timestamp> {
        let had_rows = self.non_empty.iter().any(|name| name == collection);
        (!had_rows).then_some(self.start)
    }

    /// Returns the watermark of `sink`, or `None` if it is missing or malformed.
    pub(crate) async fn load(database: &Database, sink: &str) -> Result<Option<Self>> {
        let sinks = majority_collection(database, registry::COLLECTION);
        let operation = "reading the watermark of an ordered sink";
        let document = timed(&sinks, operation, sinks.find_one(id_filter(sink))).await?;
        Ok(document.and_then(|document| bson::deserialize_from_document(document).ok()))
    }

    /// Stores this as the watermark of `sink`, unless it already has one.
    pub(crate) async fn create(&self, database: &Database, sink: &str) -> Result<()> {
        self.write(database, sink, "$setOnInsert").await
    }

    pub(crate) async fn replace(&self, database: &Database, sink: &str) -> Result<()> {
        self.write(database, sink, "$set").await
    }

    async fn write(&self, database: &Database, sink: &str, operator: &str) -> Result<()> {
        let sinks = majority_collection(database, registry::COLLECTION);
        let update = doc! { operator: { "start": self.start, "nonEmpty": &self.non_empty } };
        let operation = "saving the watermark of an ordered sink";
        let result = upsert(&sinks, operation, id_filter(sink), update).await;
        result.map(drop)
    }

    pub(crate) async fn delete(database: &Database, sink: &str) -> Result<()> {
        let sinks = majority_collection(database, registry::COLLECTION);
        let operation = "removing the watermark of an ordered sink";
        let result = timed(&sinks, operation, sinks.delete_one(id_filter(sink))).await;
        result.map(drop)
    }
}

fn id_filter(sink: &str) -> Document {
    doc! { "_id": { "watermark": sink } }
}
