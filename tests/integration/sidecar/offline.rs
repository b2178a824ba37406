//! Instances with different configurations: a route loses no rows while the only instance that
//! serves it is down.

use std::time::Duration;

use bson::{Document, doc};
use rustix::process::Signal;
use test_support::{TIMEOUT, TestConsumer, eventually, state};
use tokio::time::{sleep, timeout};

use crate::sidecar::{
    fixture::{Fixture, row},
    webhook::WebhookFixture,
};

const CREATED: &str = "\"created\"";
const CREATED_AND_SYNC: &str = "\"created\", \"sync\"";

/// Waits until only one instance holds a lease, then writes ten rows.
async fn write_after_member_loss(fixture: &Fixture) {
    eventually(TIMEOUT, "one sidecar is left", async || {
        state::live_instances(&fixture.database).await == 1
    })
    .await;
    for _ in 0..10 {
        fixture.write(1).await;
        // Spread the writes out, so that they outlast any cached view of the lost member's routes.
        sleep(fixture.interval / 2).await;
    }
}

/// Inserts `count` rows with the label `updated`.
async fn write_updates(fixture: &Fixture, count: usize) {
    let update_row = |_| {
        let (_, mut row) = row(doc! { "material": "clay" });
        let event = row.get_document_mut("event").unwrap();
        event.insert("origin", doc! { "material": "glass" });
        row
    };
    let rows: Vec<Document> = (0..count).map(update_row).collect();
    fixture.rows().insert_many(rows).await.unwrap();
}

#[tokio::test]
async fn label_loses_nothing_while_its_instance_is_down() {
    let fixture = WebhookFixture::new().await;
    let base = &fixture.base;
    let created = base.consumer().await;
    let sync = TestConsumer::bind(&base.amqp, &base.exchange("sync")).await;
    let old = fixture.start_with_broker(&fixture.component(CREATED, ""));
    base.wait_for_lanes(&old).await;
    let new = fixture.start_with_broker(&fixture.component(CREATED_AND_SYNC, ""));
    base.wait_for_lanes(&new).await;
    base.write(5).await;
    sync.wait_for(5, TIMEOUT).await;
    new.kill();
    write_after_member_loss(base).await;
    created.wait_for(15, TIMEOUT).await;
    let new = fixture.start_with_broker(&fixture.component(CREATED_AND_SYNC, ""));
    sync.wait_for(15, TIMEOUT).await;
    base.wait_published().await;
    for sidecar in [old, new] {
        assert!(sidecar.stop().await.success());
    }
}

/// One instance serves only the broker, the other only the webhook.
#[tokio::test]
async fn sinks_lose_nothing_while_their_instance_is_down() {
    let fixture = WebhookFixture::new().await;
    let base = &fixture.base;
    let created = base.consumer().await;
    let start_broker = async || {
        let sidecar = fixture.start_with_broker("");
        base.wait_for_lanes(&sidecar).await;
        sidecar
    };
    let start_hook = async || {
        let sidecar = fixture.start(&fixture.sink("hook", ""));
        base.wait_for_lanes(&sidecar).await;
        sidecar
    };
    base.write(1).await;
    let (broker, hook) = (start_broker().await, start_hook().await);
    base.write(9).await;
    created.wait_for(10, TIMEOUT).await;
    fixture.wait_for("hook", 9).await;
    let baseline = fixture.distinct("hook");

    broker.kill();
    write_after_member_loss(base).await;
    fixture.wait_for("hook", baseline + 10).await;
    let broker = start_broker().await;
    created.wait_for(20, TIMEOUT).await;

    hook.kill();
    write_after_member_loss(base).await;
    created.wait_for(30, TIMEOUT).await;
    let hook = start_hook().await;
    fixture.wait_for("hook", baseline + 20).await;
    base.wait_published().await;
    for sidecar in [broker, hook] {
        assert!(sidecar.stop().await.success());
    }
}

/// While the new instance is down, the old one may either skip the unknown label or wait for it.
#[tokio::test]
async fn ordered_sink_keeps_label_while_instance_is_down() {
    let fixture = WebhookFixture::new().await;
    let base = &fixture.base;
    let order = "order = \"commit\"";
    let old_config = fixture.sink_for("warehouse", "\"*.created\"", order);
    let new_config = fixture.sink_for("warehouse", "\"*.created\", \"*.updated\"", order);
    base.write(1).await;
    let old = fixture.start(&old_config);
    fixture.wait_for("warehouse", 1).await;
    let new = fixture.start(&new_config);
    base.wait_for_lanes(&new).await;
    new.kill();
    write_updates(base, 10).await;
    write_after_member_loss(base).await;
    // Give the old instance time to move its cursor past these rows. It is not required to.
    let _ = timeout(Duration::from_secs(5), fixture.wait_for("warehouse", 11)).await;
    let new = fixture.start(&new_config);
    base.wait_for_lanes(&new).await;
    assert!(old.stop().await.success());
    fixture.wait_for("warehouse", 21).await;
    base.wait_published().await;
    assert!(new.stop().await.success());
}

/// Returns `true` if `text` reports the label `sync` as orphaned and expiring in a week, given as a
/// duration or a date.
fn reports_orphan(text: &str) -> bool {
    let expires_at = bson::DateTime::now().timestamp_millis() + 7 * 86_400_000;
    let format_date = |millis| {
        let date = bson::DateTime::from_millis(millis).try_to_rfc3339_string();
        date.unwrap()[..10].to_owned()
    };
    let expiries = [
        "6d ".to_owned(),
        "167 h".to_owned(),
        "168 h".to_owned(),
        "7d ".to_owned(),
        format_date(expires_at - 3_600_000),
        format_date(expires_at),
    ];
    text.contains("sync")
        && text.contains("no instance serves")
        && expiries.iter().any(|expiry| text.contains(expiry))
}

#[tokio::test]
async fn orphaned_label_is_reported() {
    let fixture = WebhookFixture::new().await;
    let base = &fixture.base;
    let created = base.consumer().await;
    let _sync = TestConsumer::bind(&base.amqp, &base.exchange("sync")).await;
    let new = fixture.start_with_broker(&fixture.component(CREATED_AND_SYNC, ""));
    base.write(1).await;
    base.wait_published().await;
    assert!(new.stop().await.success());
    let old = fixture.start_with_broker(&fixture.component(CREATED, ""));
    base.wait_for_lanes(&old).await;
    let ids = base.write(1).await;
    created.wait_for(2, TIMEOUT).await;
    for args in [&["check"][..], &["show", &ids[0]]] {
        let output = fixture.cli(args).await;
        let stdout = String::from_utf8(output.stdout).unwrap();
        assert!(reports_orphan(&stdout), "{args:?} printed:\n{stdout}");
    }
    assert!(old.stop().await.success());
}

/// The registry is deleted, or restored from an old backup, while the webhooks' only instance is
/// down.
#[tokio::test]
async fn offline_sink_survives_registry_loss() {
    let fixture = WebhookFixture::new().await;
    let base = &fixture.base;
    let created = base.consumer().await;
    base.write(1).await;
    let broker = fixture.start_with_broker("");
    created.wait_for(1, TIMEOUT).await;
    let backup = state::registry(&base.database).await;
    let toml =
        fixture.sink("hook", "") + &fixture.sink("log", "order = \"commit\"\nstart = \"now\"");
    let mut written = 1;
    for backup in [Vec::new(), backup] {
        let sidecar = fixture.start(&toml);
        base.wait_for_lanes(&sidecar).await;
        let before = ["hook", "log"].map(|name| (name, fixture.distinct(name)));
        sidecar.kill();
        // Let the remaining instance refresh its registry snapshot, so that it knows the webhooks.
        sleep(Duration::from_secs(5)).await;
        // Otherwise the instance could restore a deleted document before the backup inserts it.
        broker.signal(Signal::STOP);
        state::restore_registry(&base.database, backup).await;
        broker.signal(Signal::CONT);
        write_after_member_loss(base).await;
        written += 10;
        created.wait_for(written, TIMEOUT).await;
        let sidecar = fixture.start(&toml);
        for (name, count) in before {
            fixture.wait_for(name, count + 10).await;
        }
        base.wait_published().await;
        assert!(sidecar.stop().await.success());
    }
    assert!(broker.stop().await.success());
}
