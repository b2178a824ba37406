//! Services without sinks of their own. They omit rows only on MongoDB, if their list of events is
//! empty and no sink is registered.

use bson::doc;
use test_support::{
    Fixture, Mongo, OUTBOX, TIMEOUT,
    features::registry::{new_fixture, start_ready},
    shared, store_test,
};
use toa_outbox::{Component, Error, Event, Label, Outbox, RowId, Settings, Transaction};

use super::embedded::create;
use crate::common::{Library, Service};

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

/// Returns a library with the default settings, which have no broker.
async fn unconfigured_library() -> Library {
    Library {
        settings: Settings::default(),
        ..Library::new().await
    }
}

/// Emits one event through a service that has no sink, and asserts that it reports that.
async fn emit_without_sink(library: &Library) -> Service {
    let service = library.open().await;
    let events = vec![Event::named("placed", 1)];
    service.commit(events).await.unwrap();

    let health = service.health();
    let [issue] = health.issues() else {
        panic!("{health:?}");
    };
    assert_eq!(issue.kind(), "no_sink");
    assert!(issue.remedy().contains("TOA_OUTBOX_AMQP"), "{issue}");
    assert!(!health.is_ready());

    service.run_once().await.unwrap();
    service
}

#[store_test(mongodb, sql)]
async fn event_without_broker_waits_for_restart_with_one() {
    let library = unconfigured_library().await;
    emit_without_sink(&library).await.shutdown().await;
    assert_eq!(library.list("--state pending").await.len(), 1);
    let status = library.run("status").await;
    status.line("no relay is running");

    let library = library.with_broker().await;
    let placed = library.consumer("placed").await;
    let service = library.open().await;
    placed.wait_for(1, TIMEOUT).await;
    library.wait_published().await;
    service.shutdown().await;
}

#[store_test(mongodb, sql)]
async fn program_that_exits_at_once_sends_the_waiting_event() {
    let library = unconfigured_library().await;
    emit_without_sink(&library).await.shutdown().await;

    let mut library = library.with_broker().await;
    // Leaves time for the poll on a busy machine.
    library.settings.shutdown_timeout = TIMEOUT;
    let placed = library.consumer("placed").await;
    library.open().await.shutdown().await;

    assert_eq!(library.unpublished().await, 0);
    placed.wait_for(1, TIMEOUT).await;
}

#[store_test(mongodb, sql)]
async fn event_without_broker_waits_for_sidecar() {
    let library = unconfigured_library().await;
    let service = emit_without_sink(&library).await;

    let _sidecar = start_ready(&library, &library.sink("hook", "")).await;
    library.wait_published().await;
    assert_eq!(library.distinct("hook"), 1);
    service.shutdown().await;
}

#[store_test(mongodb, sql)]
async fn event_without_broker_waits_after_all_sinks_were_removed() {
    let library = Library::new().await;
    let builder = library.builder().consume("billing", "*", async |_| Ok(()));
    builder.open().await.unwrap().shutdown().await;
    library.remove_sink("billing").await;

    emit_without_sink(&library).await.shutdown().await;
    assert_eq!(library.list("--state pending").await.len(), 1);
    library.run("status").await.line("no relay is running");

    // The service has relayed this outbox, so it takes an operator to hand it over.
    let hand_over = ["init", "--clear-embedded", &library.outbox];
    library.run(&hand_over).await;
    let _sidecar = start_ready(&library, &library.sink("hook", "")).await;
    library.wait_published().await;
    assert_eq!(library.distinct("hook"), 1);
}

#[store_test(mongodb)]
async fn every_operation_stores_its_event_without_broker() {
    let library = unconfigured_library().await;
    let outbox = library.open_mongo().await;

    let touch = doc! { "$set": { "hot": true } };
    outbox.create(doc! { "_id": 1 }, 0).await.unwrap();
    outbox.transit(1, 0, |_, _| Ok(())).await.unwrap();
    outbox.assign(doc! { "_id": 1 }, touch, 0).await.unwrap();
    outbox.terminate(1, 0).await.unwrap();

    let mut session = library.mongo().client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let staged = outbox.append(&mut session, Event::named("placed", 1)).await;
    session.commit_transaction().await.unwrap();
    outbox.publish(staged.unwrap().expect("a row"));

    outbox.shutdown().await;
    assert_eq!(library.list("--state pending").await.len(), 5);
}

#[store_test(mongodb)]
async fn standalone_server_requires_a_sink() {
    let mongo = shared("standalone-mongodb", Mongo::standalone()).await;
    let library = Library::on(&Fixture::on_mongo(&mongo.uri()).await);
    let error = library.builder().open().await.err().unwrap().to_string();
    assert!(error.contains("`TOA_OUTBOX_AMQP` (not set)"), "{error}");
}

#[store_test(mongodb, sql)]
async fn broker_from_a_file_gets_events_beside_a_handler() {
    let mut library = Library::new().await.with_broker().await;
    let placed = library.consumer("placed").await;
    let path = library.dir().join("amqp");
    std::fs::write(&path, library.settings.amqp.remove(0)).unwrap();
    library.settings.amqp_file = Some(path);

    let builder = library.builder().consume("billing", "*", async |_| Ok(()));
    let service = builder.open().await.unwrap();
    let events = vec![Event::named("placed", 1)];
    service.commit(events).await.unwrap();
    placed.wait_for(1, TIMEOUT).await;
    service.shutdown().await;
}
