//! Services without sinks of their own. On MongoDB they omit rows while no sink is registered,
//! unless they were opened as writers.

use bson::doc;
use test_support::{Fixture, OUTBOX, store_test};
use toa_outbox::{Component, Error, Event, Label, Outbox, RowId, Settings, Transaction};

use super::{embedded::create, new_fixture, start_ready};
use crate::common::Library;

/// Declares the outbox as `shop.sales`, with the default timers. Discovery derives another name.
fn library(fixture: &Fixture) -> Library {
    let component = Component::new("shop", "sales").outbox(OUTBOX);
    let mut settings = Settings::default();
    settings
        .events
        .insert("TOA_EVENTS_SHOP_SALES".into(), Vec::new());

    Library {
        base: fixture.clone(),
        component: component.labels([Label::created()]),
        settings,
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
    fixture.config = format!(
        "[[component]]\nnamespace = 'shop'\nname = 'sales'\noutbox = '{OUTBOX}'\n\
         labels = ['created']\n"
    );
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

#[store_test(mongodb)]
async fn mongodb_writer_stores_events_for_a_sidecar_that_starts_later() {
    let fixture = Fixture::empty().await;
    let sales = Component::new("shop", "sales").outbox(OUTBOX).ordered(true);
    let writer = Outbox::writer(fixture.mongo(), sales, Settings::default())
        .await
        .unwrap();

    let own_id = RowId::Text("order-7".into());
    let with_own_id = Event::named("placed", 2).key(7).id(own_id.clone());
    let emit = async move |tx: &mut Transaction| -> Result<_, Error> {
        let generated = tx.emit(Event::named("placed", 1).key(7)).await?;
        Ok([generated, tx.emit(with_own_id.clone()).await?])
    };
    let ids = writer.transaction(emit).await.unwrap();
    writer.create(doc! {}, doc! {}).await.unwrap();

    assert_eq!(ids[1], own_id);
    for (id, number) in ids.iter().zip(1..) {
        assert_eq!(
            fixture.row(&id.to_string()).await.get_i64("seq").unwrap(),
            number
        );
    }
    assert!(writer.health().is_ready());
    assert!(writer.subscribe("shop.sales.*").await.is_err());

    let sink = fixture.sink("hook", "events = ['shop.sales.*']");
    let _sidecar = start_ready(&fixture, &sink).await;
    fixture.wait_published().await;
    assert_eq!(fixture.distinct("hook"), 3);
}
