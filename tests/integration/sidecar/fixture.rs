//! A per-test database, with helpers to insert rows, start sidecars and consume messages.

use std::time::{Duration, Instant};

use bson::{Document, doc};
use mongodb::{
    Client, Collection, Database,
    error::TRANSIENT_TRANSACTION_ERROR,
    options::{ReadConcern, WriteConcern},
};
use test_support::{ReplicaSet, Sidecar, TIMEOUT, TestConsumer, eventually, servers, unique};

pub struct Fixture {
    pub database: Database,
    pub mongodb: String,
    pub amqp: String,
    /// The entity collection. The outbox is `{collection}_outbox`.
    pub collection: String,
    pub interval: Duration,
    pub heartbeat: Duration,
}

impl Fixture {
    /// Creates a fixture on the servers that all tests share.
    pub async fn shared() -> Self {
        let servers = servers().await;
        Self::with_servers(servers.mongo, &servers.rabbit.uri()).await
    }

    pub async fn with_servers(mongo: &ReplicaSet, amqp: &str) -> Self {
        let name = unique("sidecar");
        let uri = mongo.uri();
        let (hosts, options) = uri.split_once("/?").unwrap();
        let mongodb = format!("{hosts}/{name}?{options}");
        Self {
            database: Client::with_uri_str(&mongodb)
                .await
                .unwrap()
                .database(&name),
            mongodb,
            amqp: amqp.to_owned(),
            collection: unique("tea"),
            interval: Duration::from_millis(500),
            heartbeat: Duration::from_millis(300),
        }
    }

    /// Returns a fixture for another collection in the same database.
    pub fn sibling(&self) -> Self {
        Self {
            database: self.database.clone(),
            mongodb: self.mongodb.clone(),
            amqp: self.amqp.clone(),
            collection: unique("tea"),
            ..*self
        }
    }

    /// Lengthens the timers so that leases survive a busy machine. Use it to assert zero
    /// duplicates.
    pub fn with_slow_timers(mut self) -> Self {
        self.heartbeat = Duration::from_secs(2);
        self.interval = Duration::from_secs(2);
        self
    }

    /// Returns the settings to pass to [`Sidecar::start`].
    pub fn settings(&self) -> Vec<(&'static str, String)> {
        vec![
            ("MONGODB", self.mongodb.clone()),
            ("AMQP", self.amqp.clone()),
            ("INTERVAL", self.interval.as_millis().to_string()),
            ("HEARTBEAT", self.heartbeat.as_millis().to_string()),
        ]
    }

    pub fn sidecar(&self) -> Sidecar {
        Sidecar::start(&self.settings())
    }

    /// Starts a sidecar with the given configuration file and no broker.
    pub fn sidecar_with_config(&self, toml: &str) -> Sidecar {
        let mut settings = self.settings();
        settings.retain(|(name, _)| *name != "AMQP");
        Sidecar::start_with_config(settings, toml)
    }

    /// Runs a CLI command against this database and returns its stdout and stderr.
    pub async fn cli(&self, args: &[&str], env: &[(&str, &str)]) -> String {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        command.args(args).env("TOA_OUTBOX_MONGODB", &self.mongodb);
        command.env("TOA_OUTBOX_AMQP", &self.amqp);
        command.env("TOA_ATOMICITY_INTERVAL", "300");
        command.envs(env.iter().copied());
        let output = command.output().await.unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    pub fn exchange(&self, label: &str) -> String {
        let (namespace, name) = self.collection.split_once('_').unwrap();
        format!("{namespace}.{name}.{label}")
    }

    pub async fn consumer(&self) -> TestConsumer {
        self.consumer_at(&self.amqp).await
    }

    /// Like [`consumer`](Self::consumer), but connects to `amqp`, for example to bypass a proxy.
    pub async fn consumer_at(&self, amqp: &str) -> TestConsumer {
        TestConsumer::bind(amqp, &self.exchange("created")).await
    }

    pub fn rows(&self) -> Collection<Document> {
        let options = mongodb::options::CollectionOptions::builder()
            .write_concern(WriteConcern::majority())
            .build();
        let name = format!("{}_outbox", self.collection);
        self.database.collection_with_options(&name, options)
    }

    /// Inserts `count` rows with the label `created` in one command and returns their ids.
    pub async fn write(&self, count: usize) -> Vec<String> {
        self.insert((0..count).map(|_| row(doc! { "material": "glass" })))
            .await
    }

    /// Inserts `count` rows with the label `updated` and returns their ids.
    pub async fn update(&self, count: usize) -> Vec<String> {
        let update_row = |_| {
            let (id, mut row) = row(doc! { "material": "glass" });
            let event = row.get_document_mut("event").unwrap();
            event.insert("origin", doc! { "material": "clay" });
            (id, row)
        };
        self.insert((0..count).map(update_row)).await
    }

    /// Inserts `count` named events and returns their ids.
    pub async fn emit(&self, name: &str, count: usize) -> Vec<String> {
        let named_row = |_| {
            let (id, mut row) = row(doc! {});
            row.insert("event", doc! { "name": name, "payload": { "id": &id } });
            (id, row)
        };
        self.insert((0..count).map(named_row)).await
    }

    async fn insert(&self, rows: impl Iterator<Item = (String, Document)>) -> Vec<String> {
        let rows: Vec<(String, Document)> = rows.collect();
        let documents = rows.iter().map(|(_, row)| row);
        self.rows().insert_many(documents).await.unwrap();
        rows.into_iter().map(|(id, _)| id).collect()
    }

    /// Inserts `count` rows, retrying through server failures. Each attempt uses new ids.
    pub async fn write_with_retry(&self, count: usize) {
        eventually(TIMEOUT, "the rows are written", async || {
            let rows = (0..count).map(|_| row(doc! {}).1);
            self.rows().insert_many(rows).await.is_ok()
        })
        .await;
    }

    /// Inserts an entity and its row in one transaction, and returns the row's id.
    ///
    /// Retries transient errors: a starting sidecar locks the outbox to build its indexes.
    pub async fn commit_change(&self) -> String {
        let (id, row) = row(doc! { "material": "clay" });
        let deadline = Instant::now() + TIMEOUT;
        while let Err(error) = self.commit(row.clone()).await {
            let is_transient = error.contains_label(TRANSIENT_TRANSACTION_ERROR);
            assert!(is_transient && Instant::now() < deadline, "{error}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        id
    }

    async fn commit(&self, row: Document) -> mongodb::error::Result<()> {
        let entities: Collection<Document> = self.database.collection(&self.collection);
        let mut session = self.database.client().start_session().await?;
        session
            .start_transaction()
            .write_concern(WriteConcern::majority())
            .await?;
        entities
            .insert_one(doc! { "material": "clay" })
            .session(&mut session)
            .await?;
        let rows: Collection<Document> = self.database.collection(self.rows().name());
        rows.insert_one(row).session(&mut session).await?;
        session.commit_transaction().await
    }

    pub async fn unpublished(&self) -> u64 {
        self.rows()
            .count_documents(doc! { "published": false })
            .await
            .unwrap()
    }

    pub async fn wait_published(&self) {
        eventually(TIMEOUT, "every row is published", async || {
            self.unpublished().await == 0
        })
        .await;
    }

    /// Waits until a majority has every row as published. `show` and `list` read only that state.
    pub async fn wait_published_on_majority(&self) {
        let rows = self.rows();
        eventually(
            TIMEOUT,
            "a majority has every row as published",
            async || {
                let count = rows.count_documents(doc! { "published": false });
                count.read_concern(ReadConcern::majority()).await.unwrap() == 0
            },
        )
        .await;
    }

    pub async fn wait_for_lanes(&self, sidecar: &Sidecar) {
        sidecar.wait_for_log("acquired lanes").await;
    }
}

/// Returns the id and document of a row that is due now, in an arbitrary lane.
pub fn row(state: Document) -> (String, Document) {
    let row = test_support::row(state);
    (test_support::id(&row), row)
}
