//! Recovery when the change stream cannot resume from the saved cursor.

use futures::StreamExt;
use test_support::{exclusive_mongo, store_test};

use super::*;

/// Commits `count` rows, and waits until the sink has them and they are published.
async fn deliver(library: &Library, service: &Service, sink: &RecordingSink, count: usize) {
    let expected = sink.distinct().len() + count;
    commit(service, count).await;
    sink.wait_for(expected).await;
    library.wait_published().await;
}

/// Replaces the resume token, then expects the backlog to be delivered and streaming to resume.
async fn assert_recovers(rewrite: impl Fn(&str) -> String) {
    let (library, sink) = (library().await, RecordingSink::default());
    let service = open(&library, &sink, SinkOptions::commit_order()).await;
    wait_for_stream(&library).await;
    let mut changes = library.collection().watch().await.unwrap();
    deliver(&library, &service, &sink, 10).await;
    service.shutdown().await;
    library.write(300).await;
    // The cursor may hold the token of an idle stream. Backdating that is no error until the oplog
    // has rolled over, so use the token of an event.
    let token = changes.next().await.unwrap().unwrap().id;
    let token = bson::serialize_to_document(&token).unwrap();
    let token = rewrite(token.get_str("_data").unwrap());
    state::rewrite_token(&library.collection(), SINK, |_| token.clone()).await;
    let service = open(&library, &sink, SinkOptions::commit_order()).await;
    sink.wait_for(310).await;
    deliver(&library, &service, &sink, 20).await;
    // No commit raced the recovery, so there are no duplicates.
    assert_eq!(sink.rows().len(), 330);
    service.shutdown().await;
}

#[store_test(mongodb, workers = 2)]
async fn expired_resume_token_falls_back_to_backlog() {
    // The token starts with the cluster time in seconds. Set it to 1.
    assert_recovers(|token| format!("8200000001{}", &token[10..])).await;
}

#[store_test(mongodb, workers = 2)]
async fn invalid_resume_token_falls_back_to_backlog() {
    assert_recovers(|_| "nonsense".into()).await;
}

#[store_test(mongodb, workers = 2)]
async fn stream_follows_recreated_collection() {
    let (library, sink) = (library().await, RecordingSink::default());
    let service = open(&library, &sink, SinkOptions::commit_order()).await;
    deliver(&library, &service, &sink, 10).await;
    recreate_collection(&library).await;
    deliver(&library, &service, &sink, 10).await;
    service.shutdown().await;
}

/// Simulates an election: the server loses the stream's cursor, and reopening the stream fails.
#[store_test(mongodb, workers = 2)]
async fn stream_resumes_after_repeated_open_failures() {
    let (set, sink) = (exclusive_mongo().await, RecordingSink::default());
    let library = library_on(Fixture::on_mongo(&set.uri()).await).await;
    let service = open(&library, &sink, SinkOptions::commit_order()).await;
    wait_for_stream(&library).await;
    deliver(&library, &service, &sink, 10).await;
    let cursor = async || state::cursor(&library.collection(), SINK).await.unwrap();
    let before = cursor().await.epoch;
    let data = doc! { "failCommands": ["getMore", "aggregate"], "errorCode": 43 };
    let fail_point = doc! { "mode": "alwaysOn", "data": data };
    set.fail_command(fail_point).await;
    let has_restarted = async || cursor().await.epoch > before;
    eventually(TIMEOUT, "the owner has a new epoch", has_restarted).await;
    assert!(cursor().await.is_streaming, "it left the stream phase");
    set.clear_fail_point().await;
    deliver(&library, &service, &sink, 10).await;
    service.shutdown().await;
}

#[store_test(mongodb, nightly, workers = 2)]
async fn idle_stream_saves_cursor_every_minute() {
    let (library, sink) = (library().await, RecordingSink::default());
    let service = open(&library, &sink, SinkOptions::commit_order()).await;
    deliver(&library, &service, &sink, 1).await;
    let token = async || cursor(&library).await.unwrap().remove("token");
    let before = eventually(TIMEOUT, "the resume token is saved", &token).await;
    eventually(TIMEOUT * 3 / 2, "a newer token is saved", async || {
        token().await.is_some_and(|token| token != before)
    })
    .await;
    service.shutdown().await;
}
