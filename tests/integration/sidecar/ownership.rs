//! Which collections the sidecar treats as outboxes, and that it never modifies the others.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::{Collection, IndexModel};
use test_support::{Proxy, Sidecar, TIMEOUT, TestConsumer, eventually, servers, state};
use toa_outbox::{Component, Label, Outbox, Settings};

use crate::sidecar::fixture::{Fixture, row};

/// Creates an unrelated collection named like an outbox, with documents "published" a week ago.
async fn seed_mails(fixture: &Fixture) -> Collection<Document> {
    let mails = fixture.database.collection("mail_outbox");
    let week_ago = DateTime::from_millis(DateTime::now().timestamp_millis() - 7 * 86_400_000);
    let mail =
        |n: i32| doc! { "_id": n, "to": "someone", "published": true, "publishedAt": week_ago };
    mails.insert_many((0..100).map(mail)).await.unwrap();
    mails
}

async fn indexes(rows: &Collection<Document>) -> Vec<IndexModel> {
    let indexes = rows.list_indexes().await.unwrap();
    indexes.try_collect().await.unwrap()
}

async fn ttl_index(rows: &Collection<Document>) -> Option<IndexModel> {
    let mut indexes = indexes(rows).await.into_iter();
    indexes.find(|index| index.options.as_ref().unwrap().expire_after.is_some())
}

async fn expiry(rows: &Collection<Document>) -> Option<Duration> {
    ttl_index(rows).await?.options?.expire_after
}

/// Waits for two passes of MongoDB's TTL monitor, so that at least one runs from start to end.
async fn wait_for_ttl_pass(fixture: &Fixture) {
    let passes = async || {
        let admin = fixture.database.client().database("admin");
        let status = admin.run_command(doc! { "serverStatus": 1 }).await.unwrap();
        let metrics = status.get_document("metrics").unwrap();
        let ttl = metrics.get_document("ttl").unwrap();
        ttl.get_i64("passes").unwrap()
    };
    let before = passes().await;
    eventually(TIMEOUT, "the TTL monitor runs twice", async || {
        passes().await >= before + 2
    })
    .await;
}

#[tokio::test]
async fn non_outbox_with_outbox_name_is_untouched() {
    let fixture = Fixture::shared().await;
    let mails = seed_mails(&fixture).await;
    fixture.write(1).await;
    let sidecar = fixture.sidecar();
    fixture.wait_published().await;
    wait_for_ttl_pass(&fixture).await;
    assert_eq!(mails.count_documents(doc! {}).await.unwrap(), 100);
    assert_eq!(
        indexes(&mails).await.len(),
        1,
        "only the _id index should exist"
    );
    let line = sidecar.wait_for_log("skipping outbox mail_outbox:").await;
    assert!(line.contains("not outbox rows"), "{line}");
    // Give discovery time to run again.
    for _ in 0..3 {
        fixture.write(1).await;
        fixture.wait_published().await;
    }
    assert_eq!(
        sidecar.logs("mail_outbox").len(),
        1,
        "the warning should be logged once"
    );
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn empty_collection_is_skipped_until_first_row() {
    let fixture = Fixture::shared().await.with_slow_timers();
    let name = fixture.rows().name().to_owned();
    fixture.database.create_collection(&name).await.unwrap();
    let consumer = fixture.consumer().await;
    let sidecar = fixture.sidecar();
    let line = sidecar
        .wait_for_log(&format!("skipping outbox {name}:"))
        .await;
    assert!(line.contains("it is empty"), "{line}");
    assert_eq!(
        indexes(&fixture.rows()).await.len(),
        1,
        "only the _id index should exist"
    );
    fixture.commit_change().await;
    fixture.wait_published().await;
    consumer.wait_for(1, TIMEOUT).await;
    assert_eq!(consumer.count(), 1);
    assert!(state::is_indexed(&fixture.rows()).await);
    assert!(sidecar.stop().await.success());
}

/// Without a retention setting, neither an existing TTL nor `forever` is changed.
#[tokio::test]
async fn retention_is_kept_unless_configured() {
    let fixture = Fixture::shared().await;
    let name = fixture.rows().name().to_owned();
    for (retention, expected) in [("forever", None), ("604800", Some(604_800))] {
        fixture
            .cli(&["init", &name], &[("TOA_OUTBOX_RETENTION", retention)])
            .await;
        fixture.write(1).await;
        let sidecar = fixture.sidecar();
        fixture.wait_published().await;
        assert!(sidecar.stop().await.success());
        fixture.cli(&["init", &name], &[]).await;
        let expected = expected.map(Duration::from_secs);
        assert_eq!(
            expiry(&fixture.rows()).await,
            expected,
            "retention set to {retention}"
        );
    }
    let mut settings = fixture.settings();
    settings.push(("RETENTION", "3600".into()));
    let sidecar = Sidecar::start(&settings);
    sidecar.wait_for_log("attached outboxes").await;
    let hour = Duration::from_secs(3600);
    assert_eq!(
        expiry(&fixture.rows()).await,
        Some(hour),
        "a configured retention should be applied"
    );
    assert!(sidecar.stop().await.success());
}

/// A non-partial TTL index would also delete unrelated documents and reopened rows.
#[tokio::test]
async fn only_published_rows_expire() {
    let fixture = Fixture::shared().await;
    let long_ago = DateTime::from_millis(0);
    let non_row = doc! { "_id": "not a row", "publishedAt": long_ago };
    let (id, mut reopened) = row(doc! {});
    reopened.extend(
        doc! { "publishedAt": long_ago, "pending": DateTime::now().timestamp_millis() + 3_600_000 },
    );
    let (_, mut old) = row(doc! {});
    old.extend(doc! { "published": true, "publishedAt": long_ago });
    let sidecar = fixture.sidecar();
    fixture.write(1).await;
    eventually(
        TIMEOUT,
        "the TTL index covers only published rows",
        async || {
            let index = ttl_index(&fixture.rows()).await;
            let partial = index.and_then(|index| index.options?.partial_filter_expression);
            partial == Some(doc! { "published": true })
        },
    )
    .await;
    fixture
        .rows()
        .insert_many([non_row, reopened, old])
        .await
        .unwrap();
    eventually(TIMEOUT, "the old published row expires", async || {
        let old = doc! { "published": true, "publishedAt": long_ago };
        fixture.rows().count_documents(old).await.unwrap() == 0
    })
    .await;
    wait_for_ttl_pass(&fixture).await;
    let rows = fixture.rows();
    let remaining = rows.count_documents(doc! { "publishedAt": long_ago });
    assert_eq!(
        remaining.await.unwrap(),
        2,
        "reopened row {id} and the unrelated document should remain"
    );
    assert!(sidecar.stop().await.success());
}

/// A reopened row is outstanding despite its old `publishedAt`. Retention restarts when it is
/// published again.
#[tokio::test]
async fn manually_reopened_row_is_resent_and_retained() {
    let servers = servers().await;
    let proxy = Proxy::start(servers.rabbit.port()).await;
    let proxy_uri = format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port());
    let fixture = Fixture::with_servers(servers.mongo, &proxy_uri)
        .await
        .with_slow_timers();
    let created = TestConsumer::bind(&servers.rabbit.uri(), &fixture.exchange("created")).await;
    fixture.write(3).await;
    let sidecar = fixture.sidecar();
    fixture.wait_published().await;
    proxy.disconnect();
    let reopen = doc! { "$set": { "published": false, "publishedAt": DateTime::from_millis(0) } };
    fixture.rows().update_many(doc! {}, reopen).await.unwrap();
    wait_for_ttl_pass(&fixture).await;
    assert_eq!(
        fixture.unpublished().await,
        3,
        "reopened rows should not expire"
    );
    proxy.restore();
    eventually(TIMEOUT, "the rows are resent", async || {
        created.count() == 6
    })
    .await;
    fixture.wait_published().await;
    wait_for_ttl_pass(&fixture).await;
    let remaining = fixture.rows().count_documents(doc! {}).await.unwrap();
    assert_eq!(remaining, 3, "republished rows should be retained");
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn cli_skips_non_outbox_collections() {
    let fixture = Fixture::shared().await;
    seed_mails(&fixture).await;
    fixture
        .database
        .create_collection("parcel_outbox")
        .await
        .unwrap();
    fixture.write(1).await;
    for (command, is_listed) in [("status", true), ("check", true), ("list", false)] {
        let output = fixture.cli(&[command], &[]).await;
        for (name, reason) in [
            ("mail_outbox", "not outbox rows"),
            ("parcel_outbox", "it is empty"),
        ] {
            let mut lines = output.lines().filter(|line| line.contains(name));
            let line = lines.next();
            assert_eq!(line.is_some(), is_listed, "{command}: {output}");
            assert!(
                line.is_none_or(|line| line.contains("skipped") && line.contains(reason)),
                "{output}"
            );
            assert!(lines.next().is_none(), "{command}: {output}");
        }
    }
    let output = fixture
        .cli(&["list", "--component", "mail_outbox"], &[])
        .await;
    assert!(
        output.contains("skipped") && output.contains("not outbox rows"),
        "{output}"
    );
    let output = fixture.cli(&["init", "mail_outbox"], &[]).await;
    assert!(output.contains("not outbox rows"), "{output}");
    let mails = fixture.database.collection::<Document>("mail_outbox");
    mails
        .insert_one(doc! { "to": "someone" })
        .await
        .expect("no validator should be installed");
    assert_eq!(indexes(&mails).await.len(), 1);
}

/// Opens the outbox as an embedded relay, with a label that sidecars do not know.
async fn open_service(fixture: &Fixture) -> Outbox {
    let (namespace, name) = fixture.collection.split_once('_').unwrap();
    let component = Component::new(namespace, name).labels([Label::new("boiled")]);
    let settings = Settings {
        amqp: vec![fixture.amqp.clone()],
        interval: fixture.interval,
        heartbeat: fixture.heartbeat,
        shutdown_timeout: Duration::from_millis(100),
        ..Settings::default()
    };
    Outbox::open(&fixture.database, component, settings)
        .await
        .unwrap()
}

/// Holds even if the sidecar started first, and while the service is down.
#[tokio::test]
async fn discovery_skips_outbox_relayed_by_service() {
    let servers = servers().await;
    let proxy = Proxy::start(servers.rabbit.port()).await;
    let proxy_uri = format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port());
    let fixture = Fixture::with_servers(servers.mongo, &proxy_uri).await;
    let name = fixture.rows().name().to_owned();
    fixture.cli(&["init", &name], &[]).await;
    let sidecar = fixture.sidecar();
    sidecar.wait_for_log(&name).await;
    let [boiled, created] = ["boiled", "created"].map(|label| fixture.exchange(label));
    let boiled = TestConsumer::bind(&servers.rabbit.uri(), &boiled).await;
    let created = TestConsumer::bind(&servers.rabbit.uri(), &created).await;

    // Long enough for the rows to become due for any relay that polls the outbox.
    let outage = fixture.interval * 4;
    let service = open_service(&fixture).await;
    proxy.disconnect();
    for _ in 0..5 {
        service.create(doc! {}, doc! {}).await.unwrap();
    }
    tokio::time::sleep(outage).await;
    proxy.restore();
    boiled.wait_for(5, TIMEOUT).await;
    fixture.wait_published().await;

    proxy.disconnect();
    for _ in 0..5 {
        service.create(doc! {}, doc! {}).await.unwrap();
    }
    service.shutdown().await;
    assert!(sidecar.stop().await.success());
    proxy.restore();
    let sidecar = fixture.sidecar();
    let line = sidecar
        .wait_for_log(&format!("skipping outbox {name}:"))
        .await;
    assert!(
        line.contains("relayed by the service that writes it"),
        "{line}"
    );
    for command in ["status", "check"] {
        let output = fixture.cli(&[command], &[]).await;
        assert!(
            output.contains("relayed by the service that writes it"),
            "{output}"
        );
    }
    tokio::time::sleep(outage).await;
    assert_eq!(fixture.unpublished().await, 5);
    let service = open_service(&fixture).await;
    boiled.wait_for(10, TIMEOUT).await;
    fixture.wait_published().await;
    assert_eq!(
        created.count(),
        0,
        "the sidecar should not publish its default labels"
    );
    service.shutdown().await;
    assert!(sidecar.stop().await.success());
}
