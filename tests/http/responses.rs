//! How HTTP responses map to delivery outcomes. Response content must never be logged.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::{
    PATH, SECRET, TIMEOUT,
    log::LogCapture,
    mongodb, retry_forever, short_timeout,
    support::{Reply, SinkFixture, WebhookServer, eventually, memory},
    webhook,
};

/// Response content that must not appear in logs.
const RESPONSE_SECRET: &str = "swordfish";

async fn wait_requests(hook: &WebhookServer, times: usize) {
    eventually(TIMEOUT, "the server receives the requests", async || {
        hook.requests().len() >= times
    })
    .await;
}

/// Asserts that `reply` is logged as `reason` and leaves all rows outstanding, that a later success
/// delivers them, and that no secret is logged.
async fn assert_retried(reply: Reply, reason: &str) {
    let (fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    let response = reply.clone();
    hook.respond_with(move |_| response.clone());
    let log = LogCapture::start();
    // A unique name identifies this sink's log lines.
    let name = fixture.unique_sink().await;
    let sink = short_timeout(hook.url(PATH)).build().unwrap();
    let builder =
        fixture
            .builder()
            .sink_with(&name, [fixture.label_pattern()], sink, retry_forever());
    let outbox = builder.open().await.unwrap();
    fixture.create_entities(&outbox, 0..3).await;
    wait_requests(&hook, 1).await;
    // On a busy machine, the first attempt may time out and log a different reason.
    let description = format!("{reply:?} is logged as {reason:?}");
    eventually(TIMEOUT, &description, async || {
        log.crate_lines(&name)
            .iter()
            .any(|line| line.contains(reason))
    })
    .await;
    fixture
        .wait_outstanding("all rows are outstanding", |backlog| backlog == 3)
        .await;
    hook.respond_with(|_| Reply::status(200));
    fixture
        .wait_outstanding("the backlog drains", |backlog| backlog == 0)
        .await;
    outbox.shutdown().await;
    for secret in [SECRET, RESPONSE_SECRET] {
        let leaked = log.all_lines(secret);
        assert!(leaked.is_empty(), "{reply:?}: {leaked:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_responses_are_retried() {
    let date = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(1));
    for (reply, reason) in [
        (Reply::with_header(429, "retry-after", "1"), "429"),
        (Reply::with_header(503, "retry-after", date), "503"),
        (
            Reply::with_header(429, "retry-after", RESPONSE_SECRET),
            "429",
        ),
        (Reply::body(503, RESPONSE_SECRET), "503"),
        (Reply::body(500, RESPONSE_SECRET), "500"),
        (Reply::body(401, RESPONSE_SECRET), "401"),
        (Reply::body(404, RESPONSE_SECRET), "404"),
        (Reply::body(409, RESPONSE_SECRET), "409"),
        (Reply::body(413, RESPONSE_SECRET), "413"),
        (
            Reply::body(200, r#"{"disposition":"retry","retry_after":1}"#),
            "disposition `retry`",
        ),
        (
            Reply::body(200, r#"{"disposition":"rejected"}"#),
            "rejected",
        ),
        (
            Reply::body(200, r#"{"disposition":"retry","retry_after":-1}"#),
            "invalid disposition",
        ),
        (
            Reply::Truncated(200),
            "failed before the response was complete",
        ),
        (Reply::Trickle, "no complete response within"),
        (Reply::Hang, "no complete response within"),
        (Reply::Close, "closed before the response"),
        (Reply::Reset, "the connection"),
        (Reply::Garbage, "not valid HTTP"),
        (Reply::Endless(400), "400"),
    ] {
        assert_retried(reply, reason).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_or_verbose_success_is_delivered() {
    let late = Reply::Delayed(Duration::from_millis(100), Box::new(Reply::status(202)));
    let other = r#"{"status":"queued"}"#;
    for reply in [
        late,
        Reply::body(200, RESPONSE_SECRET),
        Reply::body(200, other),
        Reply::body(409, r#"{"disposition":"duplicate"}"#),
    ] {
        let (mut fixture, hook) = (
            SinkFixture::new(&mongodb().await).await,
            WebhookServer::start().await,
        );
        fixture.settings.sink_timeout = TIMEOUT;
        hook.respond_with(move |_| reply.clone());
        let sink = webhook(hook.url(PATH)).build().unwrap();
        let builder =
            fixture
                .builder()
                .sink_with("hook", [fixture.label_pattern()], sink, retry_forever());
        let outbox = builder.open().await.unwrap();
        fixture.create_entities(&outbox, 0..3).await;
        fixture
            .wait_outstanding("the backlog drains", |backlog| backlog == 0)
            .await;
        outbox.shutdown().await;
        let objects = hook.requests().into_iter().flat_map(|request| {
            let objects: Vec<Value> = serde_json::from_slice(&request.body).unwrap();
            objects
        });
        let mut ids: Vec<u64> = objects
            .map(|object| object["entity"].as_u64().unwrap())
            .collect();
        ids.sort_unstable();
        assert_eq!(ids, [0, 1, 2], "expected each message exactly once");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endless_response_uses_bounded_memory() {
    let (mut fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    fixture.settings.sink_timeout = TIMEOUT;
    hook.respond_with(|_| Reply::Endless(200));
    let sink = webhook(hook.url(PATH)).single().build().unwrap();
    let builder =
        fixture
            .builder()
            .sink_with("hook", [fixture.label_pattern()], sink, retry_forever());
    let outbox = builder.open().await.unwrap();
    let before = memory(std::process::id());
    fixture.create_entities(&outbox, 0..100).await;
    fixture
        .wait_outstanding("the backlog drains", |backlog| backlog == 0)
        .await;
    let growth = memory(std::process::id()).saturating_sub(before);
    // The bound is loose because other tests share this process.
    assert!(growth < 64 * 1024, "memory grew by {growth} KiB");
    assert_eq!(hook.requests().len(), 100);
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redirects_are_not_followed() {
    let (fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    let other = WebhookServer::start().await;
    let (same_host, other_host) = (hook.url("/other"), other.url("/in"));
    hook.respond_with(move |request| {
        let is_even = request
            .header("webhook-timestamp")
            .ends_with(['0', '2', '4', '6', '8']);
        Reply::with_header(
            307,
            "location",
            if is_even { &*same_host } else { &*other_host },
        )
    });
    let sink = short_timeout(hook.url(PATH)).build().unwrap();
    let builder =
        fixture
            .builder()
            .sink_with("hook", [fixture.label_pattern()], sink, retry_forever());
    let outbox = builder.open().await.unwrap();
    fixture.create_entities(&outbox, 0..3).await;
    wait_requests(&hook, 10).await;
    fixture
        .wait_outstanding("all rows are outstanding", |backlog| backlog == 3)
        .await;
    hook.respond_with(|_| Reply::status(200));
    fixture
        .wait_outstanding("the backlog drains", |backlog| backlog == 0)
        .await;
    outbox.shutdown().await;
    assert_eq!(other.connections(), 0);
    let line = format!("POST {PATH} HTTP/1.1");
    assert!(
        hook.requests()
            .iter()
            .all(|request| request.request_line == line)
    );
}

/// The response accepts part of a batch by id. Only the rejected messages stay outstanding.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dispositions_apply_per_message() {
    let (fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    hook.respond_with(|request| {
        let objects: Vec<Value> = serde_json::from_slice(&request.body).unwrap();
        let dispositions: Vec<Value> = objects
            .iter()
            .rev()
            .map(|object| match object["entity"].as_u64().unwrap() % 3 {
                0 => json!({ "id": object["id"], "disposition": "rejected" }),
                1 => json!({ "id": object["id"], "disposition": "accepted" }),
                _ => json!({ "id": object["id"], "disposition": "duplicate" }),
            })
            .collect();
        Reply::body(500, json!({ "dispositions": dispositions }).to_string())
    });
    let sink = short_timeout(hook.url(PATH)).build().unwrap();
    let builder =
        fixture
            .builder()
            .sink_with("hook", [fixture.label_pattern()], sink, retry_forever());
    let outbox = builder.open().await.unwrap();
    fixture.create_entities(&outbox, 0..30).await;
    fixture
        .wait_outstanding("the rejected rows stay outstanding", |backlog| {
            backlog == 10
        })
        .await;
    hook.respond_with(|_| Reply::status(200));
    fixture
        .wait_outstanding("the backlog drains", |backlog| backlog == 0)
        .await;
    outbox.shutdown().await;
}
