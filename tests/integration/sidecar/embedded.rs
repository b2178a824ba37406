//! Sidecars next to library services, with and without sinks of their own.

use bson::doc;
use test_support::TIMEOUT;
use toa_outbox::{Amqp, Component, Label, Outbox, Settings, Template};

use crate::sidecar::{fixture::Fixture, fleet::ALL, webhook::WebhookFixture};

/// How `status` shows the embedded flag.
const FLAG: &str = "relayed by the service that writes it";

/// Declares the outbox as `shop.orders`. Discovery derives another name.
fn component(fixture: &Fixture) -> Component {
    let component = Component::new("shop", "orders").collection(&fixture.collection);
    component.labels([Label::created()])
}

/// Opens a service that has no sinks, with the default registry refresh interval.
async fn open_writer(fixture: &Fixture) -> Outbox {
    let settings = Settings {
        events: [("TOA_EVENTS_SHOP_ORDERS".to_owned(), Vec::new())].into(),
        ..Settings::default()
    };
    let result = Outbox::open(&fixture.database, component(fixture), settings).await;
    result.unwrap()
}

/// Opens a service that publishes to the broker, on the same exchange as discovery would.
async fn open_relay(fixture: &Fixture) -> Outbox {
    let settings = Settings {
        amqp: vec![fixture.amqp.clone()],
        interval: fixture.interval,
        heartbeat: fixture.heartbeat,
        ..Settings::default()
    };
    let exchange = Template::literal(fixture.exchange("created"));
    let amqp = Amqp::start(&settings).unwrap().exchange(exchange);
    let builder = Outbox::builder(&fixture.database, component(fixture), settings);
    builder.amqp(&amqp).open().await.unwrap()
}

async fn create(service: &Outbox, count: usize) {
    for _ in 0..count {
        service.create(doc! {}, doc! {}).await.unwrap();
    }
}

/// Asserts that a running service without sinks writes rows as soon as the sidecar is ready.
async fn assert_writer_feeds_new_sidecar(fixture: &WebhookFixture, toml: &str) {
    let rows = fixture.base.rows();
    let service = open_writer(&fixture.base).await;
    create(&service, 1).await;
    assert_eq!(rows.count_documents(doc! {}).await.unwrap(), 0);

    let _sidecar = fixture.start_ready(toml).await;
    create(&service, 5).await;
    assert_eq!(rows.count_documents(doc! {}).await.unwrap(), 5);
    fixture.base.wait_published().await;
    assert_eq!(fixture.distinct("hook"), 5);
    service.shutdown().await;
}

#[tokio::test]
async fn writer_feeds_discovering_sidecar_once_ready() {
    let fixture = WebhookFixture::new().await;
    assert_writer_feeds_new_sidecar(&fixture, &fixture.sink_for("hook", ALL, "")).await;
}

#[tokio::test]
async fn writer_feeds_declared_sidecar_once_ready() {
    let fixture = WebhookFixture::new().await;
    let toml = fixture.component("\"created\"", "") + &fixture.sink("hook", "");
    assert_writer_feeds_new_sidecar(&fixture, &toml).await;
}

#[tokio::test]
async fn discovering_sink_matches_component_name_of_writer() {
    let fixture = WebhookFixture::new().await;
    let sink = fixture.sink_for("hook", "\"shop.orders.*\"", "");
    let _sidecar = fixture.start_ready(&sink).await;
    let service = open_writer(&fixture.base).await;
    create(&service, 3).await;
    fixture.base.emit("placed", 3).await;
    fixture.base.wait_published().await;
    assert_eq!(fixture.distinct("hook"), 6);
    service.shutdown().await;
}

#[tokio::test]
async fn embedded_flag_keeps_discovery_away_until_cleared() {
    let fixture = WebhookFixture::new().await;
    let (base, rows) = (&fixture.base, fixture.base.rows());
    let consumer = base.consumer().await;
    let sink = fixture.sink_for("hook", ALL, "");
    let _sidecar = fixture.start_ready(&sink).await;
    let service = open_relay(base).await;
    create(&service, 5).await;
    consumer.wait_for(5, TIMEOUT).await;
    base.wait_published().await;
    service.shutdown().await;

    // The flag outlives the service. The second outbox shows that discovery has run since.
    let ids = base.write(5).await;
    let other = base.sibling();
    other.write(1).await;
    other.wait_published().await;
    assert_eq!(fixture.distinct("hook"), 1);
    let output = base.cli(&["status"], &[]).await;
    let hint = format!("init --clear-embedded {}", rows.name());
    assert!(output.contains(FLAG) && output.contains(&hint), "{output}");

    let output = base
        .cli(&["init", "--clear-embedded", rows.name()], &[])
        .await;
    let status = base.cli(&["status"], &[]).await;
    assert!(!status.contains(FLAG), "{output}\n{status}");
    fixture.wait_for("hook", 6).await;
    assert_eq!(fixture.count_received("hook", &ids), 5);
}

#[tokio::test]
async fn embedded_flag_does_not_take_outbox_from_stopped_sink() {
    let fixture = WebhookFixture::new().await;
    let (base, sink) = (&fixture.base, fixture.sink_for("hook", ALL, ""));
    let sidecar = fixture.start_ready(&sink).await;
    base.write(1).await;
    base.wait_published().await;
    assert!(sidecar.stop().await.success());

    let service = open_relay(base).await;
    create(&service, 5).await;
    base.wait_recorded("amqp").await;
    assert_eq!(base.unpublished().await, 5);

    let _restarted = fixture.start_ready(&sink).await;
    base.wait_published().await;
    assert_eq!(fixture.distinct("hook"), 6);
    service.shutdown().await;
}
