//! A database with one outbox, a webhook, and sidecars that deliver from one to the other.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use bson::{Document, doc};
use futures::TryStreamExt;
use mongodb::{Collection, Database};
use tempfile::NamedTempFile;
use test_support::{
    CommitLog, ReplicaSet, Reply, Sidecar, TIMEOUT, WebhookServer, eventually, id, shared_mongo,
    state, unique,
};
use tokio::process::Command;

use crate::key_order::oracle::{self, Commit, Repeats, Violation};

/// The route of the rows that [`row`] builds.
pub const ROUTE: &str = "hook/created";

/// The index that polls for new rows use.
pub const DUE_INDEX: &str = "toa_outbox_due";

/// The parts of a sidecar's configuration that tests vary. Strings are lines of TOML.
#[derive(Clone, Copy)]
pub struct Config<'a> {
    /// Sent as the webhook's path, to tell instances apart.
    pub instance: usize,
    pub order: &'a str,
    pub settings: &'a str,
    pub component: &'a str,
    /// Further keys of the webhook sink, optionally followed by other sinks.
    pub sink: &'a str,
}

impl Config<'_> {
    fn render(self, store: &str, namespace: &str, webhook: &WebhookServer) -> String {
        let Self {
            instance,
            order,
            settings,
            component,
            sink,
        } = self;
        let url = webhook.url(&format!("/{instance}"));
        format!(
            "store = '{store}'\n{settings}\n\
             [[component]]\nnamespace = '{namespace}'\nname = 'pots'\n{component}\n\
             [[sink]]\nname = 'hook'\nkind = 'http'\nurl = '{url}'\norder = '{order}'\n{sink}\n"
        )
    }

    /// Starts a sidecar without waiting for it.
    pub fn spawn(self, store: &str, namespace: &str, webhook: &WebhookServer) -> Sidecar {
        let settings = vec![("NO_PROXY", "127.0.0.1".to_owned())];
        Sidecar::start_with_config(settings, &self.render(store, namespace, webhook))
    }
}

/// Key order, with a poll interval that makes a recovery scan run every few seconds.
pub const KEYED: Config<'static> = Config {
    instance: 0,
    order: "key",
    settings: "interval = '200ms'",
    component: "",
    sink: "",
};

pub struct Fixture {
    /// The connection string, including the database.
    pub uri: String,
    /// Both the database name and the namespace of the component `pots`.
    pub namespace: String,
    pub database: Database,
    pub rows: Collection<Document>,
    pub webhook: WebhookServer,
    /// The webhook's status by row id, where it is not 204.
    statuses: Arc<Mutex<HashMap<String, u16>>>,
    commits: CommitLog,
}

impl Fixture {
    pub async fn shared() -> Self {
        Self::new(shared_mongo().await).await
    }

    pub async fn new(mongo: &ReplicaSet) -> Self {
        // A namespace ends at the first `_`.
        let namespace = unique("keyed").replace('_', "");
        let database = mongo.client().await.database(&namespace);
        let outbox = format!("{namespace}_pots_outbox");
        database.create_collection(&outbox).await.unwrap();
        state::create_groups(&database, ["hook", "broker"]).await;
        let rows = database.collection::<Document>(&outbox);

        let webhook = WebhookServer::start().await;
        let statuses = Arc::new(Mutex::new(HashMap::<String, u16>::new()));
        let shared = statuses.clone();
        webhook.respond_with(move |request| {
            let status = shared
                .lock()
                .unwrap()
                .get(request.header("toa-row"))
                .copied();
            Reply::status(status.unwrap_or(204))
        });
        Self {
            uri: mongo.uri().replace("/?", &format!("/{namespace}?")),
            commits: CommitLog::start(&rows).await,
            namespace,
            database,
            rows,
            webhook,
            statuses,
        }
    }

    /// Starts a sidecar without waiting for it.
    pub fn spawn(&self, config: Config<'_>) -> Sidecar {
        config.spawn(&self.uri, &self.namespace, &self.webhook)
    }

    /// Starts a sidecar and waits until it owns lanes.
    pub async fn start(&self, config: Config<'_>) -> Sidecar {
        let sidecar = self.spawn(config);
        sidecar.wait_for_log("acquired lanes").await;
        sidecar
    }

    /// Runs a CLI command and returns its stdout and stderr.
    pub async fn cli(&self, args: &[&str]) -> String {
        let config = NamedTempFile::new().unwrap();
        let toml = KEYED.render(&self.uri, &self.namespace, &self.webhook);
        std::fs::write(&config, toml).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        command.args(args).env("TOA_OUTBOX_CONFIG", config.path());
        let output = command.kill_on_drop(true).output().await.unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    /// Waits until the output of `status` contains `text`, and returns it.
    pub async fn wait_for_status(&self, text: &str) -> String {
        eventually(TIMEOUT, &format!("`status` says {text}"), async || {
            let status = self.cli(&["status"]).await;
            if status.contains(text) {
                Ok(status)
            } else {
                Err(status)
            }
        })
        .await
    }

    /// Commits the rows in the given order.
    pub async fn insert(&self, rows: &[Document]) {
        self.rows.insert_many(rows).await.unwrap();
    }

    /// Makes the webhook answer requests for `row` with `status`.
    pub fn respond(&self, row: &Document, status: u16) {
        self.statuses.lock().unwrap().insert(id(row), status);
    }

    /// Counts the requests for `row`, whatever their response.
    pub fn attempts(&self, row: &Document) -> usize {
        let (id, requests) = (id(row), self.webhook.requests());
        let rows = requests.iter().map(|request| request.header("toa-row"));
        rows.filter(|row| *row == id).count()
    }

    pub async fn wait_attempts(&self, row: &Document, count: usize) {
        eventually(TIMEOUT, "the row is sent", async || {
            self.attempts(row) >= count
        })
        .await;
    }

    pub fn accepted(&self) -> Vec<String> {
        accepted(&self.webhook)
    }

    pub async fn wait_accepted(&self, row: &Document) {
        eventually(TIMEOUT, "the row is accepted", async || {
            self.accepted().contains(&id(row))
        })
        .await;
    }

    /// Waits until exactly `count` rows match `filter`.
    pub async fn wait_count(&self, filter: Document, count: u64) {
        let description = format!("{count} rows match {filter}");
        eventually(TIMEOUT * 2, &description, async || {
            match self.rows.count_documents(filter.clone()).await {
                Ok(found) if found == count => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }

    pub async fn wait_published(&self) {
        self.wait_count(doc! { "published": false }, 0).await;
    }

    /// Waits for `polls` polls for new rows, and returns the profiler's entries for the outbox.
    pub async fn profile(&self, polls: u64) -> Vec<Document> {
        let database = &self.database;
        let entries = database.collection::<Document>("system.profile");
        database.run_command(doc! { "profile": 0 }).await.unwrap();
        entries.drop().await.unwrap();
        let create = doc! { "create": entries.name(), "capped": true, "size": 16_000_000 };
        database.run_command(create).await.unwrap();
        let enable = doc! { "profile": 1, "filter": { "ns": self.rows.namespace().to_string() } };
        database.run_command(enable).await.unwrap();
        eventually(TIMEOUT, "the sidecar polls", async || {
            let filter = doc! { "op": "query", "command.hint": DUE_INDEX };
            // The count fails if the capped collection wraps around meanwhile.
            let count = entries.count_documents(filter).await;
            count.is_ok_and(|count| count >= polls)
        })
        .await;
        database.run_command(doc! { "profile": 0 }).await.unwrap();
        let cursor = entries.find(doc! {}).await.unwrap();
        cursor.try_collect().await.unwrap()
    }

    /// Returns all rows in commit order, with the key that their writer passed.
    pub async fn commits(&self) -> Vec<Commit> {
        let cursor = self.rows.find(doc! {}).await.unwrap();
        let rows: Vec<Document> = cursor.try_collect().await.unwrap();
        let keys: HashMap<String, &str> = rows.iter().map(|row| (id(row), key(row))).collect();
        let order = self.commits.clone().collect(rows.len(), TIMEOUT).await;
        let commit = |row: String| Commit {
            key: keys[&row].to_owned(),
            row,
        };
        order.into_iter().map(commit).collect()
    }

    /// Waits until all rows are published, and checks what the webhook accepted.
    pub async fn violations(&self, repeats: Repeats) -> Vec<Violation> {
        self.wait_published().await;
        oracle::check(&self.commits().await, &self.accepted(), repeats)
    }
}

/// Returns the ids of the rows that the webhook accepted, in arrival order.
pub fn accepted(webhook: &WebhookServer) -> Vec<String> {
    let requests = webhook.requests_with_status(204);
    let rows = requests.iter().map(|request| request.header("toa-row"));
    rows.map(str::to_owned).collect()
}

/// Counts the requests that the webhook accepted from one instance.
pub fn accepted_from(webhook: &WebhookServer, instance: usize) -> usize {
    let prefix = format!("POST /{instance} ");
    let requests = webhook.requests_with_status(204);
    let lines = requests.iter().map(|request| &request.request_line);
    lines.filter(|line| line.starts_with(&prefix)).count()
}

/// Returns the key of a named event, or the entity id of a change.
fn key(row: &Document) -> &str {
    let event = row.get_document("event").unwrap();
    match event.get_document("state") {
        Ok(state) => state.get_str("_id").unwrap(),
        Err(_) => event.get_str("key").unwrap(),
    }
}

/// Returns a due row of the entity `key` with the label `created`. A key always gets the same lane.
pub fn row(key: &str, seq: i64) -> Document {
    let lane = key
        .bytes()
        .fold(0_i32, |hash, byte| (hash * 31 + i32::from(byte)) % 128);
    let mut row = test_support::row(doc! { "_id": key });
    row.extend(doc! { "key": key, "seq": seq, "lane": lane });
    row
}

/// Returns the first `N` rows of `key`.
pub fn rows<const N: usize>(key: &str) -> [Document; N] {
    std::array::from_fn(|index| row(key, index as i64 + 1))
}

/// Returns `row` with `fields` added or replaced.
pub fn with(mut row: Document, fields: Document) -> Document {
    row.extend(fields);
    row
}
