//! Concurrency, signatures, credentials and proxies of requests.

use std::{fs, process::Stdio};

use serde_json::json;
use test_support::{
    CliOutput, EVENT, Fixture, Reply, SECRET, TIMEOUT, WebhookServer, eventually,
    features::seeded::named_row, store_test,
};
use toa_outbox::{Http, InboxMessage, SinkOptions, WebhookId};
use tokio::{io::AsyncWriteExt, process::Command};

use super::{PATH, delivered, hook, numbers, open, wait_requests};
use crate::{common::Library, sinks::emit};

#[store_test(mongodb, sql, workers = 2)]
async fn default_sends_up_to_32_single_messages_concurrently() {
    let fixture = Library::new().await;
    let sink = Http::builder(fixture.hook.url(PATH));
    let outbox = open(&fixture, sink, SinkOptions::new()).await;
    outbox.run_once().await.unwrap();
    assert_eq!(
        fixture.hook.connections(),
        0,
        "an idle sink does not connect"
    );
    // Prompt responses raise the limit to its ceiling.
    emit(&outbox, 0..50).await;
    fixture.wait_published().await;
    fixture.hook.respond_with(|_| Reply::Hang);
    emit(&outbox, 50..100).await;
    wait_requests(&fixture, 50 + 32).await;
    let requests = fixture.hook.requests();
    assert_eq!(requests.len(), 50 + 32);
    for request in requests {
        assert_eq!(request.json()["n"], numbers(&request)[0]);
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

#[store_test(mongodb, workers = 2)]
async fn documented_secrets_verify_with_the_official_library() {
    let words = include_str!("../../../../docs/sinks/webhooks.md").split('"');
    let secrets = Vec::from_iter(words.filter(|word| word.starts_with("whsec_")));
    assert!(secrets.len() >= 2, "the page shows a rotation");
    let mut requests = Vec::new();
    for batch_size in [1, 100] {
        let fixture = Library::new().await;
        let sink = Http::builder(fixture.hook.url(PATH)).batch_size(batch_size);
        let sink = secrets.iter().fold(sink, |sink, &it| sink.secret(it));
        let outbox = open(&fixture, sink, SinkOptions::new()).await;
        emit(&outbox, 0..3).await;
        fixture.wait_published().await;
        outbox.shutdown().await;
        let sent = fixture.hook.requests().into_iter();
        requests.extend(sent.map(|it| (it.headers, it.body)));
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

/// Prints the inbox key of a request, and checks that no changed header gives it another.
const TAMPER: &str = "
import json, sys
from toa_outbox import InvalidSignature, MissingId, verify
from toa_outbox.identity import record_id
headers, body, secret = json.loads(sys.argv[1])
verify(headers, body, secret)
print(record_id('billing', headers))
for name in 'toa-component', 'toa-label', 'toa-row':
    forged = {**headers, name: 'other'}
    for check in lambda: verify(forged, body, secret), lambda: record_id('billing', forged):
        try:
            check()
        except (InvalidSignature, MissingId):
            continue
        sys.exit(f'accepted another {name}')
";

#[store_test(mongodb, sql)]
async fn captured_request_is_deduplicated_by_signed_values() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    let ids = [fixture.insert(named_row("a/b c")).await];
    let _sidecar = fixture.start();
    fixture.wait_received("hook", &ids).await;
    let request = fixture.requests("hook").remove(0);

    let id = WebhookId(request.header("webhook-id"));
    let parts = [id.component(), id.label(), id.row_id()].map(Option::unwrap);
    assert_eq!(parts, [&*fixture.component(), EVENT, "a/b c"]);

    let body = String::from_utf8_lossy(&request.body);
    let input = json!([request.headers, body, SECRET]).to_string();
    let libraries = concat!(env!("CARGO_MANIFEST_DIR"), "/.servers/python");
    let mut python = Command::new("python3");
    python
        .args(["-c", TAMPER, &input])
        .env("PYTHONPATH", libraries);
    let output = CliOutput::of(python).await.assert_code(0);
    assert_eq!(output.stdout.trim(), format!("billing/{}", parts.join("/")));
}

#[store_test(mongodb, sql, workers = 2)]
async fn rotated_token_is_read_after_a_401() {
    let fixture = Library::new().await;
    let token = fixture.dir().join("token");
    fs::write(&token, "old\n").unwrap();
    fixture.hook.respond_with(|request| {
        let is_valid = request.header("authorization") == "Bearer new";
        Reply::status(if is_valid { 204 } else { 401 })
    });
    let sink = hook(&fixture).bearer_token_file(&token);
    let outbox = open(&fixture, sink, SinkOptions::new()).await;
    emit(&outbox, 0..3).await;
    wait_requests(&fixture, 3).await;
    fs::write(&token, "new\n").unwrap();
    fixture.wait_published().await;
    outbox.shutdown().await;
    assert_eq!(delivered(&fixture), [0, 1, 2]);
}

#[store_test(mongodb, sql)]
async fn credentials_reach_the_webhook_but_not_the_output() {
    let mut fixture = Fixture::new().await;
    let token = fixture.dir().join("token");
    // As Notepad saves it.
    fs::write(&token, "\u{feff}hunter2\r\n").unwrap();
    let url = fixture.hook.url("/rotating?hunter2");
    fixture.config = fixture.declaration("")
        + &fixture.sink(
            "header",
            "headers = { Authorization = 'Bearer hunter2${CARGO_PKG_NAME}' }",
        )
        + &fixture.sink("bearer", &format!("bearer_token_file = {token:?}"))
        + &fixture.sink(
            "basic",
            &format!("username = 'me'\npassword_file = {token:?}"),
        )
        + &format!(
            "[[sink]]\nname = 'rotating'\nkind = 'http'\nurl = '{url}'\ntimeout = '5m'\n\
             secret = ['whsec_hunter22', 'whsec_hunter23']\n\
             header_files = {{ Authorization = {token:?} }}\n"
        );
    let sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_published().await;
    let requests = fixture.hook.requests();
    for (path, authorization, signatures) in [
        ("/header", "Bearer hunter2toa-outbox", 1),
        ("/bearer", "Bearer hunter2", 1),
        ("/basic", "Basic bWU6aHVudGVyMg==", 1),
        ("/rotating", "hunter2", 2),
    ] {
        let request = requests.iter().find(|it| it.request_line.contains(path));
        let request = request.expect(path);
        assert_eq!(request.header("authorization"), authorization);
        let signature = request.header("webhook-signature");
        assert_eq!(signature.matches("v1,").count(), signatures);
    }
    let config = fixture.run("config --json").await.json();
    let config = format!("{config:?}");
    assert!(config.contains("rotating") && !config.contains("hunter2"));
    assert_eq!(sidecar.logs("hunter2"), [""; 0]);
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, sql)]
async fn proxy_variables_are_honored() {
    let (mut fixture, proxy) = (Fixture::new().await, WebhookServer::start().await);
    proxy.respond_with(|request| {
        let is_tunnel = request.request_line.starts_with("CONNECT");
        Reply::status(if is_tunnel { 502 } else { 204 })
    });
    let sink = |name: &str, url: &str| {
        format!("[[sink]]\nname = '{name}'\nkind = 'http'\nurl = '{url}'\nmax_attempts = 1\n")
    };
    fixture.config = fixture.declaration("")
        + &fixture.sink("direct", "")
        + &sink("plain", "http://plain.invalid/in")
        + &sink("secure", "https://secure.invalid/hunter2");

    let url = proxy.url("").replace("//", "//me:hunter2@");
    let fixture = fixture
        .with("HTTP_PROXY", &url)
        .with("HTTPS_PROXY", &url)
        .with("NO_PROXY", "127.0.0.1");
    let sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_distinct("direct", 1).await;
    eventually(TIMEOUT, "the proxy gets both sinks' requests", async || {
        proxy.requests_with_status(502).len() > 1 && !proxy.requests_with_status(204).is_empty()
    })
    .await;
    for request in proxy.requests() {
        let expected = [
            "POST http://plain.invalid/in HTTP/1.1",
            "CONNECT secure.invalid:443 HTTP/1.1",
        ];
        assert!(expected.contains(&&*request.request_line), "{request:?}");
        let authorization = request.header("proxy-authorization");
        assert_eq!(authorization, "Basic bWU6aHVudGVyMg==");
    }
    let line = sidecar.wait_for_log("cannot connect to").await;
    assert!(line.contains("tunnel"), "{line}");
    assert!(fixture.dead().await.is_empty());
    assert_eq!(sidecar.logs("hunter2"), [""; 0]);
    assert!(sidecar.stop().await.success());
}
