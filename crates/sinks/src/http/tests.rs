//! Tests the webhook sink against a server, without a relay.

use std::{fs, time::Duration};

use test_support::{Reply, WebhookServer};
use toa_outbox_core::{
    model::event::Change,
    routing::encoding::Encoding,
    sink::fixtures::{encoded_message, event_message, keyed_message, message},
};
use tokio::net::TcpListener;

use super::*;

fn builder(server: &WebhookServer) -> HttpBuilder {
    Http::builder(server.url("/hunter2?t=1"))
}

async fn send_one(http: &Http) -> Result<Vec<Outcome>, BatchError> {
    http.send(&[message("a", "{}")]).await
}

#[tokio::test]
async fn default_limits_are_32_single_messages() {
    let server = WebhookServer::start().await;
    let limits = builder(&server).build().unwrap().limits();
    assert_eq!((limits.batch_size, limits.concurrency), (1, 32));
}

#[tokio::test]
async fn single_message_has_raw_body_and_metadata_headers() {
    let server = WebhookServer::start().await;
    let http = builder(&server).build().unwrap();
    let batch = [encoded_message("a b", &[0, 255], Encoding::Bson)];

    assert_eq!(http.send(&batch).await, Ok(vec![Outcome::Delivered]));

    let request = &server.requests()[0];
    assert_eq!(request.request_line, "POST /hunter2?t=1 HTTP/1.1");
    assert_eq!(request.body, [0, 255]);
    for (name, value) in [
        ("webhook-id", "tea.pots/created/a%20b"),
        ("content-type", "application/bson"),
        ("toa-delivery", "live"),
        ("toa-attempt", "1"),
        ("toa-row", "a%20b"),
        ("toa-label", "created"),
        ("toa-component", "tea.pots"),
        ("toa-entity", "7"),
        ("toa-time", "2026-01-02T03:04:05.000Z"),
    ] {
        assert_eq!(request.header(name), value, "{name}");
    }
}

#[tokio::test]
async fn event_with_thousands_of_headers_is_rejected() {
    let server = WebhookServer::start().await;
    let http = builder(&server).build().unwrap();

    for (count, is_sent) in [(100, true), (25_000, false)] {
        let mut change = Change::created(bson::doc! {});
        change.headers = (0..count).map(|n| (format!("x-{n}"), "a".into())).collect();

        let outcomes = http.send(&[event_message(change)]).await.unwrap();
        assert_eq!(matches!(outcomes[0], Outcome::Reject(_)), !is_sent);
    }
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn single_message_has_key_and_sequence_headers() {
    let server = WebhookServer::start().await;
    let http = builder(&server).build().unwrap();

    http.send(&[keyed_message("ü 7\n", 3)]).await.unwrap();

    let request = &server.requests()[0];
    assert_eq!(request.header("toa-key"), "%C3%BC%207%0A");
    assert_eq!(request.header("toa-seq"), "3");
}

#[tokio::test]
async fn batches_have_summary_headers_and_reuse_the_connection() {
    let server = WebhookServer::start().await;
    let http = builder(&server).batch_size(2).build().unwrap();
    let mut batch = [message("a", "1"), message("b", "2")];
    (batch[1].attempt, batch[1].replays) = (4, 1);

    for _ in 0..2 {
        assert_eq!(http.send(&batch).await, Ok(vec![Outcome::Delivered; 2]));
    }

    assert_eq!(server.connections(), 1);
    let request = &server.requests()[0];
    let headers = ["webhook-id", "toa-attempt", "toa-delivery"].map(|name| request.header(name));
    assert_eq!(headers, [&*batch_id(&batch), "4", "replay"]);
    let body = request.json();
    assert_eq!(
        [&body[0]["delivery"], &body[1]["delivery"]],
        ["live", "replay"]
    );
}

#[tokio::test]
async fn events_cannot_set_privileged_or_configured_headers() {
    let allowed = "traceparent x-tenant X-Author x_region x-payment-method x-idempotency-key";
    let denied = "Authorization Proxy-Authorization Cookie Host Forwarded Via Connection \
        Transfer-Encoding Content-Type toa-row toa-key toa-seq webhook-signature X-Forwarded-For x_forwarded_host \
        X-Real-IP X-HTTP-Method-Override X-HTTP-Method X-Method-Override X-Original-URL X-Api-Key \
        X-Auth-Token X-Remote-User X-Partner x_partner x-a:b";
    let mut message = message("a", "{}");
    let mut change = toa_outbox_core::model::event::Change::created(bson::doc! { "_id": 7 });
    for name in allowed.split(' ').chain(denied.split(' ')) {
        change.headers.insert(name, "event\r\n");
    }
    Arc::make_mut(&mut message.row).event = change.into();

    let server = WebhookServer::start().await;
    let http = builder(&server)
        .header("x-partner", "sink")
        .build()
        .unwrap();

    http.send(&[message]).await.unwrap();

    let mut headers = server.requests().remove(0).headers;
    assert_eq!(headers["x-partner"], "sink");
    for name in allowed.to_lowercase().split(' ') {
        assert_eq!(headers.remove(name).expect(name), "event%0D%0A");
    }
    assert!(!format!("{headers:?}").contains("event"), "{headers:?}");
}

#[tokio::test]
async fn connect_failure_is_unavailable_and_omits_path() {
    let stopped = WebhookServer::start().await;
    // Accepts connections but never completes a TLS handshake.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    stopped.stop().await;

    for (url, cause) in [
        (stopped.url("/hunter2"), "refused"),
        (
            format!("https://{}/hunter2", silent.local_addr().unwrap()),
            "timed out",
        ),
        ("http://nobody.invalid/hunter2".into(), ""),
    ] {
        let http = Http::builder(url).timeout(Duration::from_secs(1));
        let result = send_one(&http.build().unwrap()).await;

        let Err(BatchError::Unavailable(reason)) = result else {
            panic!("{result:?}")
        };
        assert!(reason.starts_with("cannot connect to"), "{reason}");
        assert!(
            reason.contains(cause) && !reason.contains("hunter2"),
            "{reason}"
        );
    }
}

#[tokio::test]
async fn captured_response_omits_echoed_credentials() {
    let server = WebhookServer::start().await;
    server.respond_with(|request| {
        let token = request.header("authorization");
        Reply::body(422, format!("bad\nfield: {} {token}", request.request_line))
    });
    let http = builder(&server).header("authorization", "Bearer swordfish");

    let outcomes = send_one(&http.capture_response().build().unwrap())
        .await
        .unwrap();

    let reason = outcomes[0].error().unwrap();
    assert!(
        reason.ends_with("; response: bad field: POST …?t=1 HTTP/1.1 …"),
        "{reason}"
    );
}

#[tokio::test]
async fn reload_keeps_previous_secrets_while_a_file_is_invalid() {
    let server = WebhookServer::start().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "whsec_b2xk\n").unwrap();
    let http = builder(&server).secret_file(file.path()).build().unwrap();
    let count_signatures = async || {
        send_one(&http).await.unwrap();
        let request = server.requests().pop().unwrap();
        request.header("webhook-signature").split(' ').count()
    };

    http.reload();
    fs::write(&file, "whsec_bmV3\r\n\nwhsec_b2xk").unwrap();
    assert_eq!(count_signatures().await, 1);
    http.reload();
    assert_eq!(count_signatures().await, 2);

    fs::write(&file, "hunter2").unwrap();
    http.reload();
    assert_eq!(count_signatures().await, 2);
    let issues = format!("{:?}", http.health());
    assert!(
        issues.contains("`secret_file`") && !issues.contains("hunter2"),
        "{issues}"
    );

    fs::write(&file, "whsec_bmV3").unwrap();
    assert_eq!(http.health(), []);
    assert_eq!(count_signatures().await, 1);
}
