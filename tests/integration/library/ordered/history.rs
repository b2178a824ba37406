//! Recovery when the change stream cannot resume from the saved cursor.

use bson::doc;
use futures::StreamExt;
use test_support::{ReplicaSet, eventually, state};
use toa_outbox::{Label, SinkOptions};

use super::{RecordingSink, SINK, cursor, fixture, open, wait_for_stream, write_rows};
use crate::library::fixture::{Fixture, TIMEOUT};

/// Replaces the resume token, then expects the backlog to be delivered and streaming to resume.
async fn assert_recovers(rewrite: impl Fn(&str) -> String) {
    let fixture = fixture().await;
    let sink = RecordingSink::default();
    let outbox = open(&fixture, &sink, SinkOptions::commit_order()).await;
    wait_for_stream(&fixture).await;
    let mut changes = fixture.rows().watch().await.unwrap();
    write_rows(&outbox, 10).await;
    // The cursor may hold the token of an idle stream. Backdating that is no error until the oplog
    // has rolled over, so use the token of an event.
    let token = changes.next().await.unwrap().unwrap().id;
    let token = bson::serialize_to_document(&token).unwrap();
    sink.wait_for(10).await;
    fixture.drained().await;
    outbox.shutdown().await;
    fixture.seed(300, |_, _| {}).await;
    let token = rewrite(token.get_str("_data").unwrap());
    state::rewrite_token(&fixture.rows(), SINK, |_| token.clone()).await;
    let outbox = open(&fixture, &sink, SinkOptions::commit_order()).await;
    sink.wait_for(310).await;
    write_rows(&outbox, 20).await;
    sink.wait_for(330).await;
    fixture.drained().await;
    assert_eq!(
        sink.rows().len(),
        330,
        "no commit raced the recovery, so there should be no duplicates"
    );
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_resume_token_falls_back_to_backlog() {
    // The token starts with the cluster time in seconds. Set it to 1.
    assert_recovers(|token| format!("8200000001{}", &token[10..])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_resume_token_falls_back_to_backlog() {
    assert_recovers(|_| "nonsense".into()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_follows_recreated_collection() {
    let fixture = fixture().await;
    let sink = RecordingSink::default();
    let outbox = open(&fixture, &sink, SinkOptions::commit_order()).await;
    write_rows(&outbox, 10).await;
    sink.wait_for(10).await;
    fixture.drained().await;
    fixture.rows().drop().await.unwrap();
    fixture
        .database
        .create_collection(fixture.rows().name())
        .await
        .unwrap();
    write_rows(&outbox, 10).await;
    sink.wait_for(20).await;
    fixture.drained().await;
    outbox.shutdown().await;
}

/// Simulates an election: the server loses the stream's cursor, and reopening the stream fails.
#[tokio::test(flavor = "multi_thread")]
async fn stream_resumes_after_repeated_open_failures() {
    let set = ReplicaSet::start(1).await;
    let amqp = test_support::servers().await.rabbit.uri();
    let mut fixture = Fixture::new(&set.uri(), &amqp).await;
    fixture.settings.amqp.clear();
    fixture.component = fixture.bare_component().labels([Label::sync()]);
    let sink = RecordingSink::default();
    let outbox = open(&fixture, &sink, SinkOptions::commit_order()).await;
    wait_for_stream(&fixture).await;
    write_rows(&outbox, 10).await;
    sink.wait_for(10).await;
    fixture.drained().await;
    let load_cursor = async || cursor(&fixture).await.unwrap();
    let before = load_cursor().await.epoch;
    let fail_point = doc! { "failCommands": ["getMore", "aggregate"], "errorCode": 43 };
    set.fail_command(doc! { "mode": "alwaysOn", "data": fail_point })
        .await;
    eventually(TIMEOUT, "the owner restarts with a new epoch", async || {
        load_cursor().await.epoch > before
    })
    .await;
    assert!(
        load_cursor().await.is_streaming,
        "the cursor should stay in the stream phase"
    );
    set.clear_fail_point().await;
    write_rows(&outbox, 10).await;
    sink.wait_for(20).await;
    fixture.drained().await;
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn idle_stream_saves_cursor_every_minute() {
    let fixture = fixture().await;
    let sink = RecordingSink::default();
    let outbox = open(&fixture, &sink, SinkOptions::commit_order()).await;
    write_rows(&outbox, 1).await;
    sink.wait_for(1).await;
    fixture.drained().await;
    let token = async || cursor(&fixture).await.unwrap().token;
    let before = eventually(TIMEOUT, "the resume token is saved", async || token().await).await;
    eventually(TIMEOUT * 3, "a newer resume token is saved", async || {
        token().await.is_some_and(|token| token != before)
    })
    .await;
    outbox.shutdown().await;
}
