//! The CPU time of the Rust library's `emit` and inbox, against the same writes with the driver.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use mongodb::{ClientSession, Collection, options::ReturnDocument};
use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;
use sqlx::PgPool;
use test_support::sql::Engine;
use toa_outbox::{BoxError, Component, Event, Inbox, Outbox, Settings, SqlInbox, SqlOutbox};
use uuid::Uuid;

use super::clients::Cost;
use crate::{
    report::{Metric, Samples},
    server::Server,
    workload::{self, Order},
};

/// The name of each size, its number of orders, and the number of rounds.
const SIZES: [(&str, usize, usize); 2] = [("1 KB", 1, 1000), ("100 KB", 100, 200)];

const COMPONENT: &str = "shop.orders";

#[derive(Serialize)]
struct Model {
    orders: Vec<Order>,
}

#[derive(Serialize)]
struct Row<'a, P> {
    #[serde(rename = "_id")]
    id: bson::Uuid,
    lane: i32,
    published: bool,
    pending: i64,
    #[serde(flatten)]
    sequence: Document,
    event: RowEvent<'a, P>,
}

#[derive(Serialize)]
struct RowEvent<'a, P> {
    name: &'a str,
    key: &'a str,
    payload: &'a P,
}

/// Collects the costs of one store and one size of payload.
struct Costs {
    store: &'static str,
    payload: &'static str,
    rounds: usize,
    metrics: Vec<Metric>,
}

impl Costs {
    /// The two sides take turns, and each gets its median.
    async fn compare(&mut self, operation: &str, ours: impl AsyncFn(), bare: impl AsyncFn()) {
        let (mut our_times, mut bare_times) = (Vec::new(), Vec::new());
        for _ in 0..self.rounds {
            our_times.push(cpu_micros(ours()).await);
            bare_times.push(cpu_micros(bare()).await);
        }

        let cost = Cost {
            store: self.store.into(),
            operation: operation.into(),
            payload: self.payload.into(),
            ours: Samples::from(our_times).median(),
            bare: Samples::from(bare_times).median(),
        };
        self.metrics.push(cost.to_metric("rust"));
    }
}

async fn cpu_micros(work: impl Future<Output = ()>) -> f64 {
    let now = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).expect("a duration");
    let start = now();
    work.await;
    (now() - start).as_secs_f64() * 1e6
}

pub async fn run() -> Vec<Metric> {
    let mut metrics = Vec::new();
    for engine in [None, Some(Engine::Postgres)] {
        let server = Server::start(engine).await;
        for (payload, count, rounds) in SIZES {
            let orders = (0..count).map(|number| workload::Event::new(number).order);
            let model = Model {
                orders: orders.collect(),
            };
            let mut costs = Costs {
                store: server.name(),
                payload,
                rounds,
                metrics: Vec::new(),
            };

            let fixture = server.fixture().await;
            match engine {
                None => on_mongo(fixture.mongo(), &model, &mut costs).await,
                Some(_) => on_postgres(&fixture.url, &model, &mut costs).await,
            }
            metrics.extend(costs.metrics);
        }
    }
    metrics
}

async fn on_mongo(database: &mongodb::Database, model: &Model, costs: &mut Costs) {
    let writer = async |name: &str, is_ordered| {
        let component = Component::new("shop", name).ordered(is_ordered);
        Outbox::writer(database, component, Settings::default())
            .await
            .unwrap()
    };
    let (plain, ordered) = (writer("plain", false).await, writer("ordered", true).await);
    let (rows, keys) = (database.collection("rows"), database.collection("keys"));
    let document = bson::serialize_to_document(model).unwrap();

    let ours = async || emit(&plain, &document).await;
    costs
        .compare("emit", ours, async || insert(&rows, None, &document).await)
        .await;
    let ours = async || emit(&ordered, &document).await;
    let bare = async || insert(&rows, Some(&keys), &document).await;
    costs.compare("emit ordered", ours, bare).await;
    let ours = async || emit(&plain, model).await;
    costs
        .compare("emit model", ours, async || {
            insert(&rows, None, model).await
        })
        .await;

    let inbox = Inbox::open(database).await.unwrap();
    let ours = async || {
        let message = (COMPONENT, &*Uuid::now_v7().to_string(), "placed");
        let handle = async |_: &mut ClientSession| Ok::<_, BoxError>(());
        inbox.once("bench", &message, handle).await.unwrap();
    };
    let bare = async || {
        let mut session = begin(&keys).await;
        let claim = doc! { "_id": Uuid::now_v7().to_string(), "at": DateTime::now() };
        keys.insert_one(claim).session(&mut session).await.unwrap();
        session.commit_transaction().await.unwrap();
    };
    costs.compare("inbox", ours, bare).await;
}

async fn emit(outbox: &Outbox, payload: &impl Serialize) {
    let transaction =
        outbox.transaction(async |tx| tx.emit(Event::named("placed", payload).key("k")).await);
    transaction.await.unwrap();
}

async fn begin(collection: &Collection<Document>) -> ClientSession {
    let mut session = collection.client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    session
}

/// Numbers the row if there are `counters`.
async fn insert<P: Serialize + Sync>(
    rows: &Collection<Document>,
    counters: Option<&Collection<Document>>,
    payload: &P,
) {
    let mut session = begin(rows).await;
    let mut sequence = Document::new();
    if let Some(counters) = counters {
        let increment = counters
            .find_one_and_update(doc! { "_id": "k" }, doc! { "$inc": { "seq": 1_i64 } })
            .upsert(true)
            .return_document(ReturnDocument::After);
        let counter = increment
            .session(&mut session)
            .await
            .unwrap()
            .expect("an upsert");
        sequence = doc! { "key": "k", "seq": counter.get("seq") };
    }

    let row = Row {
        id: Uuid::now_v7().into(),
        lane: rand::random_range(0..128),
        published: false,
        pending: DateTime::now().timestamp_millis(),
        sequence,
        event: RowEvent {
            name: "placed",
            key: "k",
            payload,
        },
    };
    let rows = rows.clone_with_type();
    rows.insert_one(row).session(&mut session).await.unwrap();
    session.commit_transaction().await.unwrap();
}

/// The database numbers the rows of an ordered outbox, so that costs the client nothing.
async fn on_postgres(url: &str, model: &Model, costs: &mut Costs) {
    let pool = &PgPool::connect(url).await.unwrap();
    let component = Component::new("shop", "orders").outbox("outbox");
    let outbox = SqlOutbox::writer(pool, component, Settings::default())
        .await
        .unwrap();
    let emit = async |event| {
        let mut tx = pool.begin().await.unwrap();
        outbox.emit(&mut tx, event).await.unwrap();
        tx.commit().await.unwrap();
    };
    let execute = async |statement: &'static str, value: String| {
        let mut tx = pool.begin().await.unwrap();
        sqlx::query(statement)
            .bind(value)
            .execute(&mut *tx)
            .await
            .unwrap();
        tx.commit().await.unwrap();
    };
    let insert = "INSERT INTO outbox (name, payload) VALUES ('placed', $1::json)";

    let document = serde_json::to_value(model).unwrap();
    let ours = async || emit(Event::named("placed", &document)).await;
    let bare = async || execute(insert, serde_json::to_string(&document).unwrap()).await;
    costs.compare("emit", ours, bare).await;
    let ours = async || emit(Event::named("placed", model)).await;
    let bare = async || execute(insert, serde_json::to_string(model).unwrap()).await;
    costs.compare("emit model", ours, bare).await;

    let inbox = SqlInbox::open(pool).await.unwrap();
    let ours = async || {
        let message = (COMPONENT, &*Uuid::now_v7().to_string(), "placed");
        let mut tx = pool.begin().await.unwrap();
        inbox.claim(&mut tx, "bench", &message).await.unwrap();
        tx.commit().await.unwrap();
    };
    let claim = "INSERT INTO inbox (message_key) VALUES ($1) ON CONFLICT DO NOTHING";
    let bare = async || execute(claim, Uuid::now_v7().to_string()).await;
    costs.compare("inbox", ours, bare).await;
}
