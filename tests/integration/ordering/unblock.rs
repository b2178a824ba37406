//! A failing head row that recovers, or that an operator edits or deletes.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use test_support::store_test;
use toa_outbox::{BatchError, Limits, Message, Outcome, RetryPolicy};

use super::*;

/// Like a webhook, takes one message per request and rejects bodies over 1 MiB.
#[derive(Clone, Default)]
struct Receiver {
    /// The number of requests that are still to fail.
    outage: Arc<AtomicUsize>,
    accepted: RecordingSink,
}

impl Sink for Receiver {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let count_down = |left: usize| left.checked_sub(1);
        if self
            .outage
            .fetch_update(Relaxed, Relaxed, count_down)
            .is_ok()
        {
            return Ok(vec![Outcome::Retry("status 500".into())]);
        }
        if batch[0].body().len() > 1024 * 1024 {
            return Ok(vec![Outcome::Reject("status 413".into())]);
        }
        self.accepted.send(batch).await
    }

    fn limits(&self) -> Limits {
        let mut limits = Limits::default();
        limits.batch_size = 1;
        limits
    }
}

/// Starts the sink on an empty outbox, so that all rows come from the stream.
async fn start(options: SinkOptions) -> (Library, Receiver, Service) {
    let (library, receiver) = (library().await, Receiver::default());
    let service = open(&library, &receiver, options).await;
    wait_for_stream(&library).await;
    (library, receiver, service)
}

/// Sends three rows to a receiver that fails its first `failures` requests. Returns their
/// positions in commit order, in the order in which they arrived.
async fn arrivals_after_outage(failures: usize) -> Vec<usize> {
    let policy = RetryPolicy::schedule([Duration::from_millis(200); 4]);
    let (library, receiver, service) = start(SinkOptions::commit_order().retry(policy)).await;
    receiver.outage.store(failures, Relaxed);
    let order = library.write(3).await;
    library.wait_published().await;
    service.shutdown().await;
    assert!(library.dead().await.is_empty());
    let position = |row: &String| order.iter().position(|other| other == row).unwrap();
    receiver.accepted.rows().iter().map(position).collect()
}

#[store_test(mongodb, sql, workers = 2)]
async fn recovery_during_fifth_attempt_keeps_order() {
    assert_eq!(arrivals_after_outage(5).await, [0, 1, 2]);
}

#[store_test(mongodb, sql, workers = 2)]
async fn recovery_just_before_neighbour_test_swaps_two_rows() {
    assert_eq!(arrivals_after_outage(6).await, [1, 0, 2]);
}

#[store_test(mongodb, sql, workers = 2)]
async fn recovery_after_failed_neighbour_test_keeps_order() {
    assert_eq!(arrivals_after_outage(7).await, [0, 1, 2]);
}

/// The rows exceed the stream's byte budget, and a linger between requests would take minutes.
#[store_test(mongodb, sql, workers = 2)]
async fn audit_sends_single_messages_without_lingering() {
    let (library, receiver, service) = start(SinkOptions::audit()).await;
    let rows = (0..60).map(|_| event(EVENT, "x".repeat(200_000)));
    let order = library.insert_all(rows.collect()).await;
    let published = tokio::time::timeout(TIMEOUT, library.wait_published()).await;
    published.expect("the sink should not linger");
    assert_eq!(receiver.accepted.rows(), order);
    service.shutdown().await;
}

#[store_test(mongodb, sql, workers = 2)]
async fn shrinking_or_deleting_oversized_row_unblocks_audit() {
    let (library, receiver, service) = start(SinkOptions::audit()).await;
    let oversized = |id| with(event(EVENT, "x".repeat(1_100_000)), doc! { "_id": id });
    let mut rows = Vec::from(["shrunk", "deleted", "published"].map(oversized));
    rows.push(named_row("small"));
    library.insert_all(rows.clone()).await;
    let wait_blocked = async |head: &str, previous: Option<&str>| {
        let previous = previous.filter(|_| library.store.is_mongo());
        wait_for_cursor(&library, "the next row blocks the sink", |cursor| {
            let failure = cursor.get_document("failure").ok();
            failure.and_then(|failure| failure.get_str("row").ok()) == Some(head)
                && failures(cursor) > 0
                && cursor.get_str("row").ok() == previous
        })
        .await;
    };

    wait_blocked("shrunk", None).await;
    edit_row(
        &library,
        &rows[0],
        doc! { "event.payload": 1 },
        "payload = '1'",
    )
    .await;
    wait_blocked("deleted", Some("shrunk")).await;
    delete_rows(&library, &["deleted"]).await;
    wait_blocked("published", Some("deleted")).await;
    let assignment = "state = 3, delivery = '{}'";
    edit_row(&library, &rows[2], doc! { "published": true }, assignment).await;

    library.wait_published().await;
    assert_eq!(receiver.accepted.rows(), ["shrunk", "small"]);
    service.shutdown().await;
}
