//! Memory is bounded in bytes, whatever the backlog and row size.

use std::time::Duration;

use bson::{Document, RawDocumentBuf, doc};
use test_support::{
    Fixture, Reply, Sidecar, Store, TIMEOUT, eventually, features::delivery::webhook_fixture,
    store_test,
};

async fn with_slow_receiver() -> Fixture {
    let fixture = webhook_fixture(&["hook"]).await;
    let reply = Reply::Delayed(Duration::from_millis(100), Box::new(Reply::status(204)));
    fixture.hook.respond_with(move |_| reply.clone());
    fixture
}

/// Returns a document of about `bytes`, made of small fields, which take the most memory to decode.
fn small_fields(bytes: usize) -> Document {
    let fields = (0..bytes / 12).map(|index| (format!("{index:06}"), 1.into()));
    fields.collect()
}

/// Inserts copies of an entity change, encoding it only once. On a SQL store it is the payload.
async fn write(fixture: &Fixture, count: usize, event: &Document) {
    if let Store::Sql(database) = &fixture.store {
        let (outbox, payload) = (&fixture.outbox, serde_json::to_string(event).unwrap());
        let insert = format!("INSERT INTO {outbox} (name, payload) VALUES ('placed', ?::json)");
        let mut tx = database.pool.begin().await.unwrap();
        for _ in 0..count {
            let insert = sqlx::query(database.engine.sql(&insert)).bind(&payload);
            insert.execute(&mut *tx).await.unwrap();
        }
        return tx.commit().await.unwrap();
    }
    let event = RawDocumentBuf::try_from(event).unwrap();
    let rows = (0..count).map(|_| {
        let mut row = test_support::row(doc! {});
        row.remove("event");
        let mut row = RawDocumentBuf::try_from(row).unwrap();
        row.append(bson::raw::cstr!("event"), &event);
        row
    });
    let outbox = fixture.collection().clone_with_type::<RawDocumentBuf>();
    outbox.insert_many(rows).await.unwrap();
}

/// Waits until the sidecar has sent a request and then become idle.
async fn wait_stalled(fixture: &Fixture, sidecar: &Sidecar) {
    // Rendering a window of large rows takes many seconds of CPU without optimizations.
    eventually(TIMEOUT * 3, "the sidecar stalls", async || {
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

#[store_test(mongodb, sqlite, workers = 2)]
async fn slow_receiver_with_20_kb_rows() {
    let fixture = with_slow_receiver().await;
    write(&fixture, 1200, &doc! { "state": small_fields(20_000) }).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    assert_peak_below(&sidecar, 128);
}

#[store_test(mongodb, workers = 2)]
async fn stalled_receiver_with_4_mb_rows() {
    // After a timeout the sidecar would render the rows again, and a busy machine is never done.
    let fixture = Fixture::new().await.with_sink("hook", "timeout = '10m'");
    fixture.hook.respond_with(|_| Reply::Hang);
    let event = doc! { "state": small_fields(4_000_000) };
    // The pump reads the first rows and the change stream the others. Together they exceed 256 MiB.
    write(&fixture, 50, &event).await;
    let sidecar = fixture.start();
    wait_stalled(&fixture, &sidecar).await;
    write(&fixture, 20, &event).await;
    wait_stalled(&fixture, &sidecar).await;
    assert_peak_below(&sidecar, 224);
}

#[store_test(mongodb, sql, workers = 2)]
async fn outboxes_take_turns_to_read_large_batches() {
    let fixture = with_slow_receiver().await;
    let outboxes = ["a_outbox", "b_outbox", "c_outbox"].map(|name| fixture.sibling(name));
    let event = doc! { "state": {}, "input": "x".repeat(500_000) };
    for outbox in &outboxes {
        outbox.run(&["init", &outbox.outbox]).await;
        write(outbox, 40, &event).await;
    }
    let sidecar = fixture.start();
    for outbox in &outboxes {
        outbox.wait_published().await;
    }
    assert_peak_below(&sidecar, 224);
}
