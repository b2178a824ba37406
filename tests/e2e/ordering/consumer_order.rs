//! The topology of "Keeping the order with several consumers" in docs/guides/consuming.md.

use std::collections::{HashMap, HashSet};

use bson::doc;
use futures::{StreamExt, stream::select_all};
use lapin::{
    Channel, Connection, ConnectionProperties, ExchangeKind,
    options::{
        BasicAckOptions, BasicConsumeOptions, BasicQosOptions, ExchangeBindOptions,
        ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions,
    },
    types::{AMQPValue, FieldTable},
};
use test_support::{Fixture, TIMEOUT, row, store_test, unique, with};
use tokio::time::timeout;

const CONFIG: &str =
    "[[sink]]\nname = \"amqp\"\nkind = \"amqp\"\norder = \"key\"\nmandatory = true\n";
const EVENTS: [&str; 3] = ["placed", "paid", "shipped"];
const KEYS: i32 = 8;
const ROWS_PER_KEY: i64 = 15;

/// The number of deliveries after which a consumer is closed.
const CLOSE_AFTER: usize = 20;

/// Declares the exchanges and two queues, and returns the queue names.
async fn declare_topology(fixture: &Fixture, channel: &Channel) -> [String; 2] {
    let durable = ExchangeDeclareOptions {
        durable: true,
        ..Default::default()
    };
    let hash = unique("billing");
    let kind = ExchangeKind::Custom("x-consistent-hash".into());
    let mut arguments = FieldTable::default();
    arguments.insert(
        "hash-header".into(),
        AMQPValue::LongString("toa-key".into()),
    );
    channel
        .exchange_declare(hash.as_str().into(), kind, durable, arguments)
        .await
        .unwrap();

    let queues = [format!("{hash}.0"), format!("{hash}.1")];
    for queue in &queues {
        let mut arguments = FieldTable::default();
        arguments.insert(
            "x-queue-type".into(),
            AMQPValue::LongString("quorum".into()),
        );
        arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
        channel
            .queue_declare(
                queue.as_str().into(),
                QueueDeclareOptions::durable(),
                arguments,
            )
            .await
            .unwrap();
        channel
            .queue_bind(
                queue.as_str().into(),
                hash.as_str().into(),
                "1".into(),
                QueueBindOptions::default(),
                FieldTable::default(),
            )
            .await
            .unwrap();
    }
    for event in EVENTS {
        let exchange = fixture.exchange(event);
        channel
            .exchange_declare(
                exchange.as_str().into(),
                ExchangeKind::Fanout,
                durable,
                FieldTable::default(),
            )
            .await
            .unwrap();
        channel
            .exchange_bind(
                hash.as_str().into(),
                exchange.as_str().into(),
                "".into(),
                ExchangeBindOptions::default(),
                FieldTable::default(),
            )
            .await
            .unwrap();
    }
    queues
}

/// Writes each key's rows last to first, so that neither ids nor times reveal the order.
async fn write_backlog(fixture: &Fixture) {
    let mut rows = Vec::new();
    for lane in 0..KEYS {
        let key = format!("order-{lane}");
        for (seq, name) in (1..=ROWS_PER_KEY).rev().zip(EVENTS.into_iter().cycle()) {
            let event = doc! { "name": name, "payload": {}, "key": &key };
            let fields = doc! { "lane": lane, "key": &key, "seq": seq, "event": event };
            rows.push(with(row(doc! {}), fields));
        }
    }
    fixture.insert_all(rows).await;
}

#[store_test(mongodb)]
async fn key_order_holds_across_queues_and_consumer_failover() {
    let fixture = Fixture::empty().await.with_broker().await;
    let fixture = fixture.with("INTERVAL", 2000);
    let connection = Connection::connect(fixture.amqp(), ConnectionProperties::default());
    let connection = connection.await.unwrap();
    let admin = connection.create_channel().await.unwrap();
    let queues = declare_topology(&fixture, &admin).await;
    let (mut channels, mut consumers) = (Vec::new(), Vec::new());
    for (index, queue) in queues.iter().chain(&queues).enumerate() {
        let channel = connection.create_channel().await.unwrap();
        channel
            .basic_qos(5, BasicQosOptions::default())
            .await
            .unwrap();
        let consumer = channel
            .basic_consume(
                queue.as_str().into(),
                "".into(),
                BasicConsumeOptions::default(),
                FieldTable::default(),
            )
            .await
            .unwrap();
        consumers.push(consumer.map(move |delivery| (index, delivery)));
        channels.push(channel);
    }
    write_backlog(&fixture).await;
    let sidecar = fixture.start_with(CONFIG);

    let mut deliveries = select_all(consumers);
    let mut latest: HashMap<String, i64> = HashMap::new();
    let (mut received, mut closed, mut active) = (0, None, HashSet::new());
    while latest.values().sum::<i64>() < i64::from(KEYS) * ROWS_PER_KEY {
        let next = timeout(TIMEOUT, deliveries.next()).await;
        let (index, delivery) = next
            .ok()
            .flatten()
            .unwrap_or_else(|| panic!("stalled at {latest:?}"));
        if closed == Some(index) {
            continue;
        }
        let delivery = delivery.unwrap();
        active.insert(index);
        received += 1;
        if received == CLOSE_AFTER {
            // This message and the prefetched ones return to the queue unhandled.
            channels[index].close(200, "".into()).await.unwrap();
            closed = Some(index);
            continue;
        }
        let headers = delivery.properties.headers().as_ref().unwrap().inner();
        let (AMQPValue::LongString(key), AMQPValue::LongLongInt(seq)) =
            (&headers["toa-key"], &headers["toa-seq"])
        else {
            panic!("unexpected header types: {headers:?}");
        };
        let last = latest.entry(key.to_string()).or_default();
        assert!(*seq <= *last + 1, "{key} received {seq} after {last}");
        *last = (*last).max(*seq);
        delivery.ack(BasicAckOptions::default()).await.unwrap();
    }
    assert_eq!(
        active.len(),
        3,
        "expected one consumer per queue and one successor"
    );
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}
