//! Commit order in new outboxes, and the fallback to id order when stream history is lost.

use std::time::Duration;

use bson::doc;
use serde_json::Value;
use test_support::{Sidecar, TIMEOUT, eventually, id, state};

use crate::sidecar::{
    fixture::{Fixture, row},
    webhook::WebhookFixture,
};

const SINK: &str = "ledger";
const OWNER_LOG: &str = "acquired the cursor of an ordered sink";
const NO_OUTBOX_LOG: &str = "no outboxes found";
const LOST: &str = "commit order was lost";

async fn fixture() -> WebhookFixture {
    let mut fixture = WebhookFixture::new().await;
    // These tests assert zero duplicates, so the lease must not expire on a busy machine.
    fixture.base.heartbeat = Duration::from_secs(2);
    fixture
}

/// Inserts rows with random UUIDs and returns their ids in commit order.
async fn write_random(fixture: &Fixture, count: usize) -> Vec<String> {
    let random_row = |_| {
        let (_, mut row) = row(doc! { "material": "glass" });
        row.insert("_id", bson::Uuid::new());
        row
    };
    let rows: Vec<_> = (0..count).map(random_row).collect();
    fixture.rows().insert_many(&rows).await.unwrap();
    rows.iter().map(id).collect()
}

fn sorted(mut ids: Vec<String>) -> Vec<String> {
    ids.sort();
    ids
}

async fn assert_receives(fixture: &WebhookFixture, ids: &[String]) {
    fixture.wait_for(SINK, ids.len()).await;
    fixture.base.wait_published().await;
    assert_eq!(fixture.row_ids(SINK), ids);
}

async fn sink_status(fixture: &WebhookFixture) -> Value {
    let mut status = fixture.cli_json(&["status", "--json"]).await.into_iter();
    let sink = status.find(|line| line["sink"] == SINK && line["issues"].is_array());
    sink.unwrap_or_default()
}

async fn wait_for_pause(fixture: &WebhookFixture) -> Value {
    eventually(TIMEOUT, "the sink is paused", async || {
        Some(sink_status(fixture).await["paused"].clone()).filter(Value::is_object)
    })
    .await
}

async fn resume(fixture: &WebhookFixture, pause: &Value) {
    let circuit = pause["circuit"].as_str().unwrap();
    let args = ["sinks", "resume", SINK, "--circuit", circuit, "--json"];
    fixture.cli_json(&args).await;
}

/// Asserts that `status` and `check` report the loss with its time.
async fn assert_loss_is_reported(fixture: &WebhookFixture) {
    let status = sink_status(fixture).await;
    let mut issues = status["issues"].as_array().unwrap().iter();
    let issue = issues.find(|issue| issue["kind"] == "order_lost");
    let issue = issue.unwrap_or_else(|| panic!("{status}"));
    let since = issue["since"].as_str().unwrap();
    let expected = format!("{LOST} in {}", fixture.base.rows().name());
    for command in ["status", "check"] {
        let output = String::from_utf8(fixture.cli(&[command]).await.stdout).unwrap();
        let is_report = |line: &str| line.contains(&expected) && line.contains(since);
        assert!(output.lines().any(is_report), "{output}");
    }
}

/// Delivers one row, stops the sink, and invalidates its position. Returns the row's id.
async fn deliver_then_lose_history(fixture: &WebhookFixture, toml: &str) -> Vec<String> {
    let ids = fixture.base.write(1).await;
    let sidecar = fixture.start(toml);
    assert_receives(fixture, &ids).await;
    eventually(TIMEOUT, "the sink follows the change stream", async || {
        let cursor = state::cursor(&fixture.base.rows(), SINK).await;
        cursor.is_some_and(|cursor| cursor.is_streaming)
    })
    .await;
    assert!(sidecar.stop().await.success());
    state::invalidate_cursor(&fixture.base.rows(), SINK).await;
    ids
}

async fn start_without_outbox(fixture: &WebhookFixture, toml: &str) -> Sidecar {
    let sidecar = fixture.start(toml);
    sidecar.wait_for_log(NO_OUTBOX_LOG).await;
    sidecar
}

async fn assert_new_outbox_is_in_commit_order(options: &str) {
    let fixture = fixture().await;
    let _sidecar = start_without_outbox(&fixture, &fixture.sink(SINK, options)).await;
    let ids = write_random(&fixture.base, 60).await;
    assert_receives(&fixture, &ids).await;
}

#[tokio::test]
async fn running_audit_sink_gets_new_outbox_in_commit_order() {
    assert_new_outbox_is_in_commit_order("order = 'audit'").await;
}

#[tokio::test]
async fn start_now_sink_gets_new_outbox_in_commit_order() {
    assert_new_outbox_is_in_commit_order("order = 'commit'\nstart = 'now'").await;
}

#[tokio::test]
async fn stopped_sink_gets_new_outbox_in_commit_order() {
    let fixture = fixture().await;
    let toml = fixture.sink(SINK, "order = 'commit'");
    start_without_outbox(&fixture, &toml).await.stop().await;
    let other = fixture.start(&fixture.sink("other", ""));
    let ids = write_random(&fixture.base, 60).await;
    fixture.wait_for("other", 60).await;
    assert!(other.stop().await.success());

    let _sidecar = fixture.start(&toml);
    assert_receives(&fixture, &ids).await;
}

#[tokio::test]
async fn running_sink_keeps_its_watermark_in_the_oplog() {
    let fixture = fixture().await;
    let (toml, database) = (
        fixture.sink(SINK, "order = 'audit'"),
        &fixture.base.database,
    );
    start_without_outbox(&fixture, &toml).await.stop().await;
    state::backdate_watermark(database, SINK).await;
    let backdated = state::watermark(database, SINK).await;

    let _sidecar = fixture.start(&toml);
    eventually(TIMEOUT, "the watermark advances", async || {
        state::watermark(database, SINK).await > backdated
    })
    .await;
    let ids = write_random(&fixture.base, 60).await;
    assert_receives(&fixture, &ids).await;
}

#[tokio::test]
async fn audit_sink_waits_if_new_outbox_was_recreated() {
    let fixture = fixture().await;
    let toml = fixture.sink(SINK, "order = 'audit'");
    start_without_outbox(&fixture, &toml).await.stop().await;
    let (database, rows) = (&fixture.base.database, fixture.base.rows());
    database.create_collection(rows.name()).await.unwrap();
    rows.drop().await.unwrap();
    let ids = write_random(&fixture.base, 20).await;

    let sidecar = fixture.start(&toml);
    sidecar.wait_for_log(LOST).await;
    let pause = wait_for_pause(&fixture).await;
    assert!(fixture.row_ids(SINK).is_empty());
    resume(&fixture, &pause).await;
    assert_receives(&fixture, &sorted(ids)).await;
}

#[tokio::test]
async fn commit_sink_reports_lost_order_and_continues() {
    let fixture = fixture().await;
    let toml = fixture.sink(SINK, "order = 'commit'");
    let mut ids = deliver_then_lose_history(&fixture, &toml).await;
    ids.extend(sorted(write_random(&fixture.base, 20).await));

    let sidecar = fixture.start(&toml);
    assert_receives(&fixture, &ids).await;
    ids.extend(write_random(&fixture.base, 20).await);
    assert_receives(&fixture, &ids).await;
    assert!(sidecar.stop().await.success());
    assert_loss_is_reported(&fixture).await;
    assert!(sink_status(&fixture).await["paused"].is_null());
}

#[tokio::test]
async fn audit_sink_waits_for_operator_after_lost_order() {
    let fixture = fixture().await;
    let toml = fixture.sink(SINK, "order = 'audit'");
    let mut ids = deliver_then_lose_history(&fixture, &toml).await;
    let mut outstanding = write_random(&fixture.base, 20).await;

    let sidecar = fixture.start(&toml);
    let pause = wait_for_pause(&fixture).await;
    assert!(pause["reason"].as_str().unwrap().contains(LOST), "{pause}");
    sidecar.kill();
    // The history expires again while the sink waits, which must not pause it a second time.
    state::invalidate_cursor(&fixture.base.rows(), SINK).await;
    // This id is above the recorded backlog, so only a second fallback can deliver the row.
    let (_, mut late) = row(doc! {});
    late.insert("_id", bson::Uuid::from_bytes([0xff; 16]));
    fixture.base.rows().insert_one(&late).await.unwrap();
    outstanding.push(id(&late));

    let sidecar = fixture.start(&toml);
    sidecar.wait_for_log(OWNER_LOG).await;
    assert_loss_is_reported(&fixture).await;
    assert_eq!(wait_for_pause(&fixture).await, pause);
    assert_eq!(fixture.row_ids(SINK), ids, "nothing should be sent yet");

    resume(&fixture, &pause).await;
    ids.extend(sorted(outstanding));
    assert_receives(&fixture, &ids).await;
    ids.extend(write_random(&fixture.base, 20).await);
    assert_receives(&fixture, &ids).await;
    assert!(sink_status(&fixture).await["paused"].is_null());
}

#[tokio::test]
async fn lost_order_replaces_earlier_pause() {
    let fixture = fixture().await;
    let toml = fixture.sink(SINK, "order = 'audit'");
    deliver_then_lose_history(&fixture, &toml).await;
    write_random(&fixture.base, 20).await;
    let earlier = fixture.cli_json(&["sinks", "pause", SINK, "--json"]).await;

    let sidecar = fixture.start(&toml);
    sidecar.wait_for_log(LOST).await;
    let pause = wait_for_pause(&fixture).await;
    assert_ne!(pause["circuit"], earlier[0]["circuit"]);
}

#[tokio::test]
async fn lost_history_without_outstanding_rows_keeps_order() {
    let fixture = fixture().await;
    let toml = fixture.sink(SINK, "order = 'audit'");
    let mut ids = deliver_then_lose_history(&fixture, &toml).await;

    let sidecar = fixture.start(&toml);
    sidecar
        .wait_for_log("cannot resume the change stream")
        .await;
    ids.extend(write_random(&fixture.base, 20).await);
    assert_receives(&fixture, &ids).await;
    let status = sink_status(&fixture).await;
    assert!(status["paused"].is_null(), "{status}");
    assert_eq!(status["issues"], serde_json::json!([]));
}
