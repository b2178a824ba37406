//! Publishing to a single topic exchange, with a routing key per country.

use lapin::{ExchangeKind, types::AMQPValue};
use serde::{Deserialize, Serialize};
use test_support::{BrokerAdmin, eventually, unique};
use toa_outbox::{
    Amqp, BatchError, Event, ExchangeType, Format, Message, Outbox, Outcome, Settings, Sink,
    Template,
};
use tokio::{sync::mpsc, time::timeout};

use crate::library::fixture::{Fixture, TIMEOUT};

const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

#[derive(Deserialize, Serialize)]
struct Order {
    country: String,
    total: i32,
}

fn route_by_country(settings: &Settings, exchange: &str) -> Amqp {
    Amqp::start(settings)
        .unwrap()
        .exchange(Template::literal(exchange))
        .exchange_type(ExchangeType::Topic)
        .routing_key(Template::from_fn(|message| {
            let order: Order = message.payload()?;
            Ok(format!("orders.{}", order.country))
        }))
}

/// Collects messages that are addressed for another sink.
struct Collector {
    format: Format,
    sender: mpsc::UnboundedSender<Message>,
}

impl Sink for Collector {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        for message in batch {
            self.sender.send(message.clone()).unwrap();
        }
        Ok(vec![Outcome::Delivered; batch.len()])
    }

    fn format(&self) -> Format {
        self.format.clone()
    }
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
    fixture.component = fixture.bare_component();
    let admin = BrokerAdmin::connect(&fixture.settings.amqp[0]).await;
    let mut queues = Vec::new();
    for key in ["orders.de", "orders.*", "#"] {
        queues.push(admin.bind_queue(&exchange, ExchangeKind::Topic, key).await);
    }
    let amqp = route_by_country(&fixture.settings, &exchange);
    let orders = fixture.open_with(&amqp).await;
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
    let amqp = route_by_country(&fixture.settings, &exchange);
    amqp.connected().await;

    // Only a relay can create messages, so collect them from an outbox without a broker.
    let settings = Settings {
        amqp: Vec::new(),
        // Polled messages stay valid while the lanes are owned, not just for two intervals.
        defer: true,
        ..fixture.settings.clone()
    };
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let builder = Outbox::builder(&fixture.database, fixture.bare_component(), settings);
    let format = amqp.format();
    let builder = builder.sink(
        "hook",
        [fixture.exchange("placed")],
        Collector { format, sender },
    );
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
