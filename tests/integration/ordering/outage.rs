//! Ordered sinks that are unavailable or paused.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

use test_support::store_test;
use toa_outbox::{BatchError, Message, Outcome};

use super::*;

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

#[store_test(mongodb, sql, workers = 2)]
async fn unavailable_sink_is_probed_without_using_attempts() {
    let (library, sink) = (library().await, UnavailableSink::default());
    let ids = library.write(64).await;
    let service = open(&library, &sink, SinkOptions::commit_order()).await;
    sink.1.wait_for(64).await;
    library.wait_published().await;
    assert_eq!(sink.1.rows(), ids);
    assert!(library.failed().await.is_empty());
    service.shutdown().await;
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
        let pause = Outcome::pause("tea time", Some("tea".into()), None);
        outcomes.resize(batch.len(), pause);
        Ok(outcomes)
    }
}

#[store_test(mongodb, sql, workers = 2)]
async fn pause_and_resume_cause_no_duplicates() {
    let (library, sink) = (library().await, PausingSink::default());
    library.write(64).await;
    let service = open(&library, &sink, SinkOptions::commit_order()).await;
    sink.1.wait_for(1).await;
    let pause = async || library.pause_state(SINK).await;
    eventually(TIMEOUT, "the pause is stored", pause).await;
    commit(&service, 3).await;
    library.wait_unpublished(66).await;
    sink.0.store(true, Relaxed);
    assert_eq!(sink.1.rows().len(), 1);
    library.resume(SINK).await;
    sink.1.wait_for(67).await;
    library.wait_published().await;
    assert_eq!(sink.1.rows().len(), 67);
    service.shutdown().await;
}

#[store_test(mongodb, sql)]
async fn ordered_sink_supports_operator_commands() {
    let fixture = with_sink(&format!("{COMMIT}\nevents = ['*.{EVENT}']")).await;
    let first = fixture.write(1).await;
    let sidecar = fixture.start();
    assert_receives(&fixture, &first).await;
    let paused = fixture.run("sinks pause warehouse --json").await.json();
    let is_paused = "state=\"paused\"} 1";
    let metrics = sidecar.wait_page("/metrics", 200, is_paused).await;
    let mut states = metrics
        .lines()
        .filter(|it| it.starts_with("toa_outbox_sink_state{"));
    assert!(states.any(|line| line.ends_with(is_paused)), "{metrics}");
    // While paused, the cursor still advances past rows that do not match the sink. Only on MongoDB
    // does it have a position.
    if fixture.store.is_mongo() {
        let other = event("ignored", 1);
        fixture.insert(other.clone()).await;
        let has_passed = |cursor: &Document| cursor.get("row") == other.get("_id");
        wait_for_cursor(&fixture, "the cursor passes the row", has_passed).await;
    }
    let ids = fixture.write(3).await;
    eventually(TIMEOUT, "`status` counts three rows", async || {
        let sink = sink_status(&fixture).await;
        assert_eq!(sink["order"], "commit");
        sink["isServed"] == true && sink["backlog"] == 3
    })
    .await;
    let state = async || {
        let shown = fixture.run(&["show", &ids[0], "--json"]).await.json();
        shown[0]["messages"][0]["delivery"]["state"].clone()
    };
    assert_eq!(state().await, "pending");
    let check = fixture.try_run("check").await.stdout;
    assert!(check.contains("paused: by an operator"), "{check}");
    let circuit = paused[0]["circuit"].as_str().unwrap();
    let resume = ["sinks", "resume", SINK, "--circuit", circuit, "--json"];
    fixture.run(&resume).await.json();
    fixture.wait_distinct(SINK, 4).await;
    fixture.wait_published().await;
    assert_eq!(state().await, "delivered");
    let (_, metrics) = sidecar.get("/metrics").await;
    assert!(
        metrics.contains("toa_outbox_cursor_lag_seconds{"),
        "{metrics}"
    );
    assert!(sidecar.stop().await.success());
    fixture.remove_sink(SINK).await;
    assert!(!fixture.is_registered(SINK).await);
    assert_eq!(cursor(&fixture).await, None);
}
