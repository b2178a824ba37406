//! Where messages go on RabbitMQ: by type of exchange, routing key and headers.

use bson::{Document, doc};
use lapin::{
    ExchangeKind,
    message::BasicGetMessage,
    types::{AMQPValue, FieldTable},
};

use crate::{
    process::PATIENCE,
    road::Road,
    support::{Admin, eventually, servers, unique},
    town::{Town, row},
};

/// One label on a topic exchange, by country, with a trace and a payload of its own.
fn orders(exchange: &str) -> String {
    format!(
        r#"
exchange = "{exchange}"
exchange_type = "topic"
routing_key = "orders.{{state.country}}"
headers = {{ tenant = "t1", trace = "{{headers.traceparent}}", total = "{{state.total}}" }}

[[component.label]]
name = "placed"
payload = "{{'order': state._id}}"
priority = "{{state.total > 100 ? 9 : 1}}"
expiration = "10m"
"#
    )
}

async fn place(road: &Road, order: Document) {
    let (_, mut placed) = row(order);
    placed.insert("headers", doc! { "traceparent": "00-0af7-b7ad-01" });
    road.town.rows().insert_one(placed).await.unwrap();
}

/// All that is in a queue once it has so many.
async fn taken(admin: &Admin, queue: &str, count: u32) -> Vec<BasicGetMessage> {
    eventually(PATIENCE, "the messages are there", async || {
        admin.depth(queue).await >= count
    })
    .await;
    let mut taken = Vec::new();
    while let Some(message) = admin.take(queue).await {
        taken.push(message);
    }
    taken
}

fn keys(taken: &[BasicGetMessage]) -> Vec<&str> {
    let keys = taken.iter().map(|message| message.routing_key.as_str());
    let mut keys: Vec<&str> = keys.collect();
    keys.sort_unstable();
    keys
}

#[tokio::test]
async fn each_queue_gets_what_its_routing_key_asks_for() {
    let road = Road::new().await;
    let (admin, exchange) = (Admin::of(&road.town.amqp).await, unique("shop"));
    let mut queues = Vec::new();
    for key in ["orders.de", "orders.*", "#"] {
        let queue = admin.bound(&exchange, ExchangeKind::Topic, key).await;
        queues.push(queue);
    }
    let sidecar = road.start_with_broker(&road.pots("", &orders(&exchange)));
    place(&road, doc! { "_id": 1, "country": "de", "total": 250.5 }).await;
    place(&road, doc! { "_id": 2, "country": "fr", "total": 2 }).await;
    // One that cannot be addressed waits alone, and says why.
    place(&road, doc! { "_id": 3, "total": 3 }).await;
    let said = sidecar.says("`state.country` is missing in this row").await;
    assert!(said.contains("has(state.country)"), "{said}");

    let german = taken(&admin, &queues[0], 1).await;
    assert_eq!(keys(&german), ["orders.de"]);
    assert_eq!(german[0].data, br#"{"order":1}"#);
    let properties = &german[0].properties;
    assert_eq!(*properties.priority(), Some(9));
    assert_eq!(properties.expiration().as_ref().unwrap().as_str(), "600000");
    let headers = properties.headers().as_ref().unwrap().inner();
    let text = |value: &str| AMQPValue::LongString(value.into());
    assert_eq!(headers["tenant"], text("t1"));
    assert_eq!(headers["trace"], text("00-0af7-b7ad-01"));
    assert_eq!(headers["traceparent"], text("00-0af7-b7ad-01"));
    assert_eq!(headers["total"], AMQPValue::Double(250.5));
    for queue in &queues[1..] {
        let all = taken(&admin, queue, 2).await;
        assert_eq!(keys(&all), ["orders.de", "orders.fr"]);
    }
    let mended = doc! { "$set": { "event.state.country": "at" } };
    let third = doc! { "event.state._id": 3 };
    road.town.rows().update_one(third, mended).await.unwrap();
    assert_eq!(keys(&taken(&admin, &queues[2], 1).await), ["orders.at"]);
    road.town.settled().await;
    assert!(sidecar.stop().await.success());
}

/// RabbitMQ closes the channel for each forbidden message, so the others have to be republished.
#[tokio::test]
async fn forbidden_routing_key_does_not_starve_its_exchange() {
    let road = Road::new().await;
    let (admin, exchange) = (Admin::of(&road.town.amqp).await, unique("shop"));
    admin.bound(&exchange, ExchangeKind::Topic, "#").await;
    let (rabbit, german) = (&servers().await.rabbit, "^orders[.]de$");
    rabbit
        .ctl(&["set_topic_permissions", "guest", &exchange, german, ".*"])
        .await
        .unwrap();
    for id in 0..100 {
        let country = if id % 40 == 0 { "fr" } else { "de" };
        place(&road, doc! { "_id": id, "country": country, "total": 1 }).await;
    }
    let sidecar = road.start_with_broker(&road.pots("", &orders(&exchange)));
    let owed = async |country: &str| {
        let owed = doc! { "published": false, "event.state.country": country };
        road.town.rows().count_documents(owed).await.unwrap()
    };
    eventually(PATIENCE, "the others are sent", async || {
        owed("de").await == 0
    })
    .await;
    assert_eq!(owed("fr").await, 3);
    sidecar.says("access to topic 'orders.fr'").await;
    assert!(sidecar.stop().await.success());
}

/// The backlog is not live, so all of it is subject to the backoff that the nacks cause.
#[tokio::test]
async fn nacked_and_returned_messages_do_not_starve_their_exchange() {
    let road = Road::new().await;
    let (admin, exchange) = (Admin::of(&road.town.amqp).await, unique("shop"));
    let healthy = admin.bound(&exchange, ExchangeKind::Topic, "orders.de");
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
        place(&road, doc! { "_id": id, "country": country, "total": 1 }).await;
    }
    let routing = format!("mandatory = true{}", orders(&exchange));
    let sidecar = road.start_with_broker(&road.pots("", &routing));
    sidecar.says("(nack)").await;
    let rows = road.town.rows();
    eventually(PATIENCE, "the routable rows are published", async || {
        let published = doc! { "published": true, "event.state.country": "de" };
        rows.count_documents(published).await.unwrap() == 90
    })
    .await;
    let outstanding = rows.count_documents(doc! { "published": false }).await;
    assert_eq!(outstanding.unwrap(), 10);
    assert_eq!(admin.depth(&healthy).await, 90);
    assert!(sidecar.stop().await.success());
}

/// Whether a queue takes a message of these is known for sure only when all that are on their way with it are confirmed.
#[tokio::test]
async fn a_queue_that_hangs_holds_up_no_other_of_a_mandatory_exchange() {
    let rabbit = &servers().await.rabbit;
    let road = Road::on(Town::on(servers().await.mongo, &rabbit.uri()).await).await;
    let (admin, exchange) = (Admin::of(&rabbit.uri()).await, unique("shop"));
    let hangs = admin
        .bound(&exchange, ExchangeKind::Topic, "orders.de")
        .await;
    let healthy = admin
        .bound(&exchange, ExchangeKind::Topic, "orders.fr")
        .await;
    let routing = format!("mandatory = true{}", orders(&exchange));
    let sidecar = road.start_with_broker(&road.pots("", &routing));
    let order = |country: &str| doc! { "_id": 1, "country": country, "total": 1 };
    place(&road, order("de")).await;
    place(&road, order("fr")).await;
    road.town.settled().await;

    rabbit.hang(&hangs).await;
    let rounds = 5;
    for round in 1..=rounds {
        place(&road, order("de")).await;
        place(&road, order("fr")).await;
        // No queue takes it.
        place(&road, order("at")).await;
        eventually(
            PATIENCE / 4,
            "the other queue has its message",
            async || admin.depth(&healthy).await > round,
        )
        .await;
    }
    let sent = doc! { "published": true, "event.state.country": "fr" };
    eventually(PATIENCE / 4, "that is known", async || {
        let sent = road.town.rows().count_documents(sent.clone()).await;
        sent.unwrap() == u64::from(rounds) + 1
    })
    .await;
    assert_eq!(admin.depth(&healthy).await, rounds + 1, "each once");
    let lost = doc! { "published": true, "event.state.country": "at" };
    assert_eq!(road.town.rows().count_documents(lost).await.unwrap(), 0);
    assert!(sidecar.stop().await.success());
}

/// One routing key serves what a service says by name, and its changes.
#[tokio::test]
async fn messages_by_name_are_routed_without_a_label() {
    let road = Road::new().await;
    let (admin, exchange) = (Admin::of(&road.town.amqp).await, unique("shop"));
    let german = admin.bound(&exchange, ExchangeKind::Topic, "orders.de.*");
    let (german, placed) = (
        german.await,
        admin.bound(&exchange, ExchangeKind::Topic, "#.placed"),
    );
    let placed = placed.await;
    let routing = format!(
        "exchange = {exchange:?}\nexchange_type = \"topic\"\ncloud_events = true\nrouting_key = \"orders.{{payload.country}}.{{label}}\""
    );
    let name = road.town.pots.replacen('_', ".", 1);
    let text = road.pots("\"created\"", &routing)
        + &road.sink_of("hook", &format!("\"{name}.placed\""), "");
    let sidecar = road.start_with_broker(&text);
    let (_, mut say) = row(doc! {});
    for (name, country) in [("placed", "de"), ("placed", "fr"), ("paid", "de")] {
        let payload = doc! { "country": country };
        say.insert("_id", bson::Uuid::new());
        say.insert("event", doc! { "name": name, "payload": payload, "key": 7 });
        road.town.rows().insert_one(&say).await.unwrap();
    }
    place(&road, doc! { "_id": 1, "country": "de" }).await;
    let all = taken(&admin, &german, 3).await;
    assert_eq!(
        keys(&all),
        ["orders.de.created", "orders.de.paid", "orders.de.placed"]
    );
    let all = taken(&admin, &placed, 2).await;
    assert_eq!(keys(&all), ["orders.de.placed", "orders.fr.placed"]);
    let headers = all[0].properties.headers().as_ref().unwrap().inner();
    let attribute = |name: &str| headers[format!("cloudEvents:{name}").as_str()].clone();
    let text = |value: &str| AMQPValue::LongString(value.into());
    assert_eq!(attribute("specversion"), text("1.0"));
    assert_eq!(attribute("type"), text(&format!("{name}.placed")));
    assert_eq!(attribute("subject"), text("7"));
    road.town.settled().await;
    let asked = road.hook.asked();
    let messages = asked.iter().flat_map(|asked| {
        let messages: Vec<serde_json::Value> = serde_json::from_str(asked.text()).unwrap();
        messages
    });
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
async fn headers_of_a_row_reach_webhooks_too() {
    let road = Road::new().await;
    let (several, single) = ("several", "single");
    let text = road.pots("\"created\"", "")
        + &road.sink(several, "")
        + &road.sink(single, "batch_size = 1")
        + &road.sink("cloud", "cloud_events = true");
    let sidecar = road.start(&text);
    let (_, mut written) = row(doc! { "_id": 1 });
    let headers =
        doc! { "traceparent": "00-0af7-b7ad-01", "x-tenant": "t1", "Host": "evil", "n": 7 };
    written.insert("headers", headers);
    road.town.rows().insert_one(written).await.unwrap();
    road.town.settled().await;
    let asked = road.hook.asked();
    let of = |path: &str| {
        let path = format!("POST /{path} ");
        asked
            .iter()
            .find(|asked| asked.line.starts_with(&path))
            .unwrap()
    };
    let one: serde_json::Value = serde_json::from_str(of(several).text()).unwrap();
    assert_eq!(one[0]["headers"]["x-tenant"], "t1");
    assert_eq!(one[0]["headers"]["n"], 7);
    let alone = of(single);
    assert_eq!(alone.header("traceparent"), "00-0af7-b7ad-01");
    assert_eq!(alone.header("x-tenant"), "t1");
    assert_ne!(alone.header("host"), "evil");
    let cloud: serde_json::Value = serde_json::from_str(of("cloud").text()).unwrap();
    assert_eq!(cloud[0]["xtenant"], "t1");
    assert_eq!(cloud[0]["traceparent"], "00-0af7-b7ad-01");
    assert!(sidecar.stop().await.success());
}
