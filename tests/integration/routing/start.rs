//! Sinks with `start = "now"` skip the backlog that they find when first registered, and nothing
//! else. No clock or id takes part in the decision.

use std::collections::BTreeSet;

use bson::{Bson, doc};
use rustix::process::Signal;
use test_support::{EVENT, Fixture, Store, event, now_millis, row, store_test, with};

const HOUR_MS: i64 = 3_600_000;

#[derive(Clone, Copy)]
enum Scope {
    Discovered,
    Declared,
}

/// Returns a fixture with the sink `hook`, which starts now.
async fn fixture(scope: Scope) -> Fixture {
    let mut fixture = Fixture::new().await;
    if let Scope::Declared = scope {
        fixture.declare("");
    }
    fixture.with_sink("hook", "start = 'now'")
}

/// Returns a UUIDv7 with the timestamp `millis`.
fn uuid_at(millis: i64) -> Bson {
    let builder = uuid::Builder::from_unix_timestamp_millis(millis as u64, &rand::random());
    bson::Uuid::from_bytes(*builder.into_uuid().as_bytes()).into()
}

/// Inserts a row for each pair of `_id` and `pending`, and returns their message ids. On MongoDB,
/// every second one is an entity change.
async fn insert<const N: usize>(fixture: &Fixture, rows: [(Bson, i64); N]) -> Vec<String> {
    let rows = rows.into_iter().enumerate().map(|(index, (id, pending))| {
        let is_change = fixture.store.is_mongo() && index % 2 == 0;
        let row = if is_change {
            row(doc! {})
        } else {
            event(EVENT, 1)
        };
        with(row, doc! { "_id": id, "pending": pending })
    });
    fixture.insert_all(rows.collect()).await
}

/// Waits until nothing is outstanding, and asserts that `hook` has received exactly `ids`.
async fn assert_delivered(fixture: &Fixture, ids: &[String]) {
    fixture.wait_published().await;
    let received = BTreeSet::from_iter(fixture.received("hook"));
    assert_eq!(received, BTreeSet::from_iter(ids.to_vec()));
}

#[store_test(mongodb, sql)]
async fn first_rows_of_outbox_empty_at_startup_are_delivered() {
    let fixture = fixture(Scope::Discovered).await.with_default_timers();
    let other = fixture.sibling("parcels_outbox").init().await;
    other.write(1).await;
    let _sidecar = fixture.start().ready().await;
    other.wait_published().await;

    assert_delivered(&fixture, &fixture.write(20).await).await;
}

async fn assert_rows_that_look_old_are_delivered(scope: Scope) {
    let fixture = fixture(scope).await.with_default_timers();
    fixture.write(1).await;
    let behind = now_millis() - 30_000;
    let _sidecar = fixture.start().ready().await;
    fixture.wait_published().await;

    let ids = insert(&fixture, [(uuid_at(behind), behind), ("pot".into(), 0)]).await;
    assert_delivered(&fixture, &ids).await;
}

#[store_test(mongodb, sql)]
async fn rows_that_look_old_reach_discovering_sink() {
    assert_rows_that_look_old_are_delivered(Scope::Discovered).await;
}

#[store_test(mongodb, sql)]
async fn rows_that_look_old_reach_declared_sink() {
    assert_rows_that_look_old_are_delivered(Scope::Declared).await;
}

async fn assert_exactly_due_rows_are_skipped(scope: Scope) {
    let (fixture, now) = (fixture(scope).await, now_millis());
    let later = now + HOUR_MS;
    let due = [
        (uuid_at(now), now),
        (uuid_at(later), now),
        ("pot".into(), 0),
        ("cup".into(), now),
    ];
    insert(&fixture, due).await;
    let scheduled = [uuid_at(now - HOUR_MS), "kettle".into()].map(|id| (id, later));
    let scheduled = insert(&fixture, scheduled).await;
    let sidecar = fixture.start().ready().await;
    let line = sidecar.wait_for_log("skipped the backlog").await;
    assert!(line.split(' ').any(|field| field == "rows=4"), "{line}");

    // Makes the scheduled rows due, with a `pending` that predates the sink.
    if let Store::Sql(database) = &fixture.store {
        let update = format!("UPDATE {} SET not_before = {now}", fixture.outbox);
        database
            .execute(&format!("{update} WHERE not_before = {later}"))
            .await;
    } else {
        let (filter, update) = (
            doc! { "pending": later },
            doc! { "$set": { "pending": now } },
        );
        fixture
            .collection()
            .update_many(filter, update)
            .await
            .unwrap();
    }
    assert_delivered(&fixture, &scheduled).await;
}

#[store_test(mongodb, sql, every_store)]
async fn discovering_sink_skips_exactly_the_due_rows() {
    assert_exactly_due_rows_are_skipped(Scope::Discovered).await;
}

#[store_test(mongodb, sql)]
async fn declared_sink_skips_exactly_the_due_rows() {
    assert_exactly_due_rows_are_skipped(Scope::Declared).await;
}

async fn assert_backlog_is_skipped_once(scope: Scope) {
    let fixture = fixture(scope).await.with_short_lease();
    fixture.write(5).await;
    let first = fixture.start().ready().await;
    fixture.wait_published().await;
    assert!(first.stop().await.success());

    let mut ids = fixture.write(5).await;
    let restarted = fixture.start().ready().await;
    assert_delivered(&fixture, &ids).await;
    // SQLite allows no second instance.
    if fixture.store.is_sqlite() {
        return;
    }

    // While the other instance is frozen, the second one finds these rows due and untouched.
    restarted.signal(Signal::STOP);
    ids.extend(fixture.write(5).await);
    let _second = fixture.start().ready().await;
    restarted.signal(Signal::CONT);
    assert_delivered(&fixture, &ids).await;
}

#[store_test(mongodb, sql)]
async fn discovering_sink_skips_backlog_once() {
    assert_backlog_is_skipped_once(Scope::Discovered).await;
}

#[store_test(mongodb, sql)]
async fn declared_sink_skips_backlog_once() {
    assert_backlog_is_skipped_once(Scope::Declared).await;
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn skipped_backlog_stays_outstanding_for_stopped_sink() {
    let fixture = fixture(Scope::Discovered).await;
    let stopped = fixture.sink("stopped", "");
    let sidecar = fixture.start_with(&stopped).ready().await;
    assert!(sidecar.stop().await.success());
    let ids = fixture.write(5).await;
    let _sidecar = fixture.start().ready().await;
    fixture.wait_recorded("hook").await;

    let _restarted = fixture.start_with(&stopped).ready().await;
    assert_delivered(&fixture, &[]).await;
    fixture.wait_received("stopped", &ids).await;
}
