//! An outbox `shop.orders` with one NATS sink, for the sidecar and the CLI.

use std::process::Stdio;

use bson::{Bson, DateTime, Document, doc};
use mongodb::Collection;
use serde_json::{Value, json};
use test_support::{
    CliOutput, Sidecar, TIMEOUT, eventually,
    nats::{Message, Nats},
    shared_mongo,
    sql::{Engine, SqlServer, TestDatabase},
    unique,
};
use tokio::process::Command;

use crate::sidecar::fixture::Fixture;

pub const STREAM: &str = "orders";
pub const SUBJECTS: &[&str] = &["shop.orders.>"];
pub const OUTBOX: &str = "orders_outbox";

pub enum Rows {
    Mongo(Collection<Document>),
    Sql(TestDatabase),
}

pub struct Outbox {
    pub rows: Rows,
    pub settings: Vec<(&'static str, String)>,
    /// The keys of the sink, besides its name and kind.
    pub sink: String,
}

/// A named event, whose key is `k`.
pub struct Event {
    pub id: String,
    pub name: String,
    pub payload: Value,
    pub headers: Value,
}

pub fn event(name: &str, payload: impl Into<Value>) -> Event {
    Event {
        id: unique("row"),
        name: name.into(),
        payload: payload.into(),
        headers: json!({}),
    }
}

/// Starts a server with a stream for all events.
pub async fn server() -> Nats {
    let nats = Nats::start().await;
    nats.create_stream(STREAM, SUBJECTS).await;
    nats
}

pub fn payloads(messages: &[Message]) -> Vec<Value> {
    let parse = |message: &Message| serde_json::from_slice(&message.body).unwrap();
    messages.iter().map(parse).collect()
}

impl Outbox {
    /// Creates an outbox in SQLite, with a sink that has the keys `sink` and the URLs of `nats`.
    pub async fn new(nats: &Nats, sink: &str) -> Self {
        let sink = format!("url = {:?}\n{sink}", nats.urls());
        Self::on(Some(Engine::Sqlite), "init", sink).await
    }

    pub async fn on(engine: Option<Engine>, init: &str, sink: String) -> Self {
        let (url, rows) = match engine {
            Some(engine) => {
                let database = SqlServer::shared(engine).await.fresh_database().await;
                (database.url.clone(), Rows::Sql(database))
            }
            None => {
                let fixture = Fixture::with_servers(shared_mongo().await, "").await;
                let rows = Rows::Mongo(fixture.database.collection(OUTBOX));
                (fixture.mongodb, rows)
            }
        };
        let settings = vec![("STORE", url), ("LISTEN", "127.0.0.1:0".into())];
        let outbox = Self {
            rows,
            settings,
            sink,
        };
        outbox.run(init).await.assert_code(0);
        outbox
    }

    fn config(&self) -> String {
        format!(
            "interval = '1s'\n\
             [[component]]\nnamespace = 'shop'\nname = 'orders'\noutbox = '{OUTBOX}'\n\
             [[sink]]\nname = 'bus'\nkind = 'nats'\n{}",
            self.sink
        )
    }

    pub fn start(&self) -> Sidecar {
        Sidecar::start_with_config(self.settings.clone(), &self.config())
    }

    /// Runs the binary with space-separated arguments.
    pub async fn run(&self, args: &str) -> CliOutput {
        let config = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&config, self.config()).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        command.args(args.split(' ')).stdin(Stdio::null());
        command.env("TOA_OUTBOX_CONFIG", config.path());
        for (name, value) in &self.settings {
            command.env(format!("TOA_OUTBOX_{name}"), value);
        }
        command.output().await.unwrap().into()
    }

    /// Waits until each of `lines` has all of its parts in one line of `status`.
    pub async fn wait_for_status(&self, lines: &[&[&str]]) {
        eventually(TIMEOUT, &format!("status has {lines:?}"), async || {
            let status = self.run("status").await.stdout;
            let has = |parts: &&[&str]| {
                let mut lines = status.lines();
                lines.any(|line| parts.iter().all(|part| line.contains(part)))
            };
            lines.iter().all(has).then_some(()).ok_or(status.clone())
        })
        .await;
    }

    /// Waits until `count` rows have a delivery in `state`.
    pub async fn wait_listed(&self, state: &str, count: usize) {
        eventually(TIMEOUT, &format!("{count} rows are {state}"), async || {
            let list = format!("list --json --limit 0 --state {state}");
            let rows = self.run(&list).await.assert_code(0).json();
            let found = format!("found {}: {:?}", rows.len(), rows.first());
            (rows.len() == count).then_some(()).ok_or(found)
        })
        .await;
    }

    pub fn sql(&self) -> &TestDatabase {
        match &self.rows {
            Rows::Sql(database) => database,
            Rows::Mongo(_) => panic!("the outbox is in MongoDB"),
        }
    }

    /// Inserts `events` in order with one statement. On MongoDB, they are numbered from 1.
    pub async fn write(&self, events: impl IntoIterator<Item = Event>) {
        let events = events.into_iter();
        let Rows::Mongo(rows) = &self.rows else {
            let values = events.map(|it| {
                let (id, name, payload, headers) = (it.id, it.name, it.payload, it.headers);
                format!("('{id}', '{name}', '{payload}', '{headers}', 'k')")
            });
            let insert =
                format!("INSERT INTO {OUTBOX} (event_id, name, payload, headers, msg_key)");
            let values = Vec::from_iter(values).join(", ");
            return self
                .sql()
                .execute(&format!("{insert} VALUES {values}"))
                .await;
        };
        let documents = events.zip(1_i64..).map(|(it, seq)| {
            let payload = Bson::try_from(it.payload).unwrap();
            doc! {
                "_id": it.id, "lane": 3, "published": false, "key": "k", "seq": seq,
                "pending": DateTime::now().timestamp_millis(),
                "event": { "name": it.name, "payload": payload, "key": "k" },
            }
        });
        rows.insert_many(Vec::from_iter(documents)).await.unwrap();
    }
}
