//! `run` against servers that are unreachable, deny access or speak a different protocol.

use bson::doc;
use test_support::{Mongo, unique};

use crate::diagnostics::fixture::fixture;

/// The relay waits for a server that it cannot reach, and exits on any other error.
#[tokio::test]
async fn mongodb_errors_are_actionable() {
    let table = r#"
-MONGODB => 2 | `TOA_OUTBOX_STORE` (not set) | pass --store
-DATABASE --mongodb mongodb://me:hunter2@127.0.0.1:{MONGO} => 2 | `TOA_OUTBOX_DATABASE` (not set) | pass --database | name it in the URI
--mongodb mongodb://me:hunter2@127.0.0.1:1/?{LONG_TIMEOUT} => running | 127.0.0.1:1 | Connection refused | check hosts | TOA_OUTBOX_STORE
--mongodb mongodb://me:hunter2@nowhere.invalid/?{SHORT_TIMEOUT} => running | nowhere.invalid | check hosts | TOA_OUTBOX_STORE
--mongodb mongodb+srv://me:hunter2@nowhere.invalid/?{SHORT_TIMEOUT} => running | nowhere.invalid | check hosts | TOA_OUTBOX_STORE
--mongodb mongodb://127.0.0.1:{MONGO}/?{SHORT_TIMEOUT}&replicaSet=rs7 => running | Server selection timeout | check hosts, replicaSet | TOA_OUTBOX_STORE
--mongodb mongodb://127.0.0.1:{RABBIT}/?{SHORT_TIMEOUT} => running | 127.0.0.1:{RABBIT} | check hosts | TOA_OUTBOX_STORE
--mongodb mongodb://127.0.0.1:{MONGO_TLS}/?{SHORT_TIMEOUT} => running | 127.0.0.1:{MONGO_TLS} | tls | TOA_OUTBOX_STORE
--mongodb mongodb://127.0.0.1:{MONGO}/?{SHORT_TIMEOUT}&tls=true => running | 127.0.0.1:{MONGO} | tls | TOA_OUTBOX_STORE
--mongodb mongodb://127.0.0.1:{MONGO_TLS}/?{LONG_TIMEOUT}&tls=true => running | 127.0.0.1:{MONGO_TLS} | UnknownIssuer | tls | TOA_OUTBOX_STORE
--mongodb mongodb://127.0.0.1:{MONGO_TLS}/?{SHORT_TIMEOUT}&tls=true&tlsCAFile={CA} => running | 127.0.0.1:{MONGO_TLS} | tls | TOA_OUTBOX_STORE
--mongodb mongodb://127.0.0.1:{MONGO_TLS}/?{SHORT_TIMEOUT}&tls=true&tlsCAFile=/nowhere/ca.pem => 1 | /nowhere/ca.pem | check that tlsCAFile | TOA_OUTBOX_STORE
--mongodb mongodb://127.0.0.1:{MONGO_TLS}/?{SHORT_TIMEOUT}&tls=true&tlsCertificateKeyFile={EMPTY} => 1 | {EMPTY} | tlsCertificateKeyFile | TOA_OUTBOX_STORE
--mongodb mongodb://me:hunter22@127.0.0.1:{MONGO_AUTH}/?authSource=tea => 1 | Authentication failed | check user, password and authSource | TOA_OUTBOX_STORE
--mongodb mongodb://you:hunter2@127.0.0.1:{MONGO_AUTH}/?authSource=tea => 1 | Authentication failed | check user, password and authSource
--mongodb mongodb://me:hunter2@127.0.0.1:{MONGO_AUTH}/ => 1 | Authentication failed | authSource | TOA_OUTBOX_STORE
--mongodb mongodb://127.0.0.1:{MONGO_AUTH}/ => 1 | requires authentication | connection string has credentials
--mongodb mongodb://me:hunter2@127.0.0.1:{MONGO_AUTH}/?authSource=tea --defer => 1 | privileges find, insert, update on | outbox_members | grantPrivilegesToRole
"#;
    fixture().await.assert_cases(table).await;
    let standalone = Mongo::standalone().await;
    let case = format!(
        "--mongodb mongodb://127.0.0.1:{}/ => 1 | standalone server | replica set",
        standalone.port()
    );
    fixture().await.assert_cases(&case).await;
}

#[tokio::test]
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
--listen 127.0.0.1:{BUSY} => 1 | 127.0.0.1:{BUSY} | in use | choose another with --listen
--listen 192.0.2.1:9464 => 1 | 192.0.2.1:9464 | pass a local address to --listen
"#;
    fixture().await.assert_cases(table).await;
}

/// The relay keeps reconnecting, so it logs the error and does not exit.
#[tokio::test]
async fn broker_errors_are_actionable() {
    let table = r#"
--amqp amqp://me:hunter2@127.0.0.1:1 => running | amqp://127.0.0.1:1/ | Connection refused | check host and port in the broker URI
--amqp amqp://me:hunter2@nowhere.invalid => running | amqp://nowhere.invalid:5672/ | check host and port in the broker URI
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
    fixture().await.assert_cases(table).await;
}

#[tokio::test]
async fn wrong_exchange_type_is_logged_with_hint() {
    let fixture = fixture().await;
    let name = unique("tea").replace('_', "");
    let exchange = format!("{name}.pots.created");
    fixture.declare_direct(&exchange).await;
    let rows = fixture.mongo.client().await.database(&name);
    let rows = rows.collection(&format!("{name}_pots_outbox"));
    let event = doc! { "origin": null, "state": {}, "trailers": null, "input": null };
    let row = doc! { "_id": "x", "lane": 3, "published": false, "pending": 0, "event": event };
    rows.insert_one(row).await.unwrap();
    let mut process = fixture.sidecar(&name, "");
    let parts = [
        &exchange,
        "PRECONDITION_FAILED",
        "durable fanout",
        "set exchange_type",
    ];
    let found = process.wait_for_log(|line| parts.iter().all(|part| line.contains(part)));
    assert!(found.await, "{:?}", process.log);
}

/// Log collectors expect every line to be JSON, including the last one.
#[tokio::test]
async fn fatal_error_is_json_in_json_log() {
    let fixture = fixture().await;
    let args = "--log-format json --mongodb mongodb://you:hunter2@127.0.0.1:{MONGO_AUTH}/";
    let mut process = fixture.sidecar("tea", args);
    process.wait_for_log(|_| false).await;
    let last = process.log.last().unwrap();
    let last: serde_json::Value = serde_json::from_str(last).expect(last);
    assert_eq!(last["level"], "ERROR");
    let message = last["message"].as_str().unwrap();
    assert!(message.contains("check user, password"), "{message}");
}
