//! A failing head row that recovers, or that an operator edits or deletes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::doc;
use test_support::{CommitLog, eventually};
use toa_outbox::{BatchError, Limits, Message, Outbox, Outcome, RetryPolicy, Sink, SinkOptions};

use super::{RecordingSink, SINK, cursor, dead_letters, fixture, wait_for_stream};
use crate::library::fixture::{Fixture, TIMEOUT};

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
        Limits {
            batch_size: 1,
            ..Limits::default()
        }
    }
}

/// Starts the sink on an empty outbox, so that all rows come from the oplog.
async fn start(
    fixture: &Fixture,
    receiver: &Receiver,
    options: SinkOptions,
) -> (Outbox, CommitLog) {
    let (component, settings) = (fixture.component.clone(), fixture.settings.clone());
    let builder = Outbox::builder(&fixture.database, component, settings);
    let builder = builder.sink_with(SINK, ["*"], receiver.clone(), options);
    let outbox = builder.open().await.unwrap();
    wait_for_stream(fixture).await;
    (outbox, CommitLog::start(&fixture.rows()).await)
}

/// Sends three rows to a receiver that fails its first `failures` requests. Returns their
/// positions in commit order, in the order in which they arrived.
async fn arrivals_after_outage(failures: usize) -> Vec<usize> {
    let (fixture, receiver) = (fixture().await, Receiver::default());
    receiver.outage.store(failures, Relaxed);
    let policy = RetryPolicy::schedule([Duration::from_millis(200); 4]);
    let options = SinkOptions::commit_order().retry(policy);
    let (outbox, commits) = start(&fixture, &receiver, options).await;
    fixture.seed(3, |_, _| {}).await;
    fixture.drained().await;
    outbox.shutdown().await;
    assert!(dead_letters(&fixture).await.is_empty());
    let order = commits.collect(3, TIMEOUT).await;
    let position = |row: &String| order.iter().position(|other| other == row).unwrap();
    receiver.accepted.rows().iter().map(position).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_during_fifth_attempt_keeps_order() {
    assert_eq!(arrivals_after_outage(5).await, [0, 1, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_just_before_neighbour_test_swaps_two_rows() {
    assert_eq!(arrivals_after_outage(6).await, [1, 0, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_after_failed_neighbour_test_keeps_order() {
    assert_eq!(arrivals_after_outage(7).await, [0, 1, 2]);
}

/// The rows exceed the stream's byte budget, and a linger between requests would take minutes.
#[tokio::test(flavor = "multi_thread")]
async fn audit_sends_single_messages_without_lingering() {
    let (fixture, receiver) = (fixture().await, Receiver::default());
    let (outbox, commits) = start(&fixture, &receiver, SinkOptions::audit()).await;
    let state = doc! { "photo": "x".repeat(200_000) };
    fixture
        .seed(60, |row, _| {
            let event = row.get_document_mut("event").unwrap();
            event.insert("state", &state);
        })
        .await;
    fixture.drained().await;
    assert_eq!(receiver.accepted.rows(), commits.collect(60, TIMEOUT).await);
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shrinking_or_deleting_oversized_row_unblocks_audit() {
    let (fixture, receiver) = (fixture().await, Receiver::default());
    let (outbox, _) = start(&fixture, &receiver, SinkOptions::audit()).await;
    let ids = ["shrunk", "deleted", "published", "small"];
    fixture
        .seed(4, |row, index| {
            let photo = "x".repeat(if index < 3 { 1_100_000 } else { 1 });
            row.insert("_id", ids[index as usize]);
            let event = row.get_document_mut("event").unwrap();
            event.insert("state", doc! { "photo": photo });
        })
        .await;
    let wait_blocked_after = async |row: Option<&str>| {
        eventually(TIMEOUT, "the next row blocks the sink", async || {
            let cursor = cursor(&fixture).await.unwrap();
            cursor.failures > 0 && cursor.row == row.map(Into::into)
        })
        .await;
    };
    let rows = fixture.rows();

    wait_blocked_after(None).await;
    let shrink = doc! { "$set": { "event.state.photo": "removed" } };
    let update = rows.update_one(doc! { "_id": "shrunk" }, shrink);
    update.await.unwrap();

    wait_blocked_after(Some("shrunk")).await;
    rows.delete_one(doc! { "_id": "deleted" }).await.unwrap();

    wait_blocked_after(Some("deleted")).await;
    let publish = doc! { "$set": { "published": true } };
    let update = rows.update_one(doc! { "_id": "published" }, publish);
    update.await.unwrap();

    fixture.drained().await;
    assert_eq!(receiver.accepted.rows(), ["shrunk", "small"]);
    outbox.shutdown().await;
}
