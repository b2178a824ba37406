//! What a consumer receives.

use bson::{Bson, DateTime, doc};
use test_support::{event, features::seeded::keyed, kafka::shared, store_test, with};

use super::{events, numbers, shop, start, topic_of, with_sink};
use crate::sinks::numbered;

#[store_test(mongodb, sql)]
async fn every_ordering_mode_delivers() {
    const ORDERS: [&str; 4] = ["none", "key", "commit", "audit"];
    let (kafka, mut fixture) = (shared().await, shop().await);
    for order in ORDERS {
        let topic = topic_of(&fixture, order);
        kafka.create_topic(&topic, 1).await;
        fixture.config += &format!(
            "[[sink]]\nname = '{order}'\nkind = 'kafka'\nbrokers = {:?}\n\
             topic = '{topic}'\norder = '{order}'\n",
            kafka.brokers()
        );
    }
    if !fixture.store.is_mongo() {
        fixture.run("init --ordered").await;
    }
    let _sidecar = fixture.start();
    for seq in 1..=20_i64 {
        let numbering = doc! { "lane": 3, "key": "k", "seq": seq };
        fixture
            .insert(with(numbered("placed", "k", 0, 0), numbering))
            .await;
    }
    for order in ORDERS {
        let records = kafka.wait_for(&topic_of(&fixture, order), 20).await;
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

#[store_test(mongodb)]
async fn keys_land_on_the_partitions_of_the_java_client() {
    let kafka = shared().await;
    let fixture = with_sink(&kafka.brokers(), "").await;
    kafka.create_topic(&topic_of(&fixture, "placed"), 12).await;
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
        .map(|(key, n)| numbered("placed", key, n, 0));
    fixture.insert_all(events.collect()).await;
    let _sidecar = start(&fixture).await;

    let records = kafka.wait_for(&topic_of(&fixture, "placed"), 1000).await;
    let expected = kafka.java_partitions(&keys, 12).await;
    assert_eq!(records.len(), 1000);
    for (record, n) in records.iter().zip(numbers(&records)) {
        assert_eq!(record.key.as_ref(), Some(&keys[n]));
        assert_eq!(record.partition, expected[n], "{:?}", keys[n]);
    }
}

#[store_test(mongodb, sql, nightly)]
async fn record_has_key_headers_and_a_current_timestamp() {
    let kafka = shared().await;
    let keys = "message_key = '{payload.customer}'\ncloud_events = true\n\
                headers = { region = 'eu-{payload.n}' }";
    let fixture = with_sink(&kafka.brokers(), keys).await;
    kafka.create_topic(&topic_of(&fixture, "placed"), 1).await;
    let started_at = DateTime::now().to_system_time();
    let headers = doc! { "größe": 3, "toa-row": "forged", "ce_type": "forged" };
    for (n, customer) in [(0, Bson::from(7)), (1, Bson::Null)] {
        let payload = doc! { "n": n, "customer": customer };
        let fields = doc! { "_id": n.to_string(), "pending": 0_i64, "headers": &headers };
        fixture
            .insert(with(keyed(event("placed", payload), "k"), fields))
            .await;
    }
    let _sidecar = start(&fixture).await;

    let mut records = kafka.wait_for(&topic_of(&fixture, "placed"), 2).await;
    records.sort_by_key(|record| record.key.is_none());
    let keys = Vec::from_iter(records.iter().map(|record| record.key.as_deref()));
    assert_eq!(keys, [Some("7"), None]);
    let record = &records[0];
    // The fixture sorts the fields of a payload that it inserts into a SQL store.
    let bodies = [r#"{"customer":7,"n":0}"#, r#"{"n":0,"customer":7}"#];
    let body = bodies[usize::from(fixture.store.is_mongo())];
    assert_eq!(record.body, body.as_bytes());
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

#[store_test(mongodb, nightly)]
async fn every_codec_compresses() {
    let kafka = shared().await;
    for codec in ["gzip", "snappy", "lz4", "zstd"] {
        let fixture = with_sink(&kafka.brokers(), &format!("compression = '{codec}'")).await;
        // The limit applies to the compressed size.
        let (topic, limit) = (
            topic_of(&fixture, "placed"),
            [("max.message.bytes", "10000")],
        );
        kafka.create_topic_with(&topic, 1, &limit).await;
        fixture.insert(numbered("placed", "k", 1, 50_000)).await;
        let _sidecar = start(&fixture).await;
        assert_eq!(numbers(&kafka.wait_for(&topic, 1).await), [1], "{codec}");
    }
}

#[store_test(mongodb, nightly)]
async fn property_raises_the_size_limit() {
    let kafka = shared().await;
    let keys = "properties.message.max.bytes = 3000000";
    let fixture = with_sink(&kafka.brokers(), keys).await;
    let (topic, limit) = (
        topic_of(&fixture, "placed"),
        [("max.message.bytes", "3000000")],
    );
    kafka.create_topic_with(&topic, 1, &limit).await;
    fixture.insert(numbered("placed", "k", 9, 2_000_000)).await;
    fixture.insert_all(events("placed", 0..1)).await;
    let _sidecar = start(&fixture).await;
    kafka.wait_for(&topic, 2).await;
}

#[store_test(mongodb, sql, nightly)]
async fn only_a_null_payload_is_a_tombstone() {
    let kafka = shared().await;
    for encoding in ["json", "msgpack"] {
        let keys = format!("tombstones = true\nencoding = '{encoding}'");
        let fixture = with_sink(&kafka.brokers(), &keys).await;
        kafka.create_topic(&topic_of(&fixture, "placed"), 1).await;
        let payloads = [("null", Bson::Null), ("text", "null".into())];
        let events = payloads.map(|(key, it)| keyed(event("placed", it), key));
        fixture.insert_all(events.into()).await;
        let _sidecar = start(&fixture).await;
        for record in kafka.wait_for(&topic_of(&fixture, "placed"), 2).await {
            let is_null = record.key.as_deref() == Some("null");
            assert_eq!(record.is_tombstone, is_null, "{encoding}");
        }
    }
}

#[store_test(sql, every_store, nightly)]
async fn copied_record_keeps_its_binary_key_and_content_type() {
    let kafka = shared().await;
    let fixture = with_sink(&kafka.brokers(), "tombstones = true").await;
    let topic = topic_of(&fixture, "placed");
    kafka.create_topic(&topic, 1).await;
    let (blob, key) = match test_support::engine() {
        test_support::sql::Engine::Postgres => ("bytea", r"'\x00ff'"),
        _ => ("blob", "x'00ff'"),
    };
    let create =
        format!("CREATE TABLE legacy (id text, k {blob}, type text, payload text, ct text)");
    fixture.execute(&create).await;
    let init = format!(
        "init {} --from legacy --column aggregatetype=none,aggregateid=k --empty-as-null \
         --header content-type=ct",
        fixture.outbox
    );
    fixture.run(&init).await;
    let insert = format!("INSERT INTO legacy VALUES (NULL, {key}, 'placed', '', 'a/b')");
    fixture.execute(&insert).await;
    let _sidecar = start(&fixture).await;
    let record = &kafka.wait_for(&topic, 1).await[0];
    assert_eq!(record.key_bytes, Some(vec![0, 255]));
    assert_eq!(record.header("content-type"), Some("a/b"));
    assert_eq!(record.null_headers, ["id"]);
    assert!(record.is_tombstone);
}

#[store_test(mongodb)]
async fn tenant_is_part_of_the_key_and_the_id() {
    let kafka = shared().await;
    let fixture = with_sink(&kafka.brokers(), "").await.with("TENANT", "acme");
    let topic = topic_of(&fixture, "placed");
    kafka.create_topic(&topic, 1).await;
    let id = fixture.insert(numbered("placed", "order-7", 0, 0)).await;
    let _sidecar = fixture.start();

    let record = &kafka.wait_for(&topic, 1).await[0];
    assert_eq!(record.key.as_deref(), Some("acme/order-7"));
    assert_eq!(record.header("toa-tenant"), Some("acme"));
    assert_eq!(record.header("toa-row"), Some(&*format!("acme/{id}")));
}
