//! A private sharded cluster.

use std::time::Duration;

use bson::{Document, doc};
use mongodb::{Client, Namespace};
use serde::{Deserialize, Serialize};

use crate::{Mongo, ReplicaSet, eventually};

/// The time allowed for an administrative command, including retries.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

const SHARDS: [&str; 2] = ["shard0", "shard1"];

/// Server parameters that keep migrations and resharding from waiting for minutes.
const PARAMETERS: [&str; 3] = [
    "orphanCleanupDelaySecs=0",
    "reshardingMinimumOperationDurationMillis=0",
    // The default of 5 s aborts resharding on a busy machine.
    "reshardingCriticalSectionTimeoutMillis=60000",
];

/// A config server, two one-member shards and a `mongos`. The balancer is off.
#[derive(Serialize, Deserialize)]
pub struct ShardedCluster {
    pub router: Mongo,
    pub shards: [ReplicaSet; 2],
    pub config: ReplicaSet,
}

impl ShardedCluster {
    /// Starts a cluster and waits until both shards have joined.
    pub async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Like [`start`](Self::start), with extra `NAME=VALUE` server parameters for each `mongod`.
    pub async fn start_with(parameters: &[&str]) -> Self {
        let (config, first, second) = tokio::join!(
            start_set("config", "--configsvr", parameters),
            start_set(SHARDS[0], "--shardsvr", parameters),
            start_set(SHARDS[1], "--shardsvr", parameters),
        );

        // Resharding idles for 30 s by default. Older servers have no such delay or parameter.
        let no_delay = doc! {
            "setParameter": 1, "reshardingDelayBeforeRemainingOperationTimeQueryMillis": 0,
        };
        let admin = config.client().await.database("admin");
        let _ = admin.run_command(no_delay).await;

        let cluster = Self {
            router: Mongo::router(&config.seed_list()).await,
            shards: [first, second],
            config,
        };

        for (shard, name) in cluster.shards.iter().zip(SHARDS) {
            let add = doc! { "addShard": shard.seed_list(), "name": name };
            cluster.run_admin(add).await;
        }
        cluster.run_admin(doc! { "balancerStop": 1 }).await;
        cluster
    }

    /// Returns the connection string of `database`.
    pub fn uri(&self, database: &str) -> String {
        format!("mongodb://127.0.0.1:{}/{database}", self.router.port())
    }

    /// Creates a client of the router on the current runtime.
    pub async fn client(&self) -> Client {
        Client::with_uri_str(self.uri("")).await.expect("a client")
    }

    /// Creates a database whose unsharded collections are on the shard at `index`.
    pub async fn create_database(&self, name: &str, index: usize) {
        self.run_admin(doc! { "enableSharding": name, "primaryShard": SHARDS[index] })
            .await;
    }

    /// Shards a collection. If it is empty and the key is hashed, each shard gets a chunk.
    pub async fn shard(&self, collection: &Namespace, key: Document) {
        // The server creates no index itself if a partial one starts with the same field.
        let index = doc! { "key": &key, "name": "shard_key" };
        if key != doc! { "_id": 1 } {
            let command = doc! { "createIndexes": &collection.coll, "indexes": [index] };
            let database = self.client().await.database(&collection.db);
            database.run_command(command).await.expect("an index");
        }

        self.run_admin(doc! { "shardCollection": collection.to_string(), "key": key })
            .await;
    }

    /// Returns the shard key, or `None` if the collection is not sharded.
    pub async fn shard_key(&self, collection: &Namespace) -> Option<Document> {
        let entry = self.catalog_entry(collection).await?;
        Some(entry.get_document("key").expect("a shard key").clone())
    }

    /// Changes the shard key. The collection needs a few dozen documents to sample.
    pub async fn reshard(&self, collection: &Namespace, key: Document) {
        assert_ne!(self.shard_key(collection).await.as_ref(), Some(&key));
        self.run_admin(doc! {
            "reshardCollection": collection.to_string(), "key": &key, "numInitialChunks": 2,
        })
        .await;
        assert_eq!(self.shard_key(collection).await, Some(key));
    }

    /// Moves the last chunk to the other shard. With a ranged key, that chunk gets the new rows.
    pub async fn migrate(&self, collection: &Namespace) {
        let chunk = self.last_chunk(collection).await;
        let is_on_first = chunk.get_str("shard").expect("an owner") == SHARDS[0];
        let target = if is_on_first { SHARDS[1] } else { SHARDS[0] };

        self.run_admin(doc! {
            "moveRange": collection.to_string(),
            "min": chunk.get_document("min").expect("a lower bound"),
            "max": chunk.get_document("max").expect("an upper bound"),
            "toShard": target,
            "waitForDelete": true,
        })
        .await;

        let chunk = self.last_chunk(collection).await;
        assert_eq!(chunk.get_str("shard").expect("an owner"), target);
    }

    async fn catalog_entry(&self, collection: &Namespace) -> Option<Document> {
        let config = self.client().await.database("config");
        let entries = config.collection::<Document>("collections");
        let entry = entries.find_one(doc! { "_id": collection.to_string() });
        entry.await.expect("the sharding catalog")
    }

    async fn last_chunk(&self, collection: &Namespace) -> Document {
        let entry = self
            .catalog_entry(collection)
            .await
            .expect("a sharded collection");

        let config = self.client().await.database("config");
        let chunks = config.collection::<Document>("chunks");
        let filter = doc! { "uuid": entry.get("uuid").expect("a collection UUID") };
        let chunk = chunks.find_one(filter).sort(doc! { "min": -1 }).await;
        chunk.expect("the sharding catalog").expect("a chunk")
    }

    /// Retries an idempotent command, because nodes need time to rediscover a restarted shard.
    async fn run_admin(&self, command: Document) {
        let admin = self.client().await.database("admin");
        let description = format!("{command} succeeds");
        eventually(COMMAND_TIMEOUT, &description, async || {
            let result = admin.run_command(command.clone()).await;
            result.map_err(|error| error.to_string())
        })
        .await;
    }
}

async fn start_set(name: &'static str, role: &str, parameters: &[&str]) -> ReplicaSet {
    let mut args = vec![role];
    for parameter in PARAMETERS.iter().chain(parameters) {
        args.extend(["--setParameter", *parameter]);
    }
    ReplicaSet::launch(name, 1, &args, String::new()).await
}
