//! Webhooks in commit order: backlog rate limits, oversized batches and outage detection.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use serde_json::Value;
use toa_outbox::{RateLimit, RetryPolicy, SinkOptions};
use tokio::time::timeout;

use crate::{
    PATH, TIMEOUT,
    conformance::entities,
    log::LogCapture,
    mongodb,
    support::{DeadLetter, Reply, Request, SinkFixture, WebhookServer, eventually},
    webhook,
};

const MINUTE: u64 = 60;

/// Returns the request's Unix timestamp in seconds and its total payload size in bytes.
fn request_cost(request: &Request) -> (u64, u64) {
    let objects: Vec<Value> = serde_json::from_slice(&request.body).unwrap();
    let bytes = objects
        .iter()
        .map(|object| object["data"].to_string().len());
    let sent_at = request.header("webhook-timestamp").parse().unwrap();
    (sent_at, bytes.sum::<usize>() as u64)
}

fn delivered(hook: &WebhookServer) -> Vec<usize> {
    hook.requests_with_status(204)
        .iter()
        .flat_map(entities)
        .collect()
}

/// Asserts the rate limit over every one-minute sliding window.
fn assert_limits(requests: &[Request], limit: &RateLimit) {
    let costs: Vec<(u64, u64)> = requests.iter().map(request_cost).collect();
    for &(first, bytes) in &costs {
        assert!(bytes <= limit.batch_bytes(), "{costs:?}");
        // Timestamps are truncated to seconds, so shorten the window by one.
        let minute = first..first + MINUTE - 1;
        let window = costs.iter().filter(|(sent_at, _)| minute.contains(sent_at));
        let (count, sum) = window.fold((0, 0), |(count, sum), (_, bytes)| (count + 1, sum + bytes));
        assert!(count <= limit.window_requests(), "{costs:?}");
        assert!(sum <= limit.window_bytes(), "{costs:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limit_applies_to_backlog_only() {
    let (mut fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    fixture.settings.sink_timeout = TIMEOUT;
    fixture.seed([100; 120]).await;
    let limit = RateLimit::new(2000, 5, 9000, 1).unwrap();
    let sink = webhook(hook.url(PATH)).build().unwrap();
    let options = SinkOptions::commit_order().rate_limit(limit);
    let builder = fixture
        .builder()
        .sink_with("hook", [fixture.label_pattern()], sink, options);
    let outbox = builder.open().await.unwrap();
    // The backlog needs two rate limit windows.
    let timeout = TIMEOUT + Duration::from_secs(MINUTE);
    eventually(timeout, "the backlog is delivered", async || {
        delivered(&hook).len() >= 120
    })
    .await;
    assert_eq!(delivered(&hook), (0..120).collect::<Vec<_>>());
    assert_limits(&hook.requests(), &limit);
    let backlog = hook.requests().len();
    // New rows exceed the limit within one window, and must not be throttled.
    fixture.create_entities(&outbox, 1000..1300).await;
    eventually(TIMEOUT, "new rows are delivered", async || {
        delivered(&hook).len() >= 420
    })
    .await;
    assert_eq!(delivered(&hook)[120..], (1000..1300).collect::<Vec<_>>());
    let live: Vec<Request> = hook.requests().split_off(backlog);
    let bytes: u64 = live.iter().map(|request| request_cost(request).1).sum();
    assert!(
        live.len() > 5 || bytes > 9000,
        "{} bytes in {} requests",
        bytes,
        live.len()
    );
    fixture
        .wait_outstanding("the backlog drains", |backlog| backlog == 0)
        .await;
    assert!(fixture.dead_letters().await.is_empty());
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_interrupts_rate_limit_wait() {
    let (mut fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    fixture.settings.sink_timeout = TIMEOUT;
    fixture.seed([100; 60]).await;
    let options = SinkOptions::commit_order().rate_limit(RateLimit::new(2000, 2, 9000, 1).unwrap());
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
        let expected = 60 - delivered(&hook).len() as u64;
        assert!(expected > 0 || run == 2);
        fixture
            .wait_outstanding("delivered rows are completed", |backlog| {
                backlog == expected
            })
            .await;
        let result = timeout(TIMEOUT / 3, outbox.shutdown()).await;
        assert!(result.is_ok(), "shutdown waited for the rate limiter");
    }
    assert_eq!(
        delivered(&hook),
        (0..delivered(&hook).len()).collect::<Vec<_>>()
    );
    assert!(fixture.dead_letters().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_batch_is_split() {
    for options in [SinkOptions::commit_order(), SinkOptions::audit()] {
        let (mut fixture, hook) = (
            SinkFixture::new(&mongodb().await).await,
            WebhookServer::start().await,
        );
        fixture.settings.sink_timeout = TIMEOUT;
        fixture.seed([300 * 1024; 10]).await;
        let sink = webhook(hook.url(PATH)).build().unwrap();
        let options = options;
        let builder = fixture
            .builder()
            .sink_with("hook", [fixture.label_pattern()], sink, options);
        let outbox = builder.open().await.unwrap();
        fixture
            .wait_outstanding("the backlog drains", |backlog| backlog == 0)
            .await;
        outbox.shutdown().await;
        let counts: Vec<usize> = hook
            .requests()
            .iter()
            .map(|request| entities(request).len())
            .collect();
        // A batch can have fewer than three rows if reading is slower than sending.
        assert!(
            counts.iter().all(|count| (1..=3).contains(count)),
            "{counts:?}"
        );
        assert_eq!(counts.iter().sum::<usize>(), 10, "{counts:?}");
        assert_eq!(hook.requests_with_status(204).len(), counts.len());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_row_is_dead_lettered_or_blocks_audit() {
    for dead_letters in [true, false] {
        let (mut fixture, hook) = (
            SinkFixture::new(&mongodb().await).await,
            WebhookServer::start().await,
        );
        fixture.settings.sink_timeout = TIMEOUT;
        fixture.seed([100, 100, 3000, 100]).await;
        let (log, name) = (LogCapture::start(), fixture.unique_sink().await);
        let options = if dead_letters {
            SinkOptions::commit_order()
        } else {
            SinkOptions::audit()
        };
        // A canary of 0 needs approval after an outage. An oversized row must not count as one.
        let options = options.rate_limit(RateLimit::new(2000, 30, 9000, 0).unwrap());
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
            eventually(TIMEOUT, "the warning is logged twice", async || {
                let lines = log.crate_lines(&name);
                let warnings = lines
                    .iter()
                    .filter(|line| line.contains("raise batch_bytes"));
                warnings.count() >= 2
            })
            .await;
            fixture
                .wait_outstanding("two rows are outstanding", |backlog| backlog == 2)
                .await;
            assert_eq!(
                log.crate_lines(&name)
                    .iter()
                    .filter(|line| line.contains("paused"))
                    .count(),
                0
            );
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
    // Fail all requests until the second row has been probed twice.
    let neighbour_calls = AtomicUsize::new(0);
    hook.respond_with(move |request| {
        let before = match entities(request).as_slice() {
            [1] => neighbour_calls.fetch_add(1, Relaxed),
            _ => neighbour_calls.load(Relaxed),
        };
        Reply::status(if before < 2 { 500 } else { 204 })
    });
    let options = SinkOptions::commit_order()
        .retry(RetryPolicy::backoff().max_attempts(1))
        .rate_limit(RateLimit::default().require_approval());
    let sink = webhook(hook.url(PATH)).build().unwrap();
    let builder = fixture
        .builder()
        .sink_with(&name, [fixture.label_pattern()], sink, options);
    let outbox = builder.open().await.unwrap();
    let pause = fixture.wait_paused(&name).await;
    assert!(pause.reason.contains("operator"), "{pause:?}");
    assert_eq!(delivered(&hook), [0]);
    fixture.resume(&name).await;
    fixture
        .wait_outstanding("the backlog drains", |backlog| backlog == 0)
        .await;
    outbox.shutdown().await;
    assert_eq!(delivered(&hook), (0..20).collect::<Vec<_>>());
    assert!(fixture.dead_letters().await.is_empty());
}
