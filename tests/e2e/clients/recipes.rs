//! Follows `docs/guides/recipes.md` verbatim, except for the servers' addresses.

use std::{collections::BTreeSet, fs};

use bson::{doc, oid::ObjectId};
use lapin::types::FieldTable;
use serde_json::Value;
use test_support::{
    BrokerAdmin, EVENT, Fixture, Progress, Reply, TIMEOUT, TestConsumer, event, eventually,
    features::{
        clients::assert_succeeds_with,
        seeded::{keyed, scheduled},
    },
    shared_rabbit,
    sql::Engine,
    store_test, with,
};

const PAGE: &str = include_str!("../../../docs/guides/recipes.md");

/// More than a batch of the page's loops, and than a command selects by default.
const ORDERS: usize = 250;

/// Creates the orders, and what the page's loop expects to exist.
const MONGODB_SERVICE: &str = r#"
from pymongo import MongoClient
from toa_outbox import Outbox

client = MongoClient(url)
db = client.get_default_database()
outbox = Outbox.open(db, "orders")
db.orders.insert_many({"total": total, "version": 1} for total in totals)
"#;

const SQL_SERVICE: &str = r#"
from sqlalchemy import create_engine, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from drivers import DIALECT, engine_arguments
from toa_outbox.sql import emit

class Base(DeclarativeBase):
    pass

class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    total: Mapped[int]
    version: Mapped[int]

driver = {"postgres": "psycopg", "mysql": "pymysql", "sqlite": "pysqlite"}[DIALECT]
engine = create_engine(**engine_arguments(driver))
Base.metadata.create_all(engine)
with Session(engine) as session, session.begin():
    session.add_all(Order(total=total, version=1) for total in totals)
"#;

/// Returns the page's code blocks in `language`.
fn blocks(language: &str) -> Vec<&'static str> {
    let fenced = PAGE.split("```").skip(1).step_by(2);
    let code = |block: &'static str| block.strip_prefix(language)?.strip_prefix('\n');
    fenced.filter_map(code).collect()
}

/// Creates the outbox that the page uses, with these further options of `init`.
async fn shop(options: &str) -> Fixture {
    let mut fixture = Fixture::empty().await;
    if !fixture.store.is_mongo() {
        fixture = fixture.sibling("outbox");
    }

    let init = format!("init {} --name shop.orders {options}", fixture.outbox);
    fixture.run(&init).await;
    fixture
}

/// The page's queue and exchanges have fixed names, so they need their own virtual host.
async fn shop_with_broker() -> Fixture {
    let amqp = shared_rabbit().await.create_vhost().await;
    shop("").await.with("AMQP", amqp)
}

async fn wait_healthy(fixture: &Fixture) {
    eventually(TIMEOUT, "`status` reports no issue", async || {
        let mut lines = fixture.run("status --json").await.json();
        lines.retain(|line| line.get("issue").is_some());
        lines.first().map_or(Ok(()), |line| Err(line.to_string()))
    })
    .await;
}

#[store_test(mongodb, sql)]
async fn retained_events_reach_only_the_new_queue() {
    let fixture = shop_with_broker().await;
    let exchange = "shop.orders.placed";
    let broker = BrokerAdmin::connect(fixture.amqp()).await;
    let billing = broker.queue(exchange).await;
    let relay = fixture.start().ready().await;
    let mut expected = fixture.write(ORDERS).await;
    fixture.wait_finished().await;

    broker.declare_queue("search", FieldTable::default()).await;
    broker
        .bind("search", exchange, "", FieldTable::default())
        .await;
    assert!(relay.stop().await.success());

    let sink = blocks("toml")[0].replace("amqp://localhost", fixture.amqp());
    let relay = fixture.start_with(&sink).ready().await;
    relay.wait_for_log("sink is active").await;

    let [lists, removal] = blocks("sh")[..] else {
        panic!("expected two shell blocks");
    };
    for command in lists.trim().lines() {
        let filter = command.trim().strip_prefix("toa-outbox list").unwrap();
        fixture.wait_listed(filter, 0).await;
    }
    assert!(relay.stop().await.success());

    // The removal cancels these events for the temporary sink, so they need the binding.
    expected.extend(fixture.write(3).await);
    let _relay = fixture.start().ready().await;
    let removal = removal.trim().strip_prefix("toa-outbox").unwrap();
    fixture.run(removal).await;
    fixture.wait_finished().await;

    let mut received = Vec::new();
    while let Some(message) = broker.get("search").await {
        let id = message.properties.message_id().as_ref().unwrap();
        received.push(id.to_string());
    }
    received.sort();
    expected.sort();
    assert_eq!(received, expected);
    assert_eq!(broker.depth(&billing).await as usize, expected.len());
    wait_healthy(&fixture).await;
}

#[store_test(mongodb, sql, every_store)]
async fn loop_emits_every_entity_once() {
    let fixture = shop_with_broker().await;
    let search = TestConsumer::bind(fixture.amqp(), "shop.orders.snapshot").await;
    let _relay = fixture.start().ready().await;

    let (service, code) = if fixture.store.is_mongo() {
        (MONGODB_SERVICE, blocks("python")[0])
    } else {
        (SQL_SERVICE, blocks("python")[1])
    };
    let url = fixture.url.as_str();
    let script = format!("url = {url:?}\ntotals = range({ORDERS})\n{service}\n{code}");
    let command = ["python3", "-c", &script];
    assert_succeeds_with("python/tests/sql", &command, &[("TOA_OUTBOX_STORE", url)]).await;

    search.wait_for(ORDERS, TIMEOUT).await;
    let totals: BTreeSet<_> = search
        .received()
        .iter()
        .map(|message| serde_json::from_slice::<Value>(&message.body).unwrap())
        .map(|order| order["total"].as_u64().unwrap() as usize)
        .collect();
    assert_eq!(totals, (0..ORDERS).collect());
    assert_eq!(fixture.rows().await.len(), ORDERS);
}

/// Inserts the next event of `key`, and numbers it as a MongoDB writer does.
async fn emit(fixture: &Fixture, id: &str, key: &str, customer: &str) {
    let row = keyed(event(EVENT, doc! { "customer": customer }), key);
    let mut fields = doc! { "_id": id };

    if fixture.store.is_mongo() {
        let counters = fixture.sibling("orders_outbox_keys").collection();
        let increment = doc! { "$inc": { "seq": 1_i64 }, "$setOnInsert": { "lane": 3 } };
        let update = counters.find_one_and_update(doc! { "_id": key }, increment);
        let before = update.upsert(true).await.unwrap();
        let seq = before.map_or(0, |counter| counter.get_i64("seq").unwrap()) + 1;
        fields.extend(doc! { "key": key, "seq": seq, "lane": 3 });
    }
    fixture.insert(with(row, fields)).await;
}

/// Runs the page's statements for the store under test.
async fn erase(fixture: &Fixture) {
    let Some(engine) = Engine::current() else {
        let script = fixture.dir().join("erase.js");
        fs::write(&script, blocks("js").concat()).unwrap();
        let command = ["node", "mongosh.js", &fixture.url, script.to_str().unwrap()];
        return assert_succeeds_with("../tests/support/scripts", &command, &[]).await;
    };

    // A comment names the databases that a statement is for.
    for line in blocks("sql").concat().lines() {
        let (statement, databases) = line.split_once("--").unwrap_or((line, engine.name()));
        if databases.to_lowercase().contains(engine.name()) {
            fixture.execute(statement.trim()).await;
        }
    }
}

#[store_test(mongodb, sql, every_store)]
async fn erased_rows_block_nothing_and_leave_no_trace() {
    let sinks = ["keyed", "ordered", "strict"];
    let fixture = shop("--ordered")
        .await
        .with("INTERVAL", 200)
        .with_sink("keyed", "order = 'key'\nretry = 'forever'")
        .with_sink("ordered", "order = 'commit'\nretry = 'forever'")
        .with_sink("strict", "");
    fixture.hook.respond_with(|request| {
        let is_failing = request.text().contains("failing");
        Reply::status(if is_failing { 400 } else { 204 })
    });
    let _relay = fixture.start().ready().await;

    // The failing rows become dead letters of `strict`, and block the other sinks.
    emit(&fixture, "delivered", "c42", "").await;
    fixture.wait_finished().await;
    emit(&fixture, "failing-by-payload", "order-1", "c42").await;
    emit(&fixture, "kept", "order-1", "c43").await;
    emit(&fixture, "failing-by-key", "c42", "").await;
    emit(&fixture, "pending", "c42", "").await;
    fixture.insert(keyed(scheduled("later", 3600), "c42")).await;
    if fixture.store.is_mongo() {
        let key = ObjectId::parse_str("65f1a2b3c4d5e6f708192a3b").unwrap();
        fixture.insert(keyed(scheduled("typed", 3600), key)).await;
    }
    fixture.wait_dead(2).await;
    eventually(TIMEOUT, "both keys are blocked", async || {
        let status = fixture.run("status --json").await.stdout;
        let is_blocked = |key| status.contains(&format!(r#"key \"{key}\""#));
        let blocked = ["c42", "order-1"]
            .into_iter()
            .filter(|key| is_blocked(*key));
        Progress::count(blocked.count() as u64, 2)
    })
    .await;

    erase(&fixture).await;
    for sink in sinks {
        fixture.wait_received(sink, &["kept"]).await;
    }
    fixture.wait_listed_ids("--state all", &["kept"]).await;
    for suffix in ["keys", "deliveries"] {
        let table = format!("{}_{suffix}", fixture.outbox);
        let count = fixture
            .store
            .count(&table, doc! { "_id": "c42" }, "msg_key = 'c42'");
        assert_eq!(count.await, 0, "{table}");
    }

    wait_healthy(&fixture).await;
    let check = fixture.run("check").await.stdout;
    assert!(
        !check.contains("c42") && !check.contains("toa-outbox init"),
        "{check}"
    );

    // The key starts again at 1.
    emit(&fixture, "returned", "c42", "").await;
    fixture.wait_received("keyed", &["returned"]).await;
}
