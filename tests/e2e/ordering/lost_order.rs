//! The fallback to id order when the change stream's history is lost, and how it is reported.

use test_support::store_test;

use super::*;

const LOST: &str = "commit order was lost";

fn sorted(mut ids: Vec<String>) -> Vec<String> {
    ids.sort();
    ids
}

async fn wait_for_pause(fixture: &Fixture) -> Value {
    eventually(TIMEOUT, "the sink is paused", async || {
        Some(sink_status(fixture).await["paused"].clone()).filter(Value::is_object)
    })
    .await
}

async fn resume(fixture: &Fixture, pause: &Value) {
    let circuit = pause["circuit"].as_str().unwrap();
    let args = ["sinks", "resume", SINK, "--circuit", circuit, "--json"];
    fixture.run(&args).await.json();
}

/// Asserts that `status` and `check` report the loss with its time.
async fn assert_loss_is_reported(fixture: &Fixture) {
    let status = sink_status(fixture).await;
    let mut issues = status["issues"].as_array().unwrap().iter();
    let issue = issues.find(|issue| issue["kind"] == "order_lost");
    let issue = issue.unwrap_or_else(|| panic!("{status}"));
    let since = issue["since"].as_str().unwrap();
    let expected = format!("of {}: {LOST}", fixture.component());
    for command in ["status", "check"] {
        let output = fixture.try_run(command).await.stdout;
        let is_report = |line: &str| line.contains(&expected) && line.contains(since);
        assert!(output.lines().any(is_report), "{output}");
    }
}

/// Delivers one row, stops the sink, and invalidates its position. Also returns the row's id.
async fn deliver_then_lose_history(options: &str) -> (Fixture, Vec<String>) {
    let fixture = without_outbox(options).await;
    let ids = fixture.write(1).await;
    let sidecar = fixture.start();
    assert_receives(&fixture, &ids).await;
    wait_for_stream(&fixture).await;
    assert!(sidecar.stop().await.success());
    state::invalidate_cursor(&fixture.collection(), SINK).await;
    (fixture, ids)
}

#[store_test(mongodb)]
async fn audit_sink_waits_if_new_outbox_was_recreated() {
    let fixture = without_outbox(AUDIT).await;
    start_without_outbox(&fixture).await.stop().await;
    let create = fixture.mongo().create_collection(&fixture.outbox);
    create.await.unwrap();
    fixture.collection().drop().await.unwrap();
    let ids = write_random(&fixture, 20).await;

    let sidecar = fixture.start();
    sidecar.wait_for_log(LOST).await;
    let pause = wait_for_pause(&fixture).await;
    assert!(fixture.received(SINK).is_empty());
    resume(&fixture, &pause).await;
    assert_receives(&fixture, &sorted(ids)).await;
}

#[store_test(mongodb)]
async fn commit_sink_reports_lost_order_and_continues() {
    let (fixture, mut ids) = deliver_then_lose_history(COMMIT).await;
    ids.extend(sorted(write_random(&fixture, 20).await));

    let sidecar = fixture.start();
    assert_receives(&fixture, &ids).await;
    ids.extend(write_random(&fixture, 20).await);
    assert_receives(&fixture, &ids).await;
    assert!(sidecar.stop().await.success());
    assert_loss_is_reported(&fixture).await;
    assert!(sink_status(&fixture).await["paused"].is_null());
}

#[store_test(mongodb)]
async fn audit_sink_waits_for_operator_after_lost_order() {
    let (fixture, mut ids) = deliver_then_lose_history(AUDIT).await;
    // The second sidecar waits for the lease of the killed one.
    let fixture = fixture.with("HEARTBEAT", 2000);
    let mut outstanding = write_random(&fixture, 20).await;

    let sidecar = fixture.start();
    let pause = wait_for_pause(&fixture).await;
    assert!(pause["reason"].as_str().unwrap().contains(LOST), "{pause}");
    sidecar.kill();
    // The history expires again while the sink waits, which must not pause it a second time.
    state::invalidate_cursor(&fixture.collection(), SINK).await;
    // This id is above the recorded backlog, so only a second fallback can deliver the row.
    let late = with(
        event(EVENT, 1),
        doc! { "_id": bson::Uuid::from_bytes([0xff; 16]) },
    );
    outstanding.push(fixture.insert(late).await);

    let sidecar = fixture.start();
    sidecar.wait_for_log(OWNER_LOG).await;
    assert_loss_is_reported(&fixture).await;
    assert_eq!(wait_for_pause(&fixture).await, pause);
    assert_eq!(fixture.received(SINK), ids, "nothing should be sent yet");

    resume(&fixture, &pause).await;
    ids.extend(sorted(outstanding));
    assert_receives(&fixture, &ids).await;
    ids.extend(write_random(&fixture, 20).await);
    assert_receives(&fixture, &ids).await;
    assert!(sink_status(&fixture).await["paused"].is_null());
}

#[store_test(mongodb)]
async fn audit_sink_sends_canary_after_lost_order() {
    let (fixture, mut ids) = deliver_then_lose_history(AUDIT).await;
    let outstanding = sorted(write_random(&fixture, 20).await);
    let _sidecar = fixture.start();
    let pause = wait_for_pause(&fixture).await;
    let circuit = pause["circuit"].as_str().unwrap();
    let resume = format!("sinks resume {SINK} --circuit {circuit} --canary");

    refuse(&fixture, &outstanding[0], 500);
    let error = fixture.try_run(&resume).await.assert_code(1).stderr;
    assert!(error.contains(&outstanding[0]), "{error}");
    assert_eq!(fixture.hook.requests().len(), ids.len() + 1);
    assert_eq!(wait_for_pause(&fixture).await, pause);

    fixture.hook.respond_with(|_| Reply::status(204));
    fixture.run(&resume).await;
    ids.extend(outstanding);
    assert_receives(&fixture, &ids).await;
}

#[store_test(mongodb)]
async fn lost_order_replaces_earlier_pause() {
    let (fixture, _) = deliver_then_lose_history(AUDIT).await;
    write_random(&fixture, 20).await;
    let earlier = fixture
        .run(&["sinks", "pause", SINK, "--json"])
        .await
        .json();

    let sidecar = fixture.start();
    sidecar.wait_for_log(LOST).await;
    let pause = wait_for_pause(&fixture).await;
    assert_ne!(pause["circuit"], earlier[0]["circuit"]);
}

#[store_test(mongodb)]
async fn lost_history_without_outstanding_rows_keeps_order() {
    let (fixture, mut ids) = deliver_then_lose_history(AUDIT).await;

    let sidecar = fixture.start();
    sidecar
        .wait_for_log("cannot resume the change stream")
        .await;
    ids.extend(write_random(&fixture, 20).await);
    assert_receives(&fixture, &ids).await;
    let status = sink_status(&fixture).await;
    assert!(status["paused"].is_null(), "{status}");
    assert_eq!(status["issues"], serde_json::json!([]));
}
