//! User code, expressions and strangers on the listener cannot stop the relay.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use bson::{Document, doc};
use sqlx::{MySqlPool, PgPool, SqlitePool};
use test_support::{TIMEOUT, WebhookServer, eventually, sql::Engine, store_test};
use toa_outbox::{
    BatchError, Builder, Component, HealthIssue, HealthReport, Message, Outbox, Outcome, Settings,
    Severity, Sink, SinkOptions, SqlOutbox,
};
use tokio::{io::AsyncWriteExt, net::TcpStream};

use crate::sidecar::any_store::{AnyStore, OUTBOX, Rows, named_row};

/// Writes the first event of the key `id`.
async fn emit(store: &AnyStore, id: &str, payload: Document) {
    match &store.rows {
        Rows::Mongo(rows) => {
            let event = doc! { "name": "placed", "key": id, "payload": payload };
            let mut row = named_row(id);
            row.extend(doc! { "event": event, "key": id, "seq": 1_i64 });
            rows.insert_one(row).await.unwrap();
        }
        Rows::Sql(database) => {
            let payload = serde_json::to_string(&payload).unwrap();
            let insert = format!(
                "INSERT INTO {OUTBOX} (event_id, name, msg_key, payload) \
                 VALUES ('{id}', 'placed', '{id}', '{payload}')"
            );
            database.execute(&insert).await;
        }
    }
}

fn orders() -> Component {
    Component::new("shop", "orders")
        .outbox(OUTBOX)
        .ordered(true)
}

/// Records what it receives. Its `partition` panics on the row `poison`, and its `health` always.
#[derive(Clone, Default)]
struct PanickingSink(Arc<Mutex<BTreeSet<String>>>);

impl Sink for PanickingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let ids = batch.iter().map(|message| message.row_id().to_owned());
        self.0.lock().unwrap().extend(ids);
        Ok(vec![Outcome::Delivered; batch.len()])
    }

    fn partition<'a>(&self, message: &'a Message) -> &'a str {
        assert!(message.row_id() != "poison", "no tenant");
        message.row_id()
    }

    fn health(&self) -> Vec<HealthIssue> {
        panic!("no status")
    }
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn panicking_partition_fails_only_its_message() {
    fn with_sinks<D>(builder: Builder<D>, sinks: &[PanickingSink; 4]) -> Builder<D> {
        let [none, key, commit, audit] = sinks.clone();
        builder
            .sink("none", ["*"], none)
            .sink_with("key", ["*"], key, SinkOptions::key_order())
            .sink_with("commit", ["*"], commit, SinkOptions::commit_order())
            .sink_with("audit", ["*"], audit, SinkOptions::audit())
    }
    let (store, sinks) = (AnyStore::new(Engine::current()).await, Default::default());
    store.run("init --ordered").await.assert_code(0);
    for id in ["first", "poison", "then"] {
        emit(&store, id, doc! {}).await;
    }
    macro_rules! open {
        ($outbox:ident, $database:expr) => {{
            let builder = $outbox::builder(&$database, orders(), Settings::default());
            let outbox = with_sinks(builder, &sinks).open().await.unwrap();
            assert_isolated(&store, &sinks, || outbox.health()).await;
            outbox.shutdown().await;
            assert_eq!(outbox.health().issues()[0].kind(), "draining");
        }};
    }
    let url = &store.settings[0].1;
    match (&store.rows, Engine::current()) {
        (Rows::Mongo(rows), _) => open!(Outbox, rows.client().database(&rows.namespace().db)),
        (_, Some(Engine::Sqlite)) => open!(SqlOutbox, SqlitePool::connect_lazy(url).unwrap()),
        (_, Some(Engine::Postgres)) => open!(SqlOutbox, PgPool::connect_lazy(url).unwrap()),
        _ => open!(SqlOutbox, MySqlPool::connect_lazy(url).unwrap()),
    }
}

async fn assert_isolated(
    store: &AnyStore,
    sinks: &[PanickingSink; 4],
    health: impl Fn() -> HealthReport,
) {
    // Audit order never skips a row.
    let expected = ["first then", "first then", "first then", "first"];
    eventually(TIMEOUT, "the other rows arrive", async || {
        let received = sinks.each_ref().map(|sink| {
            let ids = sink.0.lock().unwrap().clone();
            Vec::from_iter(ids).join(" ")
        });
        (received == expected)
            .then_some(())
            .ok_or(format!("{received:?}"))
    })
    .await;
    let cause = "the sink's `partition` panicked: no tenant";
    for filter in [
        "retrying --sink none",
        "retrying --sink key",
        "dead --sink commit",
    ] {
        let rows = store.wait_listed(&format!("--state {filter}"), 1).await;
        assert!(rows[0].to_string().contains(cause), "{filter}: {rows:?}");
    }
    eventually(TIMEOUT, "the panics are warnings", async || {
        let report = health();
        let has_warning = |sink, cause| {
            let mut issues = report.issues().iter().filter(|it| it.sink() == Some(sink));
            issues.any(|it| it.severity() == Severity::Warning && it.cause().contains(cause))
        };
        let is_expected = report.is_ready()
            && has_warning("audit", cause)
            && has_warning("none", "`health` panicked: no status");
        is_expected.then_some(()).ok_or(format!("{report:#?}"))
    })
    .await;
}

#[tokio::test]
async fn dead_relay_task_is_an_issue() {
    let store = AnyStore::new(Some(Engine::Sqlite)).await;
    let pool = SqlitePool::connect_lazy(&store.settings[0].1).unwrap();
    let builder = SqlOutbox::builder(&pool, orders().ordered(false), Settings::default());
    let builder = builder.consume("billing", "*", async |_| Ok(()));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let outbox = runtime.spawn(builder.open()).await.unwrap().unwrap();
    eventually(TIMEOUT, "there is no issue", async || {
        outbox.health().issues().is_empty()
    })
    .await;

    runtime.shutdown_background();
    let report = eventually(TIMEOUT, "the relay has crashed", async || {
        Some(outbox.health()).filter(|it| it.issues().iter().any(|it| it.kind() == "crashed"))
    })
    .await;
    assert!(!report.is_ready());
    assert!(report.issues()[0].remedy().starts_with("restart"));
}

fn webhook(hook: &WebhookServer, name: &str, options: &str) -> String {
    let url = hook.url(&format!("/{name}"));
    format!("[[sink]]\nname = '{name}'\nkind = 'http'\nurl = '{url}'\n{options}\n")
}

async fn wait_received(hook: &WebhookServer, sink: &str, id: &str) {
    let path = format!("POST /{sink} ");
    eventually(TIMEOUT, &format!("{sink} receives {id}"), async || {
        let mut requests = hook.requests().into_iter();
        requests.any(|it| it.request_line.starts_with(&path) && it.header("toa-row") == id)
    })
    .await;
}

#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn expression_over_its_budget_fails_only_its_message() {
    let (mut store, hook) = (
        AnyStore::new(Engine::current()).await,
        WebhookServer::start().await,
    );
    let linear = "filter = '!payload.items.exists(i, has(payload.vip) && i.qty > 5)'";
    let nested = "filter = 'payload.items.all(a, payload.items.all(b, a.qty == b.qty))'";
    store.config += &webhook(&hook, "linear", linear);
    store.config += &webhook(&hook, "nested", nested);
    let item = doc! { "qty": 1, "sku": "a".repeat(24) };
    for (id, count) in [("large", 10_000), ("small", 2)] {
        emit(&store, id, doc! { "items": vec![item.clone(); count] }).await;
    }
    let sidecar = store.start();
    wait_received(&hook, "linear", "large").await;
    wait_received(&hook, "nested", "small").await;
    let failed = store.wait_listed("--state retrying", 1).await.remove(0);
    assert!(
        failed.to_string().contains("exceeds its budget"),
        "{failed}"
    );
    assert_eq!(sidecar.get("/livez").await.0, 200);
}

#[tokio::test]
async fn idle_connections_stop_neither_delivery_nor_probes() {
    let (mut store, hook) = (
        AnyStore::new(Some(Engine::Sqlite)).await,
        WebhookServer::start().await,
    );
    store.config += &webhook(&hook, "hook", "");
    let sidecar = store.start();
    sidecar.limit_open_files(1024);
    let (address, mut clients) = (sidecar.address().await, Vec::new());
    let requests = [
        "",
        "GET /livez HT",
        "GET /livez HTTP/1.1\r\nHost: here\r\n\r\n",
        "POST /login HTTP/1.1\r\nHost: here\r\nContent-Length: 9\r\n\r\nslow",
    ];
    for request in requests.iter().cycle().take(1100) {
        let mut client = TcpStream::connect(&address).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        clients.push(client);
    }
    emit(&store, "a", doc! {}).await;
    wait_received(&hook, "hook", "a").await;
    assert_eq!(sidecar.get("/livez").await.0, 200);
    assert_eq!(sidecar.logs("Too many open files"), [""; 0]);
}
