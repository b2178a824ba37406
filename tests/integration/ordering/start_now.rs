//! Ordered sinks that skip the rows written before they were registered.

use futures::StreamExt;
use test_support::{now_millis, store_test};

use super::*;

fn start_now() -> SinkOptions {
    SinkOptions::commit_order().start_now()
}

#[store_test(mongodb, sql, every_store, workers = 2)]
async fn start_now_delivers_only_later_commits() {
    let (library, sink) = (library().await, RecordingSink::default());
    library.write(50).await;
    let service = open(&library, &sink, start_now()).await;
    commit(&service, 20).await;
    sink.wait_for(20).await;
    // The earlier rows must not stay outstanding.
    library.wait_published().await;
    assert_eq!(sink.rows().len(), 20);
    service.shutdown().await;
}

#[store_test(mongodb, sql)]
async fn ordered_sink_starts_at_beginning_or_now() {
    let fixture = with_sink(COMMIT).await.with_sink("search", START_NOW);
    let before = insert_published(&fixture, events(300)).await;
    let sidecar = fixture.start();
    fixture.wait_distinct(SINK, 300).await;
    eventually(TIMEOUT, "both sinks have started", async || {
        let lines = sidecar.logs(OWNER_LOG).concat();
        lines.contains(SINK) && lines.contains("search")
    })
    .await;
    let after = fixture.write(5).await;
    assert_receives(&fixture, &[before, after.clone()].concat()).await;
    assert_eq!(fixture.received("search"), after);
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, sql, workers = 2)]
async fn start_now_skips_nothing_when_the_component_moves_to_another_outbox() {
    let (mut library, sink) = (library().await, RecordingSink::default());
    library.component = library.component.outbox("former_outbox");
    open(&library, &sink, start_now()).await.shutdown().await;
    library.component = library.component.outbox(&library.base.outbox);
    library.write(5).await;
    let service = open(&library, &sink, start_now()).await;
    sink.wait_for(5).await;
    service.shutdown().await;
}

#[store_test(mongodb, workers = 2)]
async fn start_now_delivers_malformed_rows_after_repair() {
    let (library, sink) = (library().await, RecordingSink::default());
    let service = open(&library, &sink, start_now()).await;
    commit(&service, 1).await;
    sink.wait_for(1).await;
    library.wait_published().await;
    service.shutdown().await;
    let malformed = || with(row(doc! {}), doc! { "event": { "state": "a text" } });
    let rows = library.collection();
    let mut changes = rows.watch().await.unwrap();
    library.insert(malformed()).await;
    changes.next().await.unwrap().unwrap();
    // Position the cursor after the first malformed row and before the second.
    let token = bson::serialize_to_document(&changes.resume_token().unwrap()).unwrap();
    state::rewrite_token(&rows, SINK, |_| token.get_str("_data").unwrap().into()).await;
    library.insert(malformed()).await;
    let service = open(&library, &sink, start_now()).await;
    wait_for_stream(&library).await;
    let repair = doc! { "$set": { "event.state": { "material": "clay" } } };
    let filter = doc! { "event.state": "a text" };
    rows.update_many(filter, repair).await.unwrap();
    sink.wait_for(3).await;
    library.wait_published().await;
    service.shutdown().await;
}

/// The row is written before the sink starts but is due afterwards. It must not block the sink.
#[store_test(mongodb, sql)]
async fn start_now_is_not_blocked_by_earlier_scheduled_row() {
    let fixture = with_sink(START_NOW).await;
    let due = doc! { "pending": now_millis() + 5_000 };
    fixture.insert(with(named_row("tells no time"), due)).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log(OWNER_LOG).await;
    let id = fixture.write(1).await.remove(0);
    fixture.wait_published().await;
    assert!(fixture.received(SINK).contains(&id));
    assert!(sidecar.stop().await.success());
}
