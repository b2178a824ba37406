//! Ordered sinks that are unavailable or paused.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

use test_support::{eventually, state};
use toa_outbox::{BatchError, Message, Outbox, Outcome, Sink, SinkOptions};

use super::{RecordingSink, SINK, fixture, write_rows};
use crate::library::fixture::TIMEOUT;

/// Reports `Unavailable` for the first two calls, then accepts everything.
#[derive(Clone, Default)]
struct UnavailableSink(Arc<AtomicUsize>, RecordingSink);

impl Sink for UnavailableSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        assert!(batch.iter().all(|message| message.attempt() == 1));
        match self.0.fetch_add(1, Relaxed) {
            0 | 1 => Err(BatchError::unavailable("connection refused")),
            _ => self.1.send(batch).await,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unavailable_sink_is_probed_without_using_attempts() {
    let fixture = fixture().await;
    let sink = UnavailableSink::default();
    fixture.seed(64, |_, _| {}).await;
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let outbox = builder
        .sink_with(SINK, ["*"], sink.clone(), SinkOptions::commit_order())
        .open()
        .await
        .unwrap();
    sink.1.wait_for(64).await;
    fixture.drained().await;
    assert!(sink.1.rows().is_sorted() && sink.1.rows().len() == 64);
    assert!(state::failed(&fixture.rows()).await.is_empty());
    outbox.shutdown().await;
}

/// Accepts the first message, then requests a pause until the flag is set.
#[derive(Clone, Default)]
struct PausingSink(Arc<AtomicBool>, RecordingSink);

impl Sink for PausingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        if self.0.load(Relaxed) {
            return self.1.send(batch).await;
        }
        let accepted = usize::from(self.1.rows().is_empty());
        let mut outcomes = self.1.send(&batch[..accepted]).await?;
        let pause = Outcome::Pause {
            reason: "tea time".into(),
            circuit: Some("tea".into()),
            retry_after: None,
        };
        outcomes.resize(batch.len(), pause);
        Ok(outcomes)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_and_resume_cause_no_duplicates() {
    let fixture = fixture().await;
    let sink = PausingSink::default();
    fixture.seed(64, |_, _| {}).await;
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let outbox = builder
        .sink_with(SINK, ["*"], sink.clone(), SinkOptions::commit_order())
        .open()
        .await
        .unwrap();
    sink.1.wait_for(1).await;
    eventually(TIMEOUT, "the pause is stored", async || {
        state::pause_state(&fixture.database, SINK).await
    })
    .await;
    write_rows(&outbox, 3).await;
    fixture.drained_to(66).await;
    sink.0.store(true, Relaxed);
    assert_eq!(sink.1.rows().len(), 1);
    state::resume(&fixture.database, SINK).await;
    sink.1.wait_for(67).await;
    fixture.drained().await;
    assert_eq!(sink.1.rows().len(), 67);
    outbox.shutdown().await;
}
