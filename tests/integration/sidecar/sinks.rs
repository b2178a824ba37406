//! Sinks declared in the configuration file, with and without a broker.

use std::{collections::BTreeSet, path::Path, sync::Mutex, time::Duration};

use bson::doc;
use serde_json::Value;
use test_support::{Reply, Sidecar, TIMEOUT, WebhookServer, eventually};

use crate::sidecar::{fixture::Fixture, webhook::WebhookFixture};

const SECRET: &str = "c2VjcmV0IG9mIHRoZSB0ZWEgcG90cw==";

fn start(fixture: &Fixture, file: &Path, toml: &str, with_broker: bool) -> Sidecar {
    std::fs::write(file, toml).unwrap();
    let mut settings = fixture.settings();
    settings.retain(|(name, _)| with_broker || *name != "AMQP");
    settings.push(("CONFIG", file.display().to_string()));
    Sidecar::start(&settings)
}

fn hook_config(url: &str) -> String {
    format!(
        "[[sink]]\nname = \"hook\"\nkind = \"http\"\nevents = [\"*.created\"]\nurl = \"{url}\"\n\
         secret = \"whsec_{SECRET}\"\n"
    )
}

fn read_lines(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let parsed = text
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok());
    parsed.collect()
}

async fn assert_file_has(path: &Path, ids: &[String]) {
    eventually(TIMEOUT, "the file contains every row", async || {
        let lines = read_lines(path);
        ids.iter()
            .all(|id| lines.iter().any(|line| line["row"] == id.as_str()))
    })
    .await;
    assert_eq!(read_lines(path).len(), ids.len(), "duplicates in the file");
}

#[tokio::test]
async fn file_sink_works_without_broker() {
    let fixture = Fixture::shared().await.with_slow_timers();
    let dir = tempfile::tempdir().unwrap();
    let (log, file) = (dir.path().join("pots.jsonl"), dir.path().join("x.toml"));
    let toml = format!(
        "[[sink]]\nname = \"log\"\nkind = \"file\"\nevents = [\"{}.*\"]\npath = {log:?}\n",
        fixture.collection.replacen('_', ".", 1)
    );
    let mut ids = fixture.write(20).await;
    let sidecar = start(&fixture, &file, &toml, false);
    assert_file_has(&log, &ids).await;
    for _ in 0..5 {
        ids.push(fixture.commit_change().await);
    }
    assert_file_has(&log, &ids).await;
    fixture.wait_published().await;
    sidecar.stop().await;
}

#[tokio::test]
async fn hung_webhook_does_not_delay_other_sinks() {
    let fixture = Fixture::shared().await.with_slow_timers();
    let created = fixture.consumer().await;
    let dir = tempfile::tempdir().unwrap();
    let (log, file) = (dir.path().join("pots.jsonl"), dir.path().join("x.toml"));
    let server = WebhookServer::start().await;
    server
        .respond_with(|_| Reply::Delayed(Duration::from_secs(3600), Box::new(Reply::status(204))));
    let toml = format!(
        "{}timeout = \"1s\"\n\
         [[sink]]\nname = \"log\"\nkind = \"file\"\nevents = [\"*\"]\npath = {log:?}\n",
        hook_config(&server.url("/pots"))
    );
    let sidecar = start(&fixture, &file, &toml, true);
    let ids = fixture.write(300).await;
    assert_file_has(&log, &ids).await;
    created.wait_for(ids.len(), TIMEOUT).await;
    assert_eq!(
        fixture
            .rows()
            .count_documents(doc! { "published": true })
            .await
            .unwrap(),
        0
    );
    server.respond_with(|_| Reply::status(204));
    fixture.wait_published().await;
    eventually(TIMEOUT, "the webhook receives every row", async || {
        let bodies: String = server
            .requests_with_status(204)
            .iter()
            .map(|request| request.text().to_owned())
            .collect();
        ids.iter().all(|id| bodies.contains(id.as_str()))
    })
    .await;
    sidecar.stop().await;
}

/// Both collections share one change stream.
#[tokio::test]
async fn slow_webhook_does_not_delay_other_collections() {
    let mut fixture = Fixture::shared().await.with_slow_timers();
    // No poll happens during the test, so only the change stream can feed the fast webhook.
    fixture.interval = Duration::from_secs(600);
    let other = fixture.sibling();
    let dir = tempfile::tempdir().unwrap();
    let (slow, fast) = (WebhookServer::start().await, WebhookServer::start().await);
    slow.respond_with(|_| Reply::Delayed(Duration::from_secs(2), Box::new(Reply::status(204))));
    let sink = |name: &str, fixture: &Fixture, hook: &WebhookServer| {
        let labels = fixture.exchange("*");
        let url = hook.url("/");
        format!(
            "[[sink]]\nname = \"{name}\"\nkind = \"http\"\nevents = [\"{labels}\"]\nurl = \"{url}\"\nsecret = \"whsec_{SECRET}\"\n"
        )
    };
    let toml = sink("slow", &fixture, &slow) + &sink("quick", &other, &fast);
    for fixture in [&fixture, &other] {
        fixture.write(1).await;
    }
    let sidecar = start(&fixture, &dir.path().join("x.toml"), &toml, false);
    for fixture in [&fixture, &other] {
        fixture.wait_published().await;
    }
    fixture.write(5000).await;
    for _ in 0..20 {
        let ids = other.write(1).await;
        eventually(TIMEOUT, "the fast webhook receives the row", async || {
            let requests = fast.requests_with_status(204);
            requests
                .iter()
                .any(|request| request.text().contains(&ids[0]))
        })
        .await;
    }
    let backlog = fixture.unpublished().await;
    assert!(backlog > 2500, "the slow webhook delayed the fast one");
    sidecar.stop().await;
}

/// The webhook handles 100 rows per 50 ms and falls behind. That is not an outage, so the rate
/// limit must not apply.
#[tokio::test]
async fn lagging_webhook_catches_up_unthrottled() {
    let fixture = Fixture::shared().await.with_slow_timers();
    let created = fixture.consumer().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("x.toml");
    let server = WebhookServer::start().await;
    server
        .respond_with(|_| Reply::Delayed(Duration::from_millis(50), Box::new(Reply::status(204))));
    let sidecar = start(&fixture, &file, &hook_config(&server.url("/pots")), true);
    let ids = fixture.write(10_000).await;
    created.wait_for(ids.len(), TIMEOUT).await;
    fixture.wait_published().await;
    assert!(server.requests().len() >= ids.len() / 100);
    sidecar.stop().await;
}

/// One label of a row succeeds and the other fails. The results may be recorded in either order.
#[tokio::test]
async fn failed_label_is_retried_when_sibling_succeeds() {
    let mut fixture = WebhookFixture::new().await;
    // The default interval. A longer one batches more results into each update.
    fixture.base.interval = Duration::from_secs(5);
    let failed: Mutex<BTreeSet<String>> = Mutex::default();
    fixture.hook.respond_with(move |request| {
        let is_created = request.header("toa-label") == "created";
        let row = request.header("toa-row").to_owned();
        if is_created && failed.lock().unwrap().insert(row) {
            Reply::status(500)
        } else {
            Reply::status(204)
        }
    });
    let sink = fixture.sink_for("hook", "\"*\"", "batch_size = 1");
    let sidecar = fixture.start(&(fixture.component("\"created\", \"sync\"", "") + &sink));
    fixture.base.wait_for_lanes(&sidecar).await;
    let ids = fixture.base.write(30).await;
    let count_missing = || {
        let requests = fixture.hook.requests_with_status(204);
        let delivered = requests.iter().map(|request| {
            let header = |name| request.header(name).to_owned();
            (header("toa-row"), header("toa-label"))
        });
        let delivered: BTreeSet<(String, String)> = delivered.collect();
        let expected = ids
            .iter()
            .flat_map(|id| ["created", "sync"].map(|label| (id.clone(), label.to_owned())));
        expected
            .filter(|delivery| !delivered.contains(delivery))
            .count()
    };
    fixture.base.wait_published().await;
    assert_eq!(
        count_missing(),
        0,
        "every row is published, but some of the 60 messages are missing"
    );
    assert!(sidecar.stop().await.success());
}

/// The sidecar starts before any outbox exists, so every row is newer than the sinks.
#[tokio::test]
async fn start_now_delivers_first_events_of_database() {
    let fixture = Fixture::shared().await.with_slow_timers();
    let dir = tempfile::tempdir().unwrap();
    let (log, file) = (dir.path().join("pots.jsonl"), dir.path().join("x.toml"));
    let server = WebhookServer::start().await;
    let ordered = format!(
        "[[sink]]\nname = \"log\"\nkind = \"file\"\nevents = [\"*.created\"]\npath = {log:?}\n\
         order = \"commit\"\nstart = \"now\"\n"
    );
    let toml = hook_config(&server.url("/pots")) + "start = \"now\"\n" + &ordered;
    let sidecar = start(&fixture, &file, &toml, true);
    sidecar.wait_for_log("no outboxes found").await;
    let ids = fixture.write(20).await;
    fixture.wait_published().await;
    let requests = server.requests_with_status(204);
    let bodies: String = requests
        .iter()
        .map(|request| request.text().to_owned())
        .collect();
    let missing = ids.iter().filter(|id| !bodies.contains(id.as_str()));
    assert_eq!(missing.count(), 0, "the webhook missed rows");
    assert_file_has(&log, &ids).await;
    sidecar.stop().await;
}

/// The sink has `start = "now"` and starts before the second collection exists.
#[tokio::test]
async fn webhook_receives_first_events_of_new_collection() {
    let fixture = Fixture::shared().await.with_slow_timers();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("x.toml");
    let server = WebhookServer::start().await;
    let toml = hook_config(&server.url("/pots")) + "start = \"now\"\n";
    fixture.write(1).await;
    let sidecar = start(&fixture, &file, &toml, true);
    fixture.wait_published().await;
    let other = Fixture {
        database: fixture.database.clone(),
        mongodb: fixture.mongodb.clone(),
        ..Fixture::shared().await
    };
    let ids = other.write(3).await;
    other.wait_published().await;
    let bodies: String = server
        .requests_with_status(204)
        .iter()
        .map(|request| request.text().to_owned())
        .collect();
    assert!(
        ids.iter().all(|id| bodies.contains(id.as_str())),
        "{bodies}"
    );
    sidecar.stop().await;
}
