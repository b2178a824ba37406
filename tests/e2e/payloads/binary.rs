//! A binary payload arrives with the bytes that were written, in every sink.

use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bson::doc;
use serde_json::{Value, json};
use test_support::{
    EVENT, Fixture, SECRET, Store, TIMEOUT, eventually,
    features::{
        payloads::{PROTOBUF, binary, samples},
        seeded::named_row,
    },
    sql::Engine,
    store_test, with,
};

/// The start of the default sink's table.
const AMQP_SINK: &str = "[[sink]]\nname = 'amqp'\nkind = 'amqp'\n";

/// Writes a binary event by a plain insert.
async fn insert_binary(fixture: &Fixture, id: &str, key: &str, content_type: &str, bytes: &[u8]) {
    let Store::Sql(database) = &fixture.store else {
        let event = doc! {
            "name": EVENT, "key": key, "payload": binary(bytes), "contentType": content_type,
        };
        let row = with(named_row(id), doc! { "event": event });
        fixture.insert(row).await;
        return;
    };
    let hex = hex::encode(bytes);
    let bytes = match database.engine {
        Engine::Postgres => format!("decode('{hex}', 'hex')"),
        _ => format!("x'{hex}'"),
    };
    let insert = format!(
        "INSERT INTO {} (event_id, name, msg_key, content_type, payload_bytes) \
         VALUES ('{id}', '{EVENT}', '{key}', '{content_type}', {bytes})",
        fixture.outbox
    );
    database.execute(&insert).await;
}

/// Returns the objects that `sink` sent, one per request or in batches.
fn objects(fixture: &Fixture, sink: &str) -> Vec<Value> {
    let bodies = fixture.requests(sink).into_iter().map(|it| it.json());
    bodies
        .flat_map(|body| body.as_array().cloned().unwrap_or(vec![body]))
        .collect()
}

#[store_test(mongodb, sql, every_store)]
async fn bytes_arrive_unchanged_in_every_sink() {
    let mut fixture = Fixture::new().await.with_broker().await;
    let consumer = fixture.consumer(EVENT).await;
    let path = fixture.dir().join("events.jsonl");
    let secret = BASE64.decode(SECRET.trim_start_matches("whsec_")).unwrap();
    fixture.config = format!(
        "{AMQP_SINK}encoding = 'msgpack'\ncloud_events = true\n\
         [[sink]]\nname = 'file'\nkind = 'file'\npath = {path:?}\nencoding = 'msgpack'\n"
    );
    for (name, options) in [
        ("raw", "headers = { content-type = 'text/other' }"),
        ("batch", "batch_size = 10"),
        ("cloud", "cloud_events = true"),
    ] {
        fixture.add_sink(name, &format!("encoding = 'msgpack'\n{options}"));
    }
    for (id, content_type, bytes) in samples() {
        insert_binary(&fixture, id, "k", content_type, &bytes).await;
    }
    let _sidecar = fixture.start();
    consumer.wait_for(3, TIMEOUT).await;
    fixture.wait_listed("--state delivered", 3).await;

    let lines = std::fs::read_to_string(path).unwrap();
    let lines = Vec::from_iter(lines.lines().map(|line| line.parse().unwrap()));
    for (id, content_type, bytes) in samples() {
        let received = consumer.received();
        let delivery = received.iter().find(|it| it.message_id == id).unwrap();
        let property = delivery.properties.content_type().as_ref().unwrap();
        assert_eq!((property.as_str(), &delivery.body), (content_type, &bytes));

        let raw = fixture.requests("raw");
        let raw = raw.iter().find(|it| it.header("toa-row") == id).unwrap();
        assert_eq!(raw.header("content-length"), bytes.len().to_string());
        assert_eq!(
            (raw.header("content-type"), &raw.body),
            (content_type, &bytes)
        );
        let prefix = format!(
            "{}.{}.",
            raw.header("webhook-id"),
            raw.header("webhook-timestamp")
        );
        let key = hmac::Key::new(hmac::HMAC_SHA256, &secret);
        let signature = BASE64.encode(hmac::sign(&key, &[prefix.as_bytes(), &bytes].concat()));
        assert_eq!(raw.header("webhook-signature"), format!("v1,{signature}"));

        let (batch, cloud) = (objects(&fixture, "batch"), objects(&fixture, "cloud"));
        for (objects, [row, kind, data]) in [
            (&lines, ["row", "content_type", "body"]),
            (&batch, ["row", "content_type", "data_base64"]),
            (&cloud, ["toarow", "datacontenttype", "data_base64"]),
        ] {
            let object = objects.iter().find(|it| it[row] == id).unwrap();
            assert_eq!(object[kind], content_type, "{object}");
            assert_eq!(object[data], BASE64.encode(&bytes), "{object}");
        }
    }
}

#[store_test(mongodb, sql)]
async fn full_event_has_base64_and_the_content_type() {
    let fixture = Fixture::new().await.with_sink("audit", "order = 'audit'");
    insert_binary(&fixture, "a", "k", PROTOBUF, &[0, 255]).await;
    let _sidecar = fixture.start();
    let request = eventually(TIMEOUT, "the event arrives", async || {
        fixture.hook.requests().pop()
    })
    .await;
    assert_eq!(request.header("content-type"), "application/json");
    let expected =
        json!({ "name": "placed", "payload": "AP8=", "key": "k", "contentType": PROTOBUF });
    assert_eq!(request.json(), expected);
}

#[store_test(mongodb, sql)]
async fn expression_that_reads_bytes_fails_visibly() {
    let mut fixture = Fixture::new().await.with_broker().await;
    let consumer = fixture.consumer(EVENT).await;
    // Only events with the key `k` look at the payload.
    fixture.config += AMQP_SINK;
    fixture.config += "headers = { vip = \"{label}.{key == 'k' ? has(payload.vip) : key}\" }\n\
                       retry = 'backoff'\n";
    insert_binary(&fixture, "guarded", "other", PROTOBUF, &[0, 255]).await;
    insert_binary(
        &fixture,
        "read",
        "k",
        "application/json",
        br#"{"vip":true}"#,
    )
    .await;
    let _sidecar = fixture.start();

    let dead = fixture.wait_listed("--state dead", 1).await.remove(0);
    assert_eq!(dead["id"], "read");
    assert!(dead.to_string().contains("the payload is binary"), "{dead}");
    consumer.wait_for(1, TIMEOUT).await;
    let delivery = consumer.received().remove(0);
    let headers = delivery.properties.headers().as_ref().unwrap().inner();
    assert_eq!(
        headers["vip"].as_long_string().unwrap().to_string(),
        "placed.other"
    );
    assert_eq!((&*delivery.message_id, consumer.distinct()), ("guarded", 1));
}
