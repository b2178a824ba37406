//! Outboxes that appear, disappear, fail to attach, or are shared with an embedded relay.

use std::time::Duration;

use bson::doc;
use rustix::process::Signal;
use test_support::{Sidecar, TIMEOUT, TestConsumer, eventually, state};
use toa_outbox::{Component, Label, Outbox, Settings};

use crate::sidecar::{fixture::Fixture, webhook::WebhookFixture};

/// Returns a fixture for another collection in the same database.
async fn sibling(fixture: &Fixture) -> Fixture {
    let other = Fixture::shared().await;
    Fixture {
        database: fixture.database.clone(),
        mongodb: fixture.mongodb.clone(),
        ..other
    }
}

/// Starts a sidecar that declares the outbox. A discovering one would yield to a service.
fn start_declared(fixture: &Fixture) -> Sidecar {
    let (namespace, name) = fixture.collection.split_once('_').unwrap();
    let toml = format!("[[component]]\nnamespace = {namespace:?}\nname = {name:?}\n");
    Sidecar::start_with_config(fixture.settings(), &toml)
}

/// Opens the outbox as an embedded relay with a single label.
async fn open_service(fixture: &Fixture, label: Label) -> Outbox {
    let (namespace, name) = fixture.collection.split_once('_').unwrap();
    let component = Component::new(namespace, name).labels([label]);
    let settings = Settings {
        amqp: vec![fixture.amqp.clone()],
        interval: fixture.interval,
        ..Settings::default()
    };
    let result = Outbox::open(&fixture.database, component, settings).await;
    result.unwrap()
}

#[tokio::test]
async fn broken_outbox_does_not_block_others() {
    let fixture = Fixture::shared().await;
    let bad = sibling(&fixture).await;
    bad.write(1).await;
    // Conflicts with the relay's TTL index: same name, different keys.
    let index = mongodb::IndexModel::builder()
        .keys(doc! { "elsewhere": 1 })
        .options(
            mongodb::options::IndexOptions::builder()
                .name("toa_outbox_ttl".to_owned())
                .build(),
        )
        .build();
    bad.rows().create_index(index).await.unwrap();
    fixture.write(1).await;
    let mut settings = fixture.settings();
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    let sidecar = Sidecar::start(&settings);
    fixture.wait_published().await;
    let line = sidecar.wait_for_log("cannot attach").await;
    assert!(line.contains(bad.rows().name()), "{line}");
    let warning = format!("outboxes: warning: cannot attach {}", bad.rows().name());
    eventually(
        TIMEOUT,
        "/readyz is 200 and warns about the outbox",
        async || {
            let (status, body) = sidecar.get("/readyz").await;
            status == 200 && body.contains(&warning)
        },
    )
    .await;
    let has_failed_outboxes = async |count: usize| {
        let (_, metrics) = sidecar.get("/metrics").await;
        metrics.contains(&format!("toa_outbox_failed_outboxes {count}\n"))
    };
    assert!(has_failed_outboxes(1).await);
    let cause = format!("cannot attach {}", bad.rows().name());
    let is_in_status = async || {
        fixture
            .cli(&["status", "--json"], &[])
            .await
            .contains(&cause)
    };
    eventually(TIMEOUT, "`status` has the cause", is_in_status).await;
    bad.rows().drop_index("toa_outbox_ttl").await.unwrap();
    bad.wait_published().await;
    eventually(TIMEOUT, "the issue ends", async || !is_in_status().await).await;
    eventually(TIMEOUT, "every outbox is attached", async || {
        has_failed_outboxes(0).await
    })
    .await;
    assert!(sidecar.stop().await.success());
}

/// Covers both discovered and declared outboxes.
#[tokio::test]
async fn dropped_or_renamed_outbox_is_still_delivered() {
    for is_declared in [false, true] {
        let fixture = Fixture::shared().await;
        let (namespace, name) = fixture.collection.split_once('_').unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let toml = format!("[[component]]\nnamespace = {namespace:?}\nname = {name:?}\n");
        std::fs::write(file.path(), toml).unwrap();
        let mut settings = fixture.settings();
        if is_declared {
            settings.push(("CONFIG", file.path().display().to_string()));
        }
        fixture.write(1).await;
        let sidecar = Sidecar::start(&settings);
        fixture.wait_published().await;
        assert!(state::is_indexed(&fixture.rows()).await);
        let full_name = |name: &str| format!("{}.{name}", fixture.database.name());
        let (source, target) = (full_name(fixture.rows().name()), full_name("away"));
        let rename = doc! { "renameCollection": source, "to": target };
        let admin = fixture.database.client().database("admin");
        for is_renamed in [false, true] {
            // MongoDB rejects both commands during an index build.
            eventually(TIMEOUT, "the outbox is dropped or renamed", async || {
                if is_renamed {
                    admin.run_command(rename.clone()).await.is_ok()
                } else {
                    fixture.rows().drop().await.is_ok()
                }
            })
            .await;
            fixture.write(1).await;
            fixture.wait_published().await;
        }
        sidecar.wait_for_log("index is missing").await;
        eventually(TIMEOUT, "the outbox is dropped", async || {
            fixture.rows().drop().await.is_ok()
        })
        .await;
        // With no further writes, polling must not recreate the collection.
        tokio::time::sleep(fixture.interval * 8).await;
        let names = fixture.database.list_collection_names().await.unwrap();
        assert!(
            !names.contains(&fixture.rows().name().to_owned()),
            "{names:?}"
        );
        assert!(sidecar.stop().await.success());
    }
}

#[tokio::test]
async fn first_collection_is_streamed() {
    let mut fixture = Fixture::shared().await.with_slow_timers();
    // No poll happens during the test, so only the change stream can deliver the later rows.
    fixture.interval = Duration::from_secs(3600);
    let consumer = fixture.consumer().await;
    let sidecar = fixture.sidecar();
    sidecar.wait_for_log("no outboxes found").await;
    fixture.commit_change().await;
    consumer.wait_for(1, TIMEOUT).await;
    for written in 2..5 {
        fixture.write(1).await;
        consumer.wait_for(written, TIMEOUT).await;
    }
    fixture.wait_published().await;
    assert_eq!(consumer.count(), 4, "duplicate messages");
    assert!(sidecar.stop().await.success());
}

/// A service completes its own rows. It must leave the sidecar's labels outstanding.
#[tokio::test]
async fn library_rows_reach_sidecar_labels() {
    let fixture = Fixture::shared().await;
    fixture.write(1).await;
    let consumer = fixture.consumer().await;
    let sidecar = start_declared(&fixture);
    fixture.wait_published().await;
    let service = open_service(&fixture, Label::sync()).await;
    service
        .create(doc! { "material": "glass" }, doc! {})
        .await
        .unwrap();
    consumer.wait_for(2, TIMEOUT).await;
    fixture.wait_published().await;
    service.shutdown().await;
    assert!(sidecar.stop().await.success());
}

/// The sidecar starts first and does not know the label, so the service has to poll for it.
#[tokio::test]
async fn foreign_rows_reach_library_only_label() {
    let fixture = Fixture::shared().await;
    fixture.write(1).await;
    let sidecar = start_declared(&fixture);
    fixture.wait_published().await;
    let sync = TestConsumer::bind(&fixture.amqp, &fixture.exchange("sync")).await;
    let service = open_service(&fixture, Label::sync()).await;
    fixture.write(10).await;
    sync.wait_for(10, TIMEOUT).await;
    fixture.wait_published().await;
    service.shutdown().await;
    assert!(sidecar.stop().await.success());
}

/// The service starts first and does not know the webhook.
#[tokio::test]
async fn sidecar_only_sink_receives_library_rows() {
    let mut fixture = WebhookFixture::new().await;
    // The service must record each row before it becomes due for the sidecar, in three intervals.
    fixture.base = fixture.base.with_slow_timers();
    let (base, toml) = (&fixture.base, fixture.component("\"created\"", ""));
    let created = base.consumer().await;
    let service = open_service(base, Label::created()).await;
    service.create(doc! {}, doc! {}).await.unwrap();
    let sidecar = fixture.start_with_broker(&(toml + &fixture.sink("hook", "")));
    // Rows are only guaranteed to reach a sink a few seconds after it is registered.
    let mut written = 1;
    eventually(TIMEOUT, "the webhook receives a row", async || {
        service.create(doc! {}, doc! {}).await.unwrap();
        written += 1;
        fixture.distinct("hook") > 0
    })
    .await;
    base.wait_published().await;
    created.wait_for(written, TIMEOUT).await;
    assert_eq!(
        created.count(),
        written,
        "only the service should publish to the broker"
    );
    assert!(sidecar.stop().await.success());
    service.shutdown().await;
}

/// Both serve the same label. The service evicts the sidecar from their group.
#[tokio::test]
async fn service_takes_over_from_stalled_sidecar() {
    let fixture = Fixture::shared().await.with_slow_timers();
    let consumer = fixture.consumer().await;
    fixture.write(1).await;
    let sidecar = start_declared(&fixture);
    fixture.wait_published().await;
    let service = open_service(&fixture, Label::created()).await;
    sidecar.signal(Signal::STOP);
    fixture.write(10).await;
    consumer.wait_for(11, TIMEOUT).await;
    // The sidecar resumes and joins the group again.
    sidecar.signal(Signal::CONT);
    fixture.wait_published().await;
    for _ in 0..10 {
        fixture.write(10).await;
        fixture.wait_published().await;
    }
    consumer.wait_for(111, TIMEOUT).await;
    assert_eq!(consumer.count(), 111, "duplicate messages");
    service.shutdown().await;
    assert!(sidecar.stop().await.success());
}
