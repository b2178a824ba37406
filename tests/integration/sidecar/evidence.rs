//! A sink is healthy only with evidence, and `check` fails whenever `run` cannot start.

use bson::{Document, doc};
use serde_json::Value;
use test_support::{ReplicaSet, Sidecar, TIMEOUT, eventually};

use crate::sidecar::{fixture::Fixture, webhook::WebhookFixture};

/// Waits until `status` shows the sink `hook` of `outbox` in `state`, with an issue of this kind.
async fn wait_state(fixture: &WebhookFixture, outbox: &Fixture, state: &str, kind: Option<&str>) {
    eventually(TIMEOUT, &format!("{state}: {kind:?}"), async || {
        let lines = fixture.cli_json(&["status", "--json"]).await;
        let is_expected = |line: &Value| {
            let mut issues = line["issues"].as_array().into_iter().flatten();
            line["outbox"] == outbox.rows().name()
                && line["state"] == state
                && kind.is_none_or(|kind| issues.any(|issue| issue["kind"] == kind))
        };
        let is_shown = lines.iter().any(is_expected);
        is_shown.then_some(()).ok_or(format!("{lines:#?}"))
    })
    .await;
}

/// Starts a sidecar whose connections have the application name `relay`.
async fn start(mongo: &ReplicaSet) -> (WebhookFixture, Sidecar) {
    let fixture = WebhookFixture::with_base(Fixture::with_servers(mongo, "").await).await;
    let fixture = fixture.with_long_lease();
    fixture.base.write(1).await;
    let mut settings = fixture.settings(&fixture.sink("hook", ""));
    settings.push(("MONGODB", format!("{}&appName=relay", fixture.base.mongodb)));
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    let sidecar = Sidecar::start(&settings);
    fixture.base.wait_published().await;
    wait_state(&fixture, &fixture.base, "healthy", None).await;
    (fixture, sidecar)
}

/// Makes one command of the sidecar hang on one collection, for less than the request timeout.
async fn block(mongo: &ReplicaSet, command: &str, namespace: String) {
    let data = doc! {
        "failCommands": [command], "namespace": namespace, "appName": "relay",
        "blockConnection": true, "blockTimeMS": 29_000,
    };
    let fail_point = doc! { "mode": "alwaysOn", "data": data };
    mongo.fail_command(fail_point).await;
}

async fn assert_hang_is_reported(command: &str, kind: &str) {
    let mongo = ReplicaSet::start(1).await;
    let (fixture, sidecar) = start(&mongo).await;
    let (stuck, other) = (&fixture.base, fixture.base.sibling());
    block(&mongo, command, stuck.rows().namespace().to_string()).await;
    stuck.write(1).await;
    other.write(1).await;
    other.wait_published().await;
    wait_state(&fixture, stuck, "down", Some(kind)).await;
    let (status, body) = sidecar.get("/readyz").await;
    assert!(status == 503 && body.contains("no progress"), "{body}");
    wait_state(&fixture, &other, "healthy", None).await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn hanging_poll_is_reported() {
    assert_hang_is_reported("find", "poll_failing").await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn hanging_update_is_reported() {
    assert_hang_is_reported("update", "recording_failing").await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn instance_that_cannot_report_is_not_healthy() {
    let mongo = ReplicaSet::start(1).await;
    let (fixture, _sidecar) = start(&mongo).await;
    let registry = fixture.base.database.collection::<Document>("outbox_sinks");
    block(&mongo, "findAndModify", registry.namespace().to_string()).await;
    // Saves waiting for the report to expire.
    let reports = doc! { "health": { "$exists": true } };
    registry.delete_many(reports).await.unwrap();
    wait_state(&fixture, &fixture.base, "degraded", Some("unverified")).await;
}

#[tokio::test]
async fn uri_options_do_not_affect_the_relay() {
    let options = [
        "readConcernLevel=local",
        "readConcernLevel=available&readPreference=secondary&retryReads=false",
        "readConcernLevel=linearizable&w=5&wTimeoutMS=1&retryWrites=false",
        "readConcernLevel=snapshot&w=1&journal=false&maxPoolSize=1",
    ];
    let runs = options.map(async |options| {
        let mut fixture = WebhookFixture::new().await;
        fixture.base.mongodb += &format!("&{options}");
        fixture.base.write(1).await;
        let toml = fixture.sink("hook", "") + &fixture.sink("ledger", "order = 'commit'");
        let sidecar = fixture.start(&toml);
        fixture.base.wait_published().await;
        fixture.base.write(1).await;
        fixture.wait_for("ledger", 2).await;
        fixture.base.wait_published().await;
        for command in ["init", "check", "status", "list"] {
            let output = fixture.cli(&[command]).await;
            assert!(output.status.success(), "{options}: {output:?}");
        }
        assert!(sidecar.stop().await.success(), "{options}");
    });
    futures::future::join_all(runs).await;
}

#[tokio::test]
async fn check_fails_on_conflicting_order() {
    let fixture = WebhookFixture::new().await;
    fixture.base.write(1).await;
    let sidecar = fixture.start(&fixture.sink("hook", ""));
    fixture.base.wait_published().await;
    assert!(sidecar.stop().await.success());
    let mut sidecar = fixture.start(&fixture.sink("hook", "order = 'commit'"));
    assert!(!sidecar.wait().await.success());
    let output = fixture.cli(&["check"]).await;
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success(), "{text}");
    assert!(text.contains("it is registered"), "{text}");
}

#[tokio::test]
async fn sink_of_new_database_is_idle() {
    let fixture = WebhookFixture::new().await;
    let sidecar = fixture.start(&fixture.sink("hook", ""));
    sidecar.wait_for_log("sink is active").await;
    let sink = eventually(TIMEOUT, "the sink is idle", async || {
        let mut lines = fixture.cli_json(&["status", "--json"]).await.into_iter();
        lines.find(|line| line["sink"] == "hook" && line["state"] == "idle")
    })
    .await;
    assert_eq!(sink["issues"][0]["severity"], "note", "{sink}");
}
