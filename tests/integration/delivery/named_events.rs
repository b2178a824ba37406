//! Named events, which carry a payload instead of an entity change.

use std::{
    future::{Ready, ready},
    sync::{Arc, Mutex},
};

use bson::{Bson, DateTime, Document, doc};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use test_support::{TIMEOUT, TestConsumer, eventually, store_test};
use toa_outbox::{BoxError, Component, Event, Message, Outbox, SubscriptionEvent};

use super::library;

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct Order {
    _id: i32,
    country: String,
    at: Bson,
}

fn order(id: i32) -> Order {
    Order {
        _id: id,
        country: "de".into(),
        at: DateTime::from_millis(1_700_000_000_123).into(),
    }
}

/// The label and decoded payload of each message that a handler received.
type Received<T> = Arc<Mutex<Vec<(String, T)>>>;

fn recorder<T: DeserializeOwned>(
    received: &Received<T>,
) -> impl Fn(Message) -> Ready<Result<(), BoxError>> + use<T> {
    let received = received.clone();
    move |message| {
        let entry = (message.label().into(), message.payload().unwrap());
        received.lock().unwrap().push(entry);
        ready(Ok(()))
    }
}

#[store_test(mongodb, sql, every_store)]
async fn named_event_needs_no_declaration() {
    let fixture = library().await.with_broker().await;
    let placed = fixture.consumer("placed").await;
    let (name, pattern) = (fixture.exchange("placed"), fixture.exchange("*"));
    let received = Received::<Order>::default();
    let builder = fixture
        .builder()
        .consume("billing", &name, recorder(&received));
    let outbox = builder.open().await.unwrap();
    let mut subscription = outbox.subscribe(&pattern).await.unwrap();
    let mut events = vec![
        Event::named("placed", order(1))
            .key(1)
            .header("tenant", "t1"),
        // Only the broker and the wildcard subscription match this event.
        Event::named("order.paid", 7),
    ];
    let mut labels = vec!["placed", "order.paid"];
    if fixture.store.is_mongo() {
        // An entity change is published under its labels.
        events.push(Event::created(order(2)));
        labels.push("created");
    }
    outbox.commit(events).await.unwrap();

    placed.wait_for(1, TIMEOUT).await;
    let message = &placed.received()[0];
    assert_eq!(message.kind, "placed");
    let body: Document = serde_json::from_slice(&message.body).unwrap();
    let expected = doc! { "_id": 1, "country": "de", "at": "2023-11-14T22:13:20.123Z" };
    assert_eq!(body, expected);
    let headers = message.properties.headers().as_ref().unwrap();
    assert!(headers.inner().contains_key("tenant"), "{headers:?}");
    fixture.wait_published().await;
    let mut decoded = order(1);
    if !fixture.store.is_mongo() {
        // A SQL store keeps the payload as JSON.
        decoded.at = expected.get("at").unwrap().clone();
    }
    assert_eq!(*received.lock().unwrap(), [("placed".into(), decoded)]);
    assert_eq!(placed.count(), 1);

    for label in labels {
        match tokio::time::timeout(TIMEOUT, subscription.next()).await {
            Ok(Some(SubscriptionEvent::Message(message))) => assert_eq!(message.label(), label),
            other => panic!("{other:?}"),
        }
    }
    outbox.shutdown().await;
}

/// An instance that serves one pattern of a sink must not complete rows for its other patterns.
#[store_test(mongodb, sql)]
async fn new_pattern_waits_for_serving_instance() {
    let fixture = library().await;
    let open = async |patterns: &[String]| {
        let received = Received::<i32>::default();
        let mut builder = fixture.builder();
        for pattern in patterns {
            builder = builder.consume("billing", pattern, recorder(&received));
        }
        (builder.open().await.unwrap(), received)
    };
    let [placed, paid] = ["placed", "paid"].map(|label| fixture.exchange(label));
    let patterns = [placed.clone(), paid];
    // Register both patterns, then shut down.
    let (wide, _) = open(&patterns).await;
    wide.shutdown().await;
    let (narrow, received) = open(&[placed]).await;
    let events = vec![Event::named("placed", 1), Event::named("paid", 2)];
    narrow.commit(events).await.unwrap();
    eventually(TIMEOUT, "`placed` is handled", async || {
        received.lock().unwrap().len() == 1
    })
    .await;
    fixture.wait_unpublished(1).await;
    narrow.shutdown().await;
    let (wide, received) = open(&patterns).await;
    eventually(TIMEOUT, "`paid` is handled", async || {
        received.lock().unwrap().contains(&("paid".into(), 2))
    })
    .await;
    fixture.wait_published().await;
    wide.shutdown().await;
}

#[store_test(mongodb)]
async fn transaction_emits_to_two_components() {
    let fixture = library().await.with_broker().await;
    let created = fixture.consumer("created").await;
    let cups = Component::new(&fixture.name, "cups");
    let exchange = format!("{}.cups.washed", fixture.name);
    let washed = TestConsumer::bind(fixture.amqp(), &exchange).await;
    let outbox = fixture.open_mongo().await;
    let cups = Outbox::open(fixture.mongo(), cups, fixture.settings.clone());
    let cups = cups.await.unwrap();
    let transaction = outbox.transaction(async |tx| {
        tx.emit_to(&cups, Event::named("washed", 1)).await?;
        Err::<(), _>(toa_outbox::Error::abort("injected rollback"))
    });
    transaction.await.unwrap_err();
    let transaction = outbox.transaction(async |tx| {
        tx.emit(Event::created(order(1))).await?;
        tx.emit_to(&cups, Event::named("washed", 2)).await
    });
    transaction.await.unwrap();
    created.wait_for(1, TIMEOUT).await;
    washed.wait_for(1, TIMEOUT).await;
    assert_eq!(washed.received()[0].body, b"2");
    outbox.shutdown().await;
    cups.shutdown().await;
}
