//! Sinks with `start = "now"` skip the backlog that they find when first registered, and nothing
//! else. No clock or id takes part in the decision.

use bson::{Bson, DateTime, Document, doc};
use rustix::process::Signal;

use crate::sidecar::{fleet::ALL, webhook::WebhookFixture};

const HOUR_MS: i64 = 3_600_000;

#[derive(Clone, Copy)]
enum Scope {
    Discovered,
    Declared,
}

/// Returns the configuration of the sink `hook`, which starts now.
fn config(fixture: &WebhookFixture, scope: Scope) -> String {
    let sink = fixture.sink_for("hook", ALL, "start = \"now\"");
    match scope {
        Scope::Discovered => sink,
        Scope::Declared => fixture.component("\"created\"", "") + &sink,
    }
}

fn now_ms() -> i64 {
    DateTime::now().timestamp_millis()
}

/// Returns a UUIDv7 with the timestamp `millis`.
fn uuid_at(millis: i64) -> Bson {
    let builder = uuid::Builder::from_unix_timestamp_millis(millis as u64, &rand::random());
    bson::Uuid::from_bytes(*builder.into_uuid().as_bytes()).into()
}

/// Inserts a row for each pair of `_id` and `pending`, and returns their message ids.
async fn insert<const N: usize>(fixture: &WebhookFixture, rows: [(Bson, i64); N]) -> Vec<String> {
    let rows: [Document; N] = rows.map(|(id, pending)| {
        let mut row = test_support::row(doc! { "material": "glass" });
        row.extend(doc! { "_id": id, "pending": pending });
        row
    });
    fixture.base.rows().insert_many(&rows).await.unwrap();
    rows.iter().map(test_support::id).collect()
}

#[tokio::test]
async fn first_rows_of_outbox_empty_at_startup_are_delivered() {
    let fixture = WebhookFixture::with_default_timers().await;
    let base = &fixture.base;
    base.cli(&["init", base.rows().name()], &[]).await;
    let other = base.sibling();
    other.write(1).await;
    let toml = config(&fixture, Scope::Discovered);
    let _sidecar = fixture.start_ready(&toml).await;
    other.wait_published().await;

    let ids = base.write(20).await;
    base.wait_published().await;
    assert_eq!(fixture.count_received("hook", &ids), 20);
    assert_eq!(fixture.distinct("hook"), 20, "the backlog was delivered");
}

async fn assert_rows_that_look_old_are_delivered(scope: Scope) {
    let fixture = WebhookFixture::with_default_timers().await;
    fixture.base.write(1).await;
    let behind = now_ms() - 30_000;
    let _sidecar = fixture.start_ready(&config(&fixture, scope)).await;
    fixture.base.wait_published().await;

    let mut ids = insert(&fixture, [(uuid_at(behind), behind), ("pot".into(), 0)]).await;
    fixture.base.wait_published().await;
    let mut received = fixture.row_ids("hook");
    received.sort();
    received.dedup();
    ids.sort();
    assert_eq!(received, ids);
}

#[tokio::test]
async fn rows_that_look_old_reach_discovering_sink() {
    assert_rows_that_look_old_are_delivered(Scope::Discovered).await;
}

#[tokio::test]
async fn rows_that_look_old_reach_declared_sink() {
    assert_rows_that_look_old_are_delivered(Scope::Declared).await;
}

async fn assert_exactly_due_rows_are_skipped(scope: Scope) {
    let fixture = WebhookFixture::new().await;
    let (base, now) = (&fixture.base, now_ms());
    let due = [
        (uuid_at(now), now),
        (uuid_at(now + HOUR_MS), now),
        ("pot".into(), 0),
        ("cup".into(), now),
    ];
    let due = insert(&fixture, due).await;
    let scheduled = [uuid_at(now - HOUR_MS), "kettle".into()].map(|id| (id, now + HOUR_MS));
    let scheduled = insert(&fixture, scheduled).await;
    let sidecar = fixture.start_ready(&config(&fixture, scope)).await;
    let line = sidecar.wait_for_log("skipped the backlog").await;
    assert!(line.split(' ').any(|field| field == "rows=4"), "{line}");

    // Makes the scheduled rows due, with a `pending` that predates the sink.
    let (filter, update) = (
        doc! { "pending": now + HOUR_MS },
        doc! { "$set": { "pending": now } },
    );
    base.rows().update_many(filter, update).await.unwrap();
    base.wait_published().await;
    assert_eq!(fixture.count_received("hook", &scheduled), 2);
    assert_eq!(fixture.count_received("hook", &due), 0);
}

#[tokio::test]
async fn discovering_sink_skips_exactly_the_due_rows() {
    assert_exactly_due_rows_are_skipped(Scope::Discovered).await;
}

#[tokio::test]
async fn declared_sink_skips_exactly_the_due_rows() {
    assert_exactly_due_rows_are_skipped(Scope::Declared).await;
}

async fn assert_backlog_is_skipped_once(scope: Scope) {
    let fixture = WebhookFixture::new().await;
    let (base, toml) = (&fixture.base, config(&fixture, scope));
    let backlog = base.write(5).await;
    let first = fixture.start_ready(&toml).await;
    base.wait_published().await;
    assert!(first.stop().await.success());

    let ids = base.write(5).await;
    let restarted = fixture.start_ready(&toml).await;
    base.wait_published().await;
    assert_eq!(fixture.count_received("hook", &ids), 5, "after a restart");

    // While the other instance is frozen, the second one finds these rows due and untouched.
    restarted.signal(Signal::STOP);
    let ids = base.write(5).await;
    let _second = fixture.start_ready(&toml).await;
    restarted.signal(Signal::CONT);
    base.wait_published().await;
    assert_eq!(fixture.count_received("hook", &ids), 5, "after scaling out");
    assert_eq!(fixture.count_received("hook", &backlog), 0);
}

#[tokio::test]
async fn discovering_sink_skips_backlog_once() {
    assert_backlog_is_skipped_once(Scope::Discovered).await;
}

#[tokio::test]
async fn declared_sink_skips_backlog_once() {
    assert_backlog_is_skipped_once(Scope::Declared).await;
}

#[tokio::test]
async fn skipped_backlog_stays_outstanding_for_stopped_sink() {
    let fixture = WebhookFixture::new().await;
    let (base, stopped) = (&fixture.base, fixture.sink_for("stopped", ALL, ""));
    let sidecar = fixture.start_ready(&stopped).await;
    assert!(sidecar.stop().await.success());
    let ids = base.write(5).await;
    let toml = config(&fixture, Scope::Discovered);
    let _sidecar = fixture.start_ready(&toml).await;
    base.wait_recorded("hook").await;

    let _restarted = fixture.start_ready(&stopped).await;
    base.wait_published().await;
    assert_eq!(fixture.count_received("stopped", &ids), 5);
    assert_eq!(fixture.count_received("hook", &ids), 0);
}
