//! `run` against servers that are unreachable, deny access or speak a different protocol. Each
//! error is one line that names the problem and the fix, and contains no password.
//!
//! A table has one case per line: `arguments => outcome | fragment | fragment`. The outcome is an
//! exit code, or `running`. An argument `-NAME` unsets the variable `TOA_OUTBOX_NAME`.

use std::{fs, net::TcpListener, path::Path, process::Stdio};

use bson::doc;
use test_support::{
    CertAuthority, CliOutput, EVENT, Fixture, Mongo, Rabbit, ReplicaSet, TIMEOUT, eventually,
    features::{
        auth_mongo::PASSWORD,
        files::write_encrypted_key,
        setup::{admin_uri, shared_auth_mongo},
    },
    shared_mongo, shared_rabbit, store_test,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    time::{Instant, timeout_at},
};

use crate::common::write_version_1_bundle;

/// Runs all cases concurrently and reports every failure. `values` replace the `{PLACEHOLDERS}`.
async fn assert_cases(table: &str, values: &[(&str, String)]) {
    let replace =
        |text: String, (name, value): &(_, String)| text.replace(&format!("{{{name}}}"), value);
    let table = values.iter().fold(table.trim().to_owned(), replace);
    let cases = table.lines().map(async |case| {
        let result = check_case(case).await;
        result.map_err(|problem| format!("{case}\n  {problem}"))
    });
    let results = futures::future::join_all(cases).await;
    let problems = Vec::from_iter(results.into_iter().filter_map(Result::err));
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

async fn check_case(case: &str) -> Result<(), String> {
    let (args, expected) = case.split_once(" => ").unwrap();
    let (outcome, fragments) = expected.split_once(" | ").unwrap();
    let is_expected = |line: &str| fragments.split(" | ").all(|part| line.contains(part));
    let fixture = Fixture::empty()
        .await
        .with_short_lease()
        .with("AMQP", "amqp://127.0.0.1:2");
    let mut command = fixture.command("run");
    command.env("TOA_OUTBOX_DATABASE", &fixture.name);
    for arg in args.split(' ') {
        match arg.strip_prefix('-').filter(|name| !name.starts_with('-')) {
            Some(name) => command.env_remove(format!("TOA_OUTBOX_{name}")),
            None => command.arg(arg),
        };
    }
    let expected_code = outcome.parse().ok();
    let (code, log) = if expected_code.is_some() {
        let output = CliOutput::of(command).await;
        (output.code, output.stderr)
    } else {
        run_until(command, is_expected).await
    };
    let fatal = Vec::from_iter(log.lines().filter(|line| line.starts_with("toa-outbox: ")));
    let problem = if log.contains(PASSWORD) {
        "password leaked"
    } else if log.contains("panicked") {
        "process panicked"
    } else if code != expected_code {
        "unexpected exit status"
    } else if fatal.len() != usize::from(code.is_some()) {
        "unexpected number of fatal error lines"
    } else if !log.lines().any(is_expected) || !fatal.into_iter().all(is_expected) {
        "expected message not found"
    } else {
        return Ok(());
    };
    Err(format!("{problem}, {code:?}: {log}"))
}

/// Reads the log until a line matches. Returns the exit code, if it has exited, and the log.
async fn run_until(mut command: Command, is_last: impl Fn(&str) -> bool) -> (Option<i32>, String) {
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let mut log = String::new();
    let deadline = Instant::now() + TIMEOUT;
    while let Ok(Ok(Some(line))) = timeout_at(deadline, lines.next_line()).await {
        log += &format!("{line}\n");
        if is_last(&line) {
            break;
        }
    }
    let status = child.try_wait().unwrap();
    (status.map(|it| it.code().unwrap_or(-1)), log)
}

fn display(path: impl AsRef<Path>) -> String {
    path.as_ref().display().to_string()
}

/// Writes a file next to the certificates of `authority`, and returns its path.
fn write(authority: &CertAuthority, name: &str, text: &str) -> String {
    let path = authority.ca_path().with_file_name(name);
    fs::write(&path, text).unwrap();
    display(path)
}

/// The relay waits for a server that it cannot reach, and exits on any other error.
#[store_test(mongodb, nightly)]
async fn mongodb_errors_are_actionable() {
    let table = r#"
-STORE => 2 | `TOA_OUTBOX_STORE` (not set) | pass --store
-DATABASE --store mongodb://me:hunter2@127.0.0.1:{MONGO} => 2 | `TOA_OUTBOX_DATABASE` (not set) | pass --database | name it in the URI
--store mongodb://me:hunter2@127.0.0.1:1/?{LONG_TIMEOUT} => running | 127.0.0.1:1 | Connection refused | check hosts | TOA_OUTBOX_STORE
--store mongodb://me:hunter2@nowhere.invalid/?{SHORT_TIMEOUT} => running | nowhere.invalid | check hosts | TOA_OUTBOX_STORE
--store mongodb+srv://me:hunter2@nowhere.invalid/?{SHORT_TIMEOUT} => running | nowhere.invalid | check hosts | TOA_OUTBOX_STORE
--store mongodb://127.0.0.1:{MONGO}/?{SHORT_TIMEOUT}&replicaSet=rs7 => running | belongs to the replica set | Set Name: rs7 | correct `replicaSet`
--store mongodb://127.0.0.1:{RABBIT}/?{SHORT_TIMEOUT} => running | 127.0.0.1:{RABBIT} | check hosts | TOA_OUTBOX_STORE
--store mongodb://127.0.0.1:{MONGO_TLS}/?{SHORT_TIMEOUT} => running | 127.0.0.1:{MONGO_TLS} | tls | TOA_OUTBOX_STORE
--store mongodb://127.0.0.1:{MONGO}/?{SHORT_TIMEOUT}&tls=true => running | 127.0.0.1:{MONGO} | tls | TOA_OUTBOX_STORE
--store mongodb://127.0.0.1:{MONGO_TLS}/?{LONG_TIMEOUT}&tls=true => running | 127.0.0.1:{MONGO_TLS} | UnknownIssuer | tls | TOA_OUTBOX_STORE
--store mongodb://127.0.0.1:{MONGO_TLS}/?{SHORT_TIMEOUT}&tls=true&tlsCAFile={CA} => running | 127.0.0.1:{MONGO_TLS} | tls | TOA_OUTBOX_STORE
--store mongodb://127.0.0.1:{MONGO_TLS}/?{SHORT_TIMEOUT}&tls=true&tlsCAFile=/nowhere/ca.pem => 1 | /nowhere/ca.pem | check that tlsCAFile | TOA_OUTBOX_STORE
--store mongodb://127.0.0.1:{MONGO_TLS}/?{SHORT_TIMEOUT}&tls=true&tlsCertificateKeyFile={EMPTY} => 1 | {EMPTY} | tlsCertificateKeyFile | TOA_OUTBOX_STORE
--store mongodb://localhost:{MONGO_TLS}/?{LONG_TIMEOUT}&tlsCAFile={CA} => running | not valid for name | a host name that the certificate lists
--store mongodb://me:hunter22@127.0.0.1:{MONGO_AUTH}/?authSource={USERS} => 1 | Authentication failed | check user, password and authSource | TOA_OUTBOX_STORE
--store mongodb://you:hunter2@127.0.0.1:{MONGO_AUTH}/?authSource={USERS} => 1 | Authentication failed | check user, password and authSource
--store mongodb://me:hunter2@127.0.0.1:{MONGO_AUTH}/ => 1 | Authentication failed | authSource | TOA_OUTBOX_STORE
--store mongodb://127.0.0.1:{MONGO_AUTH}/ => 1 | requires authentication | connection string has credentials
--store mongodb://me:hunter2@127.0.0.1:{MONGO_AUTH}/?authSource={USERS} --defer => 1 | privileges find, insert, update on | outbox_members | grantPrivilegesToRole
--store mongodb://127.0.0.1:{STANDALONE}/ => 1 | standalone server | replica set
"#;
    let authority = CertAuthority::new();
    let (ca, client) = (authority.ca_path(), authority.issue("client", &[]));
    let member = authority.issue("member", &["127.0.0.1"]);
    let (auth, tls, standalone) = tokio::join!(
        shared_auth_mongo(),
        ReplicaSet::start_tls(&ca, &member, &client),
        Mongo::standalone(),
    );
    let users = Fixture::on_mongo(&admin_uri(auth)).await;
    let create = doc! { "createUser": "me", "pwd": PASSWORD, "roles": ["read"] };
    users.mongo().run_command(create).await.unwrap();
    let values = [
        ("MONGO", shared_mongo().await.port(0).to_string()),
        ("MONGO_AUTH", auth.port(0).to_string()),
        ("MONGO_TLS", tls.port(0).to_string()),
        ("STANDALONE", standalone.port().to_string()),
        ("RABBIT", shared_rabbit().await.port().to_string()),
        ("USERS", users.name),
        ("SHORT_TIMEOUT", "serverSelectionTimeoutMS=700".into()),
        // For errors that the driver reports only after a connection attempt has finished.
        ("LONG_TIMEOUT", "serverSelectionTimeoutMS=2500".into()),
        ("CA", display(ca)),
        ("EMPTY", write(&authority, "empty", "")),
    ];
    assert_cases(table, &values).await;
}

#[store_test(mongodb)]
async fn certificate_and_port_errors_are_actionable() {
    let table = r#"
-AMQP => 2 | `TOA_OUTBOX_AMQP` (not set) | pass --amqp
--amqp-ca {CA} => 2 | "{CA}" for `--amqp-ca` (command line) | amqps://
--amqp amqps://me:hunter2@localhost --amqp-ca /nowhere/ca.pem => 2 | "/nowhere/ca.pem" for `--amqp-ca` (command line) | PEM file of certificates: No such file
--amqp amqps://me:hunter2@localhost --amqp-ca {FOLDER} => 2 | "{FOLDER}" for `--amqp-ca` (command line) | PEM file of certificates: Is a directory
--amqp amqps://me:hunter2@localhost --amqp-ca {EMPTY} => 2 | "{EMPTY}" for `--amqp-ca` (command line) | none found in the file
--amqp amqps://me:hunter2@localhost --amqp-ca {TRUNCATED} => 2 | "{TRUNCATED}" for `--amqp-ca` (command line) | PEM file of certificates
--amqp amqps://me:hunter2@localhost --amqp-ca {GARBAGE} => 2 | "{GARBAGE}" for `--amqp-ca` (command line) | PEM file of certificates
--amqp amqps://me:hunter2@localhost --amqp-ca {KEY} => 2 | "{KEY}" for `--amqp-ca` (command line) | none found in the file
--amqp amqps://me:hunter2@localhost --amqp-ca amqps://me:hunter2@mq => 2 | `--amqp-ca` (command line) | PEM file of certificates
--amqp amqps://me:hunter2@localhost --amqp-cert {CERT} => 2 | "{CERT}" for `--amqp-cert` (command line) | also set the matching private key
--amqp amqps://me:hunter2@localhost --amqp-key {KEY} => 2 | "{KEY}" for `--amqp-key` (command line) | also set the matching certificate
--amqp amqps://me:hunter2@localhost --amqp-cert {CERT} --amqp-key {CERT} => 2 | "{CERT}" for `--amqp-key` (command line) | private key | none found in the file
--amqp amqps://me:hunter2@localhost --amqp-cert {CA} --amqp-key {KEY} => 2 | "{KEY}" for `--amqp-key` (command line) | the private key of the client certificate
--amqp amqps://me:hunter2@localhost --amqp-cert {CERT} --amqp-key {ENCRYPTED} => 2 | `--amqp-key` (command line) | the key is encrypted | openssl pkey
--amqp amqps://me:hunter2@localhost --amqp-cert {OLD} --amqp-key {OLD} => 2 | `--amqp-cert` (command line) | X.509 version 1 | subjectAltName
--store mongodb://db/?tlsCertificateKeyFile={OLD} => 1 | tlsCertificateKeyFile | X.509 version 1 | subjectAltName
--store mongodb://db/?tlsCertificateKeyFile={ENCRYPTED} => 1 | {ENCRYPTED} | decrypt an encrypted key
--store mongodb://db/?tlsCertificateKeyFile={ENCRYPTED}&tlsCertificateKeyFilePassword=hunter2 => 2 | `tlsCertificateKeyFilePassword` | openssl pkey
--store mongodb://db/?tls=true&tlsAllowInvalidHostnames=true => 2 | `tlsAllowInvalidHostnames` | host names that the server's certificate lists
--listen 127.0.0.1:{BUSY} => 1 | 127.0.0.1:{BUSY} | in use | choose another with --listen
--listen 192.0.2.1:9464 => 1 | 192.0.2.1:9464 | pass a local address to --listen
"#;
    let authority = CertAuthority::new();
    let (ca, client) = (authority.ca_path(), authority.issue("client", &[]));
    let pem = fs::read_to_string(&ca).unwrap();
    let garbage = "-----BEGIN CERTIFICATE-----\nhunter2\n-----END CERTIFICATE-----\n";
    let busy = TcpListener::bind("127.0.0.1:0").unwrap();
    let values = [
        ("CA", display(&ca)),
        ("CERT", display(client.cert)),
        ("KEY", display(client.key)),
        ("ENCRYPTED", display(write_encrypted_key(&authority))),
        ("OLD", display(write_version_1_bundle(&authority))),
        ("FOLDER", display(ca.parent().unwrap())),
        ("EMPTY", write(&authority, "empty", "")),
        ("TRUNCATED", write(&authority, "cut", &pem[..pem.len() / 2])),
        ("GARBAGE", write(&authority, "garbage", garbage)),
        ("BUSY", busy.local_addr().unwrap().port().to_string()),
    ];
    assert_cases(table, &values).await;
}

/// The relay keeps reconnecting, so it logs the error and does not exit.
#[store_test(mongodb, nightly)]
async fn broker_errors_are_actionable() {
    let table = r#"
--amqp amqp://me:hunter2@127.0.0.1:1 => running | "amqp://127.0.0.1:1" | Connection refused | check host and port in the broker URI
--amqp amqp://me:hunter2@nowhere.invalid => running | "amqp://nowhere.invalid:5672" | check host and port in the broker URI
--amqp amqp://guest:hunter2@127.0.0.1:{RABBIT}/%2f => running | 127.0.0.1:{RABBIT} | ACCESS_REFUSED | check user and password in the broker URI
--amqp amqp://me:hunter2@127.0.0.1:{RABBIT}/%2f => running | 127.0.0.1:{RABBIT} | ACCESS_REFUSED | check user and password in the broker URI
--amqp amqp://guest:guest@127.0.0.1:{RABBIT}/nowhere => running | 127.0.0.1:{RABBIT}/nowhere | check the virtual host in the broker URI
--amqp amqp://me:hunter2@127.0.0.1:{RABBIT_TLS}/%2f => running | 127.0.0.1:{RABBIT_TLS} | does not speak AMQP | check the port in the broker URI
--amqp amqps://me:hunter2@127.0.0.1:{RABBIT}/%2f => running | 127.0.0.1:{RABBIT} | TLS | check the port in the broker URI
--amqp amqp://me:hunter2@127.0.0.1:{MONGO}/%2f => running | 127.0.0.1:{MONGO} | the broker URI
--amqp amqps://me:hunter2@localhost:{RABBIT_TLS}/%2f => running | localhost:{RABBIT_TLS} | UnknownIssuer | configure the CA
--amqp amqps://me:hunter2@localhost:{RABBIT_TLS}/%2f --amqp-ca {OTHER_CA} => running | localhost:{RABBIT_TLS} | configure the CA
--amqp amqps://me:hunter2@127.0.0.1:{RABBIT_TLS}/%2f --amqp-ca {CA} => running | 127.0.0.1:{RABBIT_TLS} | use a host name listed in the broker's certificate
--amqp amqps://me:hunter2@localhost:{RABBIT_TLS}/%2f --amqp-ca {CA} => running | localhost:{RABBIT_TLS} | certificate and key
"#;
    let (authority, other) = (CertAuthority::new(), CertAuthority::new());
    let server = authority.issue("server", &["localhost"]);
    let rabbit = Rabbit::start_tls(&authority.ca_path(), &server).await;
    let values = [
        ("MONGO", shared_mongo().await.port(0).to_string()),
        ("RABBIT", rabbit.port().to_string()),
        ("RABBIT_TLS", rabbit.tls_port().to_string()),
        ("CA", display(authority.ca_path())),
        ("OTHER_CA", display(other.ca_path())),
    ];
    assert_cases(table, &values).await;
}

#[store_test(mongodb, sql)]
async fn missing_exchange_of_unknown_type_is_logged_with_hint() {
    let mut fixture = Fixture::new().await.with_broker().await;
    fixture.config = "[[sink]]\nname = 'amqp'\nkind = 'amqp'\nrouting_key = 'a'".into();
    let exchange = fixture.exchange(EVENT);
    fixture.write(1).await;
    let sidecar = fixture.start();
    let parts = ["does not exist", "set `exchange_type`"];
    let has_hint = |line: &String| parts.iter().all(|part| line.contains(part));
    eventually(TIMEOUT, "the hint is logged", async || {
        sidecar.logs(&exchange).iter().any(has_hint)
    })
    .await;
}

/// Log collectors expect every line to be JSON, including the last one.
#[store_test(mongodb)]
async fn fatal_error_is_json_in_json_log() {
    let uri = admin_uri(shared_auth_mongo().await).replace("admin:", "you:");
    let fixture = Fixture::on_mongo(&uri).await.with_sink("hook", "");
    let output = fixture.try_run("run --log-format json").await;
    let last = output.stderr.lines().last().unwrap();
    let last: serde_json::Value = serde_json::from_str(last).expect(last);
    assert_eq!(last["level"], "ERROR");
    let message = last["message"].as_str().unwrap();
    assert!(message.contains("check user, password"), "{message}");
}
