//! A database on a sharded cluster, a webhook, and sidecars that deliver from one to the other.

use std::{collections::HashSet, process::Stdio};

use bson::{Document, doc};
use mongodb::{Collection, Database};
use tempfile::NamedTempFile;
use test_support::{
    ShardedCluster, Sidecar, TIMEOUT, WebhookServer, eventually, id, row, state, unique,
};
use toa_outbox::{Component, Http, Outbox, Settings, SinkOptions};
use tokio::{process::Command, sync::OnceCell, time::timeout};

/// Starts a cluster for a test that kills servers.
pub async fn private_cluster() -> ShardedCluster {
    ShardedCluster::start_with(&[
        // A change stream waits for the next no-op of every quiet shard, 10 s by default.
        "periodicNoopIntervalSecs=1",
        // The transactions of a killed process hold their locks for this long.
        "transactionLifetimeLimitSeconds=5",
    ])
    .await
}

/// Returns the cluster of the tests that kill nothing.
pub async fn shared_cluster() -> &'static ShardedCluster {
    static CLUSTER: OnceCell<ShardedCluster> = OnceCell::const_new();
    CLUSTER.get_or_init(ShardedCluster::start).await
}

/// A webhook sink that takes all events of one component.
#[derive(Clone, Copy)]
pub struct Hook {
    pub name: &'static str,
    pub component: &'static str,
    pub order: &'static str,
}

impl Hook {
    pub const fn new(name: &'static str, component: &'static str, order: &'static str) -> Self {
        Self {
            name,
            component,
            order,
        }
    }
}

/// The result of a CLI command.
#[derive(Debug)]
pub struct Output {
    pub is_success: bool,
    /// Both stdout and stderr.
    pub text: String,
}

pub struct Fixture {
    /// The connection string, including the database.
    pub uri: String,
    /// Its name is also the namespace of the components. Its primary shard is the first.
    pub database: Database,
    /// Receives requests at `/SINK/RELAY`, where `RELAY` is `sidecar` or `library`.
    pub webhook: WebhookServer,
    hooks: Vec<Hook>,
}

impl Fixture {
    /// Creates a database with an unsharded outbox for each component of `hooks`.
    pub async fn new(cluster: &ShardedCluster, hooks: &[Hook]) -> Self {
        // A namespace ends at the first `_`.
        let name = unique("tea").replace('_', "");
        cluster.create_database(&name, 0).await;
        let fixture = Self {
            uri: cluster.uri(&name),
            database: cluster.client().await.database(&name),
            webhook: WebhookServer::start().await,
            hooks: hooks.to_vec(),
        };
        for component in fixture.components() {
            let rows = fixture.rows(component);
            let init = toa_outbox::init(&fixture.database, rows.name(), None);
            init.await.unwrap();
        }
        let sinks: Vec<&str> = hooks.iter().map(|hook| hook.name).collect();
        state::create_groups(&fixture.database, sinks).await;
        fixture
    }

    fn components(&self) -> HashSet<&'static str> {
        self.hooks.iter().map(|hook| hook.component).collect()
    }

    pub fn rows(&self, component: &str) -> Collection<Document> {
        let name = format!("{}_{component}_outbox", self.database.name());
        self.database.collection(&name)
    }

    fn render_config(&self) -> String {
        let namespace = self.database.name();
        let mut config = format!("mongodb = '{}'\nlisten = '127.0.0.1:0'\n", self.uri);
        for name in self.components() {
            config += &format!("[[component]]\nnamespace = '{namespace}'\nname = '{name}'\n");
        }
        for hook in &self.hooks {
            let (name, component, order) = (hook.name, hook.component, hook.order);
            let url = self.webhook.url(&format!("/{name}/sidecar"));
            config += &format!(
                "[[sink]]\nname = '{name}'\nkind = 'http'\nurl = '{url}'\norder = '{order}'\n\
                 events = ['{namespace}.{component}.*']\n"
            );
        }
        config
    }

    /// Starts a sidecar without waiting for it.
    pub fn spawn(&self) -> Sidecar {
        self.spawn_with(Vec::new())
    }

    /// Like [`spawn`](Self::spawn), with additional environment variables.
    pub fn spawn_with(&self, mut settings: Vec<(&str, String)>) -> Sidecar {
        settings.push(("NO_PROXY", "127.0.0.1".to_owned()));
        Sidecar::start_with_config(settings, &self.render_config())
    }

    /// Runs a CLI command. Panics if it takes more than two minutes.
    pub async fn cli(&self, args: &[&str]) -> Output {
        let config = NamedTempFile::new().unwrap();
        std::fs::write(&config, self.render_config()).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        command.args(args).env("TOA_OUTBOX_CONFIG", config.path());
        command.stdin(Stdio::null()).kill_on_drop(true);
        let output = timeout(TIMEOUT * 2, command.output()).await;
        let output = output.unwrap_or_else(|_| panic!("{args:?} did not exit"));
        let output = output.unwrap();
        Output {
            is_success: output.status.success(),
            text: String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        }
    }

    /// Opens the outbox of `component` in this process.
    pub async fn open(&self, component: &str) -> toa_outbox::Result<Outbox> {
        let url = self.webhook.url("");
        open(&self.database, component, &self.hooks, &url).await
    }

    /// Inserts `count` rows into the outbox of `component` and returns their ids.
    pub async fn insert(&self, component: &str, count: i32) -> Vec<String> {
        let rows: Vec<Document> = (0..count).map(|n| row(doc! { "_id": n })).collect();
        self.rows(component).insert_many(&rows).await.unwrap();
        rows.iter().map(id).collect()
    }

    /// Returns the ids of the rows that `sink` has sent, in arrival order.
    pub fn received(&self, sink: &str) -> Vec<String> {
        let (prefix, requests) = (format!("POST /{sink}/"), self.webhook.requests());
        requests
            .iter()
            .filter(|request| request.request_line.starts_with(&prefix))
            .map(|request| request.header("toa-row").to_owned())
            .collect()
    }

    /// Waits until `sink` has sent all of `rows`.
    pub async fn wait_received(&self, sink: &str, rows: &[String]) {
        let description = format!("{sink} delivers {} rows", rows.len());
        eventually(TIMEOUT * 2, &description, async || {
            let received = self.received(sink);
            rows.iter().all(|row| received.contains(row))
        })
        .await;
    }
}

/// Opens the outbox of `component` with those `hooks` that take its events. `url` has no path.
pub async fn open(
    database: &Database,
    component: &str,
    hooks: &[Hook],
    url: &str,
) -> toa_outbox::Result<Outbox> {
    let namespace = database.name();
    let hooks = hooks.iter().filter(|hook| hook.component == component);
    let is_ordered = hooks.clone().any(|hook| hook.order == "key");
    let declaration = Component::new(namespace, component).ordered(is_ordered);
    let mut builder = Outbox::builder(database, declaration, Settings::default());
    for hook in hooks {
        let options = match hook.order {
            "none" => SinkOptions::new(),
            "key" => SinkOptions::key_order(),
            "commit" => SinkOptions::commit_order(),
            "audit" => SinkOptions::audit(),
            other => panic!("unknown order {other:?}"),
        };
        let sink = Http::builder(format!("{url}/{}/library", hook.name)).build()?;
        let patterns = [format!("{namespace}.{component}.*")];
        builder = builder.sink_with(hook.name, patterns, sink, options);
    }
    builder.open().await
}
