//! Tests the webhook sink against a misbehaving server.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::Value;
use tokio::time::Instant;

use super::*;
use crate::{
    routing::label::Encoding,
    sink::fixtures::{encoded_message, message},
    support::{Reply, Request, WebhookServer},
};

const SECRET: &str = "whsec_aHVudGVyMg==";

/// Long enough for a loaded machine, but short enough to keep timeout tests fast.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

fn builder(server: &WebhookServer) -> HttpBuilder {
    Http::builder(server.url("/in?t=1")).secret(SECRET)
}

fn messages(count: usize) -> Vec<Message> {
    (0..count)
        .map(|number| message(&number.to_string(), "{}"))
        .collect()
}

async fn send(http: &Http, batch: &[Message]) -> Result<Vec<Outcome>, String> {
    let result = http.send(batch).await;
    result.map_err(|error| {
        if matches!(error, BatchError::Unavailable(_)) {
            format!("unreachable: {error}")
        } else {
            error.to_string()
        }
    })
}

/// Returns the outcome of sending one message to a server that responds with `reply`.
async fn outcome_for(reply: Reply) -> Outcome {
    let server = WebhookServer::start().await;
    server.respond_with(move |_| reply.clone());
    let http = builder(&server).timeout(SHORT_TIMEOUT).build().unwrap();
    match send(&http, &messages(1)).await {
        Ok(mut outcomes) => outcomes.remove(0),
        // The driver treats an error for a single message as `Retry`.
        Err(reason) => Outcome::Retry(reason),
    }
}

fn retry_after_secs(outcome: &Outcome) -> Option<u64> {
    match outcome {
        Outcome::Throttled {
            retry_after: delay, ..
        }
        | Outcome::Pause {
            retry_after: delay, ..
        } => delay.map(|delay| delay.as_secs()),
        other => panic!("{other:?}"),
    }
}

fn rows(request: &Request) -> Vec<String> {
    let objects: Vec<Value> = serde_json::from_slice(&request.body).unwrap();
    let row = |object: &Value| object["row"].as_str().unwrap().to_owned();
    objects.iter().map(row).collect()
}

#[tokio::test]
async fn batches_are_signed_and_reuse_the_connection() {
    let server = WebhookServer::start().await;
    let http = builder(&server).build().unwrap();
    let mut batch = messages(3);
    batch[1].attempt = 4;
    for _ in 0..2 {
        assert_eq!(send(&http, &batch).await, Ok(vec![Outcome::Delivered; 3]));
    }
    assert_eq!(
        (server.requests_with_status(204).len(), server.connections()),
        (2, 1)
    );
    let request = &server.requests()[0];
    assert_eq!(request.request_line, "POST /in?t=1 HTTP/1.1");
    assert_eq!(rows(request), ["0", "1", "2"]);
    let key = SigningKey::parse("secret", SECRET).unwrap();
    let timestamp = request.header("webhook-timestamp").parse().unwrap();
    let signature = key.sign(request.header("webhook-id"), timestamp, &request.body);
    for (name, value) in [
        ("webhook-signature", &*signature),
        ("webhook-id", &batch_id(&batch)),
        ("content-type", "application/json"),
        ("toa-delivery", "live"),
        ("toa-attempt", "4"),
        ("host", server.url("").strip_prefix("http://").unwrap()),
    ] {
        assert_eq!(request.header(name), value, "{name}");
    }
    let sent = UNIX_EPOCH + Duration::from_secs(timestamp);
    assert!(sent.elapsed().unwrap() < Duration::from_secs(60));
}

#[tokio::test]
async fn single_message_uses_raw_body_and_own_id() {
    let server = WebhookServer::start().await;
    let http = builder(&server).single().build().unwrap();
    let mut batch = vec![
        encoded_message("a", &[0, 255], Encoding::Bson),
        message("b", "7"),
    ];
    batch[1].is_replay = true;
    for message in batch.chunks(1) {
        assert_eq!(send(&http, message).await, Ok(vec![Outcome::Delivered]));
    }
    let [first, second] = &server.requests()[..] else {
        panic!("two requests")
    };
    assert_eq!((&*first.body, &*second.body), (&[0, 255][..], &b"7"[..]));
    for (request, name, value) in [
        (first, "webhook-id", "a.created"),
        (first, "content-type", "application/bson"),
        (first, "toa-delivery", "live"),
        (first, "toa-component", "tea.pots"),
        (first, "toa-time", "2026-01-02T03:04:05Z"),
        (second, "webhook-id", "b.created"),
        (second, "toa-delivery", "replay"),
    ] {
        assert_eq!(request.header(name), value, "{name}");
    }
}

#[tokio::test]
async fn responses_map_to_outcomes() {
    let date_in = |seconds| {
        let time = SystemTime::now() + Duration::from_secs(seconds);
        httpdate::fmt_http_date(time)
    };
    let late = Reply::Delayed(SHORT_TIMEOUT / 3, Box::new(Reply::status(200)));
    assert_eq!(outcome_for(late).await, Outcome::Delivered);
    let outcome = outcome_for(Reply::with_header(429, "retry-after", "30")).await;
    assert_eq!(retry_after_secs(&outcome), Some(30));
    let outcome = outcome_for(Reply::with_header(503, "Retry-After", date_in(100))).await;
    assert!(
        (90..=100).contains(&retry_after_secs(&outcome).unwrap()),
        "{outcome:?}"
    );
    for (status, value) in [(429, "0"), (429, "-1"), (503, "soon")] {
        let outcome = outcome_for(Reply::with_header(status, "retry-after", value)).await;
        assert_eq!(retry_after_secs(&outcome), None, "{status} {value}");
    }
    for status in [409, 413, 400, 422] {
        let outcome = outcome_for(Reply::body(status, "hunter2")).await;
        let Outcome::Reject(reason) = outcome else {
            panic!("{status}: {outcome:?}")
        };
        assert!(
            reason.contains(&status.to_string()) && !reason.contains("hunter2"),
            "{reason}"
        );
    }
    for status in [401, 403, 404] {
        let outcome = outcome_for(Reply::status(status)).await;
        assert_eq!(retry_after_secs(&outcome), None, "{status}");
    }
    let outcome = outcome_for(Reply::status(500)).await;
    assert!(matches!(outcome, Outcome::Retry(_)), "{outcome:?}");
}

#[tokio::test]
async fn status_410_pauses_with_optional_circuit() {
    for (body, expected, delay) in [
        ("hunter2", None, None),
        (
            r#"{"disposition":"paused","circuit":"db-1","retry_after":9}"#,
            Some("db-1"),
            Some(9),
        ),
        (
            r#"{"disposition":"paused","circuit":"hunter 2"}"#,
            None,
            None,
        ),
    ] {
        let paused = outcome_for(Reply::body(410, body)).await;
        assert_eq!(retry_after_secs(&paused), delay);
        let Outcome::Pause {
            circuit, reason, ..
        } = paused
        else {
            panic!("{paused:?}")
        };
        assert_eq!(circuit.as_deref(), expected);
        assert!(!reason.contains("hunter"), "{reason}");
    }
}

#[tokio::test]
async fn incomplete_response_is_a_failure() {
    for (reply, reason) in [
        (
            Reply::Truncated(200),
            "failed before the response was complete",
        ),
        (Reply::Close, "the connection closed before"),
        (Reply::Reset, "the connection"),
        (Reply::Garbage, "not valid HTTP"),
        (Reply::Hang, "within 300ms"),
        (Reply::Trickle, "within 300ms"),
    ] {
        let failed = outcome_for(reply.clone()).await;
        let Outcome::Retry(actual) = &failed else {
            panic!("{reply:?}: {failed:?}")
        };
        assert!(actual.contains(reason), "{reply:?}: {actual}");
    }
}

#[tokio::test]
async fn endless_response_is_classified_by_status() {
    let start = Instant::now();
    assert_eq!(outcome_for(Reply::Endless(200)).await, Outcome::Delivered);
    assert!(matches!(
        outcome_for(Reply::Endless(400)).await,
        Outcome::Reject(_)
    ));
    assert!(
        start.elapsed() < SHORT_TIMEOUT,
        "reading stops at the size limit"
    );
}

#[tokio::test]
async fn oversized_disposition_is_ignored() {
    let long = format!(r#"{}{{"disposition":"retry"}}"#, " ".repeat(64 * 1024));
    assert_eq!(
        outcome_for(Reply::body(200, long)).await,
        Outcome::Delivered
    );
    let padded = format!(r#"{}{{"disposition":"rejected"}}"#, " ".repeat(60 * 1024));
    assert!(matches!(
        outcome_for(Reply::body(200, padded)).await,
        Outcome::Reject(_)
    ));
}

#[tokio::test]
async fn redirects_are_not_followed() {
    let (server, other) = (WebhookServer::start().await, WebhookServer::start().await);
    for status in [301, 302, 303, 307, 308] {
        for location in [server.url("/other"), other.url("/in"), "/other".into()] {
            server.respond_with(move |_| Reply::with_header(status, "location", location.clone()));
            let outcomes = send(&builder(&server).build().unwrap(), &messages(1)).await;
            assert!(matches!(outcomes.unwrap()[..], [Outcome::Throttled { .. }]));
        }
    }
    assert_eq!(other.connections(), 0);
    assert!(
        server
            .requests()
            .iter()
            .all(|request| request.request_line.contains("/in?t=1"))
    );
}

#[tokio::test]
async fn connect_failure_is_unavailable_and_omits_path() {
    let server = WebhookServer::start().await;
    let http_to = |url: String| {
        Http::builder(url)
            .secret(SECRET)
            .timeout(SHORT_TIMEOUT)
            .build()
            .unwrap()
    };
    let secure = server.url("/hunter2").replace("http:", "https:");
    // The server does not speak TLS.
    let text = send(&http_to(secure), &messages(2)).await.unwrap_err();
    assert!(
        text.starts_with("unreachable: ") && !text.contains("hunter2"),
        "{text}"
    );
    let http = http_to(server.url("/hunter2"));
    send(&http, &messages(2)).await.unwrap();
    server.stop().await;
    let text = send(&http, &messages(2)).await.unwrap_err();
    assert!(
        text.starts_with("unreachable: ") && text.contains("refused"),
        "{text}"
    );
    let nowhere = http_to("http://nobody.invalid/hunter2".into());
    let unknown = send(&nowhere, &messages(1)).await.unwrap_err();
    assert!(
        unknown.starts_with("unreachable: ") && !unknown.contains("hunter2"),
        "{unknown}"
    );
    server.restart().await;
    assert_eq!(
        send(&http, &messages(2)).await,
        Ok(vec![Outcome::Delivered; 2])
    );
}

#[tokio::test]
async fn closed_idle_connection_is_replaced() {
    let server = WebhookServer::start().await;
    let http = builder(&server).build().unwrap();
    for round in 1..=20 {
        send(&http, &messages(1)).await.unwrap();
        // Restarting closes all connections.
        server.stop().await;
        server.restart().await;
        assert_eq!(server.connections(), round);
    }
    assert_eq!(server.requests().len(), 20);
}

/// Simulates a firewall that silently drops an idle connection.
#[tokio::test]
async fn long_idle_connection_is_not_reused() {
    let server = WebhookServer::start().await;
    server.respond_with(|request| match request.index {
        0 => Reply::status(204),
        _ => Reply::Hang,
    });
    let http = builder(&server).timeout(SHORT_TIMEOUT).build().unwrap();
    send(&http, &messages(1)).await.unwrap();
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(240)).await;
    tokio::time::resume();
    let result = send(&http, &messages(1)).await;
    assert_eq!(result, Ok(vec![Outcome::Delivered]));
    assert_eq!(server.connections(), 2);
}

#[tokio::test]
async fn failed_batch_is_left_for_bisection() {
    let server = WebhookServer::start().await;
    let http = builder(&server).timeout(SHORT_TIMEOUT).build().unwrap();
    for reply in [Reply::status(500), Reply::Reset, Reply::Hang] {
        server.respond_with(move |_| reply.clone());
        send(&http, &messages(2)).await.unwrap_err();
    }
    server.respond_with(|_| Reply::status(400));
    let rejected = send(&http, &messages(2)).await.unwrap();
    assert!(matches!(
        rejected[..],
        [Outcome::Reject(_), Outcome::Reject(_)]
    ));
    // These statuses apply to the destination, so they are not errors to bisect.
    for status in [401, 429, 503, 302] {
        server.respond_with(move |_| Reply::status(status));
        let outcomes = send(&http, &messages(2)).await.unwrap();
        assert!(matches!(
            outcomes[..],
            [Outcome::Throttled { .. }, Outcome::Throttled { .. }]
        ));
    }
}

#[tokio::test]
async fn oversized_message_is_rejected_without_sending() {
    let server = WebhookServer::start().await;
    let sink = builder(&server).build().unwrap();
    let large = |row: &str, kib: usize| message(row, &format!("\"{}\"", "x".repeat(kib * 1024)));
    let batch = [
        large("a", 600),
        large("b", 300),
        large("c", 1100),
        large("d", 600),
        message("e", "1"),
    ];
    send(&sink, &batch).await.unwrap_err();
    assert_eq!(server.connections(), 0);
    let mut outcomes = Vec::new();
    while outcomes.len() < batch.len() {
        let rest = &batch[outcomes.len()..];
        let part = &rest[..1];
        outcomes.extend(send(&sink, part).await.unwrap());
    }
    let [
        Outcome::Delivered,
        Outcome::Delivered,
        Outcome::Reject(reason),
        Outcome::Delivered,
        Outcome::Delivered,
    ] = &outcomes[..]
    else {
        panic!("{outcomes:?}")
    };
    assert!(reason.starts_with("413, not sent"), "{reason}");
    let requests = server.requests();
    assert_eq!(
        requests.iter().map(rows).collect::<Vec<_>>(),
        [vec!["a", "b"], vec!["d", "e"]]
    );
    assert!(
        requests
            .iter()
            .all(|request| request.body.len() <= MAX_BODY_BYTES)
    );
    let single = builder(&server).single().build().unwrap();
    let outcomes = send(&single, &batch[2..3]).await.unwrap();
    assert!(matches!(outcomes[..], [Outcome::Reject(_)]));
    assert_eq!(server.requests().len(), 2);
}

#[tokio::test]
async fn dropped_send_closes_the_connection() {
    let server = WebhookServer::start().await;
    server.respond_with(|_| Reply::Hang);
    let http = builder(&server).build().unwrap();
    let batch = messages(1);
    let dropped = tokio::time::timeout(SHORT_TIMEOUT, http.send(&batch)).await;
    assert!(dropped.is_err());
    server.respond_with(|_| Reply::status(200));
    send(&http, &messages(1)).await.unwrap();
    assert_eq!((server.requests().len(), server.connections()), (2, 2));
}

#[tokio::test]
async fn requests_omit_the_secret() {
    let server = WebhookServer::start().await;
    send(&builder(&server).build().unwrap(), &messages(2))
        .await
        .unwrap();
    let output = format!("{:?} {}", server.requests(), server.requests()[0].text());
    let encoded = SECRET.strip_prefix("whsec_").unwrap();
    let secret = String::from_utf8(STANDARD.decode(encoded).unwrap()).unwrap();
    assert!(
        !output.contains(&secret) && !output.contains(encoded),
        "{output}"
    );
}
