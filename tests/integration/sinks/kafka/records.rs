//! What a consumer receives.

use bson::{Bson, DateTime, doc};
use test_support::{kafka::shared, sql::Engine, store_test, unique};

use super::{Fixture, event, events, numbers};
use crate::sidecar::any_store::{AnyStore, OUTBOX, Rows};

#[store_test(mongodb, sql)]
#[tokio::test]
async fn every_ordering_mode_delivers() {
    const ORDERS: [&str; 4] = ["none", "key", "commit", "audit"];
    let (kafka, prefix) = (shared().await, unique("t"));
    let mut store = AnyStore::new(Engine::current()).await;
    for order in ORDERS {
        kafka.create_topic(&format!("{prefix}.{order}"), 1).await;
        store.config += &format!(
            "[[sink]]\nname = '{order}'\nkind = 'kafka'\nbrokers = {:?}\n\
             topic = '{prefix}.{order}'\norder = '{order}'\n",
            kafka.brokers()
        );
    }
    if Engine::current().is_some() {
        store.run("init --ordered").await.assert_code(0);
    }
    let _sidecar = store.start();
    for n in 1..=20_i64 {
        match &store.rows {
            Rows::Mongo(rows) => {
                let row = doc! {
                    "_id": format!("e{n:02}"), "lane": 3, "published": false, "pending": 0_i64,
                    "event": event("placed", "k", 0, 0), "key": "k", "seq": n,
                };
                rows.insert_one(row).await.unwrap();
            }
            Rows::Sql(database) => {
                let columns = "event_id, name, msg_key, payload";
                let values = format!("'e{n:02}', 'placed', 'k', '1'");
                let insert = format!("INSERT INTO {OUTBOX} ({columns}) VALUES ({values})");
                database.execute(&insert).await;
            }
        }
    }
    for order in ORDERS {
        let records = kafka.wait_for(&format!("{prefix}.{order}"), 20).await;
        let mut sequence: Vec<u32> = (records.iter())
            .map(|record| record.header("toa-seq").unwrap().parse().unwrap())
            .collect();
        if order == "none" {
            sequence.sort_unstable();
        }
        assert_eq!(sequence, Vec::from_iter(1..=20), "{order}");
        assert!(records.iter().all(|it| it.key.as_deref() == Some("k")));
    }
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn keys_land_on_the_partitions_of_the_java_client() {
    let kafka = shared().await;
    let fixture = Fixture::new(&kafka.brokers(), "").await;
    kafka.create_topic(&fixture.topic("placed"), 12).await;
    let key = |n: usize| match n % 4 {
        _ if n == 0 => String::new(),
        0 => n.to_string(),
        1 => format!("order-{n}"),
        2 => format!("Bestellung № {n} 🫖"),
        _ => uuid::Uuid::now_v7().to_string(),
    };
    let keys: Vec<String> = (0..1000).map(key).collect();
    let events = keys
        .iter()
        .zip(0..)
        .map(|(key, n)| event("placed", key, n, 0));
    fixture.write(events).await;
    let _sidecar = fixture.start().await;

    let records = kafka.wait_for(&fixture.topic("placed"), 1000).await;
    let expected = kafka.java_partitions(&keys, 12).await;
    assert_eq!(records.len(), 1000);
    for (record, n) in records.iter().zip(numbers(&records)) {
        assert_eq!(record.key.as_ref(), Some(&keys[n]));
        assert_eq!(record.partition, expected[n], "{:?}", keys[n]);
    }
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn record_has_key_headers_and_a_current_timestamp() {
    let kafka = shared().await;
    let keys = "message_key = '{payload.customer}'\ncloud_events = true\n\
                headers = { region = 'eu-{payload.n}' }";
    let fixture = Fixture::new(&kafka.brokers(), keys).await;
    kafka.create_topic(&fixture.topic("placed"), 1).await;
    let started_at = DateTime::now().to_system_time();
    let headers = doc! { "größe": 3, "toa-row": "forged", "ce_type": "forged" };
    for (n, customer) in [(0, Bson::from(7)), (1, Bson::Null)] {
        let payload = doc! { "n": n, "customer": customer };
        let event = doc! { "name": "placed", "key": "k", "payload": payload };
        let row = doc! {
            "_id": n.to_string(), "lane": 3, "published": false, "pending": 0_i64,
            "event": event, "headers": &headers,
        };
        fixture.rows().insert_one(row).await.unwrap();
    }
    let _sidecar = fixture.start().await;

    let mut records = kafka.wait_for(&fixture.topic("placed"), 2).await;
    records.sort_by_key(|record| record.key.is_none());
    let keys = Vec::from_iter(records.iter().map(|record| record.key.as_deref()));
    assert_eq!(keys, [Some("7"), None]);
    let record = &records[0];
    assert_eq!(record.body, br#"{"n":0,"customer":7}"#);
    assert!(record.timestamp >= started_at);
    for (name, value) in [
        ("größe", "3"),
        ("region", "eu-0"),
        ("content-type", "application/json"),
        ("toa-label", "placed"),
        ("toa-component", "shop.orders"),
        ("ce_specversion", "1.0"),
        ("ce_type", "shop.orders.placed"),
    ] {
        assert_eq!(record.header(name), Some(value), "{:?}", record.headers);
    }
    for (name, value) in [("toa-row", "0"), ("ce_type", "shop.orders.placed")] {
        let values = record.headers.iter().filter(|header| header.0 == name);
        assert_eq!(Vec::from_iter(values.map(|header| &*header.1)), [value]);
    }
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn every_codec_compresses() {
    let kafka = shared().await;
    for codec in ["gzip", "snappy", "lz4", "zstd"] {
        let fixture = Fixture::new(&kafka.brokers(), &format!("compression = '{codec}'")).await;
        // The limit applies to the compressed size.
        let (topic, limit) = (fixture.topic("placed"), [("max.message.bytes", "10000")]);
        kafka.create_topic_with(&topic, 1, &limit).await;
        fixture.write([event("placed", "k", 1, 50_000)]).await;
        let _sidecar = fixture.start().await;
        assert_eq!(numbers(&kafka.wait_for(&topic, 1).await), [1], "{codec}");
    }
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn property_raises_the_size_limit() {
    let kafka = shared().await;
    let keys = "properties.message.max.bytes = 3000000";
    let fixture = Fixture::new(&kafka.brokers(), keys).await;
    let (topic, limit) = (fixture.topic("placed"), [("max.message.bytes", "3000000")]);
    kafka.create_topic_with(&topic, 1, &limit).await;
    fixture.write([event("placed", "k", 9, 2_000_000)]).await;
    fixture.write(events("placed", 0..1)).await;
    let _sidecar = fixture.start().await;
    kafka.wait_for(&topic, 2).await;
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn only_a_null_payload_is_a_tombstone() {
    let kafka = shared().await;
    for encoding in ["json", "msgpack"] {
        let keys = format!("tombstones = true\nencoding = '{encoding}'");
        let fixture = Fixture::new(&kafka.brokers(), &keys).await;
        kafka.create_topic(&fixture.topic("placed"), 1).await;
        let payloads = [("null", Bson::Null), ("text", "null".into())];
        let events = payloads.map(|(key, it)| doc! { "name": "placed", "key": key, "payload": it });
        fixture.write(events).await;
        let _sidecar = fixture.start().await;
        for record in kafka.wait_for(&fixture.topic("placed"), 2).await {
            let is_null = record.key.as_deref() == Some("null");
            assert_eq!(record.is_tombstone, is_null, "{encoding}");
        }
    }
}
