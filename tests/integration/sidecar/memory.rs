//! Memory is bounded in bytes, whatever the backlog and row size.

use std::time::Duration;

use bson::{Document, RawDocumentBuf, doc};
use test_support::{Reply, Sidecar, TIMEOUT, eventually};

use crate::sidecar::{fixture::Fixture, webhook::WebhookFixture};

/// Uses a long heartbeat, because these rows keep a debug build and the server busy.
async fn fixture() -> WebhookFixture {
    let mut fixture = WebhookFixture::new().await;
    fixture.base.heartbeat = Duration::from_secs(5);
    fixture
}

/// Returns a document of about `bytes`, made of small fields, which take the most memory to decode.
fn small_fields(bytes: usize) -> Document {
    let fields = (0..bytes / 12).map(|index| (format!("{index:06}"), 1.into()));
    fields.collect()
}

async fn write(fixture: &Fixture, count: usize, event: &Document) {
    let event = RawDocumentBuf::try_from(event).unwrap();
    let rows = (0..count).map(|_| {
        let mut row = test_support::row(doc! {});
        row.remove("event");
        let mut row = RawDocumentBuf::try_from(row).unwrap();
        row.append(bson::raw::cstr!("event"), &event);
        row
    });
    let outbox = fixture.rows().clone_with_type::<RawDocumentBuf>();
    outbox.insert_many(rows).await.unwrap();
}

/// Waits until the sidecar has sent a request and then become idle.
async fn wait_stalled(fixture: &WebhookFixture, sidecar: &Sidecar) {
    eventually(TIMEOUT, "the sidecar stalls", async || {
        let before = sidecar.processor_time();
        let has_sent = fixture.hook.connections() > 0;
        tokio::time::sleep(Duration::from_secs(2)).await;
        has_sent && sidecar.processor_time() - before < Duration::from_millis(100)
    })
    .await;
}

/// The Helm chart limits the sidecar to 256 MiB.
fn assert_peak_below(sidecar: &Sidecar, limit_mib: u64) {
    let peak_mib = sidecar.peak_memory() / 1024;
    println!("peak memory: {peak_mib} MiB");
    assert!(peak_mib < limit_mib, "{peak_mib} MiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_receiver_with_20_kb_rows() {
    let fixture = fixture().await;
    let reply = Reply::Delayed(Duration::from_millis(100), Box::new(Reply::status(204)));
    fixture.hook.respond_with(move |_| reply.clone());
    write(&fixture.base, 1200, &doc! { "state": small_fields(20_000) }).await;
    let sidecar = fixture.start(&fixture.sink("hook", ""));
    fixture.base.wait_published().await;
    assert_peak_below(&sidecar, 128);
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_receiver_with_4_mb_rows() {
    let fixture = fixture().await;
    fixture.hook.respond_with(|_| Reply::Hang);
    let event = doc! { "state": small_fields(4_000_000) };
    // The pump reads the first rows and the change stream the others. Together they exceed 256 MiB.
    write(&fixture.base, 50, &event).await;
    let sidecar = fixture.start(&fixture.sink("hook", ""));
    wait_stalled(&fixture, &sidecar).await;
    write(&fixture.base, 20, &event).await;
    wait_stalled(&fixture, &sidecar).await;
    assert_peak_below(&sidecar, 224);
}

#[tokio::test(flavor = "multi_thread")]
async fn outboxes_take_turns_to_read_large_batches() {
    let fixture = fixture().await;
    let outboxes = [(); 3].map(|()| fixture.base.sibling());
    let event = doc! { "state": {}, "input": "x".repeat(500_000) };
    for outbox in &outboxes {
        write(outbox, 40, &event).await;
    }
    let reply = Reply::Delayed(Duration::from_millis(100), Box::new(Reply::status(204)));
    fixture.hook.respond_with(move |_| reply.clone());
    let sidecar = fixture.start(&fixture.sink("hook", ""));
    for outbox in &outboxes {
        outbox.wait_published().await;
    }
    assert_peak_below(&sidecar, 224);
}
