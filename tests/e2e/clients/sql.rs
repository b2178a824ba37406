//! Runs the packages' SQL suites, and checks that the relay accepts the rows they write.

use std::fs;

use serde_json::{Value, json};
use test_support::{
    Fixture, TIMEOUT, eventually,
    features::clients::assert_succeeds_with,
    sql::{Engine, Pooler, SqlServer},
    store_test,
};

use crate::clients::distinct_messages;

struct Package {
    dir: &'static str,
    suite: &'static [&'static str],
    /// Writes the events `tampered`, `bare`, `full` and `packed` to `tea_pots_outbox`, with
    /// digests.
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

async fn with_outboxes() -> Fixture {
    let fixture = Fixture::empty().await.sibling("tea_pots_outbox");
    fixture.run("init --ordered outbox tea_pots_outbox").await;
    fixture
}

async fn assert_package_works(package: Package) {
    let fixture = with_outboxes().await;
    let env = [("TOA_OUTBOX_STORE", fixture.url.as_str())];
    for command in [package.suite, package.writer] {
        assert_succeeds_with(package.dir, command, &env).await;
    }
    fixture
        .sql()
        .execute("UPDATE tea_pots_outbox SET payload = '1' WHERE event_id = 'tampered'")
        .await;

    let messages = deliver(&fixture).await;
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
async fn deliver(fixture: &Fixture) -> Vec<Value> {
    let [output, log] = ["output", "log"].map(|name| fixture.dir().join(name));
    let mut fixture = fixture.clone().with_short_lease();
    fixture.config =
        fixture.declaration("integrity = true") + "[[sink]]\nname = 'out'\nkind = 'stdout'\n";
    let mut command = fixture.command("run");
    command.stdout(fs::File::create(&output).unwrap());
    command.stderr(fs::File::create(&log).unwrap());
    let mut relay = command.spawn().unwrap();
    eventually(TIMEOUT, "only the tampered row is rejected", async || {
        let log = fs::read_to_string(&log).unwrap();
        let is_rejected = log.contains("tampered") && log.contains("digest");
        let finished =
            "SELECT count(*) FROM tea_pots_outbox WHERE state = 3 AND event_id <> 'tampered'";
        is_rejected && fixture.sql().count(finished).await == 3
    })
    .await;
    relay.kill().await.unwrap();

    let output = fs::read_to_string(output).unwrap();
    for line in output.lines() {
        line.parse::<Value>().expect("only messages on stdout");
    }
    let mut messages = distinct_messages(&output);
    messages.sort_by_key(|message| message["row"].to_string());
    messages
}

#[store_test(sql, every_store)]
async fn node_package_works() {
    assert_package_works(NODE).await;
}

/// Prisma 8 and others, which need a newer Node.js.
#[store_test(postgres, third_party)]
async fn node_package_works_with_the_latest_libraries() {
    let fixture = with_outboxes().await;
    let servers = concat!(env!("CARGO_MANIFEST_DIR"), "/../../.servers");
    let node = format!("{servers}/nodejs-24/bin/node");
    let libraries = format!("{servers}/node-latest/node_modules");
    let env = [
        ("TOA_OUTBOX_STORE", &*fixture.url),
        ("NODE_PATH", &libraries),
    ];
    let command = [node.as_str(), "--test", "test/latest/latest.test.js"];
    assert_succeeds_with(NODE.dir, &command, &env).await;
}

#[store_test(sql, every_store)]
async fn python_package_works() {
    assert_package_works(PYTHON).await;
}

#[store_test(pgbouncer, every_store)]
async fn packages_work_through_a_transaction_pooler() {
    let pooler = Pooler::start(SqlServer::shared(Engine::Postgres).await).await;
    for package in [NODE, PYTHON] {
        let url = with_outboxes().await.sql().url_via(pooler.port());
        assert_succeeds_with(package.dir, package.suite, &[("TOA_OUTBOX_STORE", &url)]).await;
    }
}
