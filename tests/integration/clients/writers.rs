//! Runs the Go and Java programs in `examples/writers`, and checks what the relay delivers.
//!
//! Each writer first places an order as its documentation shows. Its counterpart in `writers/` then
//! calls `emit` directly, and writes:
//!
//! - `aborted`, in a transaction that rolls back, and some events that `emit` must refuse
//! - `unkeyed`
//! - `stepped` with the key `clé` and the payloads 1 to 10, one after the other
//! - `raced` with the key `hot`, from ten concurrent transactions

use std::{
    collections::HashSet,
    fs,
    path::{Path, PathBuf},
};

use bson::{Document, doc};
use serde_json::{Value, json};
use test_support::{
    Sidecar, TIMEOUT, eventually, shared_mongo,
    sql::{Engine, SqlServer},
    unique,
};
use tokio::{process::Command, sync::OnceCell};
use uuid::Uuid;

const BINARY: &str = env!("CARGO_BIN_EXE_toa-outbox");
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
    /// Builds the writers once, and returns their directory.
    async fn build(self) -> &'static Path {
        static GO: OnceCell<PathBuf> = OnceCell::const_new();
        static JAVA: OnceCell<PathBuf> = OnceCell::const_new();

        let (built, name, command): (_, _, &[&str]) = match self {
            Self::Go => (&GO, "go", &["go", "vet", "./..."]),
            Self::Java => (
                &JAVA,
                "java",
                &["mvn", "-q", "compile", "dependency:copy-dependencies"],
            ),
        };
        let build = async || {
            let dir = copy_sources(name).await;
            run(&dir, command).await;
            dir
        };
        built.get_or_init(build).await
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
async fn copy_sources(language: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{language}-writers"));
    if dir.exists() {
        fs::remove_dir_all(&dir).unwrap();
    }
    fs::create_dir_all(&dir).unwrap();
    let project = env!("CARGO_MANIFEST_DIR");
    for sources in ["examples/writers", "tests/integration/clients/writers"] {
        let sources = format!("{project}/{sources}/{language}/.");
        run(&dir, &["cp", "-R", &sources, "."]).await;
    }
    dir
}

async fn run(dir: &Path, command: &[&str]) {
    let output = Command::new(command[0])
        .args(&command[1..])
        .current_dir(dir)
        .kill_on_drop(true)
        .output()
        .await
        .unwrap_or_else(|error| panic!("cannot run {}: {error}", command[0]));
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}:\n{stdout}\n{stderr}");
}

async fn init(store: &str, outbox: &str) {
    let command = [BINARY, "init", "--store", store, "--ordered", outbox];
    run(Path::new(env!("CARGO_TARGET_TMPDIR")), &command).await;
}

async fn assert_writes_to_mongodb(language: Language, program: &str) {
    let (mongo, name) = (shared_mongo().await, unique("shop"));
    let store = mongo.uri().replace("/?", &format!("/{name}?"));
    init(&store, "orders_outbox").await;
    language.write(program, &[&mongo.uri(), &name]).await;

    let database = mongo.client().await.database(&name);
    let orders = database.collection::<Document>("orders");
    assert_eq!(orders.count_documents(doc! {}).await.unwrap(), 1);
    let outbox = database.collection::<Document>("orders_outbox");
    let rows = outbox.count_documents(doc! {}).await.unwrap();
    assert_eq!(rows, COMMITTED_EVENTS as u64);
    // A single relay serves every lane, so delivery would not reveal a wrong one.
    let lanes = outbox.distinct("lane", doc! { "key": "clé" }).await;
    assert_eq!(lanes.unwrap().len(), 1);

    let order = format!(r#"{{"_id":{ORDER_ID},"item":"Thé vert 🍵","total":"19.90"}}"#);
    for message in assert_delivered(store, &order).await {
        // Only binary subtype 4 is delivered in this form.
        let id = Uuid::parse_str(message["row"].as_str().unwrap()).unwrap();
        assert_eq!(id.get_version_num(), 7);
    }
}

async fn assert_writes_to_sql(language: Language, program: &str, engine: Engine) {
    let server = SqlServer::shared(engine).await;
    let database = server.fresh_database().await;
    let address = format!("127.0.0.1:{}/{}", server.port().unwrap(), database.name);
    let url = match (language, engine) {
        (Language::Go, _) => database.url.clone(),
        (Language::Java, Engine::Postgres) => format!("jdbc:postgresql://{address}?user=postgres"),
        (Language::Java, _) => format!("jdbc:mysql://{address}?user=root"),
    };
    init(&database.url, "outbox").await;
    language.write(program, &[&url]).await;

    assert_eq!(database.count("SELECT count(*) FROM orders").await, 1);
    let rows = database.count("SELECT count(*) FROM outbox").await;
    assert_eq!(rows, COMMITTED_EVENTS as i64);

    let order = format!(r#"{{"id":{ORDER_ID},"item":"Thé vert 🍵","total":19.90}}"#);
    assert_delivered(database.url.clone(), &order).await;
}

/// Checks the names, keys, order and payloads of the delivered messages, and returns them.
async fn assert_delivered(store: String, order: &str) -> Vec<Value> {
    let (output, messages) = deliver(store).await;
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
async fn deliver(store: String) -> (String, Vec<Value>) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("events.jsonl");
    let config = format!(
        r#"
        heartbeat = "300ms"
        interval = "200ms"

        [[sink]]
        name = "out"
        kind = "file"
        path = {path:?}
        order = "key"
        "#
    );
    let _relay = Sidecar::start_with_config(vec![("STORE", store)], &config);
    eventually(TIMEOUT, "every committed event arrives", async || {
        let output = fs::read_to_string(&path).unwrap_or_default();
        // The last line may be incomplete, and delivery is at least once.
        let lines = output.lines().filter_map(|line| line.parse::<Value>().ok());
        let mut seen = HashSet::new();
        let messages: Vec<_> = lines
            .filter(|message| seen.insert(message["row"].to_string()))
            .collect();
        if messages.len() < COMMITTED_EVENTS {
            return Err(output);
        }
        Ok((output, messages))
    })
    .await
}

#[tokio::test]
#[ignore = "needs Go"]
async fn go_writer_works_on_mongodb() {
    assert_writes_to_mongodb(Language::Go, "./mongodb").await;
}

#[tokio::test]
#[ignore = "needs Go"]
async fn go_writer_works_on_postgres() {
    assert_writes_to_sql(Language::Go, "./sql", Engine::Postgres).await;
}

#[tokio::test]
#[ignore = "needs a JDK and Maven"]
async fn java_writer_works_on_mongodb() {
    assert_writes_to_mongodb(Language::Java, "MongoWriter").await;
}

#[tokio::test]
#[ignore = "needs a JDK and Maven"]
async fn java_writer_works_on_postgres() {
    assert_writes_to_sql(Language::Java, "SqlWriter", Engine::Postgres).await;
}

#[tokio::test]
#[ignore = "needs a JDK and Maven"]
async fn java_writer_works_on_mysql() {
    assert_writes_to_sql(Language::Java, "SqlWriter", Engine::MySql).await;
}
