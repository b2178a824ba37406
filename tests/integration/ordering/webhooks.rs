//! Webhooks in commit order: rate limits, oversized rows and outage detection.

use test_support::{SECRET, now_millis, store_test};
use toa_outbox::{AfterOutage, Http, RateLimit, RetryPolicy};
use uuid::{NoContext, Timestamp, Uuid};

use super::*;

/// Inserts one two-minute-old row per size, with that many bytes of text, and returns their ids.
async fn with_backlog(sizes: &[usize]) -> (Library, Vec<String>) {
    let mut library = library().await;
    library.settings.sink_timeout = TIMEOUT;
    let rows = (now_millis() - 120_000..).zip(sizes).map(|(millis, size)| {
        let (seconds, nanos) = (millis as u64 / 1000, (millis % 1000) as u32 * 1_000_000);
        let id = Uuid::new_v7(Timestamp::from_unix(NoContext, seconds, nanos));
        let fields = doc! { "_id": bson::Uuid::from_bytes(id.into_bytes()), "pending": millis };
        with(event(EVENT, "x".repeat(*size)), fields)
    });
    let ids = library.insert_all(rows.collect()).await;
    (library, ids)
}

async fn open_webhook(library: &Library, options: SinkOptions) -> Service {
    let sink = Http::builder(library.hook.url(&format!("/{SINK}"))).secret(SECRET);
    let builder = library.builder();
    let builder = builder.sink_with(SINK, &["*"], sink.build().unwrap(), options);
    builder.open().await.unwrap()
}

#[store_test(mongodb, sql, workers = 2)]
async fn shutdown_interrupts_rate_limit_wait() {
    let (mut library, ids) = with_backlog(&[100; 600]).await;
    library.settings.shutdown_timeout = Duration::from_secs(3600);
    let limit = RateLimit::per(Duration::from_secs(3600)).requests(2);
    let options = SinkOptions::commit_order().rate_limit(limit);
    for run in 1..3 {
        let service = open_webhook(&library, options.clone()).await;
        let is_limited = async || library.requests(SINK).len() == 2 * run;
        eventually(TIMEOUT, "the rate limit is reached", is_limited).await;
        let delivered = library.received(SINK).len() as u64;
        library.wait_unpublished(600 - delivered).await;
        service.shutdown().await;
    }
    assert_eq!(library.hook.requests().len(), 4);
    assert!(ids.starts_with(&library.received(SINK)));
    assert!(library.dead().await.is_empty());
}

#[store_test(mongodb, sql, workers = 2)]
async fn oversized_row_is_dead_lettered_or_blocks_audit() {
    let start = async |options: SinkOptions| {
        let (library, ids) = with_backlog(&[100, 100, 30_000, 100]).await;
        refuse(&library, &ids[2], 413);
        // If the row counted as an outage, the sink would be paused and stop retrying.
        let service = open_webhook(&library, options.after_outage(AfterOutage::Hold)).await;
        (library, ids, service)
    };
    let (library, mut ids, service) = start(SinkOptions::commit_order()).await;
    let oversized = ids.remove(2);
    assert_receives(&library, &ids).await;
    assert_eq!(dead_letters(&library).await, [(oversized, 1)]);
    service.shutdown().await;

    let (library, ids, service) = start(SinkOptions::audit()).await;
    eventually(TIMEOUT, "the row is retried twice", async || {
        let rejected = library.hook.requests_with_status(413);
        rejected
            .iter()
            .filter(|it| it.messages().len() == 1)
            .count()
            >= 3
    })
    .await;
    library.wait_unpublished(2).await;
    assert_eq!(library.received(SINK), ids[..2]);
    service.shutdown().await;
}

#[store_test(mongodb, sql, workers = 2)]
async fn failing_neighbour_is_treated_as_outage() {
    let (library, ids) = with_backlog(&[100; 20]).await;
    library.hook.respond_with(|_| Reply::status(500));
    let options = SinkOptions::commit_order().retry(RetryPolicy::backoff().max_attempts(1));
    let service = open_webhook(&library, options.after_outage(AfterOutage::Hold)).await;
    let pause = async || library.pause_state(SINK).await;
    let pause = eventually(TIMEOUT, "the sink is paused", pause).await;
    assert!(pause.reason.contains("operator"), "{pause:?}");
    let last = library.hook.requests().pop().unwrap().messages();
    assert!(last.len() == 1 && last[0]["row"] == ids[1], "{last:?}");
    library.hook.respond_with(|_| Reply::status(204));
    library.resume(SINK).await;
    library.wait_published().await;
    service.shutdown().await;
    assert_eq!(library.received(SINK), ids);
    assert!(library.dead().await.is_empty());
}

#[store_test(mongodb, sql, workers = 2)]
async fn row_that_always_gets_503_is_dead_lettered() {
    let (mut library, mut ids) = with_backlog(&[100; 5]).await;
    library.settings.sink_timeout = Duration::from_millis(500);
    let poison = ids.remove(2);
    refuse(&library, &poison, 503);
    let options = SinkOptions::commit_order().retry(RetryPolicy::backoff().max_attempts(2));
    let service = open_webhook(&library, options).await;
    library.wait_distinct(SINK, 4).await;
    library.wait_published().await;
    service.shutdown().await;
    assert_eq!(library.received(SINK), ids);
    assert_eq!(dead_letters(&library).await, [(poison, 2)]);
}
