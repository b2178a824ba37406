//! Poison messages versus outages, and recovery after an outage.

use std::time::Duration;

use toa_outbox::{RateLimit, RetryPolicy, SinkOptions};

use crate::{
    PATH, TIMEOUT,
    conformance::entities,
    log::LogCapture,
    mongodb, retry_forever,
    support::{DeadLetter, Reply, Request, SinkFixture, WebhookServer, eventually},
    unlimited, webhook,
};

/// The id of the entity that the destination refuses.
const POISON: usize = 37;

fn is_poisoned(request: &Request) -> bool {
    entities(request).contains(&POISON)
}

/// Returns the sorted ids of the accepted entities.
fn delivered(hook: &WebhookServer) -> Vec<usize> {
    let accepted = hook.requests_with_status(204);
    let mut ids: Vec<usize> = accepted.iter().flat_map(entities).collect();
    ids.sort_unstable();
    ids
}

fn healthy_ids() -> Vec<usize> {
    (0..100).filter(|&id| id != POISON).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_rejected_message_is_dead_lettered() {
    let (mut fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    fixture.settings.defer = true;
    // Each poll sends a request, and the limit is 30 per minute. Poll slowly, because writing the
    // rows can take seconds on a busy machine.
    fixture.settings.interval = Duration::from_secs(1);
    fixture.settings.sink_timeout = TIMEOUT;
    hook.respond_with(|request| Reply::status(if is_poisoned(request) { 400 } else { 204 }));
    let sink = webhook(hook.url(PATH)).build().unwrap();
    // Keep the default rate limit. It applies because deferred rows count as backlog.
    let builder = fixture
        .builder()
        .sink("hook", [fixture.label_pattern()], sink);
    let outbox = builder.open().await.unwrap();
    fixture.create_entities(&outbox, 0..100).await;
    fixture
        .wait_outstanding("the backlog drains", |backlog| backlog == 0)
        .await;
    assert_eq!(delivered(&hook), healthy_ids());
    assert_eq!(
        fixture.dead_letters().await,
        [DeadLetter::new("hook", POISON, 1)]
    );
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn poison_exhausts_attempts_but_outage_does_not() {
    let (mut fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    fixture.settings.sink_timeout = TIMEOUT;
    hook.respond_with(|request| Reply::status(if is_poisoned(request) { 500 } else { 204 }));
    let (log, name) = (LogCapture::start(), fixture.unique_sink().await);
    let policy = RetryPolicy::schedule([Duration::from_millis(500); 3]);
    let sink = webhook(hook.url(PATH)).build().unwrap();
    let options = unlimited().retry(policy);
    let builder = fixture
        .builder()
        .sink_with(&name, [fixture.label_pattern()], sink, options);
    let outbox = builder.open().await.unwrap();
    fixture.create_entities(&outbox, 0..50).await;
    eventually(TIMEOUT, "the poison message fails", async || {
        !hook.requests_with_status(500).is_empty()
    })
    .await;
    hook.stop().await;
    fixture.create_entities(&outbox, 50..100).await;
    eventually(TIMEOUT, "the connection failure is logged", async || {
        let lines = log.crate_lines(&name);
        lines.iter().any(|line| line.contains("cannot connect to"))
    })
    .await;
    hook.restart().await;
    fixture
        .wait_outstanding("the backlog drains", |backlog| backlog == 0)
        .await;
    assert_eq!(
        fixture.dead_letters().await,
        [DeadLetter::new(&name, POISON, 4)]
    );
    assert_eq!(delivered(&hook), healthy_ids());
    outbox.shutdown().await;
}

/// Each request holds a single message, as with a low write rate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unavailable_status_costs_no_attempts() {
    let (mut fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    fixture.settings.sink_timeout = TIMEOUT;
    for status in [503, 401, 404] {
        hook.respond_with(move |_| Reply::status(status));
        let policy = RetryPolicy::schedule([Duration::from_millis(50); 3]);
        let sink = webhook(hook.url(PATH)).build().unwrap();
        let options = unlimited().retry(policy);
        let builder = fixture
            .builder()
            .sink_with("hook", [fixture.label_pattern()], sink, options);
        let outbox = builder.open().await.unwrap();
        let id = usize::from(status);
        fixture.create_entities(&outbox, id..id + 1).await;
        eventually(
            TIMEOUT,
            "requests outnumber the allowed attempts",
            async || hook.requests_with_status(status).len() > 6,
        )
        .await;
        hook.respond_with(|_| Reply::status(204));
        fixture
            .wait_outstanding("the backlog drains", |backlog| backlog == 0)
            .await;
        assert_eq!(fixture.dead_letters().await, [], "{status}");
        assert!(delivered(&hook).contains(&id), "{status}");
        outbox.shutdown().await;
    }
}

/// Simulates a firewall that blocks one payload, or a receiver that does not know one entity.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forbidden_or_missing_message_blocks_no_others() {
    for status in [403, 404] {
        let (mut fixture, hook) = (
            SinkFixture::new(&mongodb().await).await,
            WebhookServer::start().await,
        );
        fixture.settings.sink_timeout = TIMEOUT;
        // Deferred rows come from polls, so the poison message is batched with the others.
        fixture.settings.defer = true;
        hook.respond_with(move |request| {
            Reply::status(if is_poisoned(request) { status } else { 204 })
        });
        let sink = webhook(hook.url(PATH)).build().unwrap();
        let builder =
            fixture
                .builder()
                .sink_with("hook", [fixture.label_pattern()], sink, unlimited());
        let outbox = builder.open().await.unwrap();
        fixture.create_entities(&outbox, 0..100).await;
        eventually(TIMEOUT, "all other messages are delivered", async || {
            delivered(&hook) == healthy_ids()
        })
        .await;
        fixture
            .wait_outstanding("the refused row stays outstanding", |backlog| backlog == 1)
            .await;
        assert_eq!(fixture.dead_letters().await, []);
        hook.respond_with(|_| Reply::status(204));
        fixture
            .wait_outstanding("the backlog drains", |backlog| backlog == 0)
            .await;
        outbox.shutdown().await;
    }
}

/// Simulates a server that closes an idle connection just as the next request is sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_connection_costs_no_attempt() {
    for reply in [Reply::Close, Reply::Reset] {
        let (mut fixture, hook) = (
            SinkFixture::new(&mongodb().await).await,
            WebhookServer::start().await,
        );
        fixture.settings.sink_timeout = TIMEOUT;
        hook.respond_with(move |request| match request.index {
            0 => Reply::status(204),
            _ => reply.clone(),
        });
        let sink = webhook(hook.url(PATH)).build().unwrap();
        let options = unlimited().retry(RetryPolicy::backoff().max_attempts(1));
        let builder = fixture
            .builder()
            .sink_with("hook", [fixture.label_pattern()], sink, options);
        let outbox = builder.open().await.unwrap();
        for id in 0..10 {
            fixture.create_entities(&outbox, [id]).await;
            // Send one at a time, so that each request reuses the previous connection.
            fixture
                .wait_outstanding("the row is delivered or dead-lettered", |backlog| {
                    backlog == 0
                })
                .await;
        }
        assert_eq!(fixture.dead_letters().await, []);
        assert_eq!(delivered(&hook), Vec::from_iter(0..10));
        assert!(hook.requests().iter().any(|request| request.index > 0));
        outbox.shutdown().await;
    }
}

/// Writes 20 entities during an outage and recovers. If `expected` is below 20, the sink must pause
/// for approval after that many. Returns the batch size of each request.
async fn run_outage(
    fixture: &SinkFixture,
    hook: &WebhookServer,
    options: SinkOptions,
    expected: usize,
) -> Vec<usize> {
    let (log, name) = (LogCapture::start(), fixture.unique_sink().await);
    let debug = format!("{options:?}");
    let is_ordered = debug.contains("order: Some(");
    let sink = webhook(hook.url(PATH)).build().unwrap();
    let builder = fixture
        .builder()
        .sink_with(&name, [fixture.label_pattern()], sink, options);
    hook.stop().await;
    let outbox = builder.open().await.unwrap();
    if is_ordered {
        fixture.wait_streaming(&name).await;
    }
    fixture.create_entities(&outbox, 0..20).await;
    eventually(TIMEOUT, "the connection failure is logged", async || {
        // An ordered sink logs its takeover before the first attempt.
        let is_takeover = |line: &String| line.contains("acquired the cursor of an ordered sink");
        !log.crate_lines(&name).iter().all(is_takeover)
    })
    .await;
    hook.restart().await;
    eventually(TIMEOUT, "delivery resumes", async || {
        delivered(hook).len() >= expected
    })
    .await;
    if expected < 20 {
        let pause = fixture.wait_paused(&name).await;
        assert!(pause.reason.contains("operator"), "{pause:?}");
        assert_eq!(delivered(hook).len(), expected);
        fixture.resume(&name).await;
    }
    fixture
        .wait_outstanding("the backlog drains", |backlog| backlog == 0)
        .await;
    outbox.shutdown().await;
    assert_eq!(delivered(hook), (0..20).collect::<Vec<_>>(), "{debug}");
    hook.requests()
        .iter()
        .map(|request| entities(request).len())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_sends_canary_and_awaits_approval() {
    let mongodb = mongodb().await;
    let no_canary = RateLimit::new(1024, 30, 2048, 0).unwrap();
    for (options, expected, canary) in [
        (SinkOptions::new(), 20, true),
        (
            SinkOptions::new().rate_limit(RateLimit::default().require_approval()),
            1,
            true,
        ),
        (SinkOptions::new().rate_limit(no_canary), 0, false),
        (SinkOptions::commit_order(), 20, true),
        (
            SinkOptions::commit_order().rate_limit(RateLimit::default().require_approval()),
            1,
            true,
        ),
        (SinkOptions::commit_order().rate_limit(no_canary), 0, false),
    ] {
        let (mut fixture, hook) = (
            SinkFixture::new(&mongodb).await,
            WebhookServer::start().await,
        );
        fixture.settings.defer = true;
        fixture.settings.sink_timeout = TIMEOUT;
        let counts = run_outage(&fixture, &hook, options, expected).await;
        assert!(!canary || counts[0] == 1, "{counts:?}");
        assert!(counts.len() < 20, "expected batching: {counts:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_sink_sends_nothing_until_resumed() {
    let paused = r#"{"disposition":"paused","circuit":"db-1"}"#;
    for (reply, circuit) in [
        (Reply::status(410), None),
        (Reply::body(200, paused), Some("db-1")),
    ] {
        let (mut fixture, hook) = (
            SinkFixture::new(&mongodb().await).await,
            WebhookServer::start().await,
        );
        fixture.settings.sink_timeout = TIMEOUT;
        let name = fixture.unique_sink().await;
        hook.respond_with(move |_| reply.clone());
        let sink = webhook(hook.url(PATH)).build().unwrap();
        let builder =
            fixture
                .builder()
                .sink_with(&name, [fixture.label_pattern()], sink, retry_forever());
        let outbox = builder.open().await.unwrap();
        fixture.create_entities(&outbox, 0..1).await;
        let actual = fixture.wait_paused(&name).await.circuit;
        assert!(circuit.is_none_or(|circuit| circuit == actual), "{actual}");
        hook.respond_with(|_| Reply::status(204));
        fixture.create_entities(&outbox, 1..10).await;
        for _ in 0..3 {
            outbox.run_once().await.unwrap();
        }
        assert_eq!(hook.requests().len(), 1, "a paused sink must not send");
        fixture.resume(&name).await;
        fixture
            .wait_outstanding("the backlog drains", |backlog| backlog == 0)
            .await;
        outbox.shutdown().await;
        assert_eq!(delivered(&hook), (0..10).collect::<Vec<_>>());
    }
}
