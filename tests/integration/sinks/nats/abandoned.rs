//! A message that the relay has given up must not arrive after those that follow it.
//!
//! The batches exceed the socket buffers, so most of their messages wait in the client.

use std::time::Duration;

use test_support::{TIMEOUT, eventually, nats::Nats, store_test};
use toa_outbox::{BatchError, Format, Message, Outcome, Sink};
use tokio::time::{sleep, timeout};

use super::{STREAM, server};
use crate::{
    common::{Collector, Library, Service},
    sinks::seed,
};

const MESSAGES: usize = 40;
const MESSAGE_BYTES: usize = 700_000;

/// A connected sink, whose server is frozen.
struct Frozen {
    nats: Nats,
    sink: toa_outbox::Nats,
    batch: Vec<Message>,
    /// Holds the lease of the messages.
    outbox: Service,
}

impl Frozen {
    async fn new(timeout: Duration) -> Self {
        let fixture = Library::new().await;
        let format = Format::default().destination("shop.orders.placed".parse().unwrap());
        let collector = Collector::new(format);
        let builder = fixture.builder().sink("subject", &["*"], collector.clone());
        let outbox = builder.open().await.unwrap();
        seed(&fixture, [MESSAGE_BYTES; MESSAGES]).await;
        fixture.wait_published().await;
        let batch = collector.messages()[..MESSAGES].to_vec();
        let nats = server().await;
        let sink = toa_outbox::Nats::builder(nats.url()).timeout(timeout);
        let sink = sink.build().unwrap();
        sink.readiness().unwrap().wait_for(|it| *it).await.unwrap();
        // Otherwise the batch would wait for the limits of the stream, and never be queued.
        assert_eq!(sink.send(&batch[..1]).await, Ok(vec![Outcome::Delivered]));
        nats.node().pause();
        Self {
            nats,
            sink,
            batch,
            outbox,
        }
    }

    async fn assert_queue_is_discarded(self) {
        self.nats.node().resume();
        let last = &self.batch[MESSAGES - 1..];
        eventually(TIMEOUT, "a later send works", async || {
            self.sink.send(last).await == Ok(vec![Outcome::Delivered])
        })
        .await;
        // No condition shows that nothing more arrives.
        sleep(Duration::from_secs(2)).await;
        let count = self.nats.count(STREAM).await;
        assert!(count < MESSAGES / 2, "{count} messages arrived");
        self.outbox.shutdown().await;
    }
}

#[store_test(mongodb, nightly, workers = 2)]
async fn frozen_server_is_detected_and_the_queue_discarded() {
    let frozen = Frozen::new(Duration::from_secs(5)).await;
    let result = timeout(TIMEOUT, frozen.sink.send(&frozen.batch)).await;
    let reason = "the server closed the connection or stopped responding";
    assert_eq!(result.unwrap(), Err(BatchError::unavailable(reason)));
    assert!(!*frozen.sink.readiness().unwrap().borrow());
    frozen.assert_queue_is_discarded().await;
}

#[store_test(mongodb, nightly, workers = 2)]
async fn dropped_send_discards_the_queue() {
    let frozen = Frozen::new(TIMEOUT).await;
    let send = frozen.sink.send(&frozen.batch);
    timeout(Duration::from_millis(500), send).await.unwrap_err();
    frozen.assert_queue_is_discarded().await;
}

#[store_test(mongodb, nightly, workers = 2)]
async fn abort_discards_the_queue() {
    let frozen = Frozen::new(TIMEOUT).await;
    // The first poll queues the whole batch.
    let abort = async { frozen.sink.abort() };
    let (result, ()) = tokio::join!(biased; frozen.sink.send(&frozen.batch), abort);
    let error = result.unwrap_err().to_string();
    assert!(error.contains("to discard"), "{error}");
    frozen.assert_queue_is_discarded().await;
}
