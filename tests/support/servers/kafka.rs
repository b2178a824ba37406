//! Kafka brokers, administered and read with the Java client.
//!
//! Every broker has all the [`Listener`]s, so most tests can use the [`shared`] one, with topics
//! named by [`unique`](crate::unique). Topics are not created automatically.

mod client;
mod config;

use std::{fs, process::Command, time::Duration};

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::client::Client;
pub use self::{
    client::Record,
    config::{Listener, PASSWORD, USER},
};
use crate::{BrokerNode, CertAuthority, eventually, ports, servers::child_process};

/// Covers an election on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// An `ApiVersions` request of version 0, without a client id.
const API_VERSIONS: &[u8] = b"\0\0\0\x0a\0\x12\0\0\0\0\0\0\xff\xff";

/// Returns the broker shared by all tests of a run. A test that breaks it starts its own.
pub async fn shared() -> &'static Kafka {
    crate::shared("kafka", Kafka::start()).await
}

/// A cluster of one or more nodes, each of which is a broker and a controller.
#[derive(Serialize, Deserialize)]
pub struct Kafka {
    nodes: Vec<BrokerNode>,
    client: Client,
    authority: CertAuthority,
}

impl Kafka {
    /// Starts one broker, which takes several seconds.
    pub async fn start() -> Self {
        Self::start_with(1, &[]).await
    }

    /// Starts `nodes` brokers with extra `server.properties` lines, which override the defaults.
    pub async fn start_with(nodes: usize, extra: &[&str]) -> Self {
        let authority = CertAuthority::new();
        let identity = authority.issue("broker", &["127.0.0.1", "localhost"]);
        let ports: Vec<u16> = (0..nodes).map(|_| ports::allocate(config::PORTS)).collect();

        let mut nodes = Vec::new();
        for (id, &port) in ports.iter().enumerate() {
            let dir = child_process::create_dir();
            let path = dir.join("server.properties");
            let defaults = config::properties(id, &ports, &dir, &authority.ca_path(), &identity);
            fs::write(&path, defaults + &extra.join("\n")).expect("server.properties");

            let mut command = Command::new(child_process::script_path("kafka.sh"));
            command.arg("Broker").arg(path).args([USER, PASSWORD]);
            nodes.push(BrokerNode::spawn(dir, command, port, API_VERSIONS).await);
        }

        let client = Client::spawn(&addresses(&nodes, Listener::Plaintext)).await;
        join_all(nodes.iter().map(BrokerNode::wait_ready)).await;
        eventually(TIMEOUT, "all brokers have joined", async || {
            client.call(json!({ "op": "brokers" })).await == Ok(json!(nodes.len()))
        })
        .await;

        Self {
            nodes,
            client,
            authority,
        }
    }

    /// Returns the `host:port` of every broker's plaintext listener.
    pub fn brokers(&self) -> Vec<String> {
        self.brokers_on(Listener::Plaintext)
    }

    /// Returns the `host:port` of `listener` on every broker.
    pub fn brokers_on(&self, listener: Listener) -> Vec<String> {
        addresses(&self.nodes, listener)
    }

    /// Returns the CA that signed the brokers' certificate, and that they trust for clients.
    pub fn authority(&self) -> &CertAuthority {
        &self.authority
    }

    /// Returns the nodes, indexed by broker id.
    pub fn nodes(&self) -> &[BrokerNode] {
        &self.nodes
    }

    /// Returns the first node, usually the only one.
    pub fn node(&self) -> &BrokerNode {
        &self.nodes[0]
    }

    /// Returns the running node that leads a partition, after waiting for any election.
    pub async fn leader(&self, topic: &str, partition: usize) -> &BrokerNode {
        eventually(TIMEOUT, "the partition has a leader", async || {
            let partitions = self.query("describe", topic).await;
            let id = partitions[partition]["leader"].as_u64()?;
            let node = &self.nodes[id as usize];
            node.process.is_running().then_some(node)
        })
        .await
    }

    /// Waits until every partition of `topic` is in sync on every node.
    pub async fn wait_in_sync(&self, topic: &str) {
        eventually(TIMEOUT, "all replicas are in sync", async || {
            let partitions = self.query("describe", topic).await;
            partitions
                .as_array()
                .into_iter()
                .flatten()
                .all(|partition| partition["in_sync"] == self.nodes.len())
        })
        .await;
    }

    /// Creates a topic with a replica on every node, and waits until it has leaders.
    pub async fn create_topic(&self, topic: &str, partitions: u32) {
        self.create_topic_with(topic, partitions, &[]).await;
    }

    /// Like [`create_topic`](Self::create_topic), with settings such as `max.message.bytes`.
    pub async fn create_topic_with(&self, topic: &str, partitions: u32, config: &[(&str, &str)]) {
        let replicas = self.nodes.len();
        self.change(json!({
            "op": "create", "topic": topic, "partitions": partitions, "replicas": replicas,
            "config": config,
        }))
        .await;
        self.wait_for_leaders(topic).await;
    }

    /// Like [`create_topic_with`](Self::create_topic_with), with the ids of the brokers that hold
    /// each partition. The first is its leader.
    pub async fn create_topic_on(&self, topic: &str, replicas: &[&[u8]], config: &[(&str, &str)]) {
        let request =
            json!({ "op": "assign", "topic": topic, "replicas": replicas, "config": config });
        self.change(request).await;
        self.wait_for_leaders(topic).await;
    }

    /// Limits the producers with this `client.id` to `rate` bytes per second. The brokers apply it
    /// before they know any later topic.
    pub async fn set_quota(&self, client: &str, rate: u32) {
        self.change(json!({ "op": "quota", "client": client, "rate": rate }))
            .await;
    }

    /// Changes settings of a topic. The brokers apply them shortly after this returns.
    pub async fn configure_topic(&self, topic: &str, config: &[(&str, &str)]) {
        self.change(json!({ "op": "configure", "topic": topic, "config": config }))
            .await;
    }

    /// Adds partitions to a topic until it has `partitions`, and waits until they have leaders.
    pub async fn grow_topic(&self, topic: &str, partitions: u32) {
        self.change(json!({ "op": "grow", "topic": topic, "partitions": partitions }))
            .await;

        eventually(TIMEOUT, "the topic has grown", async || {
            let described = self.query("describe", topic).await;
            described.as_array().map(Vec::len) == Some(partitions as usize)
        })
        .await;
        self.wait_for_leaders(topic).await;
    }

    /// Deletes a topic. The brokers drop it shortly after this returns.
    pub async fn delete_topic(&self, topic: &str) {
        self.change(json!({ "op": "delete", "topic": topic })).await;
    }

    /// Denies all access to `topic`, which need not exist, to clients that log in with SASL or a
    /// certificate. Anonymous clients are super users.
    ///
    /// The brokers apply it shortly after this returns, and before they know any later topic.
    pub async fn forbid(&self, topic: &str) {
        self.change(json!({ "op": "deny", "topic": topic })).await;
    }

    /// Ends [`forbid`](Self::forbid).
    pub async fn allow(&self, topic: &str) {
        self.change(json!({ "op": "allow", "topic": topic })).await;
    }

    /// Returns the number of records ever committed to `topic`. Cheaper than reading them.
    pub async fn count(&self, topic: &str) -> usize {
        self.query("count", topic).await.as_u64().expect("a count") as usize
    }

    /// Returns all committed records of `topic`, ordered by partition and offset.
    pub async fn read(&self, topic: &str) -> Vec<Record> {
        let mut records: Vec<Record> = self
            .query("read", topic)
            .await
            .as_array()
            .expect("a list of records")
            .iter()
            .map(Record::parse)
            .collect();
        records.sort_by_key(|record| (record.partition, record.offset));
        records
    }

    /// Waits until `topic` has at least `count` records, and returns all of them.
    pub async fn wait_for(&self, topic: &str, count: usize) -> Vec<Record> {
        let description = format!("{topic} has {count} records");
        eventually(TIMEOUT, &description, async || {
            let found = self.count(topic).await;
            if found >= count {
                Ok(())
            } else {
                Err(format!("has {found}"))
            }
        })
        .await;
        self.read(topic).await
    }

    /// Returns the partition that the Java producer picks for each key, out of `partitions`.
    pub async fn java_partitions(&self, keys: &[impl AsRef<str>], partitions: u32) -> Vec<u32> {
        let keys: Vec<&str> = keys.iter().map(AsRef::as_ref).collect();
        let request = json!({ "op": "partition", "keys": keys, "partitions": partitions });
        let result = self.client.call(request).await.expect("the partitions");
        serde_json::from_value(result).expect("a list of partitions")
    }

    async fn wait_for_leaders(&self, topic: &str) {
        // Counting is retried until the leader of every partition answers.
        self.count(topic).await;
    }

    async fn change(&self, request: Value) {
        if let Err(error) = self.client.call(request.clone()).await {
            panic!("{request} failed: {error}");
        }
    }

    /// Retries, because a broker may not know a new topic or leader yet.
    async fn query(&self, op: &str, topic: &str) -> Value {
        eventually(TIMEOUT, &format!("`{op}` works on {topic}"), async || {
            self.client.call(json!({ "op": op, "topic": topic })).await
        })
        .await
    }
}

fn addresses(nodes: &[BrokerNode], listener: Listener) -> Vec<String> {
    let address = |node: &BrokerNode| listener.address(node.port());
    nodes.iter().map(address).collect()
}
