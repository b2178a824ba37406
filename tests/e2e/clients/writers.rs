//! Runs the Go and Java programs in `examples/writers`, and checks what the relay delivers.
//!
//! Each writer first places an order as its documentation shows. Its counterpart in `writers/` then
//! calls `emit` directly, and writes:
//!
//! - `aborted`, in a transaction that rolls back, and some events that `emit` must refuse
//! - `unkeyed`
//! - `stepped` with the key `clé` and the payloads 1 to 10, one after the other
//! - `raced` with the key `hot`, from ten concurrent transactions

use std::{fs, path::Path};

use bson::{Document, doc};
use serde_json::{Value, json};
use test_support::{
    Fixture, TIMEOUT, eventually,
    features::clients::assert_succeeds_with,
    shared, shared_mongo,
    sql::{Engine, SqlServer},
    store_test,
};
use uuid::Uuid;

use crate::clients::distinct_messages;

const CLASS_PATH: &str = "target/classes:target/dependency/*";

/// 2^53 + 1, which a double would round.
const ORDER_ID: &str = "9007199254740993";
const COMMITTED_EVENTS: usize = 22;

#[derive(Clone, Copy)]
enum Language {
    Go,
    Java,
}

impl Language {
    /// Builds the writers once per run, and returns their directory.
    async fn build(self) -> &'static String {
        let (name, command): (_, &[&str]) = match self {
            Self::Go => ("go", &["go", "vet", "./..."]),
            Self::Java => (
                "java",
                &["mvn", "-q", "compile", "dependency:copy-dependencies"],
            ),
        };
        let build = async {
            let dir = copy_sources(name).await;
            run(&dir, command).await;
            dir
        };
        shared(&format!("{name}-writers"), build).await
    }

    /// Runs `program`, a Go package or a Java class, and then its test.
    async fn write(self, program: &str, args: &[&str]) {
        let dir = self.build().await;
        let test_class = format!("{program}Test");
        let (example, test): (&[&str], &[&str]) = match self {
            Self::Go => (
                &["go", "run", program],
                &["go", "test", "-count=1", program, "-args"],
            ),
            Self::Java => (
                &["java", "-cp", CLASS_PATH, program],
                &["java", "-cp", CLASS_PATH, &test_class],
            ),
        };
        run(dir, &[example, args, &[ORDER_ID]].concat()).await;
        run(dir, &[test, args].concat()).await;
    }
}

/// Merges a language's examples and their tests in a directory under `target`.
async fn copy_sources(language: &str) -> String {
    let dir = format!("{}/{language}-writers", env!("CARGO_TARGET_TMPDIR"));
    if Path::new(&dir).exists() {
        fs::remove_dir_all(&dir).unwrap();
    }
    fs::create_dir_all(&dir).unwrap();
    let project = test_support::PROJECT;
    for sources in ["examples/writers", "tests/e2e/clients/writers"] {
        let sources = format!("{project}/{sources}/{language}/.");
        run(&dir, &["cp", "-R", &sources, "."]).await;
    }
    dir
}

async fn run(dir: &str, command: &[&str]) {
    assert_succeeds_with(dir, command, &[]).await;
}

async fn ordered_outbox(outbox: &str) -> Fixture {
    let fixture = Fixture::empty().await.sibling(outbox);
    fixture.run(&["init", "--ordered", outbox]).await;
    fixture
}

async fn assert_writes_to_mongodb(language: Language, program: &str) {
    let fixture = ordered_outbox("orders_outbox").await;
    let uri = shared_mongo().await.uri();
    language.write(program, &[&uri, &fixture.name]).await;

    let orders = fixture.mongo().collection::<Document>("orders");
    assert_eq!(orders.count_documents(doc! {}).await.unwrap(), 1);
    assert_eq!(fixture.rows().await.len(), COMMITTED_EVENTS);
    let outbox = fixture.collection();
    // A single relay serves every lane, so delivery would not reveal a wrong one.
    let lanes = outbox.distinct("lane", doc! { "key": "clé" }).await;
    assert_eq!(lanes.unwrap().len(), 1);

    let order = format!(r#"{{"_id":{ORDER_ID},"item":"Thé vert 🍵","total":"19.90"}}"#);
    for message in assert_delivered(&fixture, &order).await {
        // Only binary subtype 4 is delivered in this form.
        let id = Uuid::parse_str(message["row"].as_str().unwrap()).unwrap();
        assert_eq!(id.get_version_num(), 7);
    }
}

async fn assert_writes_to_sql(language: Language, program: &str, engine: Engine) {
    let fixture = ordered_outbox("outbox").await;
    let (database, port) = (fixture.sql(), SqlServer::shared(engine).await.port());
    let address = format!("127.0.0.1:{}/{}", port.unwrap(), fixture.name);
    let url = match (language, engine) {
        (Language::Go, _) => database.url.clone(),
        (Language::Java, Engine::Postgres) => format!("jdbc:postgresql://{address}?user=postgres"),
        (Language::Java, _) => format!("jdbc:mysql://{address}?user=root"),
    };
    language.write(program, &[&url]).await;

    assert_eq!(database.count("SELECT count(*) FROM orders").await, 1);
    let rows = database.count("SELECT count(*) FROM outbox").await;
    assert_eq!(rows, COMMITTED_EVENTS as i64);

    let order = format!(r#"{{"id":{ORDER_ID},"item":"Thé vert 🍵","total":19.90}}"#);
    assert_delivered(&fixture, &order).await;
}

/// Checks the names, keys, order and payloads of the delivered messages, and returns them.
async fn assert_delivered(fixture: &Fixture, order: &str) -> Vec<Value> {
    let (output, messages) = deliver(fixture).await;
    let events = |key: Value| -> Vec<Value> {
        let of_key = messages.iter().filter(|message| message["key"] == key);
        of_key
            .map(|message| json!([message["label"], message["seq"], message["body"]]))
            .collect()
    };
    // Compare the text too, because parsing turns the decimal into a double.
    assert!(output.contains(order), "expected {order} in:\n{output}");
    let order: Value = order.parse().unwrap();
    assert_eq!(events(json!(ORDER_ID)), [json!(["placed", 1, order])]);
    assert_eq!(events(Value::Null), [json!(["unkeyed", null, null])]);
    let steps: Vec<_> = (1..=10).map(|seq| json!(["stepped", seq, seq])).collect();
    assert_eq!(events(json!("clé")), steps);
    let races: Vec<_> = (1..=10).map(|seq| json!(["raced", seq, null])).collect();
    assert_eq!(events(json!("hot")), races);
    messages
}

/// Relays the committed events in key order. Returns the sink's file and the messages in it.
async fn deliver(fixture: &Fixture) -> (String, Vec<Value>) {
    let path = fixture.dir().join("events.jsonl");
    let sink = format!("[[sink]]\nname = 'out'\nkind = 'file'\npath = {path:?}\norder = 'key'\n");
    let _relay = fixture.start_with(&sink);
    eventually(TIMEOUT, "every committed event arrives", async || {
        let output = fs::read_to_string(&path).unwrap_or_default();
        let messages = distinct_messages(&output);
        if messages.len() < COMMITTED_EVENTS {
            return Err(output);
        }
        Ok((output, messages))
    })
    .await
}

#[store_test(mongodb, postgres, third_party)]
async fn go_writer_works() {
    match Engine::current() {
        None => assert_writes_to_mongodb(Language::Go, "./mongodb").await,
        Some(engine) => assert_writes_to_sql(Language::Go, "./sql", engine).await,
    }
}

#[store_test(mongodb, postgres, mysql, third_party)]
async fn java_writer_works() {
    match Engine::current() {
        None => assert_writes_to_mongodb(Language::Java, "MongoWriter").await,
        Some(engine) => assert_writes_to_sql(Language::Java, "SqlWriter", engine).await,
    }
}
