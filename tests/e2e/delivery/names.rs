//! Outboxes with many event names. They must cost the database no more statements than one name.

mod counter;

use std::{collections::HashSet, ops::Range, sync::Mutex};

use bson::doc;
use futures::future::join_all;
use lapin::{Connection, ConnectionProperties};
use test_support::{
    BrokerAdmin, Fixture, OUTBOX, Progress, Reply, TIMEOUT, WebhookServer, eventually,
    shared_rabbit, store_test,
};

use counter::{Counter, ID_PREFIX, Statements};

const NAMES: usize = 50;
const ROWS: usize = 600;

/// The number of batches depends on timing. A statement per name would multiply it by far more.
const MAX_FACTOR: usize = 3;
const MARGIN: usize = 15;

async fn ordered_fixture() -> Fixture {
    let mut fixture = Fixture::empty().await.with_default_timers();
    fixture.declare("");
    fixture.run(&["init", OUTBOX, "--ordered"]).await;
    fixture
}

/// Inserts the rows with these numbers, which take turns among `names` names. Every three of them
/// share a key.
async fn write(fixture: &Fixture, names: usize, numbers: Range<usize>) {
    let row = |number: usize| {
        let (name, key) = (format!("n{}", number % names), number / 3);
        doc! {
            "_id": row_id(number), "lane": key as i32 % 128, "published": false, "pending": 0_i64,
            "key": key.to_string(), "seq": number as i64 % 3 + 1,
            "event": { "name": name, "payload": 1, "key": key.to_string() },
        }
    };
    fixture.insert_all(numbers.map(row).collect()).await;
}

fn row_id(number: usize) -> String {
    format!("{ID_PREFIX}{number:04}")
}

/// Drains a backlog with one name and another with many, and compares their statements. Both relays
/// run at the same time, so their timers cause equally many.
async fn compare(configure: impl Fn(&mut Fixture, usize), meanwhile: impl AsyncFn(&[Fixture])) {
    let (one, many) = count(configure, meanwhile).await;
    assert_similar(one.total, many.total);
    assert_similar(one.with_ids, many.with_ids);
}

/// Returns the statements with one name, and with many.
async fn count(
    configure: impl Fn(&mut Fixture, usize),
    meanwhile: impl AsyncFn(&[Fixture]),
) -> (Statements, Statements) {
    let (mut fixtures, mut counters) = (Vec::new(), Vec::new());
    for names in [1, NAMES] {
        let mut fixture = ordered_fixture().await;
        configure(&mut fixture, names);
        write(&fixture, names, 0..ROWS).await;
        counters.push(Counter::intercept(&mut fixture).await);
        fixtures.push(fixture);
    }
    let _sidecars = Vec::from_iter(fixtures.iter().map(Fixture::start));
    meanwhile(&fixtures).await;
    join_all(fixtures.iter().map(Fixture::wait_published)).await;

    let (one, many) = (counters[0].read(), counters[1].read());
    println!("one name: {one:?}, {NAMES} names: {many:?}");
    (one, many)
}

fn assert_similar(one: usize, many: usize) {
    assert!(
        one > 0 && many <= one * MAX_FACTOR + MARGIN,
        "{one} statements became {many}"
    );
}

#[store_test(mongodb, sql, every_store)]
async fn statements_do_not_depend_on_names() {
    let configure = |it: &mut Fixture, _| it.add_sink("hook", "batch_size = 100");
    compare(configure, async |_| {}).await;
}

#[store_test(mongodb, sql)]
async fn statements_of_ordered_sinks_do_not_depend_on_names() {
    for order in ["key", "commit", "audit"] {
        let options = format!("batch_size = 100\norder = '{order}'");
        compare(|it, _| it.add_sink(order, &options), async |_| {}).await;
    }
}

/// One sink fails some messages once, with an error per name. Another has a pattern per name, and
/// is down until the first has all messages.
#[store_test(mongodb, sql, every_store)]
async fn statements_of_failing_sinks_do_not_depend_on_names() {
    let down = WebhookServer::start().await;
    down.stop().await;
    let configure = |it: &mut Fixture, names| {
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
        it.add_sink("flaky", "retry = 'backoff'\ncapture_response = true");
        let patterns = Vec::from_iter((0..names).map(|name| it.exchange(&format!("n{name}"))));
        let options = format!("batch_size = 100\nevents = {patterns:?}");
        it.config += &it
            .sink("down", &options)
            .replace(&it.hook.url("/"), &down.url("/"));
    };
    compare(configure, async |fixtures| {
        eventually(TIMEOUT, "the flaky sink has every row", async || {
            let found: usize = fixtures.iter().map(|it| it.distinct("flaky")).sum();
            Progress::count(found as u64, (fixtures.len() * ROWS) as u64)
        })
        .await;
        down.restart().await;
    })
    .await;
    let delivered: usize = down.requests().iter().map(|it| it.messages().len()).sum();
    assert!(delivered >= 2 * ROWS, "{delivered}");
}

/// Each row records the exchange that had no queue. Only the probes read once per exchange.
#[store_test(mongodb, sql)]
async fn updates_for_unroutable_messages_do_not_depend_on_names() {
    let uri = shared_rabbit().await.uri();
    let configure = |it: &mut Fixture, _| drop(it.settings.insert("AMQP", uri.clone()));
    let (one, many) = count(configure, async |_| {}).await;
    assert_similar(one.updates, many.updates);
}

/// A batch in commit order spans exchanges. The loss of one must still block the later messages.
#[store_test(mongodb, sql)]
async fn commit_order_holds_across_exchanges() {
    let mut fixture = ordered_fixture().await.with_broker().await;
    fixture.config +=
        "[[sink]]\nname = 'amqp'\nkind = 'amqp'\norder = 'commit'\nmandatory = true\n";
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    let connection = Connection::connect(fixture.amqp(), ConnectionProperties::default())
        .await
        .unwrap();
    let channel = connection.create_channel().await.unwrap();
    let exchange = |name: usize| fixture.exchange(&format!("n{name}"));
    let queue = admin.queue(&exchange(0)).await;
    let bind = async |name| {
        admin.declare_fanout(&exchange(name)).await;
        let (queue, exchange) = (queue.as_str().into(), exchange(name).into());
        let (options, arguments) = Default::default();
        let bind = channel.queue_bind(queue, exchange, "".into(), options, arguments);
        bind.await.unwrap();
    };
    let receive = async || {
        let mut ids = Vec::new();
        while let Some(message) = admin.get(&queue).await {
            let id = message.delivery.properties.message_id();
            ids.push(id.as_ref().unwrap().to_string());
        }
        ids
    };
    for name in 1..5 {
        bind(name).await;
    }
    write(&fixture, 5, 0..150).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    assert_eq!(receive().await, Vec::from_iter((0..150).map(row_id)));

    admin.delete_exchange(&exchange(3)).await;
    write(&fixture, 5, 150..300).await;
    sidecar.wait_for_log("no exchange").await;
    let mut ids = receive().await;
    assert!(ids.iter().all(|id| *id < row_id(153)), "{ids:?}");
    bind(3).await;
    fixture.wait_published().await;
    ids.extend(receive().await);
    let mut seen = HashSet::new();
    ids.retain(|id| seen.insert(id.clone()));
    assert_eq!(ids, Vec::from_iter((150..300).map(row_id)));
}
