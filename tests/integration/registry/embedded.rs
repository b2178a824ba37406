//! Sidecars next to library services that relay their own outbox.

use std::time::Duration;

use bson::{Document, doc};
use futures::TryStreamExt;
use rustix::process::Signal;
use test_support::{
    Fixture, OUTBOX, Proxy, Sidecar, TIMEOUT, eventually,
    features::registry::{count_received, new_fixture, start_ready, stop, write_changes},
    shared_rabbit, store_test,
};
use toa_outbox::{Component, Event, Label};
use tokio::time::timeout;

use crate::common::{Library, Service};

/// How `status` shows the embedded flag.
const FLAG: &str = "relayed by the service that writes it";

/// Returns the library for a service that has one label, and knows the outbox by its default name.
async fn library(fixture: &Fixture, label: Label) -> Library {
    let mut library = Library::on(fixture).with_broker().await;
    let component = Component::new(&fixture.name, "orders").outbox(OUTBOX);
    library.component = component.labels([label]);
    let interval = fixture.settings["INTERVAL"].parse().unwrap();
    library.settings.interval = Duration::from_millis(interval);
    library
}

/// Opens a service that publishes to the same exchange as discovery would.
async fn open_relay(fixture: &Fixture) -> Service {
    library(fixture, Label::created()).await.open().await
}

/// Commits `count` rows like those of [`write_changes`], one by one.
pub(super) async fn create(service: &Service, count: usize) {
    for _ in 0..count {
        if let Service::Mongo(outbox) = service {
            outbox.create(doc! {}, doc! {}).await.unwrap();
        } else {
            let event = Event::named("created", 1);
            service.commit(vec![event]).await.unwrap();
        }
    }
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn embedded_flag_keeps_discovery_away_until_cleared() {
    let fixture = new_fixture().await;
    let broker = fixture.clone().with_broker().await;
    let consumer = broker.consumer("created").await;
    let _sidecar = start_ready(&fixture, &fixture.sink("hook", "")).await;
    let service = open_relay(&fixture).await;
    create(&service, 5).await;
    consumer.wait_for(5, TIMEOUT).await;
    fixture.wait_published().await;
    service.shutdown().await;

    // The flag outlives the service. The second outbox shows that discovery has run since.
    let ids = fixture.write(5).await;
    let other = fixture.writable("other_outbox").await;
    other.write(1).await;
    other.wait_published().await;
    assert_eq!(fixture.distinct("hook"), 1);
    let status = broker.run("status").await.text();
    let hint = format!("init --clear-embedded {OUTBOX}");
    assert!(status.contains(FLAG) && status.contains(&hint), "{status}");

    broker.run(&hint).await;
    let status = broker.run("status").await.text();
    assert!(!status.contains(FLAG), "{status}");
    fixture.wait_distinct("hook", 6).await;
    assert_eq!(count_received(&fixture, "hook", &ids), 5);
}

/// A sidecar that found the outbox declared but not yet flagged would attach it, and keep it.
#[store_test(mongodb)]
async fn outbox_is_flagged_before_it_is_declared() {
    let fixture = new_fixture().await;
    let registry = fixture.mongo().collection::<Document>("outbox_sinks");
    let mut changes = registry.watch().await.unwrap().with_type::<Document>();
    open_relay(&fixture).await.shutdown().await;

    let mut is_flagged = false;
    loop {
        let change = timeout(TIMEOUT, changes.try_next()).await.unwrap();
        let change = change.unwrap().unwrap().to_string();
        is_flagged |= change.contains(r#""embedded": true"#);
        if change.contains(r#""declared": true"#) {
            break;
        }
    }
    assert!(is_flagged);
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn embedded_flag_does_not_take_outbox_from_stopped_sink() {
    let fixture = new_fixture().await.with_sink("hook", "");
    let sidecar = fixture.start().ready().await;
    fixture.write(1).await;
    fixture.wait_published().await;
    stop(sidecar).await;

    let service = open_relay(&fixture).await;
    create(&service, 5).await;
    fixture.wait_recorded("amqp").await;
    assert_eq!(fixture.unpublished().await, 5);

    let _restarted = fixture.start().ready().await;
    fixture.wait_published().await;
    assert_eq!(fixture.distinct("hook"), 6);
    service.shutdown().await;
}

/// Holds even if the sidecar started first, and while the service is down.
#[store_test(mongodb)]
async fn discovery_skips_outbox_relayed_by_service() {
    let direct = new_fixture().await.with_short_lease();
    let direct = direct.init().await.with_broker().await;
    let proxy = Proxy::start(shared_rabbit().await.port()).await;
    let uri = format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port());
    let fixture = direct.clone().with("AMQP", &uri);
    let sidecar = fixture.start();
    sidecar.wait_for_log(OUTBOX).await;
    let boiled = direct.consumer("boiled").await;
    let created = direct.consumer("created").await;
    // Sidecars do not know this label.
    let mut library = library(&fixture, Label::new("boiled")).await;
    library.settings.amqp = vec![uri];
    library.settings.heartbeat = Duration::from_secs(1);
    library.settings.shutdown_timeout = Duration::from_millis(100);

    // Long enough for the rows to become due for any relay that polls the outbox.
    let outage = library.settings.interval * 4;
    let service = library.open().await;
    proxy.disconnect();
    create(&service, 5).await;
    tokio::time::sleep(outage).await;
    proxy.restore();
    boiled.wait_for(5, TIMEOUT).await;
    fixture.wait_published().await;

    proxy.disconnect();
    create(&service, 5).await;
    service.shutdown().await;
    stop(sidecar).await;
    proxy.restore();
    let sidecar = fixture.start();
    let line = sidecar.wait_for_log("skipping outbox orders_outbox:").await;
    assert!(line.contains(FLAG), "{line}");
    for command in ["status", "check"] {
        let output = fixture.try_run(command).await.text();
        assert!(output.contains(FLAG), "{output}");
    }
    tokio::time::sleep(outage).await;
    assert_eq!(fixture.unpublished().await, 5);
    let service = library.open().await;
    boiled.wait_for(10, TIMEOUT).await;
    fixture.wait_published().await;
    assert_eq!(created.count(), 0, "the sidecar's default label");
    service.shutdown().await;
    stop(sidecar).await;
}

/// Starts a sidecar that declares the outbox, because a discovering one would yield to a service.
/// Waits until it has published one row.
async fn start_declared(fixture: &Fixture) -> Sidecar {
    write_changes(fixture, "created", 1).await;
    let sidecar = fixture.start_with(&fixture.declaration(""));
    fixture.wait_published().await;
    sidecar
}

/// A service completes its own rows. It must leave the sidecar's labels outstanding.
#[store_test(mongodb)]
async fn library_rows_reach_sidecar_labels() {
    let fixture = new_fixture().await.with_broker().await;
    let consumer = fixture.consumer("created").await;
    let sidecar = start_declared(&fixture).await;
    let service = library(&fixture, Label::sync()).await.open().await;
    create(&service, 1).await;
    consumer.wait_for(2, TIMEOUT).await;
    fixture.wait_published().await;
    service.shutdown().await;
    stop(sidecar).await;
}

/// The sidecar starts first and does not know the label, so the service has to poll for it.
#[store_test(mongodb)]
async fn foreign_rows_reach_library_only_label() {
    let fixture = new_fixture().await.with_broker().await;
    let sidecar = start_declared(&fixture).await;
    let sync = fixture.consumer("sync").await;
    let service = library(&fixture, Label::sync()).await.open().await;
    write_changes(&fixture, "created", 10).await;
    sync.wait_for(10, TIMEOUT).await;
    fixture.wait_published().await;
    service.shutdown().await;
    stop(sidecar).await;
}

/// The service starts first and does not know the webhook.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn sidecar_only_sink_receives_library_rows() {
    // The service must record each row before it becomes due for the sidecar, in three intervals.
    let fixture = new_fixture().await.with_timers(2000, 2000);
    let mut fixture = fixture.with_broker().await;
    let created = fixture.consumer("created").await;
    let service = library(&fixture, Label::created()).await.open().await;
    create(&service, 1).await;
    fixture.declare("labels = ['created']");
    fixture.add_sink("hook", "events = ['*.created']");
    let sidecar = fixture.start();
    // Rows are only guaranteed to reach a sink a few seconds after it is registered.
    let mut written = 1;
    eventually(TIMEOUT, "the webhook receives a row", async || {
        create(&service, 1).await;
        written += 1;
        fixture.distinct("hook") > 0
    })
    .await;
    fixture.wait_published().await;
    created.wait_for(written, TIMEOUT).await;
    assert_eq!(created.count(), written, "duplicate messages");
    stop(sidecar).await;
    service.shutdown().await;
}

/// Both serve the same label. The service evicts the sidecar from their group.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn service_takes_over_from_stalled_sidecar() {
    let fixture = new_fixture().await.with_timers(2000, 2000);
    let fixture = fixture.with_broker().await;
    let consumer = fixture.consumer("created").await;
    let sidecar = start_declared(&fixture).await;
    let service = library(&fixture, Label::created()).await.open().await;
    sidecar.signal(Signal::STOP);
    write_changes(&fixture, "created", 10).await;
    consumer.wait_for(11, TIMEOUT).await;
    // The sidecar resumes and joins the group again.
    sidecar.signal(Signal::CONT);
    fixture.wait_published().await;
    for _ in 0..10 {
        write_changes(&fixture, "created", 10).await;
        fixture.wait_published().await;
    }
    consumer.wait_for(111, TIMEOUT).await;
    assert_eq!(consumer.count(), 111, "duplicate messages");
    service.shutdown().await;
    stop(sidecar).await;
}
