//! The audit mode, and configurations that an ordered sink rejects.

use std::sync::atomic::Ordering::Relaxed;

use test_support::{Mongo, eventually};
use toa_outbox::SinkOptions;

use super::{RecordingSink, dead_letters, fixture, open, try_open, write_rows};
use crate::library::fixture::{Fixture, TIMEOUT};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts its own servers"]
async fn mode_change_and_standalone_server_are_rejected() {
    let fixture = fixture().await;
    let sink = RecordingSink::default();
    let outbox = open(&fixture, &sink, SinkOptions::commit_order()).await;
    outbox.shutdown().await;
    let Err(error) = try_open(&fixture, &sink, SinkOptions::new()).await else {
        panic!("changing the ordering mode should have failed");
    };
    assert!(
        error.to_string().contains("with order \"commit\""),
        "{error}"
    );
    let standalone = Mongo::standalone().await;
    let amqp = test_support::servers().await.rabbit.uri();
    let mut fixture = Fixture::new(&standalone.uri(), &amqp).await;
    fixture.settings.amqp.clear();
    let Err(error) = try_open(&fixture, &sink, SinkOptions::commit_order()).await else {
        panic!("opened without a change stream");
    };
    assert!(
        matches!(error, toa_outbox::Error::Unsupported { .. }),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_gets_full_events_and_never_dead_letters() {
    let fixture = fixture().await;
    let sink = RecordingSink::default();
    sink.0.is_down.store(true, Relaxed);
    let outbox = open(&fixture, &sink, SinkOptions::audit()).await;
    write_rows(&outbox, 1).await;
    let wait_calls = |count: usize| {
        let sink = sink.clone();
        let before = sink.0.calls.load(Relaxed);
        async move {
            eventually(TIMEOUT, "the sink is called again", async || {
                sink.0.calls.load(Relaxed) >= before + count
            })
            .await;
        }
    };
    wait_calls(2).await;
    fixture.seed(1_200, |_, _| {}).await;
    wait_calls(1).await;
    sink.0.is_down.store(false, Relaxed);
    sink.wait_for(1_201).await;
    fixture.drained().await;
    let records = sink.0.records.borrow().clone();
    assert_eq!(records.len(), 1_201);
    for record in &records {
        let event: serde_json::Value = serde_json::from_slice(&record.body).unwrap();
        let keys: Vec<&String> = event.as_object().unwrap().keys().collect();
        assert_eq!(keys, ["input", "origin", "state", "trailers"]);
    }
    assert!(dead_letters(&fixture).await.is_empty());
    outbox.shutdown().await;
}
