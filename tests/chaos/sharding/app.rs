//! An application's database on a sharded cluster, and the sinks that its relays deliver to.

use std::{collections::BTreeSet, ops::Deref};

use mongodb::Database;
use test_support::{Fixture, ShardedCluster, TIMEOUT, eventually, shared};
use toa_outbox::{Component, Http, Outbox, Settings, SinkOptions};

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
    shared("sharded-cluster", ShardedCluster::start()).await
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

/// Its fixture has the outbox of `pots`, and the default timers. The webhook receives requests at
/// `/SINK/RELAY`, where `RELAY` is `sidecar` or `library`.
pub struct App {
    fixture: Fixture,
    hooks: Vec<Hook>,
}

impl Deref for App {
    type Target = Fixture;

    fn deref(&self) -> &Fixture {
        &self.fixture
    }
}

impl App {
    /// Creates a database on the first shard, with an unsharded outbox for each hook's component.
    pub async fn new(cluster: &ShardedCluster, hooks: &[Hook]) -> Self {
        let uri = cluster.uri("?directConnection=false");
        let mut fixture = Fixture::on_mongo(&uri).await.with_default_timers();
        let (namespace, mut config) = (fixture.name.clone(), String::new());
        cluster.create_database(&namespace, 0).await;
        for component in BTreeSet::from_iter(hooks.iter().map(|hook| hook.component)) {
            config += &outbox(&fixture, component).init().await.declaration("");
        }
        for hook in hooks {
            let (name, component, order) = (hook.name, hook.component, hook.order);
            let url = fixture.hook.url(&format!("/{name}/sidecar"));
            config += &format!(
                "[[sink]]\nname = '{name}'\nkind = 'http'\nurl = '{url}'\norder = '{order}'\n\
                 events = ['{namespace}.{component}.*']\n"
            );
        }
        fixture.config = config;
        Self {
            fixture: outbox(&fixture, "pots"),
            hooks: hooks.to_vec(),
        }
    }

    pub fn outbox(&self, component: &str) -> Fixture {
        outbox(self, component)
    }

    /// Opens the outbox of `component` in this process.
    pub async fn open(&self, component: &str) -> toa_outbox::Result<Outbox> {
        open(self.mongo(), component, &self.hooks, &self.hook.url("")).await
    }

    /// Returns the ids of the rows that `sink` has sent, in arrival order. Unlike
    /// [`Fixture::received`], it includes requests whose response is delayed.
    pub fn sent(&self, sink: &str) -> Vec<String> {
        let (prefix, requests) = (format!("POST /{sink}/"), self.hook.requests());
        requests
            .iter()
            .filter(|request| request.request_line.starts_with(&prefix))
            .map(|request| request.header("toa-row").to_owned())
            .collect()
    }

    /// Waits until `sink` has sent all of `rows`.
    pub async fn wait_sent(&self, sink: &str, rows: &[String]) {
        let description = format!("{sink} delivers {} rows", rows.len());
        eventually(TIMEOUT * 2, &description, async || {
            let received = self.sent(sink);
            rows.iter().all(|row| received.contains(row))
        })
        .await;
    }
}

fn outbox(fixture: &Fixture, component: &str) -> Fixture {
    fixture.sibling(&format!("{}_{component}_outbox", fixture.name))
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
