//! A payload arrives with the values or bytes that were written, on every store and in every sink.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bson::{Binary, doc, spec::BinarySubtype};
use serde::Serialize;
use serde_json::{Value, json};
use sqlx::{MySql, Pool, Postgres, Sqlite};
use test_support::{
    Mongo, Request, TIMEOUT, TestConsumer, WebhookServer, eventually, servers, sql::Engine,
    store_test,
};
use toa_outbox::{
    BatchError, Component, Encoding, Error, Event, Format, Message, Outbox, Outcome, Redact,
    Result, RowId, Settings, Sink, SqlOutbox, Subscription, SubscriptionEvent,
};

use crate::sidecar::any_store::{AnyStore, OUTBOX, Rows, named_row};

const PROTOBUF: &str = "application/x-protobuf; proto=shop.Order";

/// The id, content type and bytes of each binary event.
fn samples() -> [(&'static str, &'static str, Vec<u8>); 3] {
    [
        ("all", PROTOBUF, Vec::from_iter(0..=255)),
        ("empty", "application/octet-stream", Vec::new()),
        ("untrue", "application/json", b"{ not\nJSON".into()),
    ]
}

/// Writes a binary event with the key `k` by a plain insert.
async fn insert_binary(store: &AnyStore, id: &str, content_type: &str, bytes: &[u8]) {
    match &store.rows {
        Rows::Mongo(rows) => {
            let (subtype, bytes, mut row) = (BinarySubtype::Generic, bytes.into(), named_row(id));
            let event = doc! {
                "name": "placed", "key": "k", "payload": Binary { subtype, bytes },
                "contentType": content_type,
            };
            row.insert("event", event);
            rows.insert_one(row).await.unwrap();
        }
        Rows::Sql(database) => {
            let hex = hex::encode(bytes);
            let bytes = match database.engine {
                Engine::Postgres => format!("decode('{hex}', 'hex')"),
                _ => format!("x'{hex}'"),
            };
            let insert = format!(
                "INSERT INTO {OUTBOX} (event_id, name, msg_key, content_type, payload_bytes) \
                 VALUES ('{id}', 'placed', 'k', '{content_type}', {bytes})"
            );
            database.execute(&insert).await;
        }
    }
}

fn requests(hook: &WebhookServer, sink: &str) -> Vec<Request> {
    let mut requests = hook.requests();
    requests.retain(|request| request.request_line.contains(&format!(" /{sink} ")));
    requests
}

/// Returns the objects that `sink` sent, one per request or in batches.
fn objects(hook: &WebhookServer, sink: &str) -> Vec<Value> {
    let bodies = requests(hook, sink).into_iter().map(|it| it.json());
    bodies
        .flat_map(|body| body.as_array().cloned().unwrap_or(vec![body]))
        .collect()
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn bytes_arrive_unchanged_in_every_sink() {
    let (mut store, hook) = (
        AnyStore::new(Engine::current()).await,
        WebhookServer::start().await,
    );
    let amqp = servers().await.rabbit.uri();
    let consumer = TestConsumer::bind(&amqp, &store.exchange).await;
    let directory = tempfile::tempdir().unwrap();
    let (path, secret) = (directory.path().join("events.jsonl"), [7; 32]);
    store.add_broker(&amqp);
    store.config += "encoding = 'msgpack'\ncloud_events = true\n";
    store.config +=
        &format!("[[sink]]\nname = 'file'\nkind = 'file'\npath = {path:?}\nencoding = 'msgpack'\n");
    let signed = format!("secret = 'whsec_{}'", BASE64.encode(secret));
    for (name, options) in [
        (
            "raw",
            &*format!("{signed}\nheaders = {{ content-type = 'text/other' }}"),
        ),
        ("batch", "batch_size = 10"),
        ("cloud", "cloud_events = true"),
    ] {
        let url = hook.url(&format!("/{name}"));
        store.config += &format!(
            "[[sink]]\nname = '{name}'\nkind = 'http'\nurl = '{url}'\nencoding = 'msgpack'\n{options}\n"
        );
    }
    for (id, content_type, bytes) in samples() {
        insert_binary(&store, id, content_type, &bytes).await;
    }
    let _sidecar = store.start();
    consumer.wait_for(3, TIMEOUT).await;
    store.wait_listed("--state delivered", 3).await;

    let lines = std::fs::read_to_string(path).unwrap();
    let lines = Vec::from_iter(lines.lines().map(|line| line.parse().unwrap()));
    for (id, content_type, bytes) in samples() {
        let delivery = consumer
            .received()
            .into_iter()
            .find(|it| it.message_id == id)
            .unwrap();
        let property = delivery.properties.content_type().as_ref().unwrap();
        assert_eq!((property.as_str(), &delivery.body), (content_type, &bytes));

        let raw = requests(&hook, "raw");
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

        for (objects, [row, kind, data]) in [
            (&lines, ["row", "content_type", "body"]),
            (
                &objects(&hook, "batch"),
                ["row", "content_type", "data_base64"],
            ),
            (
                &objects(&hook, "cloud"),
                ["toarow", "datacontenttype", "data_base64"],
            ),
        ] {
            let object = objects.iter().find(|it| it[row] == id).unwrap();
            assert_eq!(object[kind], content_type, "{object}");
            assert_eq!(object[data], BASE64.encode(&bytes), "{object}");
        }
    }
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn full_event_has_base64_and_the_content_type() {
    let (mut store, hook) = (
        AnyStore::new(Engine::current()).await,
        WebhookServer::start().await,
    );
    let url = hook.url("/audit");
    store.config +=
        &format!("[[sink]]\nname = 'audit'\nkind = 'http'\nurl = '{url}'\norder = 'audit'\n");
    insert_binary(&store, "a", PROTOBUF, &[0, 255]).await;
    let _sidecar = store.start();
    let request = eventually(TIMEOUT, "the event arrives", async || hook.requests().pop()).await;
    assert_eq!(request.header("content-type"), "application/json");
    let expected =
        json!({ "name": "placed", "payload": "AP8=", "key": "k", "contentType": PROTOBUF });
    assert_eq!(request.json(), expected);
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn expression_that_reads_bytes_fails_visibly() {
    let mut store = AnyStore::new(Engine::current()).await;
    let amqp = servers().await.rabbit.uri();
    let consumer = TestConsumer::bind(&amqp, &store.exchange).await;
    store.add_broker(&amqp);
    // Only events with the key `k` look at the payload.
    store.config += "headers = { vip = \"{label}.{key == 'k' ? has(payload.vip) : key}\" }\n\
                     retry = 'backoff'\n";
    insert_binary(&store, "guarded", PROTOBUF, &[0, 255]).await;
    match &store.rows {
        Rows::Mongo(rows) => {
            let update = doc! { "$set": { "event.key": "other" } };
            rows.update_one(doc! {}, update).await.unwrap();
        }
        Rows::Sql(database) => {
            database
                .execute(&format!("UPDATE {OUTBOX} SET msg_key = 'other'"))
                .await
        }
    }
    insert_binary(&store, "read", "application/json", br#"{"vip":true}"#).await;
    let _sidecar = store.start();

    let dead = store.wait_listed("--state dead", 1).await.remove(0);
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

enum Library {
    Mongo(Outbox),
    Postgres(SqlOutbox<Postgres>, Pool<Postgres>),
    MySql(SqlOutbox<MySql>, Pool<MySql>),
    Sqlite(SqlOutbox<Sqlite>, Pool<Sqlite>),
}

/// A sink that records its messages.
struct Recorder {
    encoding: Encoding,
    log: Arc<Mutex<Vec<Message>>>,
}

impl Sink for Recorder {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        self.log.lock().unwrap().extend_from_slice(batch);
        Ok(vec![Outcome::Delivered; batch.len()])
    }

    fn format(&self) -> Format {
        Format::default().encoding(self.encoding)
    }
}

/// A Rust service with one handler or sink.
struct Service {
    library: Library,
    handled: Arc<Mutex<Vec<Message>>>,
}

fn orders() -> Component {
    Component::new("shop", "orders").outbox(OUTBOX)
}

fn id(text: &str) -> RowId {
    RowId::Text(text.into())
}

impl Service {
    async fn open(store: &AnyStore, component: Component, settings: Settings) -> Self {
        Self::open_with(store, component, settings, None).await
    }

    /// With an `encoding`, a sink takes the place of the handler, which always gets JSON.
    async fn open_with(
        store: &AnyStore,
        component: Component,
        settings: Settings,
        encoding: Option<Encoding>,
    ) -> Self {
        let handled = Arc::new(Mutex::new(Vec::new()));
        let log = handled.clone();
        macro_rules! open {
            ($outbox:ident, $database:expr) => {{
                let builder = $outbox::builder($database, component, settings);
                let builder = match encoding {
                    Some(encoding) => {
                        builder.sink("billing", ["shop.orders.*"], Recorder { encoding, log })
                    }
                    None => builder.consume("billing", "shop.orders.*", move |message| {
                        log.lock().unwrap().push(message);
                        std::future::ready(Ok(()))
                    }),
                };
                builder.open().await.unwrap()
            }};
        }
        macro_rules! open_sql {
            ($variant:ident, $url:expr) => {{
                let pool = Pool::<$variant>::connect_lazy($url).unwrap();
                Library::$variant(open!(SqlOutbox, &pool), pool)
            }};
        }
        let library = match &store.rows {
            Rows::Mongo(rows) => {
                Library::Mongo(open!(Outbox, &rows.client().database(&rows.namespace().db)))
            }
            Rows::Sql(database) => match database.engine {
                Engine::Postgres => open_sql!(Postgres, &database.url),
                Engine::MySql | Engine::MariaDb => open_sql!(MySql, &database.url),
                Engine::Sqlite => open_sql!(Sqlite, &database.url),
            },
        };
        Self { library, handled }
    }

    async fn emit(&self, event: Event) -> Result<()> {
        macro_rules! emit_sql {
            ($outbox:expr, $pool:expr) => {{
                let mut tx = $pool.begin().await.unwrap();
                $outbox.emit(&mut tx, event).await?;
                tx.commit().await.unwrap();
                Ok(())
            }};
        }
        match &self.library {
            Library::Mongo(outbox) => {
                outbox
                    .transaction(async move |tx| tx.emit(event.clone()).await)
                    .await
            }
            Library::Postgres(outbox, pool) => emit_sql!(outbox, pool),
            Library::MySql(outbox, pool) => emit_sql!(outbox, pool),
            Library::Sqlite(outbox, pool) => emit_sql!(outbox, pool),
        }
    }

    async fn subscribe(&self) -> Subscription {
        let pattern = "shop.orders.*";
        let subscription = match &self.library {
            Library::Mongo(outbox) => outbox.subscribe(pattern).await,
            Library::Postgres(outbox, _) => outbox.subscribe(pattern).await,
            Library::MySql(outbox, _) => outbox.subscribe(pattern).await,
            Library::Sqlite(outbox, _) => outbox.subscribe(pattern).await,
        };
        subscription.unwrap()
    }

    /// Emits `event` with the id `row`, and waits for the handler to get it.
    async fn deliver(&self, row: &str, event: Event) -> Message {
        self.emit(event.id(id(row))).await.unwrap();
        eventually(TIMEOUT, &format!("{row} is handled"), async || {
            let handled = self.handled.lock().unwrap();
            handled.iter().find(|it| it.row_id() == row).cloned()
        })
        .await
    }

    async fn assert_refuses(&self, event: Event, reason: &str) {
        let error = self.emit(event).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

fn text(message: &Message) -> &str {
    std::str::from_utf8(message.body()).unwrap()
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn library_emits_bytes() {
    let store = AnyStore::new(Engine::current()).await;
    let (component, encoding) = (orders().integrity(true), Some(Encoding::Bson));
    let service = Service::open_with(&store, component, Settings::default(), encoding).await;
    let mut subscription = service.subscribe().await;
    for (row, content_type, bytes) in samples() {
        let event = Event::binary("placed", content_type, bytes.clone()).key("k");
        let handled = service.deliver(row, event.clone()).await;
        let observed = tokio::time::timeout(TIMEOUT, subscription.next()).await;
        let Ok(Some(SubscriptionEvent::Message(observed))) = observed else {
            panic!("{observed:?}");
        };
        for message in [&handled, &observed] {
            assert_eq!(
                (message.content_type(), message.body()),
                (content_type, &*bytes)
            );
            assert_eq!(message.entity_id().as_str(), Some("k"));
            assert!(message.is_binary() && message.payload::<Value>().is_err());
        }

        service.emit(event.id(id(row))).await.unwrap();
        for other in [
            Event::binary("placed", "other/type", bytes.clone()),
            Event::binary("placed", content_type, [&bytes[..], &[0]].concat()),
            Event::named("placed", ()),
        ] {
            let result = service.emit(other.key("k").id(id(row))).await;
            assert!(matches!(result, Err(Error::IdTaken { .. })), "{result:?}");
        }
    }
    let result = service
        .emit(Event::binary("placed", PROTOBUF, vec![0; (16 << 20) + 1]))
        .await;
    assert!(matches!(result, Err(Error::TooLarge { .. })), "{result:?}");
    service
        .assert_refuses(
            Event::binary("placed", "protobuf", []),
            "invalid content type",
        )
        .await;
    store.wait_listed("--state all", 3).await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn standalone_publishes_bytes_inline() {
    let mongo = Mongo::standalone().await;
    let store = AnyStore {
        rows: Rows::Mongo(mongo.client().await.database("shop").collection(OUTBOX)),
        exchange: String::new(),
        settings: Vec::new(),
        config: String::new(),
    };
    let service = Service::open(&store, orders(), Settings::default()).await;
    let message = service
        .deliver("a", Event::binary("placed", PROTOBUF, [0, 255]))
        .await;
    assert_eq!(
        (message.content_type(), message.body()),
        (PROTOBUF, &[0, 255][..])
    );
}

#[derive(Serialize)]
struct Order<Total> {
    price: f32,
    total: Total,
    literal: Value,
    sizes: BTreeMap<u8, &'static str>,
    at: bson::DateTime,
    id: bson::Uuid,
    cards: Value,
}

fn order<Total: Serialize>(total: Total) -> Event {
    let order = Order {
        price: 19.99,
        total,
        literal: json!({ "$numberLong": "5" }),
        sizes: BTreeMap::from([(1, "s")]),
        at: bson::DateTime::from_millis(0),
        id: bson::Uuid::from_bytes([1; 16]),
        cards: json!([{ "number": "4242", "kind": "visa" }]),
    };
    Event::named("placed", order).header("price", 19.99_f32)
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn library_keeps_values_and_redacts_them() {
    let store = AnyStore::new(Engine::current()).await;
    let component = orders().redact([Redact::remove("payload.cards.number")]);
    let service = Service::open(&store, component, Settings::default()).await;
    let expected = |total: &dyn std::fmt::Display| {
        format!(
            concat!(
                r#"{{"price":19.99,"total":{},"literal":{{"$numberLong":"5"}},"sizes":{{"1":"s"}},"#,
                r#""at":"1970-01-01T00:00:00.000Z","id":"01010101-0101-0101-0101-010101010101","#,
                r#""cards":[{{"kind":"visa"}}]}}"#
            ),
            total
        )
    };
    let message = service.deliver("small", order(7_i128)).await;
    assert_eq!(text(&message), expected(&7));
    assert_eq!(message.headers().get_f64("price").unwrap(), 19.99);
    let binary = Event::binary(
        "placed",
        "application/json",
        r#"{"cards":{"number":"4242"}}"#,
    );
    service
        .assert_refuses(binary, "cannot redact \"payload.cards.number\"")
        .await;
    if Engine::current().is_none() {
        return service
            .assert_refuses(order(u64::MAX), "does not fit in an int64")
            .await;
    }

    let message = service.deliver("u64", order(u64::MAX)).await;
    assert_eq!(text(&message), expected(&u64::MAX));
    assert_eq!(message.payload::<Value>().unwrap()["total"], u64::MAX);
    let message = service.deliver("i128", order(i128::MAX)).await;
    assert_eq!(text(&message), expected(&i128::MAX));
    let result = service.emit(order(i128::MAX - 1).id(id("i128"))).await;
    assert!(matches!(result, Err(Error::IdTaken { .. })), "{result:?}");
    for event in [
        order(f64::NAN),
        order(f32::INFINITY),
        order(1).header("a", f64::NAN),
    ] {
        service.assert_refuses(event, "NaN or infinity").await;
    }
}

#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn bytes_can_be_redacted_as_a_whole() {
    let store = AnyStore::new(Engine::current()).await;
    let component = orders().redact([Redact::hash("payload")]);
    let service = Service::open(&store, component, Settings::default()).await;
    for (row, event) in [
        ("bytes", Event::binary("placed", PROTOBUF, "4242")),
        ("fields", order(1)),
    ] {
        let message = service.deliver(row, event).await;
        assert!(
            !message.is_binary() && text(&message).starts_with("\"sha256:"),
            "{message:?}"
        );
    }
}

#[store_test(sql)]
#[tokio::test]
async fn another_encoding_does_not_round_numbers() {
    let store = AnyStore::new(Engine::current()).await;
    let encoding = Some(Encoding::MessagePack);
    let service = Service::open_with(&store, orders(), Settings::default(), encoding).await;
    let event = Event::named("placed", (u64::MAX, 0.1 + 0.2, i128::MIN));
    let message = service.deliver("a", event).await;
    let values: (u64, f64, String) = rmp_serde::from_slice(message.body()).unwrap();
    assert_eq!(values, (u64::MAX, 0.1 + 0.2, i128::MIN.to_string()));
}
