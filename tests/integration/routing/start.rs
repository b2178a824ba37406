//! How a new sink passes over the backlog: with `start = "now"` if it has commit or audit order,
//! and otherwise by a pause and a discard.

use std::collections::BTreeSet;

use bson::{Bson, doc};
use rustix::process::Signal;
use test_support::{EVENT, Fixture, OUTBOX, event, now_millis, row, store_test, with};
use toa_outbox::SinkOptions;

use crate::common::{Collector, Library};

const START_NOW: &str = "order = 'commit'\nstart = 'now'";
const REFUSAL: &str = "only a sink with commit or audit order can start now";

#[derive(Clone, Copy)]
enum Scope {
    Discovered,
    Declared,
}

/// Returns a fixture with the sink `hook`, which has these options.
async fn fixture(scope: Scope, options: &str) -> Fixture {
    let mut fixture = Fixture::new().await;
    if let Scope::Declared = scope {
        fixture.declare("");
    }
    fixture.with_sink("hook", options)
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
async fn sidecar_refuses_start_now_without_a_cursor() {
    let mut fixture = Fixture::new().await;
    for order in ["none", "key"] {
        fixture.config = fixture.sink("hook", &format!("order = '{order}'\nstart = 'now'"));
        fixture.assert_fails("run", REFUSAL).await;
        fixture.assert_fails("check", REFUSAL).await;
    }
    assert!(!fixture.is_registered("hook").await);
}

#[store_test(mongodb, sql)]
async fn library_refuses_start_now_without_a_cursor() {
    let library = Library::new().await;
    for options in [SinkOptions::new(), SinkOptions::key_order()] {
        let builder =
            library
                .builder()
                .sink_with("hook", &["*"], Collector::default(), options.start_now());
        let error = builder.open().await.err().unwrap().to_string();
        assert!(error.contains(REFUSAL), "{error}");
    }
}

#[store_test(mongodb, sql)]
async fn pause_and_discard_drop_exactly_the_backlog() {
    for scope in [Scope::Discovered, Scope::Declared] {
        let fixture = fixture(scope, "").await;
        fixture.write(5).await;
        let paused = fixture.run("sinks pause hook --json").await.json();
        let circuit = paused[0]["circuit"].as_str().unwrap();
        fixture.try_run("status").await.line(circuit);

        let _sidecar = fixture.start().ready().await;
        let discard = "discard --sink hook --state backlog --limit 0";
        fixture.run(discard).await;
        let later = fixture.write(3).await;

        let resume = ["sinks", "resume", "hook", "--circuit", circuit];
        fixture.run(&resume).await;
        assert_delivered(&fixture, &later).await;
        assert_eq!(fixture.list("--state skipped --sink hook").await.len(), 5);
    }
}

/// Starts `hook` and the unordered sinks `others` on a backlog in an outbox without a manifest.
async fn assert_backlog_is_passed_over(others: &[&str]) {
    let mut fixture = Fixture::empty().await.with_sink("hook", START_NOW);
    for sink in others {
        fixture.add_sink(sink, "");
    }
    fixture.create_table().await;
    fixture
        .store
        .delete_records(&doc! { "outbox": OUTBOX })
        .await;
    let backlog = fixture.write(5).await;

    let _sidecar = fixture.start().ready().await;
    let later = fixture.write(3).await;
    assert_delivered(&fixture, &later).await;
    for sink in others {
        assert_eq!(fixture.distinct(sink), 8);
    }
    let status = fixture.run("status --json").await.stdout;
    assert!(!status.contains(r#""unadopted""#), "{status}");

    let skipped = "--sink hook --state skipped";
    assert_eq!(fixture.list(skipped).await.len(), 5);
    fixture.run(&format!("replay {skipped}")).await;
    fixture.wait_received("hook", &backlog).await;
}

#[store_test(mongodb, sql, every_store)]
async fn passed_over_backlog_reaches_the_other_sink() {
    assert_backlog_is_passed_over(&["log"]).await;
}

/// No sink needs the rows, so they are finished before the outbox is attached.
#[store_test(mongodb, sql)]
async fn passed_over_backlog_is_not_taken_for_history() {
    assert_backlog_is_passed_over(&[]).await;
}

#[store_test(mongodb, sql)]
async fn first_rows_of_outbox_empty_at_startup_are_delivered() {
    let fixture = fixture(Scope::Discovered, START_NOW)
        .await
        .with_default_timers();
    let other = fixture.sibling("parcels_outbox").init().await;
    other.write(1).await;
    let _sidecar = fixture.start().ready().await;
    other.wait_published().await;

    assert_delivered(&fixture, &fixture.write(20).await).await;
}

async fn assert_rows_that_look_old_are_delivered(scope: Scope) {
    let fixture = fixture(scope, START_NOW).await.with_default_timers();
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

async fn assert_backlog_is_skipped_once(scope: Scope) {
    let fixture = fixture(scope, START_NOW).await.with_short_lease();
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
    let fixture = fixture(Scope::Discovered, START_NOW).await;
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
