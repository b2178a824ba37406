//! The default exchange, which routes a message to the queue that its routing key names.

use bson::doc;
use lapin::types::AMQPValue;
use test_support::{
    BrokerAdmin, EVENT, event,
    features::{
        amqp::{table, wait_depth, with_sink},
        sinks::wait_status,
    },
    store_test, unique,
};
use toa_outbox::{Amqp, Template};

use super::{on_shared_broker, open_with};

/// Each event goes to the queue with its full name.
const SINK: &str = "exchange = ''\nrouting_key = '{namespace}.{name}.{label}'\n";

#[store_test(mongodb, sqlite)]
async fn missing_queue_is_unroutable_under_its_own_name() {
    let (fixture, admin) = with_sink(SINK).await;
    let [good, deleted, never] = ["good", "deleted", "never"].map(|it| fixture.exchange(it));
    admin.declare_queue(&good, table(&[])).await;
    admin.declare_queue(&deleted, table(&[])).await;
    let _sidecar = fixture.start();
    fixture.emit("deleted", 1).await;
    fixture.wait_listed("--state delivered", 1).await;
    admin.delete_queue(&deleted).await;
    for name in ["deleted", "never", "good"] {
        fixture.emit(name, 3).await;
    }
    fixture.wait_listed("--state delivered", 4).await;
    fixture
        .wait_listed("--state skipped --reason unroutable", 6)
        .await;
    assert_eq!(admin.depth(&good).await, 3);

    let [first, second] =
        [&deleted, &never].map(|it| format!("3 messages to amq.default/{it} wait"));
    wait_status(&fixture, &[&first]).await;
    wait_status(&fixture, &[&second]).await;
    let status = fixture.try_run("status").await.stdout;
    assert!(!status.contains(&format!("amq.default/{good}")), "{status}");

    admin.declare_queue(&deleted, table(&[])).await;
    wait_depth(&admin, &deleted, 3).await;
    let filter = format!("--state skipped --exchange amq.default/{never}");
    assert_eq!(fixture.list(&filter).await.len(), 3);

    admin.declare_queue(&never, table(&[])).await;
    wait_depth(&admin, &never, 3).await;
}

#[store_test(mongodb)]
async fn forgetting_an_exchange_covers_its_routing_keys() {
    let (fixture, admin) = with_sink(SINK).await;
    let queue = fixture.exchange("deleted");
    admin.declare_queue(&queue, table(&[])).await;
    let _sidecar = fixture.start();
    fixture.emit("deleted", 1).await;
    fixture.wait_listed("--state delivered", 1).await;
    admin.delete_queue(&queue).await;
    fixture.emit("deleted", 3).await;
    let waiting = format!("--state skipped --exchange amq.default/{queue}");
    fixture.wait_listed(&waiting, 3).await;

    fixture.run("sinks forget amqp amq.default").await;
    fixture.wait_listed(&waiting, 0).await;
    fixture.wait_listed("--state skipped", 3).await;
}

#[store_test(mongodb)]
async fn missing_and_full_queues_delay_no_other() {
    let (fixture, admin) = with_sink(&format!("{SINK}mandatory = true")).await;
    let [good, missing, full] = ["good", "missing", "full"].map(|it| fixture.exchange(it));
    admin.declare_queue(&good, table(&[])).await;
    let mut bounded = table(&[("x-queue-type", "quorum"), ("x-overflow", "reject-publish")]);
    bounded.insert("x-max-length".into(), AMQPValue::LongInt(1));
    admin.declare_queue(&full, bounded).await;
    fixture.emit("missing", 300).await;
    fixture.emit("full", 5).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("returned by the broker").await;
    // A quorum queue refuses messages only once it has seen that it is full.
    wait_depth(&admin, &full, 1).await;
    fixture.emit("full", 5).await;
    wait_status(&fixture, &[&full, "nack"]).await;
    fixture.emit("good", 100).await;
    wait_depth(&admin, &good, 100).await;

    admin.declare_queue(&missing, table(&[])).await;
    admin.delete_queue(&full).await;
    admin.declare_queue(&full, table(&[])).await;
    fixture.wait_published().await;
    assert_eq!(
        (admin.depth(&good).await, admin.depth(&missing).await),
        (100, 300)
    );
}

#[store_test(mongodb)]
async fn empty_name_from_an_event_is_not_the_default_exchange() {
    let queue = unique("queue");
    let sink = format!("exchange = '{{payload.to}}'\nrouting_key = '{queue}'");
    let (fixture, admin) = with_sink(&sink).await;
    admin.declare_queue(&queue, table(&[])).await;
    let sidecar = fixture.start();
    for (to, error) in [
        ("", "has 0 bytes"),
        (&format!("amq.default/{queue}"), "reserved"),
    ] {
        fixture.insert(event(EVENT, doc! { "to": to })).await;
        sidecar.wait_for_log(error).await;
    }
    assert_eq!(
        (fixture.unpublished().await, admin.depth(&queue).await),
        (2, 0)
    );
}

#[store_test(mongodb)]
async fn library_publishes_to_a_queue() {
    let fixture = on_shared_broker().await;
    let (admin, queue) = (BrokerAdmin::connect(fixture.amqp()).await, unique("queue"));
    admin.declare_queue(&queue, table(&[])).await;
    let amqp = Amqp::start(&fixture.settings)
        .unwrap()
        .routing_key(Template::literal(&queue))
        .exchange(Template::literal(""));
    let outbox = open_with(&fixture, &amqp).await;
    fixture.write(3).await;
    wait_depth(&admin, &queue, 3).await;
    outbox.shutdown().await;
}
