//! Outboxes on a sharded cluster.
//!
//! MongoDB enforces a unique `_id` across shards only if `_id` is the shard key. Rows are updated by
//! `_id`, so under any other key, marking one row could mark another that was never delivered.

use std::sync::atomic::Ordering::Relaxed;

use bson::{Document, doc};

use super::{Store, majority_collection, timed};
use crate::error::{Error, Result};

impl Store {
    /// Fails if the outbox is sharded in a way that the relay does not support. `ordered_sink` is
    /// one of its sinks with commit or audit order, if it has any. Call this only behind `mongos`.
    ///
    /// After finding an unsupported shard key, this store and its clones refuse to update rows
    /// until a later call finds a supported one.
    pub(crate) async fn check_sharding(&self, ordered_sink: Option<&str>) -> Result<()> {
        let key = self.shard_key().await?;
        let is_unsupported = key.as_ref().is_some_and(|key| !key.keys().eq(["_id"]));
        self.has_unsupported_key.store(is_unsupported, Relaxed);
        self.ensure_unique_ids()?;
        match (key, ordered_sink) {
            (Some(_), Some(sink)) => Err(self.order_error("is sharded", sink)),
            _ => Ok(()),
        }
    }

    /// Shards the outbox by hashed `_id`, unless it is sharded by `_id` already. `ordered_sink` is
    /// as for [`check_sharding`](Self::check_sharding).
    #[cfg(feature = "sidecar")]
    pub(crate) async fn shard(&self, ordered_sink: Option<&str>) -> Result<()> {
        if self.shard_key().await?.is_some() {
            return self.check_sharding(ordered_sink).await;
        }
        if let Some(sink) = ordered_sink {
            return Err(self.order_error("cannot be sharded", sink));
        }
        let key = doc! { "_id": "hashed" };
        // The server creates this index itself only in an empty collection.
        let index = mongodb::IndexModel::builder().keys(key.clone()).build();
        let result = self.rows.create_index(index).await;
        result.map_err(|error| self.error("creating the shard key index", error))?;
        let admin = self.database.client().database("admin");
        let command = doc! { "shardCollection": self.name(), "key": key };
        let result = admin.run_command(command).await;
        let operation = "sharding the collection (privilege enableSharding)";
        result.map(drop).map_err(|it| self.error(operation, it))
    }

    /// Fails if the last check found an unsupported shard key.
    pub(super) fn ensure_unique_ids(&self) -> Result<()> {
        if !self.has_unsupported_key.load(Relaxed) {
            return Ok(());
        }
        Err(self.unsupported(format!(
            "the shard key of {} is not _id alone, so two rows can share an _id and one of them \
             would be lost; run sh.reshardCollection({:?}, {{ _id: \"hashed\" }})",
            self.collection(),
            self.name(),
        )))
    }

    /// Returns `None` if the collection is not sharded or does not exist.
    async fn shard_key(&self) -> Result<Option<Document>> {
        let config = self.database.client().database("config");
        let catalog = majority_collection(&config, "collections");
        // The catalog also lists unsharded collections that were moved to another shard.
        let filter = doc! { "_id": self.name(), "unsplittable": { "$ne": true } };
        let operation = "reading the shard key (privilege find)";
        let entry: Option<Document> = timed(&catalog, operation, catalog.find_one(filter)).await?;
        Ok(entry.map(|entry| entry.get_document("key").cloned().unwrap_or_default()))
    }

    fn order_error(&self, state: &str, sink: &str) -> Error {
        self.unsupported(format!(
            "{} {state}: sink {sink} needs commit order, which shards do not keep for the events \
             of one transaction; use an unsharded outbox, or a sink with key order",
            self.collection(),
        ))
    }

    fn unsupported(&self, problem: String) -> Error {
        let database = self.database.name().to_owned();
        Error::Unsupported { database, problem }
    }
}
