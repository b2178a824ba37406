//! A component of a test's own on the servers it names, and what one looks at in it.

use std::{collections::HashSet, time::Duration};

use bson::{Document, doc};
use futures::TryStreamExt;
use mongodb::{Client, Collection, Database};
use toa_outbox::{Amqp, Builder, Component, Label, Outbox, Settings, Slot};

use crate::support::{TestConsumer, eventually, ids, row, unique};

/// Long enough for anything that is going to happen.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// A component, its database, and the settings the suite runs with.
pub struct Fixture {
    pub database: Database,
    pub component: Component,
    pub settings: Settings,
    namespace: String,
}

impl Fixture {
    /// A component `<unique>.pots` with the system labels and an interval of 100 ms.
    pub async fn new(mongodb: &str, amqp: &str) -> Self {
        let client = Client::with_uri_str(mongodb).await.unwrap();
        let namespace = unique("tea");
        Self {
            database: client.database(&namespace),
            component: Component::new(&namespace, "pots").labels(Label::defaults()),
            settings: Settings {
                amqp: vec![amqp.to_owned()],
                interval: Duration::from_millis(100),
                slot: Some(Slot::ALL),
                ..Settings::default()
            },
            namespace,
        }
    }

    /// Its component without labels.
    pub fn bare_component(&self) -> Component {
        Component::new(&self.namespace, "pots")
    }

    /// On the servers all tests share.
    pub async fn shared() -> Self {
        let servers = crate::support::servers().await;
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

    pub fn exchange(&self, label: &str) -> String {
        format!("{}.pots.{label}", self.namespace)
    }

    /// A consumer of one label.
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

    /// The ids of the rows that fit, as text.
    pub async fn ids(&self, filter: Document) -> HashSet<String> {
        ids(&self.rows(), filter).await
    }

    /// Waits until no row is unpublished.
    pub async fn drained(&self) {
        self.drained_to(0).await;
    }

    /// Waits until just so many rows are unpublished.
    pub async fn drained_to(&self, unpublished: u64) {
        eventually(TIMEOUT, "every row is marked that can be", || async {
            self.count(doc! { "published": false }).await == unpublished
        })
        .await;
    }

    /// The expiry of the TTL index, if there is one.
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
            .find(|index| index.keys.contains_key("publishedAt"))?;
        ttl.options?.expire_after
    }

    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Inserts rows as a writer that died left them, due now unless `shape` says otherwise.
    pub async fn seed(&self, count: i64, customize: impl Fn(&mut Document, i64)) {
        for chunk in build_rows(count, customize).chunks(20_000) {
            self.rows().insert_many(chunk).await.unwrap();
        }
    }

    /// Declares an exchange of another type than ours.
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

    /// Runs passes under the server's profiler and returns the queries they made.
    pub async fn profile(&self, polls: usize) -> Vec<Document> {
        let outbox = self.open_manual(|builder| builder).await;
        let queries = self.profile_polls(&outbox, polls).await;
        outbox.shutdown().await;
        queries
    }

    /// An outbox whose pump runs when it is told, with more than the broker if `more` says so.
    pub async fn open_manual(&self, configure: impl FnOnce(Builder) -> Builder) -> Outbox {
        let settings = Settings {
            interval: Duration::from_secs(3600),
            ..self.settings.clone()
        };
        let amqp = Amqp::start(&settings).unwrap();
        amqp.connected().await;
        let builder = Outbox::builder(&self.database, self.component.clone(), settings);
        configure(builder.amqp(&amqp)).open().await.unwrap()
    }

    /// The queries that so many passes make, by the server's profiler. Those of gauges are none of theirs: they ask for a
    /// part of a row only.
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

    /// How the server runs the query of a cycle for rows that owe everything, over all lanes: the query itself, taken from its profile.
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
                doc! { "ns": rows, "op": "query", "command.filter.owed": { "$type": "null" } },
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

/// Such rows, which are nowhere yet.
pub fn build_rows(count: i64, customize: impl Fn(&mut Document, i64)) -> Vec<Document> {
    let row = |index| {
        let mut row = row(doc! { "material": "clay" });
        row.insert("lane", (index % 128) as i32);
        customize(&mut row, index);
        row
    };
    (0..count).map(row).collect()
}

/// Whether the long forms of the tests were asked for.
pub fn is_soak() -> bool {
    std::env::var_os("SOAK").is_some()
}
