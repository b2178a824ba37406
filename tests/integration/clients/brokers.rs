//! The inboxes of every language accept the messages of real Kafka and NATS clients.
//!
//! The packages write events, and the sidecar sends them to RabbitMQ, a webhook and the broker
//! under test. All three must yield the same inbox keys. The scripts are in
//! `tests/consumers/brokers`, and `install.sh clients broker-clients` installs their libraries.

#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "nats")]
mod nats;

use std::collections::BTreeSet;

use bson::{Document, doc};
use mongodb::Database;
use serde_json::json;
use test_support::{Sidecar, TIMEOUT, TestConsumer, WebhookServer, eventually, servers, unique};
use toa_outbox::{Error, Inbox, InboxMessage};

use crate::clients::assert_succeeds_with;

/// Each of two writers emits three events to an unordered outbox, and three to an ordered one.
const EVENTS: usize = 12;

/// Events that the sidecar has delivered to every sink.
struct Relayed {
    database: Database,
    /// The keys that the Rust inbox stores for the RabbitMQ messages, sorted.
    keys: Vec<String>,
    webhook: WebhookServer,
}

impl Relayed {
    /// Writes the events and relays them, also to `sinks`, which is a part of the configuration.
    async fn to(sinks: &str) -> Self {
        let servers = servers().await;
        let name = unique("shop");
        let database = servers.mongo.client().await.database(&name);
        let exchanges = ["orders", "parcels"].map(|outbox| format!("{name}.{outbox}.placé"));
        let exchanges = exchanges.each_ref().map(String::as_str);
        let rabbit = TestConsumer::bind_all(&servers.rabbit.uri(), &exchanges).await;
        let webhook = WebhookServer::start().await;
        run(&database, &["python3", "write.py"], &[]).await;
        run(&database, &["node", "write.js"], &[]).await;

        let settings = vec![
            ("MONGODB", servers.mongo.uri()),
            ("DATABASE", name),
            ("AMQP", servers.rabbit.uri()),
        ];
        let url = webhook.url("/");
        let hook = format!("name = 'hook'\nkind = 'http'\nevents = ['*']\nurl = '{url}'");
        let sidecar = Sidecar::start_with_config(settings, &format!("[[sink]]\n{hook}\n{sinks}"));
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
        let (keys, foreign) = claim_all(&database, &properties).await;
        assert_eq!((keys.len(), foreign), (EVENTS, 0));
        Self {
            database,
            keys,
            webhook,
        }
    }

    /// Returns headers that identify one of the events only if the last of each name wins.
    fn repeated_headers(&self) -> Vec<(&'static str, String)> {
        let request = &self.webhook.requests()[0];
        let names = ["toa-row", "toa-label", "toa-component"];
        let forged = names.map(|name| (name, "forged".to_owned()));
        let genuine = names.map(|name| (name, request.header(name).to_owned()));
        [forged, genuine].concat()
    }

    /// Asserts that `messages` are the events, any duplicates, and one foreign message.
    async fn assert_rust_inbox_accepts(&self, messages: &[impl InboxMessage]) {
        let (keys, foreign) = claim_all(&self.database, messages).await;
        assert_eq!((&keys, foreign), (&self.keys, 1));
    }

    /// Asserts the same in Python and Node, for the `count` messages of the topic or stream `source`.
    async fn assert_packages_accept(
        &self,
        broker: &str,
        address: &str,
        source: &str,
        count: usize,
    ) {
        let requests = self.webhook.requests();
        let webhooks = Vec::from_iter(requests.iter().map(|request| &request.headers));
        let env: [(&str, &str); 5] = [
            ("ADDRESS", address),
            ("SOURCE", source),
            ("COUNT", &count.to_string()),
            ("KEYS", &json!(self.keys).to_string()),
            ("WEBHOOKS", &json!(webhooks).to_string()),
        ];
        run(&self.database, &["python3", "consume.py", broker], &env).await;
        run(&self.database, &["node", "consume.js", broker], &env).await;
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
        ("MONGODB", &servers().await.mongo.uri()),
        ("DATABASE", database.name()),
    ];
    let env = [&common, env].concat();
    let script = assert_succeeds_with("../tests/consumers/brokers", command, &env);
    let finished = tokio::time::timeout(3 * TIMEOUT, script).await;
    finished.unwrap_or_else(|_| panic!("{command:?} timed out"));
}

#[tokio::test]
#[ignore = "needs the Kafka and NATS client libraries"]
async fn typescript_accepts_client_message_types() {
    let tsc = "../../../.servers/node/node_modules/typescript/bin/tsc";
    assert_succeeds_with("../tests/consumers/brokers", &["node", tsc], &[]).await;
}
