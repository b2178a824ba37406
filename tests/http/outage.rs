//! What is given up and what is not, and what comes first when a destination is there again.

use std::time::Duration;

use toa_outbox::{RateLimit, RetryPolicy, SinkOptions};

use crate::{
    PATH, TIMEOUT,
    conformance::entities,
    log::LogCapture,
    mongodb, retry_forever,
    support::{DeadLetter, Reply, Request, SinkFixture, WebhookServer, eventually, unique},
    unlimited, webhook,
};

/// The pot that no destination can bear.
const POISON: usize = 37;

fn is_poisoned(request: &Request) -> bool {
    entities(request).contains(&POISON)
}

/// All that it has accepted.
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
    // A busy machine takes seconds to write them all, and each look at them makes a request, of which thirty go in a minute.
    fixture.settings.interval = Duration::from_secs(1);
    fixture.settings.sink_timeout = TIMEOUT;
    hook.respond_with(|request| Reply::status(if is_poisoned(request) { 400 } else { 204 }));
    let sink = webhook(hook.url(PATH)).build().unwrap();
    // With the limits of a backlog, since all of it is one.
    let builder = fixture
        .builder()
        .sink("hook", [fixture.label_pattern()], sink);
    let outbox = builder.open().await.unwrap();
    fixture.create_entities(&outbox, 0..100).await;
    fixture
        .wait_outstanding("nothing is owed", |backlog| backlog == 0)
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
    let (log, name) = (LogCapture::start(), unique("hook"));
    let policy = RetryPolicy::schedule([Duration::from_millis(500); 3]);
    let sink = webhook(hook.url(PATH)).build().unwrap();
    let options = unlimited().retry(policy);
    let builder = fixture
        .builder()
        .sink_with(&name, [fixture.label_pattern()], sink, options);
    let outbox = builder.open().await.unwrap();
    fixture.create_entities(&outbox, 0..50).await;
    eventually(TIMEOUT, "it fails", async || {
        !hook.requests_with_status(500).is_empty()
    })
    .await;
    hook.stop().await;
    fixture.create_entities(&outbox, 50..100).await;
    eventually(TIMEOUT, "nobody is there", async || {
        let lines = log.crate_lines(&name);
        lines.iter().any(|line| line.contains("connecting to"))
    })
    .await;
    hook.restart().await;
    fixture
        .wait_outstanding("nothing is owed", |backlog| backlog == 0)
        .await;
    assert_eq!(
        fixture.dead_letters().await,
        [DeadLetter::new(&name, POISON, 4)]
    );
    assert_eq!(delivered(&hook), healthy_ids());
    outbox.shutdown().await;
}

/// Alone in each request, as they are where not much is written.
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
        eventually(TIMEOUT, "it is out of order for long", async || {
            hook.requests_with_status(status).len() > 6
        })
        .await;
        hook.respond_with(|_| Reply::status(204));
        fixture
            .wait_outstanding("nothing is owed", |backlog| backlog == 0)
            .await;
        assert_eq!(fixture.dead_letters().await, [], "{status}");
        assert!(delivered(&hook).contains(&id), "{status}");
        outbox.shutdown().await;
    }
}

/// A firewall refuses what is in the message, or the receiver does not know its pot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forbidden_or_missing_message_blocks_no_others() {
    for status in [403, 404] {
        let (mut fixture, hook) = (
            SinkFixture::new(&mongodb().await).await,
            WebhookServer::start().await,
        );
        fixture.settings.sink_timeout = TIMEOUT;
        // Nothing is new, so that all of them come together, again and again.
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
        eventually(TIMEOUT, "all others are taken", async || {
            delivered(&hook) == healthy_ids()
        })
        .await;
        fixture
            .wait_outstanding("it is owed", |backlog| backlog == 1)
            .await;
        assert_eq!(fixture.dead_letters().await, []);
        hook.respond_with(|_| Reply::status(204));
        fixture
            .wait_outstanding("in the end nothing is", |backlog| backlog == 0)
            .await;
        outbox.shutdown().await;
    }
}

/// As a server does that closes what is idle, just when the next request leaves.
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
            // Each alone, so that each finds the connection of the one before.
            fixture
                .wait_outstanding("it is taken or dead", |backlog| backlog == 0)
                .await;
        }
        assert_eq!(fixture.dead_letters().await, []);
        assert_eq!(delivered(&hook), Vec::from_iter(0..10));
        assert!(hook.requests().iter().any(|request| request.index > 0));
        outbox.shutdown().await;
    }
}

/// Pots that nobody was there for, and the destination that is there again; how many were in each of its requests then.
async fn run_outage(
    fixture: &SinkFixture,
    hook: &WebhookServer,
    options: SinkOptions,
    expected: usize,
) -> Vec<usize> {
    let (log, name) = (LogCapture::start(), unique("hook"));
    let debug = format!("{options:?}");
    let is_ordered = debug.contains("Ordered");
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
    eventually(TIMEOUT, "nobody is there", async || {
        // An ordered sink logs its takeover before the first attempt.
        let is_takeover = |line: &String| line.contains("is given its rows by this replica");
        !log.crate_lines(&name).iter().all(is_takeover)
    })
    .await;
    hook.restart().await;
    eventually(TIMEOUT, "it is given something", async || {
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
        .wait_outstanding("in the end nothing is owed", |backlog| backlog == 0)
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
        assert!(counts.len() < 20, "several went together: {counts:?}");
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
        let name = unique("hook");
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
        assert_eq!(
            hook.requests().len(),
            1,
            "nothing is sent while it is paused"
        );
        fixture.resume(&name).await;
        fixture
            .wait_outstanding("it is given all", |backlog| backlog == 0)
            .await;
        outbox.shutdown().await;
        assert_eq!(delivered(&hook), (0..10).collect::<Vec<_>>());
    }
}
