//! Request size limits and lazy connections.

use std::time::Duration;

use bson::{Document, doc};
use serde_json::Value;

use crate::{
    PATH, TIMEOUT, mongodb, retry_forever,
    support::{Reply, SinkFixture, WebhookServer, eventually},
    webhook,
};

const MAX_BODY: usize = 1024 * 1024;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_batch_splits_and_oversized_message_stays_outstanding() {
    let (mut fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    // Rows accumulate while the first request is in flight, so the pump batches them.
    fixture.settings.defer = true;
    let accepted = || Box::new(Reply::status(204));
    hook.respond_with(move |_| Reply::Delayed(Duration::from_millis(500), accepted()));
    fixture.settings.sink_timeout = TIMEOUT;
    let sink = webhook(hook.url(PATH)).build().unwrap();
    let builder =
        fixture
            .builder()
            .sink_with("hook", [fixture.label_pattern()], sink, retry_forever());
    let outbox = builder.open().await.unwrap();
    for number in 0..20 {
        let size = if number == 7 { 1100 } else { 300 };
        let pot = doc! { "_id": number, "text": "x".repeat(size * 1024) };
        outbox.create(pot, Document::new()).await.unwrap();
    }
    fixture
        .wait_outstanding("only the oversized row is outstanding", |backlog| {
            backlog == 1
        })
        .await;
    outbox.shutdown().await;
    let requests = hook.requests();
    assert!(
        requests
            .iter()
            .all(|request| request.body.len() <= MAX_BODY)
    );
    let batches: Vec<Vec<Value>> = requests
        .iter()
        .map(|request| serde_json::from_slice(&request.body).unwrap())
        .collect();
    let mut entities: Vec<i64> = batches
        .iter()
        .flatten()
        .map(|object| object["entity"].as_i64().unwrap())
        .collect();
    entities.sort_unstable();
    assert_eq!(
        entities,
        (0..20).filter(|&number| number != 7).collect::<Vec<_>>()
    );
    assert!(
        batches.iter().any(|objects| objects.len() == 3),
        "expected a batch of three"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_sink_opens_no_connection() {
    let (fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    let sink = webhook(hook.url(PATH)).build().unwrap();
    let builder =
        fixture
            .builder()
            .sink_with("hook", [fixture.label_pattern()], sink, retry_forever());
    let outbox = builder.open().await.unwrap();
    for _ in 0..3 {
        outbox.run_once().await.unwrap();
    }
    assert_eq!(hook.connections(), 0);
    fixture.create_entities(&outbox, 0..1).await;
    eventually(TIMEOUT, "the sink connects", async || {
        hook.connections() == 1
    })
    .await;
    outbox.shutdown().await;
}
