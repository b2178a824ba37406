//! MongoDB failures and limits, as seen by the sidecar.

use bson::doc;
use test_support::{Mongo, ReplicaSet, Sidecar, TIMEOUT, eventually, servers, state};

use crate::sidecar::fixture::{Fixture, row};

const STREAM_FAILED: &str = "reading the change stream failed";

#[tokio::test]
#[ignore = "starts its own servers"]
async fn standalone_server_is_rejected_with_one_line() {
    let mongo = Mongo::standalone().await;
    let uri = mongo.uri().replace("/?", "/tea?");
    let amqp = servers().await.rabbit.uri();
    let mut sidecar = Sidecar::start(&[("MONGODB", uri), ("AMQP", amqp)]);
    assert_eq!(sidecar.wait().await.code(), Some(1));
    let lines = sidecar.logs("toa-outbox:");
    assert!(
        lines.len() == 1 && lines[0].contains("standalone") && lines[0].contains("replica set"),
        "{lines:?}"
    );
}

#[tokio::test]
async fn lost_history_reopens_change_stream() {
    let mongo = ReplicaSet::start(1).await;
    let fixture = Fixture::with_servers(&mongo, &servers().await.rabbit.uri()).await;
    let mut fixture = fixture.with_slow_timers();
    fixture.mongodb.push_str("&appName=follower");
    fixture.write(1).await;
    let consumer = fixture.consumer().await;
    let sidecar = fixture.sidecar();
    fixture.wait_published().await;
    fail_get_more(&mongo, 286, 3).await;
    for _ in 0..50 {
        fixture.write(2).await;
    }
    eventually(TIMEOUT, "the change stream fails", async || {
        !sidecar.logs(STREAM_FAILED).is_empty()
    })
    .await;
    eventually(TIMEOUT, "every message arrives", async || {
        consumer.distinct() == 101
    })
    .await;
    fixture.wait_published().await;
    assert!(
        sidecar.logs(STREAM_FAILED).len() <= 2,
        "{:?}",
        sidecar.logs(STREAM_FAILED)
    );
    assert!(sidecar.stop().await.success());
    assert_eq!(consumer.count(), 101, "duplicate messages");
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn indexes_are_built_while_secondary_is_down() {
    let mongo = ReplicaSet::start(3).await;
    let fixture = Fixture::with_servers(&mongo, &servers().await.rabbit.uri()).await;
    let fixture = fixture.with_slow_timers();
    // Add a row, because indexes on an empty collection are built without waiting for a quorum.
    fixture.write(1).await;
    mongo.kill((mongo.primary_index().await + 1) % 3).await;
    let sidecar = fixture.sidecar();
    fixture.wait_published().await;
    assert!(state::is_indexed(&fixture.rows()).await);
    assert!(sidecar.stop().await.success());
}

/// Makes the change stream's next `times` `getMore` commands fail with `code`.
async fn fail_get_more(mongo: &ReplicaSet, code: i32, times: i32) {
    let fail_point = doc! {
        "mode": { "times": times },
        "data": { "failCommands": ["getMore"], "errorCode": code, "appName": "follower" },
    };
    mongo.fail_command(fail_point).await;
}

#[tokio::test]
async fn oversized_event_is_delivered_by_pump() {
    let fixture = Fixture::shared().await.with_slow_timers();
    fixture.write(1).await;
    let consumer = fixture.consumer().await;
    let sidecar = fixture.sidecar();
    fixture.wait_published().await;
    fixture.write(50).await;
    let (_, large) = row(doc! { "body": "x".repeat(16 * 1024 * 1024 - 4096) });
    fixture.rows().insert_one(large).await.unwrap();
    fixture.write(50).await;
    eventually(TIMEOUT, "every message arrives", async || {
        consumer.distinct() == 102
    })
    .await;
    fixture.wait_published().await;
    fixture.write(1).await;
    eventually(TIMEOUT, "a later row arrives", async || {
        consumer.distinct() == 103
    })
    .await;
    assert_eq!(consumer.count(), 103, "duplicate messages");
    assert!(sidecar.logs(STREAM_FAILED).len() <= 2);
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
#[ignore = "waits for a write to time out"]
async fn stalled_writes_end_on_the_server() {
    let mongo = ReplicaSet::start(1).await;
    let fixture = Fixture::with_servers(&mongo, &servers().await.rabbit.uri()).await;
    let sidecar = fixture.sidecar();
    fixture.commit_change().await;
    fixture.wait_published().await;
    let admin = mongo.client().await.database("admin");
    admin
        .run_command(doc! { "fsync": 1, "lock": true })
        .await
        .unwrap();
    let registry = format!("{}.outbox_sinks", fixture.database.name());
    let mut first = None;
    eventually(TIMEOUT, "the server ends a stalled write", async || {
        let query = doc! { "currentOp": 1, "ns": &registry, "secs_running": { "$gte": 2 } };
        let reply = admin.run_command(query).await.unwrap();
        let stalled = reply.get_array("inprog").unwrap().iter();
        let stalled = Vec::from_iter(stalled.filter_map(|it| it.as_document()?.get("opid")));
        first = first.take().or(stalled.first().copied().cloned());
        first
            .as_ref()
            .is_some_and(|first| !stalled.contains(&first))
    })
    .await;
    admin.run_command(doc! { "fsyncUnlock": 1 }).await.unwrap();
    fixture.commit_change().await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}
