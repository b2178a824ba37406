//! Concurrency, signatures and credentials of requests.

use std::{fs, process::Stdio, time::Duration};

use serde_json::json;
use test_support::Reply;
use toa_outbox::{Http, SinkOptions};
use tokio::{io::AsyncWriteExt, process::Command};

use crate::sinks::{PATH, fixture::Fixture};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_sends_up_to_32_single_messages_concurrently() {
    let fixture = Fixture::new().await;
    let sink = Http::builder(fixture.hook.url(PATH));
    let outbox = fixture.open(sink, SinkOptions::new()).await;
    outbox.run_once().await.unwrap();
    assert_eq!(
        fixture.hook.connections(),
        0,
        "an idle sink does not connect"
    );
    // Prompt responses raise the limit to its ceiling.
    fixture.base.create_entities(&outbox, 0..50).await;
    fixture.wait_backlog(0).await;
    fixture.hook.respond_with(|_| Reply::Hang);
    fixture.base.create_entities(&outbox, 50..100).await;
    fixture.wait_requests(50 + 32).await;
    // Gives a 33rd request time to arrive.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let requests = fixture.hook.requests();
    assert_eq!(requests.len(), 50 + 32);
    for request in requests {
        assert_eq!(request.json()["_id"], request.entities()[0]);
        assert_eq!(request.header("webhook-signature"), "");
    }
    fixture.hook.stop().await;
    outbox.shutdown().await;
}

/// Verifies each request with each secret, using the official library.
const VERIFY: &str = "
import json, sys
from standardwebhooks import Webhook
secrets, requests = json.load(sys.stdin)
for secret in secrets:
    for headers, body in requests:
        Webhook(secret).verify(bytes(body), headers)
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_secrets_verify_with_the_official_library() {
    let words = include_str!("../../../docs/sinks/webhooks.md").split('"');
    let secrets = Vec::from_iter(words.filter(|word| word.starts_with("whsec_")));
    assert!(secrets.len() >= 2, "the page shows a rotation");
    let mut requests = Vec::new();
    for batch_size in [1, 100] {
        let fixture = Fixture::new().await;
        let sink = Http::builder(fixture.hook.url(PATH)).batch_size(batch_size);
        let sink = secrets.iter().fold(sink, |sink, &it| sink.secret(it));
        let outbox = fixture.open(sink, SinkOptions::new()).await;
        fixture.base.create_entities(&outbox, 0..3).await;
        fixture.wait_backlog(0).await;
        outbox.shutdown().await;
        requests.extend(
            fixture
                .hook
                .requests()
                .into_iter()
                .map(|it| (it.headers, it.body)),
        );
    }
    let mut python = Command::new("python3")
        .args(["-c", VERIFY])
        .env(
            "PYTHONPATH",
            concat!(env!("CARGO_MANIFEST_DIR"), "/.servers/python"),
        )
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let input = json!([secrets, requests]).to_string();
    let stdin = python.stdin.as_mut().unwrap();
    stdin.write_all(input.as_bytes()).await.unwrap();
    assert!(python.wait().await.unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotated_token_is_read_after_a_401() {
    let (fixture, token) = (
        Fixture::new().await,
        tempfile::NamedTempFile::new().unwrap(),
    );
    fs::write(&token, "old\n").unwrap();
    fixture.hook.respond_with(|request| {
        let is_valid = request.header("authorization") == "Bearer new";
        Reply::status(if is_valid { 204 } else { 401 })
    });
    let sink = fixture.sink().bearer_token_file(token.path());
    let outbox = fixture.open(sink, SinkOptions::new()).await;
    fixture.base.create_entities(&outbox, 0..3).await;
    fixture.wait_requests(3).await;
    fs::write(&token, "new\n").unwrap();
    fixture.wait_backlog(0).await;
    outbox.shutdown().await;
    assert_eq!(fixture.delivered(), [0, 1, 2]);
}
