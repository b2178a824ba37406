//! Publishing to a single topic exchange, with a routing key per country.

use lapin::{ExchangeKind, types::AMQPValue};
use serde::{Deserialize, Serialize};
use toa_outbox::{Address, Component, Event, ExchangeType, Outbox};

use crate::{
    fixture::{Fixture, TIMEOUT},
    support::{BrokerAdmin, eventually, unique},
};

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
