//! Webhooks in commit order: rate limits, oversized rows and outage detection.

use std::time::Duration;

use test_support::{Reply, WebhookServer, eventually};
use toa_outbox::{AfterOutage, RateLimit, RetryPolicy, SinkOptions};
use tokio::time::timeout;

use crate::sinks::{
    PATH, TIMEOUT,
    conformance::entities,
    harness::{DeadLetter, SinkFixture},
    mongodb, webhook,
};

fn delivered(hook: &WebhookServer) -> Vec<usize> {
    hook.requests_with_status(204)
        .iter()
        .flat_map(entities)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_interrupts_rate_limit_wait() {
    let (mut fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    fixture.settings.sink_timeout = TIMEOUT;
    fixture.settings.shutdown_timeout = Duration::from_secs(3600);
    fixture.seed([100; 600]).await;
    let limit = RateLimit::per(Duration::from_secs(3600)).requests(2);
    let options = SinkOptions::commit_order().rate_limit(limit);
    for run in 1..3 {
        let sink = webhook(hook.url(PATH)).build().unwrap();
        let builder =
            fixture
                .builder()
                .sink_with("hook", [fixture.label_pattern()], sink, options.clone());
        let outbox = builder.open().await.unwrap();
        eventually(TIMEOUT, "the rate limit is reached", async || {
            hook.requests_with_status(204).len() == 2 * run
        })
        .await;
        let expected = 600 - delivered(&hook).len() as u64;
        fixture
            .wait_outstanding("delivered rows are completed", |backlog| {
                backlog == expected
            })
            .await;
        let result = timeout(TIMEOUT, outbox.shutdown()).await;
        assert!(result.is_ok(), "shutdown waited for the rate limiter");
    }
    assert_eq!(hook.requests().len(), 4);
    assert_eq!(
        delivered(&hook),
        (0..delivered(&hook).len()).collect::<Vec<_>>()
    );
    assert!(fixture.dead_letters().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_row_is_dead_lettered_or_blocks_audit() {
    for dead_letters in [true, false] {
        let (mut fixture, hook) = (
            SinkFixture::new(&mongodb().await).await,
            WebhookServer::start().await,
        );
        fixture.settings.sink_timeout = TIMEOUT;
        fixture.seed([100, 100, 30_000, 100]).await;
        hook.respond_with(|request| {
            Reply::status(if request.body.len() > 20_000 {
                413
            } else {
                204
            })
        });
        let name = fixture.unique_sink().await;
        let options = if dead_letters {
            SinkOptions::commit_order()
        } else {
            SinkOptions::audit()
        };
        // If the row counted as an outage, the sink would be paused and stop retrying.
        let options = options.after_outage(AfterOutage::Hold);
        let sink = webhook(hook.url(PATH)).build().unwrap();
        let builder = fixture
            .builder()
            .sink_with(&name, [fixture.label_pattern()], sink, options);
        let outbox = builder.open().await.unwrap();
        if dead_letters {
            fixture
                .wait_outstanding("the backlog drains", |backlog| backlog == 0)
                .await;
            assert_eq!(fixture.dead_letters().await, [DeadLetter::new(&name, 2, 1)]);
            assert_eq!(delivered(&hook), [0, 1, 3]);
        } else {
            eventually(TIMEOUT, "the row is retried twice", async || {
                let rejected = hook.requests_with_status(413);
                rejected.iter().filter(|it| entities(it) == [2]).count() >= 3
            })
            .await;
            fixture
                .wait_outstanding("two rows are outstanding", |backlog| backlog == 2)
                .await;
            assert_eq!(delivered(&hook), [0, 1]);
        }
        outbox.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_neighbour_is_treated_as_outage() {
    let (mut fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    fixture.settings.sink_timeout = TIMEOUT;
    fixture.seed([100; 20]).await;
    let name = fixture.unique_sink().await;
    hook.respond_with(|_| Reply::status(500));
    let options = SinkOptions::commit_order()
        .retry(RetryPolicy::backoff().max_attempts(1))
        .after_outage(AfterOutage::Hold);
    let sink = webhook(hook.url(PATH)).build().unwrap();
    let builder = fixture
        .builder()
        .sink_with(&name, [fixture.label_pattern()], sink, options);
    let outbox = builder.open().await.unwrap();
    let pause = fixture.wait_paused(&name).await;
    assert!(pause.reason.contains("operator"), "{pause:?}");
    assert_eq!(entities(&hook.requests().pop().unwrap()), [1]);
    hook.respond_with(|_| Reply::status(204));
    fixture.resume(&name).await;
    fixture
        .wait_outstanding("the backlog drains", |backlog| backlog == 0)
        .await;
    outbox.shutdown().await;
    assert_eq!(delivered(&hook), (0..20).collect::<Vec<_>>());
    assert!(fixture.dead_letters().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn row_that_always_gets_503_is_dead_lettered() {
    let (fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    fixture.seed([100; 5]).await;
    let name = fixture.unique_sink().await;
    hook.respond_with(|request| {
        Reply::status(if entities(request).contains(&2) {
            503
        } else {
            204
        })
    });
    let options = SinkOptions::commit_order().retry(RetryPolicy::backoff().max_attempts(2));
    let sink = webhook(hook.url(PATH)).build().unwrap();
    let builder = fixture
        .builder()
        .sink_with(&name, [fixture.label_pattern()], sink, options);
    let outbox = builder.open().await.unwrap();
    eventually(TIMEOUT * 2, "the other rows are delivered", async || {
        delivered(&hook).len() == 4
    })
    .await;
    fixture
        .wait_outstanding("the backlog drains", |backlog| backlog == 0)
        .await;
    outbox.shutdown().await;
    assert_eq!(delivered(&hook), [0, 1, 3, 4]);
    assert_eq!(fixture.dead_letters().await, [DeadLetter::new(&name, 2, 2)]);
}
