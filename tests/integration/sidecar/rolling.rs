//! A rolling deploy, with old and new configurations running side by side.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bson::doc;
use test_support::{Reply, Sidecar, TIMEOUT, WebhookServer, eventually};
use tokio::task::JoinHandle;

use crate::sidecar::fixture::{Fixture, row};

fn hook_config(url: &str, labels: &str) -> String {
    format!("[[sink]]\nname = \"hook\"\nkind = \"http\"\nevents = [{labels}]\nurl = \"{url}\"\n")
}

/// Row ids by label.
#[derive(Default)]
struct RowIds {
    created: Vec<String>,
    updated: Vec<String>,
}

/// Writes rows one by one until it is stopped.
struct Writer {
    stop: Arc<AtomicBool>,
    task: JoinHandle<RowIds>,
}

impl Writer {
    fn start(fixture: &Fixture) -> Self {
        let (stop, rows) = (Arc::new(AtomicBool::new(false)), fixture.rows());
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut ids = RowIds::default();
            while !stopped.load(Relaxed) {
                let (id, created) = row(doc! { "material": "glass" });
                rows.insert_one(created).await.unwrap();
                ids.created.push(id);
                let (id, mut updated) = row(doc! { "material": "clay" });
                let event = updated.get_document_mut("event").unwrap();
                event.insert("origin", doc! { "material": "glass" });
                rows.insert_one(updated).await.unwrap();
                ids.updated.push(id);
            }
            ids
        });
        Self { stop, task }
    }

    async fn stop(self) -> RowIds {
        self.stop.store(true, Relaxed);
        self.task.await.unwrap()
    }
}

struct Fleet<'a> {
    fixture: &'a Fixture,
    dir: &'a Path,
    server: WebhookServer,
}

impl Fleet<'_> {
    fn log_path(&self, instance: &str) -> PathBuf {
        self.dir.join(format!("{instance}.jsonl"))
    }

    async fn start(&self, instance: &str, toml: &str) -> Sidecar {
        let file = self.dir.join(format!("{instance}.toml"));
        std::fs::write(&file, toml).unwrap();
        let mut settings = self.fixture.settings();
        settings.push(("CONFIG", file.display().to_string()));
        let sidecar = Sidecar::start(&settings);
        self.fixture.wait_for_lanes(&sidecar).await;
        sidecar
    }

    async fn start_old(&self, instance: &str) -> Sidecar {
        let toml = hook_config(&self.server.url("/pots"), "\"*.created\"");
        self.start(instance, &toml).await
    }

    /// The new configuration adds a label to the webhook, and a file sink.
    async fn start_new(&self, instance: &str) -> Sidecar {
        let hook = hook_config(&self.server.url("/pots"), "\"*.created\", \"*.updated\"");
        let log = format!(
            "[[sink]]\nname = \"log\"\nkind = \"file\"\nevents = [\"*\"]\npath = {:?}\n",
            self.log_path(instance)
        );
        self.start(instance, &format!("{hook}{log}")).await
    }

    /// Counts the `ids` that the webhook has not accepted.
    fn count_missing(&self, ids: &[String]) -> usize {
        let requests = self.server.requests_with_status(204);
        let accepted: BTreeSet<&str> = requests.iter().map(|it| it.header("toa-row")).collect();
        let missing = ids.iter().filter(|id| !accepted.contains(id.as_str()));
        missing.count()
    }
}

/// Waits until at least `min_rows` more rows have been written.
async fn wait_for_writes(fixture: &Fixture, min_rows: u64) {
    let count = async || fixture.rows().estimated_document_count().await.unwrap();
    let before = count().await;
    eventually(TIMEOUT, "rows are written", async || {
        count().await >= before + min_rows
    })
    .await;
}

/// Sidecars are replaced one at a time. Old ones must leave unknown routes outstanding.
#[tokio::test]
async fn rolling_deploy_loses_nothing_for_new_routes() {
    let fixture = Fixture::shared().await;
    fixture.write(1).await;
    let dir = tempfile::tempdir().unwrap();
    let fleet = Fleet {
        fixture: &fixture,
        dir: dir.path(),
        server: WebhookServer::start().await,
    };
    fleet.server.respond_with(|_| Reply::status(204));
    let consumer = fixture.consumer().await;
    let (first, second) = (fleet.start_old("a").await, fleet.start_old("b").await);
    let before = Writer::start(&fixture);
    wait_for_writes(&fixture, 200).await;
    assert!(first.stop().await.success());
    let first = fleet.start_new("c").await;
    let before = before.stop().await;
    // The new routes are now registered. With the webhook down and a new sidecar killed, their
    // deliveries survive only if they are recorded in the rows.
    fleet.server.respond_with(|_| Reply::status(503));
    let during = Writer::start(&fixture);
    wait_for_writes(&fixture, 600).await;
    first.kill();
    wait_for_writes(&fixture, 600).await;
    let first = fleet.start_new("d").await;
    assert!(second.stop().await.success());
    let second = fleet.start_new("e").await;
    fleet.server.respond_with(|_| Reply::status(204));
    wait_for_writes(&fixture, 200).await;
    let during = during.stop().await;
    fixture.wait_published().await;

    assert_eq!(
        fleet.count_missing(&before.created),
        0,
        "the old label lost rows before the deploy"
    );
    assert_eq!(
        fleet.count_missing(&during.created),
        0,
        "the old label lost rows"
    );
    assert_eq!(
        fleet.count_missing(&during.updated),
        0,
        "the new label lost rows"
    );
    let logs =
        ["c", "d", "e"].map(|instance| std::fs::read_to_string(fleet.log_path(instance)).unwrap());
    let ids = during.created.iter().chain(&during.updated);
    let missing = ids.filter(|id| !logs.iter().any(|log| log.contains(id.as_str())));
    assert_eq!(missing.count(), 0, "the new sink lost rows");
    let created: BTreeSet<&String> = before.created.iter().chain(&during.created).collect();
    consumer.wait_for(created.len(), TIMEOUT).await;
    assert!(first.stop().await.success());
    assert!(second.stop().await.success());
}
