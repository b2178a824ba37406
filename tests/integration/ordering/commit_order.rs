//! Rows arrive once, in the order of their commits.

use std::sync::Mutex;

use test_support::store_test;
use tokio::sync::oneshot;

use super::*;

/// SQL stores have no positions, and let overlapping transactions interleave.
#[store_test(mongodb, workers = 2)]
async fn rows_arrive_in_commit_order_not_id_order() {
    let (library, sink) = (library().await, RecordingSink::default());
    let service = open(&library, &sink, SinkOptions::commit_order()).await;
    wait_for_stream(&library).await;
    commit(&service, 1).await;
    sink.wait_for(1).await;
    // This row gets its id before the next 20 rows, but commits after them.
    let writer = service.mongo().clone();
    let ((ready_tx, ready_rx), (go_tx, go_rx)) = (oneshot::channel(), oneshot::channel::<()>());
    let slow_commit = tokio::spawn(async move {
        let channels = Mutex::new(Some((ready_tx, go_rx)));
        let write = writer.transaction(async move |tx| {
            tx.emit(Event::created(doc! { "late": true })).await?;
            let channels = channels.lock().unwrap().take();
            if let Some((ready_tx, go_rx)) = channels {
                ready_tx.send(()).unwrap();
                go_rx.await.unwrap();
            }
            Ok::<_, toa_outbox::Error>(())
        });
        write.await.unwrap();
    });
    ready_rx.await.unwrap();
    commit(&service, 20).await;
    sink.wait_for(21).await;
    go_tx.send(()).unwrap();
    slow_commit.await.unwrap();
    commit(&service, 5).await;
    sink.wait_for(27).await;
    library.wait_published().await;
    let messages = sink.messages();
    assert_eq!(messages.len(), 27, "expected no duplicates");
    let mut bodies = messages.iter().map(|it| String::from_utf8_lossy(it.body()));
    assert_eq!(bodies.position(|body| body.contains("late")), Some(21));
    assert!(!sink.rows().is_sorted(), "the rows arrived in id order");
    let positions = Vec::from_iter(messages.iter().map(|it| it.position().unwrap()));
    assert!(positions.is_sorted(), "{positions:?}");
    service.shutdown().await;
}

#[store_test(mongodb, sql, workers = 2)]
async fn ordered_sink_and_broker_each_receive_once() {
    let library = library().await.with_long_lease().with_broker().await;
    let (consumer, sink) = (library.consumer(EVENT).await, RecordingSink::default());
    let service = open(&library, &sink, SinkOptions::commit_order()).await;
    commit(&service, 500).await;
    consumer.wait_for(500, TIMEOUT).await;
    sink.wait_for(500).await;
    library.wait_published().await;
    assert_eq!((consumer.count(), sink.rows().len()), (500, 500));
    service.shutdown().await;
}
