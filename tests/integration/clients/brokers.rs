//! The inboxes of every language accept the messages of real Kafka, NATS and SQS clients.
//!
//! The packages write events, and the sidecar sends them to RabbitMQ, a webhook and the broker
//! under test. All three must yield the same inbox keys. The scripts are in
//! `tests/consumers/brokers`, and `install.sh clients broker-clients` installs their libraries.

#[cfg(feature = "aws")]
mod aws;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "nats")]
mod nats;

use std::collections::BTreeSet;

use bson::{Document, doc};
use mongodb::Database;
use serde_json::json;
use test_support::{
    Fixture, TIMEOUT, TestConsumer, eventually, features::clients::assert_succeeds_with,
    shared_mongo, store_test, unique,
};
use toa_outbox::{Error, Inbox, InboxMessage};

/// Each of two writers emits three events to an unordered outbox, and three to an ordered one.
const EVENTS: usize = 12;

/// Events that the sidecar has delivered to every sink.
struct Relayed {
    fixture: Fixture,
    /// The keys that the Rust inbox stores for the RabbitMQ messages, sorted.
    keys: Vec<String>,
}

impl Relayed {
    /// Writes the events and relays them, also to `sinks`, which is a part of the configuration.
    async fn to(sinks: &str) -> Self {
        Self::with_settings(sinks, Vec::new()).await
    }

    /// Like [`to`](Self::to), with further environment variables for the sidecar.
    async fn with_settings(sinks: &str, settings: Vec<(&'static str, String)>) -> Self {
        let fixture = Fixture::empty().await.with_broker().await;
        let mut fixture = fixture.with_default_timers().with_sink("hook", "");
        fixture.config += sinks;
        fixture.settings.extend(settings);
        let (name, database) = (&fixture.name, fixture.mongo());
        let exchanges = ["orders", "parcels"].map(|outbox| format!("{name}.{outbox}.placé"));
        let exchanges = exchanges.each_ref().map(String::as_str);
        let rabbit = TestConsumer::bind_all(fixture.amqp(), &exchanges).await;
        run(database, &["python3", "write.py"], &[]).await;
        run(database, &["node", "write.js"], &[]).await;

        let sidecar = fixture.start();
        for outbox in ["orders_outbox", "parcels_outbox"] {
            let rows = database.collection::<Document>(outbox);
            eventually(TIMEOUT, "every event is delivered", async || {
                let published = rows.count_documents(doc! { "published": true }).await;
                (published.unwrap() == EVENTS as u64 / 2)
                    .then_some(())
                    .ok_or_else(|| sidecar.logs("").join("\n"))
            })
            .await;
        }
        assert!(sidecar.stop().await.success());

        rabbit.wait_for(EVENTS, TIMEOUT).await;
        let properties = Vec::from_iter(rabbit.received().into_iter().map(|it| it.properties));
        let (keys, foreign) = claim_all(database, &properties).await;
        assert_eq!((keys.len(), foreign), (EVENTS, 0));
        Self { fixture, keys }
    }

    /// Returns headers that identify one of the events only if the last of each name wins.
    fn repeated_headers(&self) -> Vec<(&'static str, String)> {
        let request = &self.fixture.hook.requests()[0];
        let names = ["toa-row", "toa-label", "toa-component"];
        let forged = names.map(|name| (name, "forged".to_owned()));
        let genuine = names.map(|name| (name, request.header(name).to_owned()));
        [forged, genuine].concat()
    }

    /// Asserts that `messages` are the events, any duplicates, and one foreign message.
    async fn assert_rust_inbox_accepts(&self, messages: &[impl InboxMessage]) {
        let (keys, foreign) = claim_all(self.fixture.mongo(), messages).await;
        assert_eq!((&keys, foreign), (&self.keys, 1));
    }

    /// Asserts the same in Python and Node, for the `count` messages of a topic or stream.
    async fn assert_packages_accept(
        &self,
        broker: &str,
        address: &str,
        source: &str,
        count: usize,
    ) {
        let requests = self.fixture.hook.requests();
        let webhooks = Vec::from_iter(requests.iter().map(|request| &request.headers));
        let env: [(&str, &str); 5] = [
            ("ADDRESS", address),
            ("SOURCE", source),
            ("COUNT", &count.to_string()),
            ("KEYS", &json!(self.keys).to_string()),
            ("WEBHOOKS", &json!(webhooks).to_string()),
        ];
        run(
            self.fixture.mongo(),
            &["python3", "consume.py", broker],
            &env,
        )
        .await;
        run(self.fixture.mongo(), &["node", "consume.js", broker], &env).await;
    }
}

/// Passes `messages` to an empty inbox. Returns its sorted keys, and how many messages had no id.
async fn claim_all(database: &Database, messages: &[impl InboxMessage]) -> (Vec<String>, usize) {
    let collection = unique("inbox");
    let inbox = Inbox::open_in(database, &collection).await.unwrap();
    let mut foreign = 0;
    for message in messages {
        let handled = inbox.once("billing", message, async |_| Ok::<_, Error>(()));
        if let Err(error) = handled.await {
            assert!(error.to_string().contains("`toa-row`"), "{error}");
            foreign += 1;
        }
    }
    let records = database.collection::<Document>(&collection);
    let keys = records.distinct("_id", doc! {}).await.unwrap();
    let keys = BTreeSet::from_iter(keys.iter().map(|key| key.as_str().unwrap().to_owned()));
    (Vec::from_iter(keys), foreign)
}

/// Runs a script of `tests/consumers/brokers`.
async fn run(database: &Database, command: &[&str], env: &[(&str, &str)]) {
    let root = env!("CARGO_MANIFEST_DIR");
    let paths =
        |paths: &[&str]| Vec::from_iter(paths.iter().map(|it| format!("{root}/{it}"))).join(":");
    let node = paths(&[
        ".servers/node/node_modules",
        ".servers/node-brokers/node_modules",
    ]);
    let python = paths(&[
        "packages/python/python",
        ".servers/python",
        ".servers/python-brokers",
    ]);
    let common: [(&str, &str); 4] = [
        ("NODE_PATH", &node),
        ("PYTHONPATH", &python),
        ("MONGODB", &shared_mongo().await.uri()),
        ("DATABASE", database.name()),
    ];
    let env = [&common, env].concat();
    let script = assert_succeeds_with("../tests/consumers/brokers", command, &env);
    let finished = tokio::time::timeout(3 * TIMEOUT, script).await;
    finished.unwrap_or_else(|_| panic!("{command:?} timed out"));
}

/// It needs no store, only the Kafka and NATS client libraries.
#[store_test(sqlite, third_party)]
async fn typescript_accepts_client_message_types() {
    let tsc = "../../../.servers/node/node_modules/typescript/bin/tsc";
    assert_succeeds_with("../tests/consumers/brokers", &["node", tsc], &[]).await;
}
