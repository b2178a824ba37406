//! Publishing to a single topic exchange, with a routing key per country.

use lapin::{ExchangeKind, types::AMQPValue};
use serde::{Deserialize, Serialize};
use test_support::{BrokerAdmin, eventually, unique};
use toa_outbox::{
    Address, Amqp, BatchError, Component, Event, ExchangeType, Outbox, Outcome, Settings, Sink,
};
use tokio::{sync::mpsc, time::timeout};

use crate::library::fixture::{Fixture, TIMEOUT};

const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

#[derive(Deserialize, Serialize)]
struct Order {
    country: String,
    total: i32,
}

fn route_by_country(orders: Component, exchange: &str) -> Component {
    orders
        .exchange(exchange)
        .exchange_type(ExchangeType::Topic)
        .address(|message| {
            let order: Order = message.payload()?;
            Ok(Address::key(format!("orders.{}", order.country)))
        })
}

async fn place_order(orders: &Outbox, order: &Order, trace: &str) -> toa_outbox::Result<()> {
    let transaction = orders.transaction(async |tx| {
        let event = Event::named("placed", order).header("traceparent", trace);
        tx.emit(event).await
    });
    transaction.await
}

#[tokio::test]
async fn queues_receive_matching_routing_keys() {
    let mut fixture = Fixture::shared().await;
    let exchange = unique("events");
    fixture.component = route_by_country(fixture.bare_component(), &exchange);
    let admin = BrokerAdmin::connect(&fixture.settings.amqp[0]).await;
    let mut queues = Vec::new();
    for key in ["orders.de", "orders.*", "#"] {
        queues.push(admin.bind_queue(&exchange, ExchangeKind::Topic, key).await);
    }
    let orders = fixture.open().await;
    for country in ["fr", "de.berlin", "at", "de"] {
        let order = Order {
            country: country.into(),
            total: 7,
        };
        place_order(&orders, &order, TRACEPARENT).await.unwrap();
    }
    fixture.drained().await;

    let expected: [&[&str]; 3] = [
        &["de"],
        &["at", "de", "fr"],
        &["at", "de", "de.berlin", "fr"],
    ];
    for (queue, expected) in queues.iter().zip(expected) {
        let mut countries = Vec::new();
        eventually(TIMEOUT, "the queue has received its messages", async || {
            admin.depth(queue).await as usize >= expected.len()
        })
        .await;
        while let Some(message) = admin.get(queue).await {
            let headers = message.properties.headers().as_ref().unwrap().inner();
            assert_eq!(
                headers["traceparent"],
                AMQPValue::LongString(TRACEPARENT.into())
            );
            let order: Order = serde_json::from_slice(&message.data).unwrap();
            countries.push(order.country);
        }
        countries.sort();
        assert_eq!(countries, expected);
    }
    orders.shutdown().await;
}

/// Publishing the rest of the batch would let later messages overtake the invalid one.
#[tokio::test]
async fn batch_with_unencodable_message_publishes_nothing() {
    let fixture = Fixture::shared().await;
    let exchange = unique("events");
    let admin = BrokerAdmin::connect(&fixture.settings.amqp[0]).await;
    let queue = admin.bind_queue(&exchange, ExchangeKind::Topic, "#").await;
    let amqp = Amqp::start(&fixture.settings).unwrap();
    amqp.connected().await;

    // Only a relay can create messages, so collect them from an outbox without a broker.
    let settings = Settings {
        amqp: Vec::new(),
        // Polled messages stay valid while the lanes are owned, not just for two intervals.
        defer: true,
        ..fixture.settings.clone()
    };
    let component = route_by_country(fixture.bare_component(), &exchange);
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let builder = Outbox::builder(&fixture.database, component, settings);
    let builder = builder.consume("hook", fixture.exchange("placed"), move |message| {
        sender.send(message).unwrap();
        async { Ok(()) }
    });
    let orders = builder.open().await.unwrap();
    let mut batch = Vec::new();
    // The second routing key exceeds 255 bytes.
    for country in ["fr".to_owned(), "x".repeat(256), "de".to_owned()] {
        let order = Order { country, total: 7 };
        place_order(&orders, &order, TRACEPARENT).await.unwrap();
        batch.push(timeout(TIMEOUT, receiver.recv()).await.unwrap().unwrap());
    }

    let result = amqp.send(&batch).await;
    assert!(matches!(result, Err(BatchError::Failed(_))), "{result:?}");
    assert_eq!(admin.depth(&queue).await, 0);

    // Bisection then delivers the first message and rejects the second.
    assert_eq!(amqp.send(&batch[..1]).await, Ok(vec![Outcome::Delivered]));
    let outcomes = amqp.send(&batch[1..2]).await.unwrap();
    assert!(matches!(outcomes[..], [Outcome::Reject(_)]), "{outcomes:?}");
    assert_eq!(admin.depth(&queue).await, 1);
    orders.shutdown().await;
}
