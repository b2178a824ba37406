//! Ordered sinks that are unavailable or paused.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

use toa_outbox::{BatchError, Message, Outbox, Outcome, Sink, SinkOptions};

use super::{RecordingSink, SINK, fixture, open, write_rows};
use crate::{
    fixture::TIMEOUT,
    support::{eventually, state},
};

/// Reports `Unavailable` for the first two calls, then accepts everything.
#[derive(Clone, Default)]
struct UnavailableSink(Arc<AtomicUsize>, RecordingSink);

impl Sink for UnavailableSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        match self.0.fetch_add(1, Relaxed) {
            0 | 1 => Err(BatchError::unavailable("connection refused")),
            _ => self.1.send(batch).await,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unavailable_sink_does_not_bisect_batch() {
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
    // Two failed calls, then a few batches for all rows. Bisection would need more.
    assert!(sink.0.load(Relaxed) <= 5, "{:?}", sink.0);
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_and_retries_are_not_live() {
    let fixture = fixture().await;
    let sink = RecordingSink::default();
    fixture.seed(20, |_, _| {}).await;
    let outbox = open(&fixture, &sink, SinkOptions::commit_order()).await;
    sink.wait_for(20).await;
    write_rows(&outbox, 5).await;
    sink.wait_for(25).await;
    let calls = sink.0.calls.load(Relaxed);
    sink.0.is_down.store(true, Relaxed);
    write_rows(&outbox, 1).await;
    // A second call shows that the first one has failed.
    eventually(TIMEOUT, "the failed row is retried", async || {
        sink.0.calls.load(Relaxed) > calls + 1
    })
    .await;
    sink.0.is_down.store(false, Relaxed);
    sink.wait_for(26).await;
    write_rows(&outbox, 1).await;
    sink.wait_for(27).await;
    fixture.drained().await;
    let records = sink.0.records.borrow().clone();
    // Rows written during startup may be delivered twice, so compare runs instead of counts.
    let mut live_flags: Vec<bool> = records.iter().map(|record| record.is_live).collect();
    live_flags.dedup();
    assert_eq!(live_flags, [false, true, false, true]);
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
