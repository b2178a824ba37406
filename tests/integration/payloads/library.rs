//! The library delivers the values or bytes that were emitted.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};
use test_support::{
    Fixture, Mongo, TIMEOUT, eventually,
    features::payloads::{PROTOBUF, samples},
    shared, store_test,
};
use toa_outbox::{
    Encoding, Error, Event, Format, Message, Redact, Result, RowId, SubscriptionEvent,
};

use crate::common::{Collector, Library, Service};

/// A service with one handler or sink, and what that has received.
struct Billing {
    service: Service,
    received: Collector,
}

impl Billing {
    /// With an `encoding`, a sink takes the place of the handler, which always gets JSON.
    async fn open(library: &Library, encoding: Option<Encoding>) -> Self {
        let format = encoding.map(|encoding| Format::default().encoding(encoding));
        let received = Collector::new(format.unwrap_or_default());
        let (builder, sink) = (library.builder(), received.clone());
        let builder = match encoding {
            Some(_) => builder.sink("billing", &["*"], sink),
            None => builder.consume("billing", "*", move |message| {
                sink.push(message);
                std::future::ready(Ok(()))
            }),
        };
        let service = builder.open().await.unwrap();
        Self { service, received }
    }

    async fn emit(&self, event: Event) -> Result<()> {
        self.service.commit(vec![event]).await
    }

    /// Emits `event` with the id `row`, and waits for the handler to get it.
    async fn deliver(&self, row: &str, event: Event) -> Message {
        self.emit(event.id(id(row))).await.unwrap();
        eventually(TIMEOUT, &format!("{row} is handled"), async || {
            let mut messages = self.received.messages().into_iter();
            messages.find(|it| it.row_id() == row)
        })
        .await
    }

    async fn assert_refuses(&self, event: Event, reason: &str) {
        let error = self.emit(event).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

fn id(text: &str) -> RowId {
    RowId::Text(text.into())
}

fn text(message: &Message) -> &str {
    std::str::from_utf8(message.body()).unwrap()
}

#[store_test(mongodb, sql, every_store)]
async fn library_emits_bytes() {
    let mut library = Library::new().await;
    library.component = library.component.integrity(true);
    let billing = Billing::open(&library, Some(Encoding::Bson)).await;
    let subscription = billing.service.subscribe(&library.exchange("*")).await;
    let mut subscription = subscription.unwrap();
    for (row, content_type, bytes) in samples() {
        let event = Event::binary("placed", content_type, bytes.clone()).key("k");
        let handled = billing.deliver(row, event.clone()).await;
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

        billing.emit(event.id(id(row))).await.unwrap();
        for other in [
            Event::binary("placed", "other/type", bytes.clone()),
            Event::binary("placed", content_type, [&bytes[..], &[0]].concat()),
            Event::named("placed", ()),
        ] {
            let result = billing.emit(other.key("k").id(id(row))).await;
            assert!(matches!(result, Err(Error::IdTaken { .. })), "{result:?}");
        }
    }
    let huge = Event::binary("placed", PROTOBUF, vec![0; (16 << 20) + 1]);
    let result = billing.emit(huge).await;
    assert!(matches!(result, Err(Error::TooLarge { .. })), "{result:?}");
    let untyped = Event::binary("placed", "protobuf", []);
    billing
        .assert_refuses(untyped, "invalid content type")
        .await;
    library.wait_listed("--state all", 3).await;
}

#[store_test(mongodb)]
async fn standalone_publishes_bytes_inline() {
    let mongo = shared("standalone-mongodb", Mongo::standalone()).await;
    let library = Library::on(&Fixture::on_mongo(&mongo.uri()).await);
    let event = Event::binary("placed", PROTOBUF, [0, 255]);
    let message = Billing::open(&library, None)
        .await
        .deliver("a", event)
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

#[store_test(mongodb, sql, every_store)]
async fn library_keeps_values_and_redacts_them() {
    let mut library = Library::new().await;
    library.component = library
        .component
        .redact([Redact::remove("payload.cards.number")]);
    let billing = Billing::open(&library, None).await;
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
    let message = billing.deliver("small", order(7_i128)).await;
    assert_eq!(text(&message), expected(&7));
    assert_eq!(message.headers().get_f64("price").unwrap(), 19.99);
    let binary = Event::binary(
        "placed",
        "application/json",
        r#"{"cards":{"number":"4242"}}"#,
    );
    billing
        .assert_refuses(binary, "cannot redact \"payload.cards.number\"")
        .await;
    for (event, field) in [
        (order(f64::NAN), "payload.total"),
        (order([1.0, f32::INFINITY]), "payload.total.1"),
        (order(1).header("a", f64::NAN), "header a: value"),
    ] {
        let problem = format!("{field} is NaN or infinity");
        billing.assert_refuses(event, &problem).await;
    }
    if library.store.is_mongo() {
        return billing
            .assert_refuses(order(u64::MAX), "payload.total does not fit in an int64")
            .await;
    }

    let message = billing.deliver("u64", order(u64::MAX)).await;
    assert_eq!(text(&message), expected(&u64::MAX));
    assert_eq!(message.payload::<Value>().unwrap()["total"], u64::MAX);
    let message = billing.deliver("i128", order(i128::MAX)).await;
    assert_eq!(text(&message), expected(&i128::MAX));
    let result = billing.emit(order(i128::MAX - 1).id(id("i128"))).await;
    assert!(matches!(result, Err(Error::IdTaken { .. })), "{result:?}");
}

#[store_test(mongodb, sql)]
async fn bytes_can_be_redacted_as_a_whole() {
    let mut library = Library::new().await;
    library.component = library.component.redact([Redact::hash("payload")]);
    let billing = Billing::open(&library, None).await;
    for (row, event) in [
        ("bytes", Event::binary("placed", PROTOBUF, "4242")),
        ("fields", order(1)),
    ] {
        let message = billing.deliver(row, event).await;
        assert!(
            !message.is_binary() && text(&message).starts_with("\"sha256:"),
            "{message:?}"
        );
    }
}

/// MongoDB refuses such numbers.
#[store_test(sql)]
async fn another_encoding_does_not_round_numbers() {
    let billing = Billing::open(&Library::new().await, Some(Encoding::MessagePack)).await;
    let event = Event::named("placed", (u64::MAX, 0.1 + 0.2, i128::MIN));
    let message = billing.deliver("a", event).await;
    let values: (u64, f64, String) = rmp_serde::from_slice(message.body()).unwrap();
    assert_eq!(values, (u64::MAX, 0.1 + 0.2, i128::MIN.to_string()));
}
