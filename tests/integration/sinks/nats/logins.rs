//! TLS, each kind of login, and the secrecy of credentials.

use std::fs;

use rustix::process::Signal;
use serde_json::json;
use test_support::{
    CertAuthority, TIMEOUT, eventually,
    nats::{Nats, Operator, Options, Tls},
};

use super::fixture::{Outbox, STREAM, SUBJECTS, event};

const SECRET: &str = "hunter2";

async fn start(options: Options) -> (Nats, Outbox) {
    let nats = Nats::start_with(options).await;
    nats.create_stream(STREAM, SUBJECTS).await;
    let mut outbox = Outbox::new(&nats, "").await;
    outbox
        .settings
        .push(("LOG_LEVEL", "trace,sqlx=info".into()));
    (nats, outbox)
}

/// `users` are besides the test's own.
fn users(users: &str) -> Options {
    Options {
        config: format!(
            "authorization {{ timeout: 30, users: [{{ user: test, password: x }}, {users}] }}"
        ),
        login: json!({ "user": "test", "pass": "x" }),
        ..Options::default()
    }
}

/// Asserts that a sink with the keys `sink` delivers, and that nothing shows the secret.
async fn assert_delivers(nats: &Nats, outbox: &mut Outbox, sink: String) {
    outbox.sink = format!("{sink}\nheaders = {{ x-api-key = '{SECRET}' }}");
    let (sidecar, count) = (outbox.start(), nats.count(STREAM).await);
    outbox.write([event("placed", 1)]).await;
    nats.wait_for(STREAM, count + 1).await;
    for command in ["config", "check"] {
        let output = outbox.run(command).await;
        assert!(!format!("{output:?}").contains(SECRET), "{output:#?}");
    }
    assert_eq!(sidecar.logs(SECRET), [""; 0]);
    assert!(sidecar.stop().await.success());
}

/// Asserts that `check` fails for a sink with the keys `sink`, and says `remedy`.
async fn assert_fails(outbox: &mut Outbox, sink: String, remedy: &str) {
    outbox.sink = sink;
    let output = outbox.run("check").await.assert_code(1);
    assert!(output.stdout.contains(remedy), "{output:#?}");
    assert!(!format!("{output:?}").contains(SECRET), "{output:#?}");
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn password() {
    let (nats, mut outbox) = start(users("{ user: me, password: 'hunter2@/' }")).await;
    let (url, file) = (nats.url(), tempfile::NamedTempFile::new().unwrap());
    let with_login = url.replace("//", "//me:hunter2%40%2F@");
    assert_delivers(&nats, &mut outbox, format!("url = '{with_login}'")).await;
    fs::write(&file, format!("{with_login}\n")).unwrap();
    assert_delivers(&nats, &mut outbox, format!("url_file = {:?}", file.path())).await;
    let user = format!("url = '{url}'\nusername = 'me'");
    assert_delivers(
        &nats,
        &mut outbox,
        format!("{user}\npassword = 'hunter2@/'"),
    )
    .await;
    assert_fails(
        &mut outbox,
        format!("{user}\npassword = 'hunter2'"),
        "credentials",
    )
    .await;
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn token() {
    let (nats, mut outbox) = start(Options {
        config: format!("authorization {{ timeout: 30, token: {SECRET} }}"),
        login: json!({ "auth_token": SECRET }),
        ..Options::default()
    })
    .await;
    let (url, file) = (nats.url(), tempfile::NamedTempFile::new().unwrap());
    fs::write(&file, format!("{SECRET}\n")).unwrap();
    for sink in [
        format!("url = '{url}'\ntoken = '{SECRET}'"),
        format!("url = '{url}'\ntoken_file = {:?}", file.path()),
        format!("url = '{}'", url.replace("//", "//hunter2@")),
    ] {
        assert_delivers(&nats, &mut outbox, sink).await;
    }
    assert_fails(&mut outbox, format!("url = '{url}'"), "credentials").await;
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn credentials_file_is_read_again_on_reload() {
    let operator = Operator::new();
    let (nats, mut outbox) = start(operator.options()).await;
    let path = operator.issue("relay", json!({ "pub": { "deny": SUBJECTS } }));
    outbox.sink += &format!("credentials_file = {path:?}");
    let sidecar = outbox.start();
    outbox.write([event("placed", 1)]).await;
    sidecar.wait_for_log("permissions violation").await;

    fs::write(&path, SECRET).unwrap();
    sidecar.signal(Signal::HUP);
    sidecar.wait_for_log("keeping the connection").await;
    operator.issue("relay", json!({}));
    sidecar.signal(Signal::HUP);
    nats.wait_for(STREAM, 1).await;
    let credentials = fs::read_to_string(&path).unwrap();
    let secrets = credentials.lines().filter(|line| line.len() > 50);
    for secret in secrets.chain([SECRET]) {
        assert_eq!(sidecar.logs(secret), [""; 0]);
    }
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn password_file_is_read_again_on_reconnect() {
    let (nats, mut outbox) = start(users("{ user: me, password: hunter2 }")).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "hunter2\n").unwrap();
    outbox.sink += &format!("username = 'me'\npassword_file = {:?}", file.path());
    let sidecar = outbox.start();
    outbox.write([event("placed", 1)]).await;
    nats.wait_for(STREAM, 1).await;

    nats.reload(&users("{ user: me, password: hunter22 }").config);
    eventually(TIMEOUT, "/readyz explains the outage", async || {
        let (_, body) = sidecar.get("/readyz").await;
        let has_cause = body.contains("authorization violation; check the sink's credentials");
        has_cause.then_some(()).ok_or(body)
    })
    .await;
    outbox.write([event("placed", 2)]).await;
    fs::write(&file, "hunter22\n").unwrap();
    nats.wait_for(STREAM, 2).await;
    assert_eq!(sidecar.logs(SECRET), [""; 0]);
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn restricted_user_needs_only_its_subjects_and_inbox() {
    let permissions = "{ publish: 'shop.orders.>', subscribe: '_INBOX_relay.>' }";
    let user = format!("{{ user: me, password: hunter2, permissions: {permissions} }}");
    let (nats, mut outbox) = start(users(&user)).await;
    let sink = format!("{}username = 'me'\npassword = 'hunter2'", outbox.sink);
    assert_fails(&mut outbox, sink.clone(), "`inbox_prefix`").await;
    let sink = format!("{sink}\ninbox_prefix = '_INBOX_relay'");
    assert_delivers(&nats, &mut outbox, sink).await;
    let output = outbox.run("check").await;
    assert!(output.line("not checked").contains("permissions violation"));
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn tls_verifies_the_server() {
    let (nats, mut outbox) = start(Options {
        tls: Tls::On,
        ..Options::default()
    })
    .await;
    let (stranger, plain) = (CertAuthority::new(), Nats::start().await);
    let url = format!("url = '{}'", nats.url().replace("nats:", "tls:"));
    let ca = format!("ca = {:?}", nats.authority().ca_path());
    assert_delivers(&nats, &mut outbox, format!("{url}\n{ca}")).await;
    for sink in [
        url.clone(),
        format!("url = '{}'", nats.url()),
        format!("{url}\nca = {:?}", stranger.ca_path()),
        // There is no fallback to plain TCP.
        format!("url = '{}'\n{ca}", plain.url()),
    ] {
        assert_fails(&mut outbox, sink, "`ca`").await;
    }
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn client_certificate() {
    let (nats, mut outbox) = start(Options {
        tls: Tls::Mutual,
        ..Options::default()
    })
    .await;
    let sink = format!("{}ca = {:?}", outbox.sink, nats.authority().ca_path());
    let identity = nats.authority().issue("relay", &[]);
    let files = format!("cert = {:?}\nkey = {:?}", identity.cert, identity.key);
    assert_delivers(&nats, &mut outbox, format!("{sink}\n{files}")).await;
    assert_fails(&mut outbox, sink, "`cert`").await;
}
