//! Outboxes with many event names. They must cost the database no more statements than one name.

mod counter;

use std::{collections::HashSet, sync::Mutex};

use bson::doc;
use futures::future::join_all;
use lapin::{Connection, ConnectionProperties, types::FieldTable};
use test_support::{
    BrokerAdmin, Reply, Sidecar, TIMEOUT, WebhookServer, eventually, servers, sql::Engine,
    store_test,
};

use crate::sidecar::any_store::{AnyStore, OUTBOX, Rows};
use counter::{Counter, ID_PREFIX};

const NAMES: usize = 50;
const ROWS: usize = 600;

/// The number of batches depends on timing. A statement per name would multiply it by far more.
const MAX_FACTOR: usize = 3;
const MARGIN: usize = 15;

/// An outbox whose rows take turns among some names, each with an exchange of its own.
struct Workload {
    store: AnyStore,
    names: usize,
    hook: WebhookServer,
}

impl Workload {
    async fn new(names: usize) -> Self {
        let mut store = AnyStore::new(Engine::current()).await;
        store.exchange += ".{label}";
        store.run("init --ordered").await.assert_code(0);
        let hook = WebhookServer::start().await;
        Self { store, names, hook }
    }

    fn add_webhook(&mut self, name: &str, url: &str, options: &str) {
        self.store.config +=
            &format!("[[sink]]\nname = '{name}'\nkind = 'http'\nurl = '{url}'\n{options}\n");
    }

    /// Inserts the rows with these numbers. Every three of them share a key.
    async fn write(&self, numbers: std::ops::Range<usize>) {
        let rows = numbers.map(|it| (it, row_id(it), format!("n{}", it % self.names), it / 3));
        match &self.store.rows {
            Rows::Mongo(outbox) => {
                let rows = rows.map(|(number, id, name, key)| {
                    doc! {
                        "_id": id, "lane": key as i32 % 128, "published": false, "pending": 0_i64,
                        "key": key.to_string(), "seq": number as i64 % 3 + 1,
                        "event": { "name": name, "payload": 1, "key": key.to_string() },
                    }
                });
                outbox.insert_many(rows).await.unwrap();
            }
            Rows::Sql(database) => {
                let rows =
                    rows.map(|(_, id, name, key)| format!("('{id}', '{name}', '1', '{key}')"));
                let insert = format!("INSERT INTO {OUTBOX} (event_id, name, payload, msg_key)");
                let values = Vec::from_iter(rows).join(", ");
                database.execute(&format!("{insert} VALUES {values}")).await;
            }
        }
    }

    async fn wait_drained(&self) {
        eventually(TIMEOUT, "the outbox is drained", async || {
            match &self.store.rows {
                Rows::Mongo(outbox) => {
                    let row = outbox.find_one(doc! { "published": false }).await;
                    row.unwrap().is_none()
                }
                Rows::Sql(database) => {
                    let query = format!("SELECT count(*) FROM {OUTBOX} WHERE state < 2");
                    database.count(&query).await == 0
                }
            }
        })
        .await;
    }

    /// Returns the number of distinct rows that the webhook has accepted.
    fn accepted(&self) -> usize {
        let requests = self.hook.requests_with_status(204);
        let messages = requests.iter().flat_map(|it| it.messages());
        HashSet::<String>::from_iter(messages.map(|it| it["row"].to_string())).len()
    }
}

fn row_id(number: usize) -> String {
    format!("{ID_PREFIX}{number:04}")
}

/// Drains a backlog with one name and another with many, and compares their statements. Both relays
/// run at the same time, so their timers cause equally many.
async fn compare(configure: impl Fn(&mut Workload), meanwhile: impl AsyncFn(&[Workload])) {
    let (mut workloads, mut counters) = (Vec::new(), Vec::new());
    for names in [1, NAMES] {
        let mut workload = Workload::new(names).await;
        configure(&mut workload);
        workload.write(0..ROWS).await;
        counters.push(Counter::intercept(&mut workload.store).await);
        workloads.push(workload);
    }
    let _sidecars: Vec<Sidecar> = workloads.iter().map(|it| it.store.start()).collect();
    meanwhile(&workloads).await;
    join_all(workloads.iter().map(Workload::wait_drained)).await;

    let (one, many) = (counters[0].read(), counters[1].read());
    println!("one name: {one:?}, {NAMES} names: {many:?}");
    for (one, many) in [(one.total, many.total), (one.with_ids, many.with_ids)] {
        assert!(
            one > 0 && many <= one * MAX_FACTOR + MARGIN,
            "{one} statements became {many}"
        );
    }
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn statements_do_not_depend_on_names() {
    let configure =
        |it: &mut Workload| it.add_webhook("hook", &it.hook.url("/"), "batch_size = 100");
    compare(configure, async |_| {}).await;
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn statements_of_ordered_sinks_do_not_depend_on_names() {
    for order in ["key", "commit", "audit"] {
        let configure = |it: &mut Workload| {
            let options = format!("batch_size = 100\norder = '{order}'");
            it.add_webhook(order, &it.hook.url("/"), &options);
        };
        compare(configure, async |_| {}).await;
    }
}

/// One sink fails some messages once, with an error per name. Another has a pattern per name, and
/// is down until the first has all messages.
#[store_test(mongodb, sql)]
#[tokio::test]
async fn statements_of_failing_sinks_do_not_depend_on_names() {
    let down = WebhookServer::start().await;
    down.stop().await;
    let configure = |it: &mut Workload| {
        let failed = Mutex::new(HashSet::new());
        it.hook.respond_with(move |request| {
            let message = &request.messages()[0];
            let id = message["row"].as_str().unwrap();
            let number: usize = id[ID_PREFIX.len()..].parse().unwrap();
            if number.is_multiple_of(3) && failed.lock().unwrap().insert(number) {
                Reply::body(500, format!("cannot handle {}", message["label"]))
            } else {
                Reply::status(204)
            }
        });
        it.add_webhook(
            "flaky",
            &it.hook.url("/"),
            "retry = 'backoff'\ncapture_response = true",
        );
        let patterns = Vec::from_iter((0..it.names).map(|name| format!("shop.orders.n{name}")));
        let options = format!("batch_size = 100\nevents = {patterns:?}");
        it.add_webhook("down", &down.url("/"), &options);
    };
    compare(configure, async |workloads| {
        eventually(TIMEOUT, "the flaky sink has every row", async || {
            workloads.iter().all(|it| it.accepted() == ROWS)
        })
        .await;
        down.restart().await;
    })
    .await;
    let delivered: usize = down.requests().iter().map(|it| it.messages().len()).sum();
    assert!(delivered >= 2 * ROWS, "{delivered}");
}

/// Each row records the exchange that had no queue.
#[store_test(mongodb, sql)]
#[tokio::test]
async fn statements_for_unroutable_messages_do_not_depend_on_names() {
    let uri = servers().await.rabbit.uri();
    compare(|it| it.store.add_broker(&uri), async |_| {}).await;
}

/// A batch in commit order spans exchanges. The loss of one must still block the later messages.
#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn commit_order_holds_across_exchanges() {
    let (mut workload, uri) = (Workload::new(5).await, servers().await.rabbit.uri());
    workload.store.add_broker(&uri);
    workload.store.config += "order = 'commit'\n";
    let admin = BrokerAdmin::connect(&uri).await;
    let connection = Connection::connect(&uri, ConnectionProperties::default())
        .await
        .unwrap();
    let channel = connection.create_channel().await.unwrap();
    let exchange = |name: usize| {
        workload
            .store
            .exchange
            .replace("{label}", &format!("n{name}"))
    };
    let queue = admin.queue(&exchange(0)).await;
    let bind = async |name| {
        admin.declare_fanout(&exchange(name)).await;
        let (queue, exchange) = (queue.as_str().into(), exchange(name).into());
        let bind = channel.queue_bind(
            queue,
            exchange,
            "".into(),
            Default::default(),
            FieldTable::default(),
        );
        bind.await.unwrap();
    };
    let receive = async || {
        let mut ids = Vec::new();
        while let Some(message) = admin.get(&queue).await {
            ids.push(
                message
                    .delivery
                    .properties
                    .message_id()
                    .as_ref()
                    .unwrap()
                    .to_string(),
            );
        }
        ids
    };
    for name in 1..5 {
        bind(name).await;
    }
    workload.write(0..150).await;
    let sidecar = workload.store.start();
    workload.wait_drained().await;
    assert_eq!(receive().await, Vec::from_iter((0..150).map(row_id)));

    admin.delete_exchange(&exchange(3)).await;
    workload.write(150..300).await;
    sidecar.wait_for_log("no exchange").await;
    let mut ids = receive().await;
    assert!(ids.iter().all(|id| *id < row_id(153)), "{ids:?}");
    bind(3).await;
    workload.wait_drained().await;
    ids.extend(receive().await);
    let mut seen = HashSet::new();
    ids.retain(|id| seen.insert(id.clone()));
    assert_eq!(ids, Vec::from_iter((150..300).map(row_id)));
}
