//! Services without sinks of their own. On MongoDB they omit rows while no sink is registered.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::doc;
use test_support::{Fixture, OUTBOX, TIMEOUT, eventually, store_test};
use toa_outbox::{Component, Event, Label, Settings};

use super::{
    embedded::create,
    expiry::{apply_remedy, remedy},
    new_fixture, start_ready,
};
use crate::common::{Library, Service};

type Received = Arc<Mutex<Vec<i32>>>;

/// Declares the outbox as `shop.sales`, with the default timers. Discovery derives another name.
fn library(fixture: &Fixture) -> Library {
    let component = Component::new("shop", "sales").outbox(OUTBOX);
    Library {
        base: fixture.clone(),
        component: component.labels([Label::created()]),
        settings: Settings {
            events: [("TOA_EVENTS_SHOP_SALES".into(), Vec::new())].into(),
            ..Settings::default()
        },
    }
}

/// Asserts that a running service without sinks writes rows as soon as the sidecar is ready.
async fn assert_writer_feeds_new_sidecar(fixture: Fixture) {
    let service = library(&fixture).open().await;
    create(&service, 1).await;
    assert_eq!(fixture.rows().await.len(), 0);

    let _sidecar = fixture.start().ready().await;
    create(&service, 5).await;
    assert_eq!(fixture.rows().await.len(), 5);
    fixture.wait_published().await;
    assert_eq!(fixture.distinct("hook"), 5);
    service.shutdown().await;
}

#[store_test(mongodb)]
async fn writer_feeds_discovering_sidecar_once_ready() {
    assert_writer_feeds_new_sidecar(new_fixture().await.with_sink("hook", "")).await;
}

#[store_test(mongodb)]
async fn writer_feeds_declared_sidecar_once_ready() {
    let mut fixture = new_fixture().await;
    fixture.declare("labels = ['created']");
    assert_writer_feeds_new_sidecar(fixture.with_sink("hook", "events = ['*.created']")).await;
}

#[store_test(mongodb, sql, every_store)]
async fn discovering_sink_matches_component_name_of_writer() {
    let fixture = Fixture::empty().await;
    // On a SQL store, a sidecar does not start without any outbox.
    fixture.writable("other_outbox").await;
    let sink = fixture.sink("hook", "events = ['shop.sales.*']");
    let _sidecar = start_ready(&fixture, &sink).await;
    let service = library(&fixture).open().await;
    create(&service, 3).await;
    fixture.emit("placed", 3).await;
    fixture.wait_published().await;
    assert_eq!(fixture.distinct("hook"), 6);
    service.shutdown().await;
}

async fn open_worker(library: &Library, received: &Received) -> Service {
    let (builder, received) = (library.builder(), received.clone());
    let builder = builder.consume("billing", "shop.sales.placed", move |message| {
        let received = received.clone();
        async move {
            received.lock().unwrap().push(message.payload()?);
            Ok(())
        }
    });
    builder.open().await.unwrap()
}

async fn emit(service: &Service, name: &'static str, order: i32) {
    let event = Event::named(name, order);
    service.commit(vec![event]).await.unwrap();
}

async fn wait_expired(fixture: &Fixture) {
    eventually(TIMEOUT, "the handler is expired", async || {
        remedy(fixture, "expired").await
    })
    .await;
}

/// Returns a writer whose only handler has expired, with the orders 0 to 2 as its dead letters.
async fn expire() -> (Library, Service) {
    let mut library = library(&Fixture::empty().await);
    library.component = Component::new("shop", "sales").outbox(OUTBOX);
    library.settings.interval = Duration::from_millis(200);
    library.settings.heartbeat = Duration::from_millis(500);
    library.settings.consumer_grace = Duration::from_secs(4);
    let worker = open_worker(&library, &Received::default()).await;
    let writer = library.open().await;
    worker.shutdown().await;
    for order in 0..3 {
        emit(&writer, "placed", order).await;
    }
    wait_expired(&library).await;
    (library, writer)
}

#[store_test(mongodb)]
async fn writer_keeps_rows_for_expired_handler() {
    let (library, writer) = expire().await;
    library.store.restore_registry(Vec::new()).await;
    wait_expired(&library).await;
    // This one has never seen the handler registered.
    let restarted = library.open().await;
    for order in 3..13 {
        emit([&writer, &restarted][order as usize % 2], "placed", order).await;
    }
    emit(&writer, "paid", 13).await;
    assert_eq!(library.rows().await.len(), 14);
    let rows = library.collection();
    eventually(TIMEOUT, "retention applies to the new rows", async || {
        let finished = rows.count_documents(doc! { "publishedAt": { "$exists": true } });
        finished.await.unwrap() == 11
    })
    .await;

    let received = Received::default();
    let worker = open_worker(&library, &received).await;
    library.wait_dead(13).await;
    apply_remedy(&library, "missed").await;
    eventually(TIMEOUT, "all orders arrive", async || {
        received.lock().unwrap().len() >= 13
    })
    .await;
    assert_eq!(remedy(&library, "missed").await, None);
    worker.shutdown().await;
    received.lock().unwrap().sort();
    assert_eq!(*received.lock().unwrap(), Vec::from_iter(0..13));
}

#[store_test(mongodb)]
async fn removing_expired_handler_stops_the_rows() {
    let (library, writer) = expire().await;
    apply_remedy(&library, "expired").await;
    assert_eq!(remedy(&library, "expired").await, None);
    eventually(TIMEOUT, "the writer omits rows", async || {
        let before = library.rows().await.len();
        emit(&writer, "placed", 0).await;
        library.rows().await.len() == before
    })
    .await;
}
