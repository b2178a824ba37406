//! RabbitMQ routing in the sidecar: exchange types, routing keys and headers.

use std::collections::BTreeMap;

use bson::{Document, doc};
use lapin::{
    ExchangeKind,
    message::BasicGetMessage,
    types::{AMQPValue, FieldTable},
};
use test_support::{
    BrokerAdmin, Fixture, TIMEOUT, event, eventually,
    features::routing::{bind_topic, drain},
    row, shared_rabbit, store_test, with,
};

/// Configures one label on the topic exchange named after the database, routed by country, with
/// custom headers and payload.
async fn orders() -> (Fixture, BrokerAdmin) {
    let mut fixture = Fixture::new().await.with_broker().await;
    let exchange = &fixture.name;
    fixture.config = fixture.declaration(&format!(
        r#"labels = []

[[component.label]]
name = "placed"
payload = "{{'order': state._id}}"

[[sink]]
name = "amqp"
kind = "amqp"
exchange = "{exchange}"
exchange_type = "topic"
routing_key = "orders.{{state.country}}"
mandatory = true
headers = {{ tenant = "t1", trace = "{{headers.traceparent}}", total = "{{state.total}}" }}
priority = "{{state.total > 100 ? 9 : 1}}"
expiration = "10m"
correlation_id = "{{payload.?request}}"
"#
    ));
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    (fixture, admin)
}

fn order(state: Document) -> Document {
    with(
        row(state),
        doc! { "headers": { "traceparent": "00-0af7-b7ad-01" } },
    )
}

async fn place_hundred_orders(fixture: &Fixture, country: fn(i32) -> &'static str) {
    let orders = (0..100).map(|id| order(doc! { "_id": id, "country": country(id), "total": 1 }));
    fixture.insert_all(orders.collect()).await;
}

/// Waits until every order from Germany is published, and asserts how many others are not.
async fn assert_only_others_remain(fixture: &Fixture, count: u64) {
    eventually(TIMEOUT, "the German orders are published", async || {
        let filter = doc! { "published": false, "event.state.country": "de" };
        fixture.store.count(&fixture.outbox, filter, "").await == 0
    })
    .await;
    assert_eq!(fixture.unpublished().await, count);
}

fn routing_keys(messages: &[BasicGetMessage]) -> Vec<&str> {
    let mut keys = Vec::from_iter(messages.iter().map(|message| message.routing_key.as_str()));
    keys.sort_unstable();
    keys
}

fn string(value: &str) -> AMQPValue {
    AMQPValue::LongString(value.into())
}

#[store_test(mongodb)]
async fn queues_receive_messages_by_routing_key() {
    let (fixture, admin) = orders().await;
    let queues = bind_topic(&admin, &fixture.name, &["orders.de", "orders.*", "#"]).await;
    let sidecar = fixture.start();
    for state in [
        doc! { "_id": 1, "country": "de", "total": 250.5, "request": "r-1" },
        doc! { "_id": 2, "country": "fr", "total": 2 },
        // Its routing key cannot be rendered. The error is logged and delays no other row.
        doc! { "_id": 3, "total": 3 },
    ] {
        fixture.insert(order(state)).await;
    }
    let line = sidecar
        .wait_for_log("`state.country` is missing in this row")
        .await;
    assert!(line.contains("has(state.country)"), "{line}");

    let german = drain(&admin, &queues[0], 1).await;
    assert_eq!(routing_keys(&german), ["orders.de"]);
    assert_eq!(german[0].data, br#"{"order":1}"#);
    let properties = &german[0].properties;
    assert_eq!(*properties.priority(), Some(9));
    assert_eq!(properties.expiration().as_ref().unwrap().as_str(), "600000");
    assert_eq!(*properties.correlation_id(), Some("r-1".into()));
    let headers = properties.headers().as_ref().unwrap().inner();
    assert_eq!(headers["tenant"], string("t1"));
    assert_eq!(headers["trace"], string("00-0af7-b7ad-01"));
    assert_eq!(headers["traceparent"], string("00-0af7-b7ad-01"));
    assert_eq!(headers["total"], AMQPValue::Double(250.5));
    for queue in &queues[1..] {
        let messages = drain(&admin, queue, 2).await;
        assert_eq!(routing_keys(&messages), ["orders.de", "orders.fr"]);
    }
    let update = doc! { "$set": { "event.state.country": "at" } };
    let (rows, filter) = (fixture.collection(), doc! { "event.state._id": 3 });
    rows.update_one(filter, update).await.unwrap();
    let messages = drain(&admin, &queues[2], 1).await;
    assert_eq!(routing_keys(&messages), ["orders.at"]);
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, sql)]
async fn correlation_id_is_set_where_the_event_has_one() {
    let fixture = Fixture::new().await.with_broker().await;
    let consumer = fixture.consumer("placed").await;
    let placed = |headers: Document| with(event("placed", 1), doc! { "headers": headers });
    let longest = "x".repeat(255);
    // The limit is in bytes, and this is 256 of them.
    let too_long = placed(doc! { "x-request-id": "é".repeat(128) });
    let too_long = fixture.insert(too_long).await;

    let mut expected = BTreeMap::new();
    for (row, correlation_id) in [
        (placed(doc! { "x-request-id": "r-1" }), Some("r-1")),
        (placed(doc! { "x-request-id": 42 }), Some("42")),
        (placed(doc! { "x-request-id": &longest }), Some(&*longest)),
        (placed(doc! { "x-request-id": null }), None),
        (placed(doc! { "tenant": "t1" }), None),
        (event("placed", 1), None),
    ] {
        expected.insert(fixture.insert(row).await, correlation_id);
    }

    let sidecar = fixture.start_with(&format!(
        r#"{}
[[sink]]
name = "amqp"
kind = "amqp"
correlation_id = "{{headers[?'x-request-id']}}"
"#,
        fixture.config
    ));
    consumer.wait_for(expected.len(), TIMEOUT).await;

    let messages = consumer.received();
    let received: BTreeMap<_, _> = messages
        .iter()
        .map(|message| {
            let id = message.properties.correlation_id().as_ref();
            (message.message_id.clone(), id.map(|id| id.as_str()))
        })
        .collect();
    assert_eq!(received, expected);

    let line = sidecar.wait_for_log(&format!("row={too_long}")).await;
    assert!(line.contains("correlation id is 256 bytes"), "{line}");
    fixture.wait_unpublished(1).await;
    assert!(sidecar.stop().await.success());
}

/// RabbitMQ closes the channel for each forbidden message, so the others have to be republished.
#[store_test(mongodb)]
async fn forbidden_routing_key_does_not_starve_its_exchange() {
    let (fixture, admin) = orders().await;
    bind_topic(&admin, &fixture.name, &["#"]).await;
    let (exchange, pattern) = (&fixture.name, "^orders[.]de$");
    let restrict = ["set_topic_permissions", "guest", exchange, pattern, ".*"];
    shared_rabbit().await.ctl(&restrict).await.unwrap();
    place_hundred_orders(&fixture, |id| if id % 40 == 0 { "fr" } else { "de" }).await;
    let sidecar = fixture.start();
    assert_only_others_remain(&fixture, 3).await;
    sidecar.wait_for_log("access to topic 'orders.fr'").await;
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb)]
async fn nacked_and_returned_messages_do_not_starve_their_exchange() {
    let (fixture, admin) = orders().await;
    let healthy = bind_topic(&admin, &fixture.name, &["orders.de"]).await;
    let mut rejects_all = FieldTable::default();
    rejects_all.insert("x-max-length".into(), AMQPValue::LongInt(0));
    rejects_all.insert("x-overflow".into(), string("reject-publish"));
    let full = admin.queue_with(&fixture.name, ExchangeKind::Topic, "orders.fr", rejects_all);
    full.await;
    let country = |id| match id {
        0 => "fr",
        1..10 => "at",
        _ => "de",
    };
    place_hundred_orders(&fixture, country).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("(nack)").await;
    assert_only_others_remain(&fixture, 10).await;
    assert_eq!(admin.depth(&healthy[0]).await, 90);
    assert!(sidecar.stop().await.success());
}

/// One routing key template covers both named events and entity changes.
#[store_test(mongodb)]
async fn named_events_are_routed_without_label() {
    let (mut fixture, admin) = orders().await;
    let (exchange, placed) = (fixture.name.clone(), fixture.exchange("placed"));
    let queues = bind_topic(&admin, &exchange, &["orders.de.*", "#.placed"]).await;
    fixture.config = fixture.declaration(&format!(
        "labels = ['created']\n\
         [[sink]]\nname = 'amqp'\nkind = 'amqp'\nexchange = '{exchange}'\nexchange_type = 'topic'\n\
         cloud_events = true\nmandatory = true\nrouting_key = 'orders.{{payload.country}}.{{label}}'"
    ));
    fixture.add_sink("hook", &format!("events = ['{placed}']"));
    let sidecar = fixture.start();
    for (name, country) in [("placed", "de"), ("placed", "fr"), ("paid", "de")] {
        let mut row = event(name, doc! { "country": country });
        row.get_document_mut("event").unwrap().insert("key", 7);
        fixture.insert(row).await;
    }
    let change = order(doc! { "_id": 1, "country": "de" });
    fixture.insert(change).await;
    assert_eq!(
        routing_keys(&drain(&admin, &queues[0], 3).await),
        ["orders.de.created", "orders.de.paid", "orders.de.placed"]
    );
    let messages = drain(&admin, &queues[1], 2).await;
    assert_eq!(
        routing_keys(&messages),
        ["orders.de.placed", "orders.fr.placed"]
    );
    let headers = messages[0].properties.headers().as_ref().unwrap().inner();
    assert_eq!(headers["ce-specversion"], string("1.0"));
    assert_eq!(headers["ce-type"], string(&placed));
    assert_eq!(headers["ce-subject"], string("7"));
    fixture.wait_published().await;
    let mut countries = Vec::new();
    for message in fixture.messages("hook") {
        assert_eq!(message["label"], "placed");
        assert_eq!(message["entity"], 7);
        countries.push(message["data"]["country"].as_str().unwrap().to_owned());
    }
    countries.sort();
    assert_eq!(countries, ["de", "fr"]);
    assert!(sidecar.stop().await.success());
}
