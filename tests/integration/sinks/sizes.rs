//! Batch sizes and request sizes.

use std::time::Duration;

use test_support::Reply;
use toa_outbox::SinkOptions;

use crate::sinks::{fixture::Fixture, harness::DeadLetter};

const KIB: usize = 1024;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receiver_decides_which_message_is_too_large() {
    let fixture = Fixture::new().await;
    fixture.hook.respond_with(|request| {
        Reply::status(if request.body.len() > 2048 * KIB {
            413
        } else {
            204
        })
    });
    let sizes = [300, 300, 300, 300, 300, 300, 1100, 2100];
    fixture.base.seed(sizes.map(|size| size * KIB)).await;
    let sink = fixture.sink().batch_size(100);
    let outbox = fixture.open(sink, SinkOptions::new()).await;
    fixture.wait_backlog(0).await;
    outbox.shutdown().await;
    assert_eq!(fixture.delivered(), Vec::from_iter(0..7));
    let expected = DeadLetter::new(&fixture.name, 7, 1);
    assert_eq!(fixture.base.dead_letters().await, [expected]);
    for request in fixture.hook.requests() {
        assert!(request.body.len() <= 1024 * KIB || request.entities().len() == 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timeout_is_logged_and_shrinks_batches() {
    let fixture = Fixture::new().await;
    // A batch of more than 16 messages times out.
    fixture.hook.respond_with(|request| {
        let delay = Duration::from_millis(120) * request.entities().len() as u32;
        Reply::Delayed(delay, Box::new(Reply::status(204)))
    });
    fixture.base.seed([0; 100]).await;
    // Low concurrency makes the rows queue up. Otherwise they could all leave in small batches.
    let sink = fixture
        .sink()
        .batch_size(40)
        .concurrency(4)
        .timeout(Duration::from_secs(2));
    let outbox = fixture.open(sink, SinkOptions::new()).await;
    let line = fixture.wait_log("timed out after 2s").await;
    assert!(
        line.starts_with("WARN") && line.contains("smaller batches"),
        "{line}"
    );
    fixture.wait_backlog(0).await;
    assert_eq!(fixture.base.dead_letters().await, []);
    outbox.shutdown().await;
    for request in fixture.hook.requests() {
        assert_eq!(
            request.header("toa-attempt"),
            "1",
            "bisection costs no attempt"
        );
    }
}
