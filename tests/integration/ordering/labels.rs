//! Instances whose labels differ share the cursor of an ordered sink.

use futures::future::join_all;
use test_support::store_test;
use toa_outbox::RetryPolicy;

use super::*;
use crate::common::LogCapture;

/// An instance that lacks a label moves the cursor past rows that still need that label. The next
/// owner makes those rows due, and its pump polls while these updates are still running.
///
/// It runs alone, because each of its 24 change streams would scan the other tests' oplog entries.
#[store_test(mongodb, serial, workers = 2)]
async fn label_missed_by_the_previous_owner_is_delivered_once() {
    let _log = LogCapture::start();
    // Concurrent outboxes advance the majority commit point, which exposes half-finished updates.
    join_all((0..8).map(|_| deliver_missed_label())).await;
}

async fn deliver_missed_label() {
    const ROWS: usize = 400;
    let (mut both, sink) = (library().await, RecordingSink::default());
    // A shutdown that times out leaves the cursor unsaved, and the next owner repeats its rows.
    both.settings.shutdown_timeout = TIMEOUT;
    both.component = both
        .bare_component()
        .labels([Label::created(), Label::sync()]);
    let mut without_sync = both.clone();
    without_sync.component = both.bare_component().labels([Label::created()]);
    let first = open(&both, &sink, SinkOptions::commit_order()).await;
    wait_for_stream(&both).await;
    first.shutdown().await;

    let second = open(&without_sync, &sink, SinkOptions::commit_order()).await;
    both.insert_all(changes(&both, ROWS)).await;
    sink.wait_for(ROWS).await;
    second.shutdown().await;
    assert_eq!(sink.rows().len(), ROWS);

    let last = open(&both, &sink, SinkOptions::commit_order()).await;
    both.wait_published().await;
    last.shutdown().await;
    assert_eq!(sink.rows().len(), 2 * ROWS);
}

/// Neither instance has all labels. The one without the cursor sends the label that only it has,
/// but not before the cursor has passed the row.
#[store_test(mongodb, workers = 2)]
async fn label_that_the_owner_lacks_follows_the_cursor() {
    const ROWS: usize = 5;
    let mut library = library().await.with_broker().await;
    let (sink, mut services) = (RecordingSink::default(), Vec::new());
    for label in ["old", "new"] {
        let labels = [Label::created(), Label::new(label).when(|_| Ok(true))];
        library.component = library.bare_component().labels(labels);
        let options = SinkOptions::commit_order().retry(RetryPolicy::forever());
        services.push(open(&library, &sink, options).await);
    }
    wait_for_stream(&library).await;
    let rows = changes(&library, ROWS);
    sink.failing.lock().unwrap().insert(id(&rows[0]));
    library.insert_all(rows).await;
    // The broker's completions add the ordered sink's deliveries, where a pump can find them.
    library.wait_recorded("amqp").await;
    for service in &services {
        service.run_once().await.unwrap();
    }
    assert_eq!(sink.rows(), [""; 0], "rows overtook the blocked one");

    sink.failing.lock().unwrap().clear();
    library.wait_published().await;
    join_all(services.iter().map(Service::shutdown)).await;
    assert_eq!(sink.rows().len(), 3 * ROWS);
}
