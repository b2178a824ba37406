//! Operator replays.

use std::sync::{Arc, Mutex};

use bson::doc;
use test_support::{eventually, state};
use toa_outbox::{BatchError, Message, Outbox, Outcome, RetryPolicy, Sink, SinkOptions};

use crate::library::fixture::{Fixture, TIMEOUT};

/// A message's replay flag and body.
type Record = (bool, Vec<u8>);

#[derive(Clone, Default)]
struct RecordingSink(Arc<Mutex<Vec<Record>>>);

impl Sink for RecordingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let records = batch
            .iter()
            .map(|message| (message.is_replay(), message.body().to_vec()));
        self.0.lock().unwrap().extend(records);
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

#[tokio::test]
async fn audit_replay_sends_full_event() {
    let fixture = Fixture::shared().await;
    let sink = RecordingSink::default();
    let options = SinkOptions::audit().retry(RetryPolicy::backoff());
    let outbox = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    )
    .sink_with("audit", ["*.created"], sink.clone(), options)
    .open()
    .await
    .unwrap();
    fixture.seed(1, |_, _| {}).await;
    fixture.drained().await;
    let row = fixture.rows().find_one(doc! {}).await.unwrap().unwrap();
    state::replay(&fixture.rows(), row.get("_id").unwrap(), "audit/created").await;
    eventually(TIMEOUT, "the row is replayed", async || {
        sink.0.lock().unwrap().len() == 2
    })
    .await;
    let bodies = sink.0.lock().unwrap().clone();
    let ((first_is_replay, body), (second_is_replay, replayed)) = (&bodies[0], &bodies[1]);
    assert!(!first_is_replay && *second_is_replay);
    assert_eq!(
        String::from_utf8_lossy(replayed),
        String::from_utf8_lossy(body)
    );
    outbox.shutdown().await;
}
