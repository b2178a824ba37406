//! The servers, the component and the settings of one test.

use std::{collections::HashSet, time::Duration};

use bson::{Document, doc};
use mongodb::{Client, Collection, Database};
use test_support::{
    Delivery, ReplicaSet, TestConsumer, eventually, ids, row, servers, state, unique,
};

use crate::leases::{
    child::{INSTANCES, NAMESPACE},
    process::{Instance, InstanceBuilder},
    timeline::{self, Span},
};

pub const TIMEOUT: Duration = Duration::from_secs(60);

pub const CREATED_ROUTE: &str = "amqp/created";

pub struct Fixture {
    pub namespace: String,
    pub heartbeat: Duration,
    pub interval: Duration,
    mongo: String,
    rabbit: String,
    database: Database,
}

impl Fixture {
    /// Uses the shared servers, with a 400 ms heartbeat and a 200 ms poll interval.
    pub async fn shared() -> Self {
        Self::connect(&servers().await.mongo.uri()).await
    }

    /// Uses a private replica set.
    pub async fn on_replica_set(set: &ReplicaSet) -> Self {
        Self::connect(&set.uri()).await
    }

    pub async fn connect(mongo: &str) -> Self {
        let namespace = unique("tea");
        let client = Client::with_uri_str(mongo).await.unwrap();
        Self {
            database: client.database(&namespace),
            namespace,
            heartbeat: Duration::from_millis(400),
            interval: Duration::from_millis(200),
            mongo: mongo.to_owned(),
            rabbit: servers().await.rabbit.uri(),
        }
    }

    /// Uses the production heartbeat of 2 s, for tests that need every heartbeat to succeed. A busy
    /// machine can miss the fast ones.
    pub fn slow_heartbeat(mut self) -> Self {
        self.heartbeat = Duration::from_secs(2);
        self
    }

    /// Creates an empty group, so that the first instance does not wait for a lease.
    pub async fn create_group(&self) {
        state::create_groups(&self.database, [self.group_id()]).await;
    }

    /// Returns a builder for an instance with the fixture's settings.
    pub fn instance(&self) -> InstanceBuilder {
        let builder = InstanceBuilder {
            env: Vec::new(),
            labels: "created".into(),
            heartbeat: self.heartbeat,
        };
        // A test may run many instances in one process.
        let mongo = format!("{}&maxPoolSize=200", self.mongo);
        builder
            .env(NAMESPACE, &self.namespace)
            .env(INSTANCES, 1)
            .env("TOA_OUTBOX_MONGODB", mongo)
            .env("TOA_OUTBOX_DATABASE", self.database.name())
            .env("TOA_OUTBOX_AMQP", &self.rabbit)
            .env("TOA_OUTBOX_INTERVAL", self.interval.as_millis())
            .env("TOA_ATOMICITY_INTERVAL", self.heartbeat.as_millis())
    }

    /// Returns a direct connection URI for `port`, such as a proxy's.
    pub fn mongo_uri(&self, port: u16) -> String {
        format!("mongodb://127.0.0.1:{port}/?directConnection=true")
    }

    pub fn start(&self, count: usize) -> Vec<Instance> {
        (0..count).map(|_| self.instance().start()).collect()
    }

    pub fn rows(&self) -> Collection<Document> {
        self.database
            .collection(&format!("{}_pots_outbox", self.namespace))
    }

    pub fn membership(&self) -> Collection<Document> {
        self.database.collection("outbox_members")
    }

    /// The `_id` of the group's document, which is the sink's name.
    pub fn group_id(&self) -> &'static str {
        "amqp"
    }

    pub async fn group_document(&self) -> Option<Document> {
        self.membership()
            .find_one(doc! { "_id": self.group_id() })
            .await
            .unwrap()
    }

    pub async fn member_count(&self) -> usize {
        let group = self.group_document().await;
        group.map_or(0, |group| group.get_array("members").unwrap().len())
    }

    pub async fn consume(&self) -> TestConsumer {
        self.consume_label("created").await
    }

    pub async fn consume_label(&self, label: &str) -> TestConsumer {
        TestConsumer::bind(&self.rabbit, &format!("{}.pots.{label}", self.namespace)).await
    }

    /// Inserts rows that are due now, spread evenly over all lanes.
    pub async fn seed(&self, count: i32) {
        let row = |index: i32| {
            let mut row = row(doc! { "material": "clay" });
            row.insert("lane", index % 128);
            row
        };
        let rows: Vec<Document> = (0..count).map(row).collect();
        self.rows().insert_many(rows).await.unwrap();
    }

    pub async fn wait_published(&self) {
        eventually(TIMEOUT, "every row is published", async || {
            let unpublished = doc! { "published": false };
            self.rows()
                .count_documents(unpublished)
                .await
                .is_ok_and(|count| count == 0)
        })
        .await;
    }

    /// Returns the ids of all rows, formatted as message ids.
    pub async fn row_ids(&self) -> HashSet<String> {
        ids(&self.rows(), doc! {}).await
    }

    /// Waits until every row is delivered, and returns the duplicates.
    pub async fn wait_delivered(&self, consumer: &TestConsumer) -> Vec<Delivery> {
        self.wait_published().await;
        let ids = self.row_ids().await;
        let received = || -> HashSet<String> {
            let deliveries = consumer.received().into_iter();
            deliveries.map(|delivery| delivery.message_id).collect()
        };
        eventually(TIMEOUT, "every row is received", async || {
            ids.is_subset(&received())
        })
        .await;
        // Read the rows after the messages, since a row is committed before its message arrives.
        let received = received();
        assert!(
            received.is_subset(&self.row_ids().await),
            "received a message that has no row"
        );
        consumer.duplicates()
    }

    /// Like [`wait_delivered`](Self::wait_delivered), but also waits for the confirmed resends of
    /// rows that were already received. Adds one row, whose message is queued behind them.
    pub async fn wait_resent(&self, consumer: &TestConsumer) -> Vec<Delivery> {
        self.wait_published().await;
        self.seed(1).await;
        self.wait_delivered(consumer).await
    }

    /// Waits until all instances share the lanes evenly, and returns the time that took.
    pub async fn wait_balanced(&self, cluster: &[Instance]) -> Duration {
        self.wait_owners(cluster, cluster.len()).await
    }

    /// Waits until exactly `owners` instances share all lanes evenly.
    pub async fn wait_owners(&self, cluster: &[Instance], owners: usize) -> Duration {
        let start = tokio::time::Instant::now();
        while !is_balanced(cluster, owners) {
            // Not `eventually`, so that the panic can include the latest logs.
            tokio::time::sleep(Duration::from_millis(50)).await;
            assert!(
                start.elapsed() < TIMEOUT,
                "lanes are not balanced across {owners} owners; last logs: {:#?}",
                cluster.iter().map(Instance::last_logs).collect::<Vec<_>>()
            );
        }
        start.elapsed()
    }
}

fn is_balanced(cluster: &[Instance], owners: usize) -> bool {
    let now = timeline::now();
    let shares: Vec<usize> = cluster
        .iter()
        .map(|instance| instance.lane_count(now))
        .collect();
    let shares = shares.iter().filter(|&&share| share > 0);
    let range = shares.clone().min().zip(shares.clone().max());
    shares.count() == owners
        && range.is_some_and(|(min, max)| max - min <= 1)
        && timeline::is_covered(&spans(cluster), CREATED_ROUTE, now)
}

/// Returns the ownership spans of all instances.
pub fn spans(cluster: &[Instance]) -> Vec<Span> {
    cluster.iter().flat_map(Instance::spans).collect()
}

/// Panics if a lane ever had two owners at once, or if an instance logged an error.
pub fn assert_one_owner(cluster: &[Instance]) {
    let errors: Vec<_> = cluster.iter().flat_map(Instance::errors).collect();
    assert!(errors.is_empty(), "{errors:#?}");
    timeline::assert_one_owner(&spans(cluster));
}

/// Returns `true` if an acquisition between `since` and `deadline` left every lane with an owner.
pub fn was_covered(cluster: &[Instance], since: u64, deadline: u64) -> bool {
    let spans = spans(cluster);
    let starts = spans
        .iter()
        .map(|span| span.start)
        .filter(|from| (since..=deadline).contains(from));
    starts
        .into_iter()
        .any(|at| timeline::is_covered(&spans, CREATED_ROUTE, at))
}
