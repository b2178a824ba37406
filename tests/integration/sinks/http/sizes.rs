//! Batch sizes and request sizes.

use std::time::Duration;

use test_support::{Reply, store_test};
use toa_outbox::SinkOptions;

use super::{dead_letters, delivered, hook, numbers, open};
use crate::{
    common::{Library, LogCapture},
    sinks::{seed, wait_log},
};

const KIB: usize = 1024;

#[store_test(mongodb, sql, workers = 2)]
async fn receiver_decides_which_message_is_too_large() {
    let fixture = Library::new().await;
    fixture.hook.respond_with(|request| {
        let is_too_large = request.body.len() > 2048 * KIB;
        Reply::status(if is_too_large { 413 } else { 204 })
    });
    let sizes = [300, 300, 300, 300, 300, 300, 1100, 2100];
    seed(&fixture, sizes.map(|size| size * KIB)).await;
    let sink = hook(&fixture).batch_size(100);
    let outbox = open(&fixture, sink, SinkOptions::new()).await;
    fixture.wait_published().await;
    outbox.shutdown().await;
    assert_eq!(delivered(&fixture), Vec::from_iter(0..7));
    assert_eq!(dead_letters(&fixture).await, [(7, 1)]);
    for request in fixture.hook.requests() {
        assert!(request.body.len() <= 1024 * KIB || numbers(&request).len() == 1);
    }
}

#[store_test(mongodb, sql, workers = 2)]
async fn batch_timeout_is_logged() {
    let log = LogCapture::start();
    let fixture = Library::new().await;
    fixture
        .hook
        .respond_with(|request| match numbers(request).len() {
            1 => Reply::status(204),
            _ => Reply::Hang,
        });
    seed(&fixture, [0; 100]).await;
    // Low concurrency makes the rows queue up. Otherwise they could all leave one by one.
    let sink = hook(&fixture)
        .batch_size(40)
        .concurrency(1)
        .timeout(Duration::from_millis(250));
    let outbox = open(&fixture, sink, SinkOptions::new()).await;
    let line = wait_log(&log, &fixture.name, "smaller batches").await;
    assert!(
        line.starts_with("WARN") && line.contains("timed out after 250ms"),
        "{line}"
    );
    fixture.hook.respond_with(|_| Reply::status(204));
    outbox.shutdown().await;
}
