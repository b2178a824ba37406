//! The SDK's standard chain.

use std::fs;

use bson::doc;
use serde_json::json;
use test_support::{
    Fixture, WebhookServer, aws::Emulator, features::sinks::wait_status, store_test,
};

use super::{
    receive, row,
    scripted::{Call, Verdict, addresses},
    table, with_sinks,
};

/// Returns a fixture whose only AWS settings are in the file `credentials` of its directory.
async fn with_profile(address: &str) -> Fixture {
    let mut fixture = with_sinks("", &table("bus", address, "")).await;
    fixture.settings.retain(|name, _| !name.starts_with("AWS_"));
    let path = fixture.dir().join("credentials");
    fixture
        .with("AWS_SHARED_CREDENTIALS_FILE", path.display())
        .with("AWS_CONFIG_FILE", "/dev/null")
        .with("AWS_EC2_METADATA_DISABLED", true)
}

#[store_test(sqlite, nightly)]
async fn missing_and_expired_credentials_are_read_again() {
    let server = WebhookServer::start().await;
    server.respond_with(|request| {
        let call = Call::parse(request);
        if request
            .header("authorization")
            .contains("Credential=fresh/")
        {
            call.reply(|_| Verdict::Successful)
        } else {
            call.error(403, "ExpiredToken", "")
        }
    });
    let fixture = with_profile(&addresses("orders")[0]).await;
    let fixture = fixture.with("AWS_ENDPOINT_URL_SQS", server.url(""));
    let write_profile = |key| {
        let profile = format!("[default]\naws_access_key_id = {key}\naws_secret_access_key = x");
        fs::write(fixture.dir().join("credentials"), profile).unwrap();
    };
    let _sidecar = fixture.start();
    fixture.insert(row("k", doc! { "n": 0 }, doc! {})).await;

    wait_status(&fixture, &["no credentials", "AWS_PROFILE"]).await;
    write_profile("old");
    wait_status(&fixture, &["ExpiredToken", "AWS_PROFILE"]).await;
    write_profile("fresh");
    fixture.wait_listed("--state delivered", 1).await;
}

/// As on EKS, where a service account's token is exchanged for a role.
#[store_test(sqlite, nightly)]
async fn web_identity_is_exchanged_for_a_role() {
    let moto = Emulator::moto().await;
    let queue = moto.create_queue("orders").await;
    let role = json!({ "RoleName": "relay", "AssumeRolePolicyDocument": "{}" });
    let role = moto.call("iam", "create_role", role).await;

    let fixture = with_profile(&queue).await;
    let token = fixture.dir().join("token");
    fs::write(&token, "a-token").unwrap();
    let fixture = fixture
        .with("AWS_ROLE_ARN", role["Role"]["Arn"].as_str().unwrap())
        .with("AWS_WEB_IDENTITY_TOKEN_FILE", token.display())
        .with("AWS_REGION", "us-east-1")
        .with("AWS_ENDPOINT_URL", moto.endpoint());
    let _sidecar = fixture.start();

    fixture.insert(row("k", 1, doc! {})).await;
    receive(&moto, &queue, 1).await;
}

#[store_test(sqlite, nightly)]
async fn session_of_aws_login_is_used() {
    const SESSION: &str = "arn:aws:iam::123456789012:user/relay";
    /// The SHA-256 of the session.
    const CACHE_FILE: &str =
        "d18e71851f725f94f2a84ab02398a0441009b6ea6a9326b5b121dc4a7652c439.json";

    let server = WebhookServer::start().await;
    server.respond_with(|request| Call::parse(request).reply(|_| Verdict::Successful));
    let fixture = with_profile(&addresses("orders")[0]).await;
    let dir = fixture.dir().to_owned();
    let token = json!({
        "accessToken": {
            "accessKeyId": "login", "secretAccessKey": "x", "sessionToken": "x",
            "accountId": "123456789012", "expiresAt": "2200-01-01T00:00:00Z",
        },
        "tokenType": "aws_sigv4", "refreshToken": "x", "clientId": "x", "dpopKey": "x",
    });
    fs::write(dir.join(CACHE_FILE), token.to_string()).unwrap();
    fs::write(
        dir.join("config"),
        format!("[default]\nlogin_session = {SESSION}"),
    )
    .unwrap();

    let fixture = fixture
        .with("AWS_CONFIG_FILE", dir.join("config").display())
        .with("AWS_LOGIN_CACHE_DIRECTORY", dir.display())
        .with("AWS_ENDPOINT_URL", server.url(""));
    let _sidecar = fixture.start();
    fixture.insert(row("k", doc! { "n": 0 }, doc! {})).await;

    fixture.wait_published().await;
    let authorization = server.requests()[0].header("authorization").to_owned();
    assert!(
        authorization.contains("Credential=login/"),
        "{authorization}"
    );
}
