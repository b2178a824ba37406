//! Runs the packages' SQL suites, and checks that the relay accepts the rows they write.

use std::{
    fs::{self, File},
    time::Duration,
};

use serde_json::{Value, json};
use test_support::{
    eventually,
    sql::{Engine, Pooler, SqlServer, TestDatabase},
};
use tokio::process::Command;

use crate::clients::assert_succeeds_with;

const BINARY: &str = env!("CARGO_BIN_EXE_toa-outbox");
const TIMEOUT: Duration = Duration::from_secs(60);

const CONFIG: &str = r#"
heartbeat = "300ms"
interval = "200ms"

[[component]]
namespace = "tea"
name = "pots"
integrity = true

[[sink]]
name = "out"
kind = "stdout"
"#;

struct Package {
    dir: &'static str,
    suite: &'static [&'static str],
    /// Writes the events `tampered`, `bare`, `full` and `packed` to `tea_pots_outbox`, with digests.
    writer: &'static [&'static str],
}

const NODE: Package = Package {
    dir: "js",
    suite: &["npm", "run", "test:sql"],
    writer: &["node", "test/sql/writer.js"],
};

const PYTHON: Package = Package {
    dir: "python",
    suite: &["python3", "-m", "unittest", "discover", "tests/sql"],
    writer: &["python3", "tests/sql/writer.py"],
};

const INIT: &[&str] = &[BINARY, "init", "--ordered", "outbox", "tea_pots_outbox"];

async fn assert_package_works(package: Package, engine: Engine) {
    let database = SqlServer::shared(engine).await.fresh_database().await;
    let env = [("TOA_OUTBOX_STORE", database.url.as_str())];
    for command in [INIT, package.suite, package.writer] {
        assert_succeeds_with(package.dir, command, &env).await;
    }
    database
        .execute("UPDATE tea_pots_outbox SET payload = '1' WHERE event_id = 'tampered'")
        .await;

    let messages = deliver(&database).await;
    let [bare, full, packed] = &messages[..] else {
        panic!("expected three messages: {messages:?}");
    };
    assert_eq!(bare["row"], "bare");
    assert_eq!(bare["body"], Value::Null);
    assert_eq!(full["row"], "full");
    assert_eq!(full["label"], "brewed");
    assert_eq!(full["key"], "7");
    assert_eq!(full["headers"]["tenant"], "t1");
    assert_eq!(full["body"], json!({ "tea": "thé 🍵\n", "cups": 2.5 }));
    assert_eq!(packed["content_type"], "application/x-protobuf");
    assert_eq!(packed["body"], "AP8K");
}

/// Runs the relay until it has handled the writer's events. Returns the messages sorted by row id.
async fn deliver(database: &TestDatabase) -> Vec<Value> {
    let dir = tempfile::tempdir().unwrap();
    let (output, log) = (dir.path().join("output"), dir.path().join("log"));
    fs::write(dir.path().join("toa-outbox.toml"), CONFIG).unwrap();
    let mut relay = Command::new(BINARY)
        .args(["run", "--store", &database.url])
        .current_dir(&dir)
        .env_clear()
        .stdout(File::create(&output).unwrap())
        .stderr(File::create(&log).unwrap())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    eventually(TIMEOUT, "only the tampered row is rejected", async || {
        let log = fs::read_to_string(&log).unwrap();
        let is_rejected = log.contains("tampered") && log.contains("digest");
        let finished =
            "SELECT count(*) FROM tea_pots_outbox WHERE state = 3 AND event_id <> 'tampered'";
        (is_rejected && database.count(finished).await == 3)
            .then_some(())
            .ok_or(log)
    })
    .await;
    relay.kill().await.unwrap();

    let output = fs::read_to_string(output).unwrap();
    let mut messages: Vec<Value> = output.lines().map(|line| line.parse().unwrap()).collect();
    messages.sort_by_key(|message| message["row"].to_string());
    // Delivery is at least once.
    messages.dedup_by_key(|message| message["row"].to_string());
    messages
}

#[tokio::test]
async fn node_package_works_on_postgres() {
    assert_package_works(NODE, Engine::Postgres).await;
}

#[tokio::test]
async fn node_package_works_on_mysql() {
    assert_package_works(NODE, Engine::MySql).await;
}

#[tokio::test]
async fn node_package_works_on_sqlite() {
    assert_package_works(NODE, Engine::Sqlite).await;
}

#[tokio::test]
async fn python_package_works_on_postgres() {
    assert_package_works(PYTHON, Engine::Postgres).await;
}

#[tokio::test]
async fn python_package_works_on_mysql() {
    assert_package_works(PYTHON, Engine::MySql).await;
}

#[tokio::test]
async fn python_package_works_on_sqlite() {
    assert_package_works(PYTHON, Engine::Sqlite).await;
}

#[tokio::test]
async fn node_package_works_on_mariadb() {
    assert_package_works(NODE, Engine::MariaDb).await;
}

#[tokio::test]
async fn python_package_works_on_mariadb() {
    assert_package_works(PYTHON, Engine::MariaDb).await;
}

#[tokio::test]
async fn packages_work_through_a_transaction_pooler() {
    let server = SqlServer::shared(Engine::Postgres).await;
    let pooler = Pooler::start(server).await;
    for package in [NODE, PYTHON] {
        let database = server.fresh_database().await;
        let pooled = database.url_via(pooler.port());
        for (command, url) in [(INIT, &database.url), (package.suite, &pooled)] {
            assert_succeeds_with(package.dir, command, &[("TOA_OUTBOX_STORE", url.as_str())]).await;
        }
    }
}
