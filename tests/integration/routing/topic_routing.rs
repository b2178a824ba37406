//! The library publishes to a single topic exchange, with a routing key per country.

use lapin::types::AMQPValue;
use serde::{Deserialize, Serialize};
use test_support::{
    BrokerAdmin, TIMEOUT, eventually,
    features::routing::{bind_topic, drain},
    store_test,
};
use toa_outbox::{Amqp, BatchError, Event, ExchangeType, Outcome, Sink, Template};

use crate::common::{Collector, Library, Service};

const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

#[derive(Deserialize, Serialize)]
struct Order {
    country: String,
}

/// Returns a sink for the exchange that is named after the database.
async fn route_by_country() -> (Library, BrokerAdmin, Amqp) {
    let mut library = Library::new().await.with_broker().await.with_long_lease();
    library.component = library.bare_component();
    library.settings.mandatory = Some(true);
    let amqp = Amqp::start(&library.settings)
        .unwrap()
        .exchange(Template::literal(&library.name))
        .exchange_type(ExchangeType::Topic)
        .correlation_id("{headers.?traceparent}".parse().unwrap())
        .routing_key(Template::from_fn(|message| {
            let order: Order = message.payload()?;
            Ok(format!("orders.{}", order.country))
        }));
    let admin = BrokerAdmin::connect(library.amqp()).await;
    (library, admin, amqp)
}

async fn place_order(orders: &Service, country: &str) {
    let country = country.into();
    let event = Event::named("placed", Order { country }).header("traceparent", TRACEPARENT);
    orders.commit(vec![event]).await.unwrap();
}

#[store_test(mongodb, sql)]
async fn routing_by_content_requires_mandatory() {
    let (mut library, _, amqp) = route_by_country().await;
    library.settings.mandatory = None;
    let error = library.builder().amqp(&amqp).open().await.err().unwrap();
    assert!(error.to_string().contains("set `mandatory`"), "{error}");
}

#[store_test(mongodb, sql)]
async fn queues_receive_matching_routing_keys() {
    let (library, admin, amqp) = route_by_country().await;
    let queues = bind_topic(&admin, &library.name, &["orders.de", "orders.*", "#"]).await;
    let orders = library.builder().amqp(&amqp).open().await.unwrap();
    for country in ["fr", "de.berlin", "at", "de"] {
        place_order(&orders, country).await;
    }
    library.wait_published().await;

    let expected: [&[&str]; 3] = [
        &["de"],
        &["at", "de", "fr"],
        &["at", "de", "de.berlin", "fr"],
    ];
    for (queue, expected) in queues.iter().zip(expected) {
        let mut countries = Vec::new();
        for message in drain(&admin, queue, expected.len()).await {
            let headers = message.properties.headers().as_ref().unwrap().inner();
            let traceparent = AMQPValue::LongString(TRACEPARENT.into());
            assert_eq!(headers["traceparent"], traceparent);
            let correlation_id = message.properties.correlation_id();
            assert_eq!(*correlation_id, Some(TRACEPARENT.into()));
            let order: Order = serde_json::from_slice(&message.data).unwrap();
            countries.push(order.country);
        }
        countries.sort();
        assert_eq!(countries, expected);
    }
    orders.shutdown().await;
}

/// Publishing the rest of the batch would let later messages overtake the invalid one.
#[store_test(mongodb)]
async fn batch_with_unencodable_message_publishes_nothing() {
    let (mut library, admin, amqp) = route_by_country().await;
    let queue = bind_topic(&admin, &library.name, &["#"]).await.remove(0);
    amqp.connected().await;

    // Only a relay can create messages, so collect them from an outbox without a broker.
    library.settings.amqp.clear();
    // Polled messages stay valid while the lanes are owned, not just for two intervals.
    library.settings.defer = true;
    let sink = Collector::new(amqp.format());
    let builder = library.builder().sink("hook", &["*"], sink.clone());
    let orders = builder.open().await.unwrap();
    // AMQP allows neither the second routing key nor the third.
    for (index, country) in ["fr", &"x".repeat(256), "a\0b", "de"].iter().enumerate() {
        place_order(&orders, country).await;
        eventually(TIMEOUT, "the message is collected", async || {
            sink.messages().len() > index
        })
        .await;
    }

    let batch = sink.messages();
    let result = amqp.send(&batch).await;
    assert!(matches!(result, Err(BatchError::Failed(_))), "{result:?}");
    assert_eq!(admin.depth(&queue).await, 0);

    // Bisection then delivers the first message and rejects the next two.
    assert_eq!(amqp.send(&batch[..1]).await, Ok(vec![Outcome::Delivered]));
    for invalid in batch[1..3].chunks(1) {
        let outcomes = amqp.send(invalid).await.unwrap();
        assert!(matches!(outcomes[..], [Outcome::Reject(_)]), "{outcomes:?}");
    }
    assert_eq!(admin.depth(&queue).await, 1);
    orders.shutdown().await;
}
