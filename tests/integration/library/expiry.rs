//! A process that only writes, while the only handler of its outbox is expired.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::doc;
use mongodb::Database;
use test_support::{TIMEOUT, eventually, sql::Engine, state};
use toa_outbox::{Builder, Component, Event, Outbox, Settings};

use crate::{
    manifest::fixture::{Fixture, OUTBOX, Store, collection},
    sidecar::expiry::{apply_remedy, remedy},
};

type Received = Arc<Mutex<Vec<i32>>>;

fn builder(database: &Database) -> Builder<Database> {
    let component = Component::new("shop", "orders").outbox(OUTBOX);
    let settings = Settings {
        interval: Duration::from_millis(200),
        heartbeat: Duration::from_millis(500),
        consumer_grace: Duration::from_secs(4),
        events: [("TOA_EVENTS_SHOP_ORDERS".into(), Vec::new())].into(),
        ..Settings::default()
    };
    Outbox::builder(database, component, settings)
}

async fn open_worker(database: &Database, received: &Received) -> Outbox {
    let received = received.clone();
    let builder = builder(database).consume("billing", "shop.orders.placed", move |message| {
        let received = received.clone();
        async move {
            received.lock().unwrap().push(message.payload()?);
            Ok(())
        }
    });
    builder.open().await.unwrap()
}

async fn emit(outbox: &Outbox, name: &'static str, order: i32) {
    let transaction = outbox.transaction(async move |tx| tx.emit(Event::named(name, order)).await);
    transaction.await.unwrap();
}

/// Returns a writer whose handler has expired, with the orders 0 to 2 as its dead letters.
async fn expire() -> (Fixture, Database, Outbox) {
    Engine::set_current(None);
    let mut fixture = Fixture::empty().await;
    fixture.config.clear();
    let Store::Mongo(database) = &fixture.store else {
        panic!("expected MongoDB");
    };
    let database = database.clone();
    let worker = open_worker(&database, &Received::default()).await;
    let writer = builder(&database).open().await.unwrap();
    worker.shutdown().await;
    for order in 0..3 {
        emit(&writer, "placed", order).await;
    }
    eventually(TIMEOUT, "the handler expires", async || {
        remedy(&fixture, "expired").await
    })
    .await;
    (fixture, database, writer)
}

#[tokio::test]
async fn writer_keeps_rows_for_expired_handler() {
    let (fixture, database, writer) = expire().await;
    let rows = collection(&database, OUTBOX);
    state::restore_registry(&database, Vec::new()).await;
    eventually(TIMEOUT, "the registry is restored", async || {
        remedy(&fixture, "expired").await
    })
    .await;
    // This one has never seen the handler registered.
    let restarted = builder(&database).open().await.unwrap();
    for order in 3..13 {
        emit([&writer, &restarted][order as usize % 2], "placed", order).await;
    }
    emit(&writer, "paid", 13).await;
    assert_eq!(rows.count_documents(doc! {}).await.unwrap(), 14);
    eventually(TIMEOUT, "retention applies to the new rows", async || {
        let finished = rows.count_documents(doc! { "publishedAt": { "$exists": true } });
        finished.await.unwrap() == 11
    })
    .await;

    let received = Received::default();
    let worker = open_worker(&database, &received).await;
    eventually(TIMEOUT, "the missed rows are found", async || {
        state::dead(&rows).await.len() == 13
    })
    .await;
    apply_remedy(&fixture, "missed").await;
    eventually(TIMEOUT, "all orders arrive", async || {
        received.lock().unwrap().len() >= 13
    })
    .await;
    assert_eq!(remedy(&fixture, "missed").await, None);
    worker.shutdown().await;
    received.lock().unwrap().sort();
    assert_eq!(*received.lock().unwrap(), Vec::from_iter(0..13));
}

#[tokio::test]
async fn removing_expired_handler_stops_the_rows() {
    let (fixture, database, writer) = expire().await;
    apply_remedy(&fixture, "expired").await;
    assert_eq!(remedy(&fixture, "expired").await, None);
    let rows = collection(&database, OUTBOX);
    eventually(TIMEOUT, "the writer omits rows", async || {
        let before = rows.count_documents(doc! {}).await.unwrap();
        emit(&writer, "placed", 0).await;
        rows.count_documents(doc! {}).await.unwrap() == before
    })
    .await;
}
