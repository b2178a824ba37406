//! Outboxes on a sharded cluster.
//!
//! MongoDB enforces a unique `_id` across shards only if `_id` is the shard key. Rows are updated by
//! `_id`, so under any other key, marking one row could mark another that was never delivered.

use std::sync::atomic::Ordering::Relaxed;

use bson::{Document, doc};
use mongodb::Database;

use super::{Store, majority_collection, timed};
use crate::error::{Error, Result, UNAUTHORIZED};

/// Fails if the user may not read shard keys. Call this only behind `mongos`.
#[cfg(feature = "sidecar")]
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
        Ok(entry) => Ok(entry.map(|it| it.get_document("key").cloned().unwrap_or_default())),
        Err(error) if error.has_code(UNAUTHORIZED) => Err(Error::Unsupported {
            database: database.name().to_owned(),
            problem: "shard keys cannot be checked without privilege find on config.collections; \
                      run db.grantRolesToUser(USER, [{ role: \"read\", db: \"config\" }])"
                .into(),
        }),
        Err(error) => Err(error),
    }
}

impl Store {
    /// Fails if the outbox is sharded in a way that the relay does not support. `ordered_sink` is
    /// one of its sinks with commit or audit order, if it has any. Call this only behind `mongos`.
    ///
    /// After finding an unsupported shard key, this store and its clones refuse to update rows
    /// until a later call finds a supported one.
    pub(crate) async fn check_sharding(&self, ordered_sink: Option<&str>) -> Result<()> {
        let key = shard_key(&self.database, &self.name()).await?;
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
        if shard_key(&self.database, &self.name()).await?.is_some() {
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
