//! The Kafka sink against real brokers. Records are read with the Java client.

mod config;
mod conformance;
mod isolation;
mod ordering;
mod outage;
mod records;
mod security;

use bson::{Bson, Document, doc};
use mongodb::Collection;
use test_support::{
    Sidecar, TIMEOUT, eventually,
    kafka::{Kafka as Cluster, Listener, PASSWORD, Record, USER},
    sql::Engine,
    unique,
};

use crate::sidecar::any_store::{AnyStore, Rows};

/// An outbox of the component `shop.orders`, and a sidecar configuration with one Kafka sink.
struct Fixture {
    store: AnyStore,
    /// A unique name. Each event goes to the topic `{prefix}.{label}`.
    prefix: String,
}

impl Fixture {
    /// Uses MongoDB. `keys` are further keys of the sink's table, by default with no order.
    async fn new(brokers: &[String], keys: &str) -> Self {
        Self::with_store(None, brokers, keys).await
    }

    async fn with_store(engine: Option<Engine>, brokers: &[String], keys: &str) -> Self {
        let (mut store, prefix) = (AnyStore::new(engine).await, unique("t"));
        store.config += &format!(
            "[[sink]]\nname = 'events'\nkind = 'kafka'\nbrokers = {brokers:?}\n\
             topic = '{prefix}.{{label}}'\n{keys}\n"
        );
        if !keys.contains("order =") {
            store.config += "order = 'none'\n";
        }
        Self { store, prefix }
    }

    /// Logs in with SASL, so that ACLs apply.
    async fn with_login(cluster: &Cluster, keys: &str) -> Self {
        let keys = format!("{}\n{keys}", login("PLAIN", PASSWORD));
        Self::new(&cluster.brokers_on(Listener::Sasl), &keys).await
    }

    fn topic(&self, label: &str) -> String {
        format!("{}.{label}", self.prefix)
    }

    async fn start(&self) -> Sidecar {
        let sidecar = self.store.start();
        sidecar.wait_for_log("sink is active").await;
        sidecar
    }

    fn rows(&self) -> &Collection<Document> {
        let Rows::Mongo(rows) = &self.store.rows else {
            panic!("the store is not MongoDB");
        };
        rows
    }

    /// Inserts one row per event, in order.
    async fn write(&self, events: impl IntoIterator<Item = Document>) {
        let rows = events.into_iter().enumerate().map(|(index, event)| {
            let (id, lane) = (uuid::Uuid::now_v7().to_string(), index as i32 % 128);
            doc! { "_id": id, "lane": lane, "published": false, "pending": 0_i64, "event": event }
        });
        self.rows().insert_many(rows).await.unwrap();
    }

    /// Waits until the output of `status` contains all of `texts`.
    async fn wait_status(&self, texts: &[&str]) {
        eventually(TIMEOUT, &format!("status shows {texts:?}"), async || {
            let output = self.store.run("status").await.stdout;
            let is_shown = texts.iter().all(|text| output.contains(text));
            is_shown.then_some(()).ok_or(output)
        })
        .await;
    }
}

fn login(mechanism: &str, password: &str) -> String {
    format!("sasl_mechanism = '{mechanism}'\nusername = '{USER}'\npassword = '{password}'")
}

/// Returns an event with the number `n`, and `padding` bytes of text.
fn event(name: &str, key: impl Into<Bson>, n: usize, padding: usize) -> Document {
    let payload = doc! { "n": n as i32, "text": "x".repeat(padding) };
    doc! { "name": name, "key": key.into(), "payload": payload }
}

/// Returns small events whose keys are their numbers.
fn events(name: &str, numbers: std::ops::Range<usize>) -> Vec<Document> {
    numbers.map(|n| event(name, n.to_string(), n, 0)).collect()
}

/// Returns the value of the payload's integer `field` for each record.
fn field(records: &[Record], field: &str) -> Vec<usize> {
    let value = |record: &Record| {
        let payload: serde_json::Value = serde_json::from_slice(&record.body).unwrap();
        payload[field].as_u64().unwrap() as usize
    };
    records.iter().map(value).collect()
}

fn numbers(records: &[Record]) -> Vec<usize> {
    field(records, "n")
}

fn sorted_numbers(records: &[Record]) -> Vec<usize> {
    let mut numbers = numbers(records);
    numbers.sort_unstable();
    numbers
}
