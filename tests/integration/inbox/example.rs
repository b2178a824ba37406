//! Runs the consumer in `examples/consumer` against real servers.

#[path = "../../../examples/consumer/billing.rs"]
mod billing;

use bson::{Document, doc};
use futures::TryStreamExt;
use lapin::{Connection, ConnectionProperties, types::AMQPValue};
use test_support::{TIMEOUT, eventually, store_test};
use toa_outbox::Event;

use crate::common::Library;

#[store_test(mongodb, core, workers = 2)]
async fn example_consumer_skips_duplicates_and_dead_letters_failures() {
    let fixture = Library::new().await.with_broker().await;
    let queue = format!("{}-billing", fixture.name);
    let connection = Connection::connect(fixture.amqp(), ConnectionProperties::default());
    let connection = connection.await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    billing::declare(&channel, &queue, &fixture.exchange("placed"))
        .await
        .unwrap();
    let other_consumer = fixture.consumer("placed").await;

    let outbox = fixture.open().await;
    let place_order = async |order: Document| {
        let event = Event::named("placed", order);
        outbox.commit(vec![event]).await.unwrap();
        fixture.wait_published().await;
    };
    place_order(doc! { "_id": "duplicate", "total": 1.5 }).await;
    // Resend the row, as a relay does after crashing before it records the delivery.
    let resend = doc! { "$set": { "published": false }, "$unset": { "publishedAt": 1 } };
    fixture
        .collection()
        .update_one(doc! {}, resend)
        .await
        .unwrap();
    fixture.wait_published().await;
    place_order(doc! { "_id": "no total" }).await;
    place_order(doc! { "_id": "last", "total": 2.5 }).await;

    let bills = fixture.mongo().collection::<Document>("bills");
    let wait_done = async {
        eventually(TIMEOUT, "the last order is billed", async || {
            bills
                .count_documents(doc! { "order": "last" })
                .await
                .unwrap()
                > 0
        })
        .await;
        eventually(TIMEOUT, "a message is dead-lettered", async || {
            let dead = channel.basic_get(format!("{queue}.dead").into(), Default::default());
            dead.await.unwrap()
        })
        .await
    };
    let dead = tokio::select! {
        result = billing::consume(&channel, &queue, fixture.mongo()) => panic!("{result:?}"),
        dead = wait_done => dead,
    };

    assert_eq!(dead.data, br#"{"_id":"no total"}"#);
    let headers = dead.properties.headers().as_ref().unwrap().inner();
    assert_eq!(
        headers.get("x-first-death-reason"),
        Some(&AMQPValue::LongString("delivery_limit".into()))
    );
    let billed = bills
        .find(doc! {})
        .projection(doc! { "_id": 0 })
        .sort(doc! { "order": 1 });
    let billed: Vec<_> = billed.await.unwrap().try_collect().await.unwrap();
    assert_eq!(
        billed,
        [
            doc! { "order": "duplicate", "total": 1.5 },
            doc! { "order": "last", "total": 2.5 }
        ]
    );
    other_consumer.wait_for(3, TIMEOUT).await;
    assert_eq!(
        other_consumer.count(),
        4,
        "the duplicate was sent, and retries stayed in the queue"
    );
    outbox.shutdown().await;
}
