//! A per-test component and database, with helpers to seed and inspect the outbox.

use std::{collections::HashSet, time::Duration};

use bson::{Document, doc};
use futures::TryStreamExt;
use mongodb::{Client, Collection, Database};
use test_support::{TestConsumer, eventually, ids, row, state, unique};
use toa_outbox::{Amqp, Builder, Component, Label, Outbox, Settings, ShutdownReport};

/// Default timeout for waiting on a condition.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// A timeout that never elapses during a test.
pub const DAY: Duration = Duration::from_secs(86_400);

/// The sinks whose groups exist from the start. Any other sink is first polled after one lease.
const SINKS: &str = "amqp audit back billing bills both briefly busy fails-once for-ever half hook \
    hung no open other panicking paused search slow throttled till warehouse well";

/// A uniquely named component with its database and settings.
pub struct Fixture {
    pub database: Database,
    pub component: Component,
    pub settings: Settings,
    namespace: String,
}

impl Fixture {
    /// Creates the component `<unique>.pots` with the default labels and a 100 ms poll interval.
    pub async fn new(mongodb: &str, amqp: &str) -> Self {
        let fixture = Self::without_groups(mongodb, amqp).await;
        state::create_groups(&fixture.database, SINKS.split_whitespace()).await;
        fixture
    }

    /// Like [`new`](Self::new), but writes nothing to the server.
    pub async fn without_groups(mongodb: &str, amqp: &str) -> Self {
        let client = Client::with_uri_str(mongodb).await.unwrap();
        let namespace = unique("tea");
        let database = client.database(&namespace);
        Self {
            database,
            component: Component::new(&namespace, "pots").labels(Label::defaults()),
            settings: Settings {
                amqp: vec![amqp.to_owned()],
                interval: Duration::from_millis(100),
                ..Settings::default()
            },
            namespace,
        }
    }

    /// Lengthens the lease, so that a stall of a few seconds does not abort and repeat the sends in
    /// flight. A sink that is not in [`SINKS`] waits that much longer for its lanes.
    pub fn with_long_lease(mut self) -> Self {
        self.settings.heartbeat = Duration::from_secs(5);
        self
    }

    /// Returns the component without any labels.
    pub fn bare_component(&self) -> Component {
        Component::new(&self.namespace, "pots")
    }

    /// Creates a fixture on the MongoDB and RabbitMQ servers that all tests share.
    pub async fn shared() -> Self {
        let servers = test_support::servers().await;
        Self::new(&servers.mongo.uri(), &servers.rabbit.uri()).await
    }

    pub async fn open(&self) -> Outbox {
        Outbox::open(
            &self.database,
            self.component.clone(),
            self.settings.clone(),
        )
        .await
        .unwrap()
    }

    /// Like [`open`](Self::open), with `amqp` as the default sink.
    pub async fn open_with(&self, amqp: &Amqp) -> Outbox {
        let (component, settings) = (self.component.clone(), self.settings.clone());
        let builder = Outbox::builder(&self.database, component, settings);
        builder.amqp(amqp).open().await.unwrap()
    }

    pub fn exchange(&self, label: &str) -> String {
        format!("{}.pots.{label}", self.namespace)
    }

    /// Binds a test consumer to the exchange of `label`.
    pub async fn consume(&self, label: &str) -> TestConsumer {
        TestConsumer::bind(&self.settings.amqp[0], &self.exchange(label)).await
    }

    pub fn rows(&self) -> Collection<Document> {
        self.database
            .collection(&format!("{}_pots_outbox", self.namespace))
    }

    pub async fn count(&self, filter: Document) -> u64 {
        self.rows().count_documents(filter).await.unwrap()
    }

    /// Returns the ids of the matching rows as strings.
    pub async fn ids(&self, filter: Document) -> HashSet<String> {
        ids(&self.rows(), filter).await
    }

    /// Waits until no row is unpublished.
    pub async fn drained(&self) {
        self.drained_to(0).await;
    }

    /// Waits until exactly `unpublished` rows remain unpublished.
    pub async fn drained_to(&self, unpublished: u64) {
        eventually(TIMEOUT, "the backlog has drained", || async {
            self.count(doc! { "published": false }).await == unpublished
        })
        .await;
    }

    /// Returns the expiry of the TTL index, or `None` if there is no such index.
    pub async fn ttl(&self) -> Option<Duration> {
        let indexes: Vec<mongodb::IndexModel> = self
            .rows()
            .list_indexes()
            .await
            .unwrap()
            .try_collect()
            .await
            .unwrap();
        let ttl = indexes
            .into_iter()
            .find(|index| index.keys == doc! { "publishedAt": 1 })?;
        ttl.options?.expire_after
    }

    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Inserts rows directly, bypassing the commit hook. They are due immediately by default.
    pub async fn seed(&self, count: i64, customize: impl Fn(&mut Document, i64)) {
        for chunk in build_rows(count, customize).chunks(20_000) {
            self.rows().insert_many(chunk).await.unwrap();
        }
    }

    /// Declares a topic exchange, which conflicts with the relay's default fanout declaration.
    pub async fn declare_topic(&self, name: &str) {
        let properties = lapin::ConnectionProperties::default();
        let connection = lapin::Connection::connect(&self.settings.amqp[0], properties)
            .await
            .unwrap();
        let channel = connection.create_channel().await.unwrap();
        let (options, arguments) = (Default::default(), Default::default());
        let declare =
            channel.exchange_declare(name.into(), lapin::ExchangeKind::Topic, options, arguments);
        declare.await.unwrap();
        connection.close(200, "bye".into()).await.unwrap();
    }

    /// Opens an outbox and returns the queries made by `polls` polls.
    pub async fn profile(&self, polls: usize) -> Vec<Document> {
        let outbox = self.open_manual(|builder| builder).await;
        let queries = self.profile_polls(&outbox, polls).await;
        outbox.shutdown().await;
        queries
    }

    /// Opens an outbox with a one-hour poll interval, so that tests can drive it with `run_once`.
    /// `configure` may add sinks besides the broker.
    pub async fn open_manual(
        &self,
        configure: impl FnOnce(Builder<mongodb::Database>) -> Builder<mongodb::Database>,
    ) -> Outbox {
        let settings = Settings {
            interval: Duration::from_secs(3600),
            ..self.settings.clone()
        };
        let amqp = Amqp::start(&settings).unwrap();
        amqp.connected().await;
        let builder = Outbox::builder(&self.database, self.component.clone(), settings);
        configure(builder.amqp(&amqp)).open().await.unwrap()
    }

    /// Runs `polls` polls under the MongoDB profiler and returns their queries. Queries with a
    /// projection are excluded, because they come from the metrics gauges.
    pub async fn profile_polls(&self, outbox: &Outbox, polls: usize) -> Vec<Document> {
        let set_level = async |level| {
            let command = doc! { "profile": level };
            self.database.run_command(command).await.unwrap();
        };
        set_level(2).await;
        for _ in 0..polls {
            outbox.run_once().await.unwrap();
        }
        set_level(0).await;
        let profile: Collection<Document> = self.database.collection("system.profile");
        let cursor = profile.find(doc! {
            "ns": self.rows().namespace().to_string(),
            "op": "query",
            "command.projection": { "$exists": false },
        });
        cursor.await.unwrap().try_collect().await.unwrap()
    }

    /// Explains the pump's query for rows without `deliveries`, as recorded by an earlier profile.
    pub async fn explain(&self) -> Document {
        let query = self.profiled_filter().await;
        let command = doc! {
            "explain": { "find": self.rows().name(), "filter": query },
            "verbosity": "executionStats",
        };
        self.database.run_command(command).await.unwrap()
    }

    async fn profiled_filter(&self) -> Document {
        let profile: Collection<Document> = self.database.collection("system.profile");
        let rows = self.rows().namespace().to_string();
        let query = profile
            .find_one(
                doc! { "ns": rows, "op": "query", "command.filter.deliveries": { "$type": "null" } },
            )
            .await
            .unwrap()
            .unwrap();
        query
            .get_document("command")
            .unwrap()
            .get_document("filter")
            .unwrap()
            .clone()
    }
}

/// Shuts down `outbox`. Panics if that takes longer than [`TIMEOUT`].
pub async fn shut_down(outbox: &Outbox) -> ShutdownReport {
    let result = tokio::time::timeout(TIMEOUT, outbox.shutdown()).await;
    result.expect("timed out waiting for the shutdown")
}

/// Builds rows spread over all lanes, without inserting them.
pub fn build_rows(count: i64, customize: impl Fn(&mut Document, i64)) -> Vec<Document> {
    let row = |index| {
        let mut row = row(doc! { "material": "clay" });
        row.insert("lane", (index % 128) as i32);
        customize(&mut row, index);
        row
    };
    (0..count).map(row).collect()
}

/// Returns `true` if `SOAK` is set, which selects the long-running variants of the tests.
pub fn is_soak() -> bool {
    std::env::var_os("SOAK").is_some()
}
