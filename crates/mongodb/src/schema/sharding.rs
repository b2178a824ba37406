//! Outboxes on a sharded cluster.
//!
//! MongoDB enforces a unique `_id` across shards only if `_id` is the shard key. Rows are updated
//! by `_id`, so under any other key, marking one row could mark another that was never delivered.

use std::sync::atomic::Ordering::Relaxed;

use bson::{Document, doc};
use mongodb::Database;
use toa_outbox_core::error::{Error, Result};

use crate::{
    collection::MongoStore,
    connection::{
        request::{majority_collection, timed},
        server::Hello,
    },
};

/// Fails if the user may not read shard keys. Call this only behind `mongos`.
pub(crate) async fn check_access(database: &Database) -> Result<()> {
    match shard_key(database, database.name()).await {
        Err(error @ Error::Unsupported { .. }) => Err(error),
        _ => Ok(()),
    }
}

/// Returns `None` if the collection is not sharded or does not exist.
async fn shard_key(database: &Database, namespace: &str) -> Result<Option<Document>> {
    let catalog = majority_collection(&database.client().database("config"), "collections");
    // The catalog also lists unsharded collections that were moved to another shard.
    let query = catalog.find_one(doc! { "_id": namespace, "unsplittable": { "$ne": true } });
    match timed(&catalog, "reading the shard key", query).await {
        Ok(entry) => Ok(entry.map(|entry| entry.get_document("key").cloned().unwrap_or_default())),
        Err(error) if error.is_unauthorized() => Err(Error::unsupported(
            database.name(),
            "shard keys cannot be checked without privilege find on config.collections; \
             run db.grantRolesToUser(USER, [{ role: \"read\", db: \"config\" }])",
        )),
        Err(error) => Err(error),
    }
}

impl MongoStore {
    /// Fails if the outbox is sharded in a way that the relay does not support. `ordered_sink` is
    /// one of its sinks with commit or audit order, if it has any. Call this only behind `mongos`.
    pub(crate) async fn check_sharding(&self, ordered_sink: Option<&str>) -> Result<()> {
        let key = self.supported_key().await?;
        match (key, ordered_sink) {
            (Some(_), Some(sink)) => Err(self.order_error("is sharded", sink)),
            _ => Ok(()),
        }
    }

    /// Shards the outbox by hashed `_id`, unless it is sharded by `_id` already. `ordered_sink` is
    /// as for [`check_sharding`](Self::check_sharding).
    pub(crate) async fn shard_by_id(&self, ordered_sink: Option<&str>) -> Result<()> {
        let database = &self.database();
        if shard_key(database, &self.namespace()).await?.is_some() {
            return self.check_sharding(ordered_sink).await;
        }
        if let Some(sink) = ordered_sink {
            return Err(self.order_error("cannot be sharded", sink));
        }

        let key = doc! { "_id": "hashed" };
        // The server creates this index itself only in an empty collection.
        let index = mongodb::IndexModel::builder().keys(key.clone()).build();
        self.rows()
            .create_index(index)
            .await
            .map_err(|error| self.error("creating the shard key index", error))?;

        let admin = database.client().database("admin");
        let command = doc! { "shardCollection": self.namespace(), "key": key };
        let operation = "sharding the collection (privilege enableSharding)";
        admin
            .run_command(command)
            .await
            .map(drop)
            .map_err(|error| self.error(operation, error))
    }

    /// Fails if the outbox has an unsupported shard key. The key is not cached, because it can
    /// change at any time.
    pub(crate) async fn ensure_unique_ids(&self) -> Result<()> {
        let database = &self.database();
        let detect = || async {
            let request = database.run_command(doc! { "hello": 1 });
            let reply = timed(&self.rows(), "detecting the server topology", request).await;
            reply.map(|reply| Hello(reply).is_mongos())
        };
        if *self.is_mongos.get_or_try_init(detect).await? {
            self.supported_key().await?;
        }
        Ok(())
    }

    /// Returns the shard key, if there is one. Fails unless it is `_id`.
    ///
    /// The failure is permanent for this store and its clones. Once the outbox is repaired, an id
    /// that was read earlier may identify a different row, which was never delivered.
    async fn supported_key(&self) -> Result<Option<Document>> {
        let key = shard_key(&self.database(), &self.namespace()).await?;
        if key.as_ref().is_some_and(|key| key.keys().ne(["_id"])) {
            self.has_ambiguous_ids.store(true, Relaxed);
        }
        if !self.has_ambiguous_ids.load(Relaxed) {
            return Ok(key);
        }

        Err(self.unsupported(format!(
            "found a shard key other than _id on {}, so two rows can share an _id and one would be \
             lost; stop the relays, give such rows new ids, reshard by _id, then restart",
            self.collection,
        )))
    }

    fn order_error(&self, state: &str, sink: &str) -> Error {
        self.unsupported(format!(
            "{} {state}: sink {sink} needs commit order, which shards do not keep for the events \
             of one transaction; use an unsharded outbox, or a sink with key order",
            self.collection,
        ))
    }
}
