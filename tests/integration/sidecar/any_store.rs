//! One declared outbox on the store of a `#[store_test]`, with default settings.

use std::process::Stdio;

use bson::{Document, doc};
use mongodb::Collection;
use serde_json::Value;
use test_support::{
    CliOutput, Sidecar, TIMEOUT, eventually, shared_mongo,
    sql::{Engine, SqlServer, TestDatabase},
    unique,
};
use tokio::process::Command;

use crate::sidecar::fixture::Fixture;

pub const OUTBOX: &str = "orders_outbox";

pub enum Rows {
    Mongo(Collection<Document>),
    Sql(TestDatabase),
}

pub struct AnyStore {
    pub rows: Rows,
    /// The exchange of every event, after [`add_broker`](Self::add_broker).
    pub exchange: String,
    /// Settings as for [`Sidecar::start`].
    pub settings: Vec<(&'static str, String)>,
    /// The configuration file. It ends with the table of the component, or of the latest sink.
    pub config: String,
}

/// Returns a MongoDB row with a named event.
pub fn named_row(id: &str) -> Document {
    let event = doc! { "name": "placed", "payload": 1, "key": null };
    doc! { "_id": id, "lane": 3, "published": false, "pending": 0_i64, "event": event }
}

impl AnyStore {
    pub async fn new(engine: Option<Engine>) -> Self {
        let (url, rows) = match engine {
            Some(engine) => {
                let database = SqlServer::shared(engine).await.fresh_database().await;
                (database.url.clone(), Rows::Sql(database))
            }
            None => {
                let fixture = Fixture::with_servers(shared_mongo().await, "").await;
                (
                    fixture.mongodb,
                    Rows::Mongo(fixture.database.collection(OUTBOX)),
                )
            }
        };
        let store = Self {
            rows,
            settings: vec![("STORE", url), ("LISTEN", "127.0.0.1:0".into())],
            config: format!(
                "[[component]]\nnamespace = 'shop'\nname = 'orders'\noutbox = '{OUTBOX}'\n"
            ),
            exchange: unique("orders"),
        };
        store.run("init").await.assert_code(0);
        store
    }

    /// Adds the default sink, which publishes to the broker at `uri`.
    pub fn add_broker(&mut self, uri: &str) {
        self.settings.push(("AMQP", uri.into()));
        let exchange = &self.exchange;
        self.config +=
            &format!("[[sink]]\nname = 'amqp'\nkind = 'amqp'\nexchange = '{exchange}'\n");
    }

    pub fn start(&self) -> Sidecar {
        Sidecar::start_with_config(self.settings.clone(), &self.config)
    }

    /// Runs the binary with space-separated arguments.
    pub async fn run(&self, args: &str) -> CliOutput {
        let config = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&config, &self.config).unwrap();
        let mut command = Command::new(std::env::var_os("CARGO_BIN_EXE_toa-outbox").unwrap());
        command.args(args.split(' ')).stdin(Stdio::null());
        command.env("TOA_OUTBOX_CONFIG", config.path());
        for (name, value) in &self.settings {
            command.env(format!("TOA_OUTBOX_{name}"), value);
        }
        command.output().await.unwrap().into()
    }

    pub async fn list(&self, filter: &str) -> Vec<Value> {
        let output = self.run(&format!("list --json --limit 0 {filter}")).await;
        output.assert_code(0).json()
    }

    /// Waits until `count` rows match `filter`, and returns them.
    pub async fn wait_listed(&self, filter: &str, count: usize) -> Vec<Value> {
        eventually(
            TIMEOUT,
            &format!("{count} rows match {filter}"),
            async || {
                let rows = self.list(filter).await;
                let found = format!("found {}: {:?}", rows.len(), rows.first());
                (rows.len() == count).then_some(rows).ok_or(found)
            },
        )
        .await
    }

    /// Inserts `count` events, whose ids are `prefix` followed by a number from 0.
    pub async fn write(&self, prefix: &str, count: usize) {
        let ids = (0..count).map(|number| format!("{prefix}{number}"));
        match &self.rows {
            Rows::Mongo(rows) => {
                rows.insert_many(ids.map(|id| named_row(&id)))
                    .await
                    .unwrap();
            }
            Rows::Sql(database) => {
                let values = Vec::from_iter(ids.map(|id| format!("('{id}', 'placed', '1')")));
                let insert = format!("INSERT INTO {OUTBOX} (event_id, name, payload)");
                database
                    .execute(&format!("{insert} VALUES {}", values.join(", ")))
                    .await;
            }
        }
    }
}
