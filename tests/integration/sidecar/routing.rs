//! RabbitMQ routing: exchange types, routing keys and headers.

use bson::{Document, doc};
use lapin::{
    ExchangeKind,
    message::BasicGetMessage,
    types::{AMQPValue, FieldTable},
};
use test_support::{BrokerAdmin, TIMEOUT, eventually, servers, unique};

use crate::sidecar::{fixture::row, webhook::WebhookFixture};

/// Configures one label on a topic exchange, routed by country, with custom headers and payload.
fn orders_config(exchange: &str) -> String {
    format!(
        r#"
[[component.label]]
name = "placed"
payload = "{{'order': state._id}}"

[[sink]]
name = "amqp"
kind = "amqp"
exchange = "{exchange}"
exchange_type = "topic"
routing_key = "orders.{{state.country}}"
headers = {{ tenant = "t1", trace = "{{headers.traceparent}}", total = "{{state.total}}" }}
priority = "{{state.total > 100 ? 9 : 1}}"
expiration = "10m"
"#
    )
}

async fn place_order(fixture: &WebhookFixture, order: Document) {
    let (_, mut placed) = row(order);
    placed.insert("headers", doc! { "traceparent": "00-0af7-b7ad-01" });
    fixture.base.rows().insert_one(placed).await.unwrap();
}

/// Waits until `queue` holds at least `count` messages, then removes and returns all of them.
async fn drain(admin: &BrokerAdmin, queue: &str, count: u32) -> Vec<BasicGetMessage> {
    eventually(TIMEOUT, "the messages reach the queue", async || {
        admin.depth(queue).await >= count
    })
    .await;
    let mut messages = Vec::new();
    while let Some(message) = admin.get(queue).await {
        messages.push(message);
    }
    messages
}

fn routing_keys(messages: &[BasicGetMessage]) -> Vec<&str> {
    let keys = messages.iter().map(|message| message.routing_key.as_str());
    let mut keys: Vec<&str> = keys.collect();
    keys.sort_unstable();
    keys
}

#[tokio::test]
async fn queues_receive_messages_by_routing_key() {
    let fixture = WebhookFixture::new().await.with_long_lease();
    let (admin, exchange) = (
        BrokerAdmin::connect(&fixture.base.amqp).await,
        unique("shop"),
    );
    let mut queues = Vec::new();
    for key in ["orders.de", "orders.*", "#"] {
        let queue = admin.bind_queue(&exchange, ExchangeKind::Topic, key).await;
        queues.push(queue);
    }
    let sidecar = fixture.start_with_broker(&fixture.component("", &orders_config(&exchange)));
    place_order(&fixture, doc! { "_id": 1, "country": "de", "total": 250.5 }).await;
    place_order(&fixture, doc! { "_id": 2, "country": "fr", "total": 2 }).await;
    // The routing key of this row cannot be rendered. The error is logged and delays no other row.
    place_order(&fixture, doc! { "_id": 3, "total": 3 }).await;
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
    let headers = properties.headers().as_ref().unwrap().inner();
    let string = |value: &str| AMQPValue::LongString(value.into());
    assert_eq!(headers["tenant"], string("t1"));
    assert_eq!(headers["trace"], string("00-0af7-b7ad-01"));
    assert_eq!(headers["traceparent"], string("00-0af7-b7ad-01"));
    assert_eq!(headers["total"], AMQPValue::Double(250.5));
    for queue in &queues[1..] {
        let messages = drain(&admin, queue, 2).await;
        assert_eq!(routing_keys(&messages), ["orders.de", "orders.fr"]);
    }
    let update = doc! { "$set": { "event.state.country": "at" } };
    let filter = doc! { "event.state._id": 3 };
    fixture
        .base
        .rows()
        .update_one(filter, update)
        .await
        .unwrap();
    assert_eq!(
        routing_keys(&drain(&admin, &queues[2], 1).await),
        ["orders.at"]
    );
    fixture.base.wait_published().await;
    assert!(sidecar.stop().await.success());
}

/// RabbitMQ closes the channel for each forbidden message, so the others have to be republished.
#[tokio::test]
async fn forbidden_routing_key_does_not_starve_its_exchange() {
    let fixture = WebhookFixture::new().await;
    let (admin, exchange) = (
        BrokerAdmin::connect(&fixture.base.amqp).await,
        unique("shop"),
    );
    admin.bind_queue(&exchange, ExchangeKind::Topic, "#").await;
    let (rabbit, pattern) = (&servers().await.rabbit, "^orders[.]de$");
    rabbit
        .ctl(&["set_topic_permissions", "guest", &exchange, pattern, ".*"])
        .await
        .unwrap();
    for id in 0..100 {
        let country = if id % 40 == 0 { "fr" } else { "de" };
        place_order(&fixture, doc! { "_id": id, "country": country, "total": 1 }).await;
    }
    let sidecar = fixture.start_with_broker(&fixture.component("", &orders_config(&exchange)));
    let outstanding = async |country: &str| {
        let filter = doc! { "published": false, "event.state.country": country };
        fixture.base.rows().count_documents(filter).await.unwrap()
    };
    eventually(TIMEOUT, "the permitted rows are published", async || {
        outstanding("de").await == 0
    })
    .await;
    assert_eq!(outstanding("fr").await, 3);
    sidecar.wait_for_log("access to topic 'orders.fr'").await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn nacked_and_returned_messages_do_not_starve_their_exchange() {
    let fixture = WebhookFixture::new().await.with_long_lease();
    let (admin, exchange) = (
        BrokerAdmin::connect(&fixture.base.amqp).await,
        unique("shop"),
    );
    let healthy = admin.bind_queue(&exchange, ExchangeKind::Topic, "orders.de");
    let healthy = healthy.await;
    let mut rejects_all = FieldTable::default();
    rejects_all.insert("x-max-length".into(), AMQPValue::LongInt(0));
    let overflow = AMQPValue::LongString("reject-publish".into());
    rejects_all.insert("x-overflow".into(), overflow);
    let full = admin.queue_with(&exchange, ExchangeKind::Topic, "orders.fr", rejects_all);
    full.await;
    for id in 0..100 {
        let country = match id {
            0 => "fr",
            1..10 => "at",
            _ => "de",
        };
        place_order(&fixture, doc! { "_id": id, "country": country, "total": 1 }).await;
    }
    let component = fixture.component("", &orders_config(&exchange));
    let sidecar = fixture.start_with_broker(&format!("mandatory = true\n{component}"));
    sidecar.wait_for_log("(nack)").await;
    let rows = fixture.base.rows();
    eventually(TIMEOUT, "the routable rows are published", async || {
        let published = doc! { "published": true, "event.state.country": "de" };
        rows.count_documents(published).await.unwrap() == 90
    })
    .await;
    let outstanding = rows.count_documents(doc! { "published": false }).await;
    assert_eq!(outstanding.unwrap(), 10);
    assert_eq!(admin.depth(&healthy).await, 90);
    assert!(sidecar.stop().await.success());
}

/// One routing key template covers both named events and entity changes.
#[tokio::test]
async fn named_events_are_routed_without_label() {
    let fixture = WebhookFixture::new().await.with_long_lease();
    let (admin, exchange) = (
        BrokerAdmin::connect(&fixture.base.amqp).await,
        unique("shop"),
    );
    let german = admin.bind_queue(&exchange, ExchangeKind::Topic, "orders.de.*");
    let (german, placed) = (
        german.await,
        admin.bind_queue(&exchange, ExchangeKind::Topic, "#.placed"),
    );
    let placed = placed.await;
    let routing = format!(
        "[[sink]]\nname = 'amqp'\nkind = 'amqp'\nexchange = {exchange:?}\nexchange_type = 'topic'\n\
         cloud_events = true\nrouting_key = \"orders.{{payload.country}}.{{label}}\""
    );
    let name = fixture.base.collection.replacen('_', ".", 1);
    let toml = fixture.component("\"created\"", &routing)
        + &fixture.sink_for("hook", &format!("\"{name}.placed\""), "");
    let sidecar = fixture.start_with_broker(&toml);
    let (_, mut event_row) = row(doc! {});
    for (name, country) in [("placed", "de"), ("placed", "fr"), ("paid", "de")] {
        let payload = doc! { "country": country };
        event_row.insert("_id", bson::Uuid::new());
        event_row.insert("event", doc! { "name": name, "payload": payload, "key": 7 });
        fixture.base.rows().insert_one(&event_row).await.unwrap();
    }
    place_order(&fixture, doc! { "_id": 1, "country": "de" }).await;
    let messages = drain(&admin, &german, 3).await;
    assert_eq!(
        routing_keys(&messages),
        ["orders.de.created", "orders.de.paid", "orders.de.placed"]
    );
    let messages = drain(&admin, &placed, 2).await;
    assert_eq!(
        routing_keys(&messages),
        ["orders.de.placed", "orders.fr.placed"]
    );
    let headers = messages[0].properties.headers().as_ref().unwrap().inner();
    let attribute = |name: &str| headers[format!("ce-{name}").as_str()].clone();
    let string = |value: &str| AMQPValue::LongString(value.into());
    assert_eq!(attribute("specversion"), string("1.0"));
    assert_eq!(attribute("type"), string(&format!("{name}.placed")));
    assert_eq!(attribute("subject"), string("7"));
    fixture.base.wait_published().await;
    let requests = fixture.hook.requests();
    let messages = requests.iter().flat_map(|request| request.messages());
    let mut countries: Vec<String> = messages
        .map(|message| {
            assert_eq!(
                (&message["label"], &message["entity"]),
                (&"placed".into(), &7.into())
            );
            message["data"]["country"].as_str().unwrap().to_owned()
        })
        .collect();
    countries.sort();
    assert_eq!(countries, ["de", "fr"]);
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn row_headers_reach_webhooks() {
    let fixture = WebhookFixture::new().await;
    let (batched, single) = ("several", "single");
    let toml = fixture.component("\"created\"", "")
        + &fixture.sink(batched, "batch_size = 100")
        + &fixture.sink(single, "")
        + &fixture.sink("cloud", "cloud_events = true");
    let sidecar = fixture.start(&toml);
    let (_, mut event_row) = row(doc! { "_id": 1 });
    let headers =
        doc! { "traceparent": "00-0af7-b7ad-01", "x-tenant": "t1", "Host": "evil", "n": 7 };
    event_row.insert("headers", headers);
    fixture.base.rows().insert_one(event_row).await.unwrap();
    fixture.base.wait_published().await;
    let requests = fixture.hook.requests();
    let request_to = |path: &str| {
        let path = format!("POST /{path} ");
        requests
            .iter()
            .find(|request| request.request_line.starts_with(&path))
            .unwrap()
    };
    let batch = request_to(batched).json();
    assert_eq!(batch[0]["headers"]["x-tenant"], "t1");
    assert_eq!(batch[0]["headers"]["n"], 7);
    let request = request_to(single);
    assert_eq!(request.header("traceparent"), "00-0af7-b7ad-01");
    assert_eq!(request.header("x-tenant"), "t1");
    assert_ne!(request.header("host"), "evil");
    let cloud = request_to("cloud").json();
    assert_eq!(cloud["xtenant"], "t1");
    assert_eq!(cloud["traceparent"], "00-0af7-b7ad-01");
    assert!(sidecar.stop().await.success());
}
