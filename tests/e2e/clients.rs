//! Runs the Node and Python packages' own test suites against real servers and the sidecar binary.
//!
//! `tests/support/scripts/clients.sh` installs their dependencies.

mod examples;
#[cfg(feature = "kafka")]
mod kafka_docs;
mod recipes;
mod sql;
mod writers;

use std::collections::HashSet;

use serde_json::Value;
use test_support::{
    Mongo, ReplicaSet,
    features::{
        auth_mongo::{PASSWORD, start_auth_mongo},
        clients::assert_succeeds_with,
    },
    is_soak, shared, shared_rabbit, store_test,
};

/// Runs `command` in `packages/<dir>` against MongoDB and RabbitMQ.
async fn assert_succeeds(dir: &str, command: &[&str]) {
    // A killed consumer leaves a transaction open, blocking others until MongoDB aborts it.
    let args = ["--setParameter", "transactionLifetimeLimitSeconds=3"];
    let key_dir = tempfile::tempdir().unwrap();
    let (mongo, auth_mongo, standalone, rabbit) = tokio::join!(
        shared("clients-mongodb", ReplicaSet::start_with(1, &args)),
        shared("clients-auth-mongodb", start_auth_mongo(key_dir.path())),
        shared("standalone-mongodb", Mongo::standalone()),
        shared_rabbit(),
    );
    let port = auth_mongo.port(0);
    let auth_uri = format!("mongodb://admin:{PASSWORD}@127.0.0.1:{port}/?replicaSet=rs0");
    let env: [(&str, &str); 4] = [
        ("TOA_OUTBOX_STORE", &mongo.uri()),
        // The READMEs' examples have fixed names for their queues.
        ("TOA_OUTBOX_AMQP", &rabbit.create_vhost().await),
        ("STANDALONE_MONGODB", &standalone.uri()),
        ("AUTH_MONGODB", &auth_uri),
    ];
    assert_succeeds_with(dir, command, &env).await;
}

/// Parses the output of a file sink, without duplicates or an incomplete last line.
fn distinct_messages(output: &str) -> Vec<Value> {
    let mut seen = HashSet::new();
    let lines = output.lines().filter_map(|line| line.parse::<Value>().ok());
    Vec::from_iter(lines.filter(|message| seen.insert(message["row"].to_string())))
}

#[store_test(mongodb)]
async fn node_package_tests_pass() {
    assert_succeeds("js", &["npm", "test"]).await;
}

#[store_test(mongodb)]
async fn python_package_tests_pass() {
    let command = ["python3", "-m", "unittest", "discover", "tests"];
    assert_succeeds("python", &command).await;
}

#[store_test(mongodb)]
async fn orders_are_billed_once_despite_crashes() {
    let orders = if is_soak() { "5000" } else { "200" };
    assert_succeeds("contract", &["python3", "crash_test.py", orders]).await;
}
