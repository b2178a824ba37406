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

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bson::{Document, Timestamp, doc};
use futures::{StreamExt, future::ready, stream};
use mongodb::Database;
use serde::Deserialize;
use tokio::{sync::Mutex, time::Instant};

use super::change_stream;
use crate::{
    error::Result,
    registry::cursors::{Start, Watermarks},
    store::documents::REGISTRY_COLLECTION,
    store::mongo::{Handle, OUTBOX_PATTERN, majority_collection, timed, upsert},
};

const CONCURRENCY: usize = 16;

/// How often to advance the watermarks, so that they stay within the oplog.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(60);

/// The watermarks of a sidecar's ordered sinks.
pub(crate) struct SinkWatermarks {
    handle: Handle,
    sinks: Vec<Arc<str>>,
    /// The cluster time before this instance registered its sinks.
    opened_at: Timestamp,
    /// The next watermark, and when to store it. The delay lets discovery create the cursors of
    /// the outboxes it lists, which need the previous watermark.
    next: Mutex<(Watermark, Instant)>,
}

impl SinkWatermarks {
    pub(crate) async fn open(handle: Handle, sinks: Vec<Arc<str>>) -> Result<Self> {
        let database = &handle.database();
        let watermark = Watermark::measure(database).await?;
        for sink in &sinks {
            watermark.create(database, sink).await?;
        }
        Ok(Self {
            handle,
            sinks,
            opened_at: watermark.start,
            // After a long outage, the stored watermarks may no longer be in the oplog.
            next: Mutex::new((watermark, Instant::now())),
        })
    }
}

#[async_trait]
impl Watermarks for SinkWatermarks {
    async fn start(&self, collection: &str, sink: &str, starts_now: bool) -> Result<Start> {
        if starts_now {
            return Ok(Start::At(self.opened_at));
        }
        let watermark = Watermark::load(&self.handle.database(), sink).await?;
        let start = watermark.and_then(|watermark| watermark.before_first_row(collection));
        Ok(start.map_or(Start::Existing, Start::At))
    }

    async fn advance(&self) -> Result<()> {
        let mut next = self.next.lock().await;
        let (watermark, due_at) = &*next;
        if Instant::now() < *due_at {
            return Ok(());
        }
        for sink in &self.sinks {
            watermark.replace(&self.handle.database(), sink).await?;
        }
        let watermark = Watermark::measure(&self.handle.database()).await?;
        *next = (watermark, Instant::now() + ADVANCE_INTERVAL);
        Ok(())
    }
}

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
        let sinks = majority_collection(database, REGISTRY_COLLECTION);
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
        let sinks = majority_collection(database, REGISTRY_COLLECTION);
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
        let sinks = majority_collection(database, REGISTRY_COLLECTION);
        let update = doc! { operator: { "start": self.start, "nonEmpty": &self.non_empty } };
        let operation = "saving the watermark of an ordered sink";
        let result = upsert(&sinks, operation, id_filter(sink), update).await;
        result.map(drop)
    }

    pub(crate) async fn delete(database: &Database, sink: &str) -> Result<()> {
        let sinks = majority_collection(database, REGISTRY_COLLECTION);
        let operation = "removing the watermark of an ordered sink";
        let result = timed(&sinks, operation, sinks.delete_one(id_filter(sink))).await;
        result.map(drop)
    }
}

fn id_filter(sink: &str) -> Document {
    doc! { "_id": { "watermark": sink } }
}
