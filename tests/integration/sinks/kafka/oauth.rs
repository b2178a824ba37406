//! SASL `OAUTHBEARER`. The broker refuses an expired token, and ends the session that it began.

use std::{
    fs,
    sync::atomic::{AtomicUsize, Ordering},
};

use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use serde_json::json;
use test_support::{
    Fixture, Reply, TIMEOUT, WebhookServer, eventually,
    features::sinks::{wait_output, wait_status},
    kafka::{Listener, USER, shared},
    now_millis, store_test,
};

use super::{events, sorted_numbers, start, topic_of, with_sink};

/// In seconds.
const LIFETIME: i64 = 10;

/// Returns an unsigned JWT that expires in `seconds`.
fn token(seconds: i64) -> String {
    let claims = json!({ "sub": USER, "exp": now_millis() / 1000 + seconds });
    let parts = [json!({ "alg": "none" }), claims];
    let [header, claims] = parts.map(|it| BASE64_URL_SAFE_NO_PAD.encode(it.to_string()));
    format!("{header}.{claims}.")
}

fn issue_tokens(provider: &WebhookServer, seconds: i64) {
    provider.respond_with(move |_| {
        let body = json!({ "access_token": token(seconds), "expires_in": seconds });
        Reply::body(200, body.to_string())
    });
}

/// Returns a fixture whose sink has the further `keys`, and its topic.
async fn with_oauth(keys: &str) -> (Fixture, String) {
    let kafka = shared().await;
    let keys = format!("sasl_mechanism = 'OAUTHBEARER'\n{keys}");
    let fixture = with_sink(&kafka.brokers_on(Listener::Sasl), &keys).await;
    let topic = topic_of(&fixture, "placed");
    kafka.create_topic(&topic, 3).await;
    (fixture, topic)
}

fn client(provider: &WebhookServer) -> String {
    format!(
        "oauth_token_url = '{}'\noauth_client_id = 'relay'\noauth_client_secret = 'hunter2:+'\n\
         oauth_scope = 'kafka write'",
        provider.url("/token")
    )
}

#[store_test(mongodb, nightly)]
async fn token_is_renewed_before_it_expires() {
    let (kafka, provider) = (shared().await, WebhookServer::start().await);
    issue_tokens(&provider, LIFETIME);
    let (fixture, topic) = with_oauth(&client(&provider)).await;
    let sidecar = start(&fixture).await;
    let mut count = 0;
    eventually(TIMEOUT, "several tokens have expired", async || {
        fixture.insert_all(events("placed", count..count + 1)).await;
        count += 1;
        fixture.wait_unpublished(0).await;
        provider.requests().len() > 6
    })
    .await;
    let numbers = sorted_numbers(&kafka.read(&topic).await);
    assert_eq!(numbers, Vec::from_iter(0..count));
    assert_eq!(sidecar.logs("Kafka client error"), [""; 0]);

    let request = &provider.requests()[0];
    let login = BASE64_STANDARD.encode("relay:hunter2%3A%2B");
    assert_eq!(request.header("authorization"), format!("Basic {login}"));
    let form = "grant_type=client_credentials&scope=kafka%20write";
    assert_eq!(request.text(), form);
}

#[store_test(mongodb, nightly)]
async fn expired_token_is_an_outage_until_the_provider_returns() {
    let (kafka, provider) = (shared().await, WebhookServer::start().await);
    issue_tokens(&provider, LIFETIME * 4);
    let (fixture, topic) = with_oauth(&client(&provider)).await;
    let fixture = fixture.with("LOG_LEVEL", "debug");
    let sidecar = start(&fixture).await;
    fixture.insert_all(events("placed", 0..1)).await;
    kafka.wait_for(&topic, 1).await;

    // The previous token still works.
    let refusal = json!({ "error": "invalid_client", "error_description": "hunter2 is wrong" });
    provider.respond_with(move |_| Reply::body(401, refusal.to_string()));
    let cause = ["cannot get an OAuth token", "401 and invalid_client"];
    let status = wait_output(&fixture, "status", &[&cause]).await;
    let is_misleading = status.contains(" down ") || status.contains("unreachable");
    assert!(!is_misleading, "{status}");
    fixture.insert_all(events("placed", 1..2)).await;
    kafka.wait_for(&topic, 2).await;

    wait_status(&fixture, &["not connected to Kafka", cause[1]]).await;
    fixture.insert_all(events("placed", 2..3)).await;
    issue_tokens(&provider, 3600);
    let records = kafka.wait_for(&topic, 3).await;
    assert_eq!(sorted_numbers(&records), [0, 1, 2]);
    // Every token starts with the encoding of `{"`.
    assert_eq!(
        [sidecar.logs("hunter2"), sidecar.logs("eyJ")].concat(),
        [""; 0]
    );
}

#[store_test(mongodb)]
async fn refused_token_is_replaced() {
    let (kafka, provider) = (shared().await, WebhookServer::start().await);
    let issued = AtomicUsize::new(0);
    provider.respond_with(move |_| {
        let is_first = issued.fetch_add(1, Ordering::Relaxed) == 0;
        let token = token(if is_first { -60 } else { 3600 });
        let body = json!({ "access_token": token, "expires_in": "3600" });
        Reply::body(200, body.to_string())
    });
    let (fixture, topic) = with_oauth(&client(&provider)).await;
    let _sidecar = start(&fixture).await;
    fixture.insert_all(events("placed", 0..3)).await;
    kafka.wait_for(&topic, 3).await;
}

#[store_test(mongodb, nightly)]
async fn token_file_is_read_again() {
    let (kafka, dir) = (shared().await, tempfile::tempdir().unwrap());
    let path = dir.path().join("token");
    fs::write(&path, token(LIFETIME * 2) + "\n").unwrap();
    let (fixture, topic) = with_oauth(&format!("oauth_token_file = {path:?}")).await;
    let _sidecar = start(&fixture).await;
    fixture.insert_all(events("placed", 0..1)).await;
    kafka.wait_for(&topic, 1).await;

    wait_status(&fixture, &["not connected to Kafka", "uthentication"]).await;
    fixture.insert_all(events("placed", 1..2)).await;
    fs::remove_file(&path).unwrap();
    wait_status(&fixture, &["not connected to Kafka", "`oauth_token_file`"]).await;
    fs::write(&path, token(3600)).unwrap();
    assert_eq!(sorted_numbers(&kafka.wait_for(&topic, 2).await), [0, 1]);
}

#[store_test(mongodb, nightly)]
async fn check_logs_in_with_a_token() {
    let provider = WebhookServer::start().await;
    issue_tokens(&provider, 3600);
    let (mut fixture, topic) = with_oauth(&client(&provider)).await;
    let template = topic_of(&fixture, "{label}");
    fixture.config = fixture.config.replace(&template, &topic);
    let output = fixture.try_run("check").await;
    output.line(&format!("topic {topic}: exists"));

    provider.stop().await;
    let output = fixture.try_run("check").await;
    output.line("cannot reach `oauth_token_url`");
    assert!(output.code != Some(0), "{output:?}");
}
