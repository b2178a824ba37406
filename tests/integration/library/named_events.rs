//! Named events, which carry a payload instead of an entity change.

use std::sync::{Arc, Mutex};

use bson::{DateTime, Document, doc};
use serde::{Deserialize, Serialize};
use test_support::{TestConsumer, eventually};
use toa_outbox::{Component, Event, Outbox, SubscriptionEvent};

use crate::library::fixture::{Fixture, TIMEOUT};

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct Order {
    _id: i32,
    country: String,
    at: DateTime,
}

fn order(id: i32) -> Order {
    Order {
        _id: id,
        country: "de".into(),
        at: DateTime::from_millis(1_700_000_000_123),
    }
}

/// The label and decoded payload of each message that a handler received.
type Received = Arc<Mutex<Vec<(String, Order)>>>;

#[tokio::test]
async fn named_event_needs_no_declaration() {
    let fixture = Fixture::shared().await;
    let placed = fixture.consume("placed").await;
    let (name, pattern) = (fixture.exchange("placed"), fixture.exchange("*"));
    let received = Received::default();
    let recorder = |received: &Received| {
        let received = received.clone();
        move |message: toa_outbox::Message| {
            let received = received.clone();
            async move {
                let order = message.payload()?;
                received
                    .lock()
                    .unwrap()
                    .push((message.label().into(), order));
                Ok(())
            }
        }
    };
    let outbox = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    )
    .consume("billing", &name, recorder(&received))
    .open()
    .await
    .unwrap();
    let mut subscription = outbox.subscribe(&pattern).await.unwrap();
    let transaction = outbox.transaction(async move |tx| {
        let event = Event::named("placed", order(1))
            .key(1)
            .header("tenant", "t1");
        tx.emit(event).await?;
        // Only the broker and the wildcard subscription match this event.
        tx.emit(Event::named("order.paid", 7)).await?;
        // An entity change is published under its labels.
        tx.emit(Event::created(order(2))).await
    });
    transaction.await.unwrap();

    placed.wait_for(1, TIMEOUT).await;
    let message = &placed.received()[0];
    assert_eq!(message.kind, "placed");
    let body: Document = serde_json::from_slice(&message.body).unwrap();
    let expected = doc! { "_id": 1, "country": "de", "at": "2023-11-14T22:13:20.123Z" };
    assert_eq!(body, expected);
    let headers = message.properties.headers().as_ref().unwrap();
    assert!(headers.inner().contains_key("tenant"), "{headers:?}");
    fixture.drained().await;
    assert_eq!(*received.lock().unwrap(), [("placed".into(), order(1))]);
    assert_eq!(placed.count(), 1);

    let mut labels = Vec::new();
    for _ in 0..3 {
        match tokio::time::timeout(TIMEOUT, subscription.next())
            .await
            .unwrap()
        {
            Some(SubscriptionEvent::Message(message)) => labels.push(message.label().to_owned()),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(labels, ["placed", "order.paid", "created"]);
    outbox.shutdown().await;
}

/// An instance that serves one pattern of a sink must not complete rows for its other patterns.
#[tokio::test]
async fn new_pattern_waits_for_serving_instance() {
    let fixture = Fixture::shared().await;
    let open = async |patterns: &[String]| {
        let received = Received::default();
        let mut builder = Outbox::builder(
            &fixture.database,
            fixture.component.clone(),
            fixture.settings.clone(),
        );
        for pattern in patterns {
            let received = received.clone();
            builder = builder.consume("billing", pattern, move |message| {
                let received = received.clone();
                async move {
                    let order = message.payload()?;
                    received
                        .lock()
                        .unwrap()
                        .push((message.label().into(), order));
                    Ok(())
                }
            });
        }
        (builder.open().await.unwrap(), received)
    };
    let [placed, paid] = ["placed", "paid"].map(|label| fixture.exchange(label));
    let patterns = [placed.clone(), paid];
    // Register both patterns, then shut down.
    let (wide, _) = open(&patterns).await;
    wide.shutdown().await;
    let (narrow, received) = open(&[placed]).await;
    narrow
        .transaction(async |tx| {
            tx.emit(Event::named("placed", order(1))).await?;
            tx.emit(Event::named("paid", order(2))).await
        })
        .await
        .unwrap();
    eventually(TIMEOUT, "`placed` is handled", async || {
        received.lock().unwrap().len() == 1
    })
    .await;
    fixture.drained_to(1).await;
    narrow.shutdown().await;
    let (wide, received) = open(&patterns).await;
    eventually(TIMEOUT, "`paid` is handled", async || {
        received
            .lock()
            .unwrap()
            .contains(&("paid".into(), order(2)))
    })
    .await;
    fixture.drained().await;
    wide.shutdown().await;
}

#[tokio::test]
async fn transaction_emits_to_two_components() {
    let fixture = Fixture::shared().await;
    let created = fixture.consume("created").await;
    let cups = Component::new(fixture.namespace(), "cups");
    let exchange = format!("{}.cups.washed", fixture.namespace());
    let washed = TestConsumer::bind(&fixture.settings.amqp[0], &exchange).await;
    let outbox = fixture.open().await;
    let cups = Outbox::open(&fixture.database, cups, fixture.settings.clone());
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
