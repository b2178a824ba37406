//! A service with the component `DATABASE.pots`, whose instances deliver to the shared RabbitMQ.

use std::{collections::HashSet, ops::Deref, time::Duration};

use bson::{Document, doc};
use test_support::{
    Delivery, Fixture, Proxy, ReplicaSet, Store, TIMEOUT, TestConsumer, event, eventually, id, row,
    shared_mongo, shared_rabbit, sql::SqlServer, with,
};

use crate::leases::{
    child::{INSTANCES, NAMESPACE},
    process::{Instance, InstanceBuilder},
    timeline::{self, Span},
};

/// The label of MongoDB's entity changes, and the name of a SQL store's events.
pub const CREATED: &str = "created";
pub const CREATED_ROUTE: &str = "amqp/created";

/// The `_id` of the group's document, which is the sink's name.
pub const GROUP: &str = "amqp";

pub struct Service {
    fixture: Fixture,
    pub heartbeat: Duration,
    pub interval: Duration,
}

impl Deref for Service {
    type Target = Fixture;

    fn deref(&self) -> &Fixture {
        &self.fixture
    }
}

impl Service {
    /// Uses the shared server of the store under test, with a 400 ms heartbeat and a 200 ms poll
    /// interval. The instances create the outbox.
    pub async fn new() -> Self {
        Self::on(Fixture::empty().await).await
    }

    pub async fn on_replica_set(set: &ReplicaSet) -> Self {
        Self::on(Fixture::on_mongo(&set.uri()).await).await
    }

    pub async fn on(mut fixture: Fixture) -> Self {
        fixture.outbox = format!("{}_pots_outbox", fixture.name);
        Self {
            fixture: fixture.with_broker().await,
            heartbeat: Duration::from_millis(400),
            interval: Duration::from_millis(200),
        }
    }

    /// Uses the production heartbeat of 2 s, for tests that need every heartbeat to succeed. A busy
    /// machine can miss the fast ones.
    pub fn slow_heartbeat(mut self) -> Self {
        self.heartbeat = Duration::from_secs(2);
        self
    }

    /// Returns a builder for an instance with the service's settings.
    pub fn instance(&self) -> InstanceBuilder {
        let builder = InstanceBuilder {
            env: Vec::new(),
            labels: CREATED.into(),
            heartbeat: self.heartbeat,
        };
        let mut url = self.url.clone();
        if self.store.is_mongo() {
            // A test may run many instances in one process.
            url += "&maxPoolSize=200";
        }
        builder
            .store(url)
            .env(NAMESPACE, &self.name)
            .env(INSTANCES, 1)
            .env("TOA_OUTBOX_AMQP", self.amqp())
            .env("TOA_OUTBOX_INTERVAL", self.interval.as_millis())
    }

    /// Returns a store URL that connects only to `port`, such as a proxy's.
    pub fn url_via(&self, port: u16) -> String {
        match &self.store {
            Store::Mongo(_) => format!(
                "mongodb://127.0.0.1:{port}/{}?directConnection=true",
                self.name
            ),
            Store::Sql(database) => database.url_via(port),
        }
    }

    /// Starts a proxy to the shared server of the store.
    pub async fn store_proxy(&self) -> Proxy {
        let port = match &self.store {
            Store::Mongo(_) => shared_mongo().await.port(0),
            Store::Sql(database) => SqlServer::shared(database.engine).await.port().unwrap(),
        };
        Proxy::start(port).await
    }

    pub fn spawn(&self, count: usize) -> Vec<Instance> {
        (0..count).map(|_| self.instance().start()).collect()
    }

    pub async fn group_document(&self) -> Option<Document> {
        let mut groups = self.store.groups().await.into_iter();
        groups.find(|group| group.get_str("_id").is_ok_and(|id| id == GROUP))
    }

    pub async fn member_count(&self) -> usize {
        let group = self.group_document().await;
        group.map_or(0, |group| group.get_array("members").unwrap().len())
    }

    pub async fn consume(&self) -> TestConsumer {
        self.consumer(CREATED).await
    }

    /// Inserts rows that are due now, spread evenly over all lanes.
    pub async fn seed(&self, count: i32) {
        let row = |index: i32| {
            let body = doc! { "material": "clay" };
            let row = match self.store {
                Store::Mongo(_) => row(body),
                Store::Sql(_) => event(CREATED, body),
            };
            with(row, doc! { "lane": index % 128 })
        };
        self.insert_all((0..count).map(row).collect()).await;
    }

    /// Returns the ids of all rows, formatted as message ids.
    pub async fn row_ids(&self) -> HashSet<String> {
        self.rows().await.iter().map(id).collect()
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

/// Starts a proxy to the shared RabbitMQ, and returns it with its URI.
pub async fn broker_proxy() -> (Proxy, String) {
    let proxy = Proxy::start(shared_rabbit().await.port()).await;
    let uri = format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port());
    (proxy, uri)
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
