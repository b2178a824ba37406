//! An outbox that is idle among many others still notices every kind of work.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bson::{DateTime, doc};
use test_support::{
    Fixture, Reply, Sidecar, TIMEOUT, eventually, exclusive_mongo,
    features::delivery::seed,
    now_millis,
    sql::{Engine, Pooler, SqlServer},
    state, store_test,
};

use super::{Transaction, row_with_id, scheduled::schedule};

/// The fewest outboxes that can be idle.
const OUTBOXES: usize = 10;

/// Puts the first sweep beyond [`TIMEOUT`], so that it cannot hide a missed wakeup.
const INTERVAL: &str = "2s";

/// Adds a sink, and returns outboxes that each have a row, for discovery.
async fn create(fixture: &mut Fixture, interval: &str) -> [Fixture; OUTBOXES] {
    fixture.add_sink("hook", "");
    let log_level = "info,toa_outbox_relay::upkeep::idle=debug";
    *fixture = fixture
        .clone()
        .with("INTERVAL", interval)
        .with("LOG_LEVEL", log_level);

    let outboxes = std::array::from_fn(|index| fixture.sibling(&format!("idle{index}_outbox")));
    for outbox in &outboxes {
        outbox.create_table().await;
        outbox.insert(row_with_id(&outbox.outbox)).await;
    }
    outboxes
}

async fn wait_idle(sidecar: &Sidecar, outbox: &Fixture) {
    outbox.wait_published().await;
    wait_logged_idle(sidecar, outbox).await;
}

async fn wait_logged_idle(sidecar: &Sidecar, outbox: &Fixture) {
    let name = outbox.outbox.trim_end_matches("_outbox");
    eventually(TIMEOUT, &format!("{name} is idle"), async || {
        let logs = sidecar.logs("outbox is ");
        let latest = logs.iter().rfind(|line| line.contains(name));
        latest.is_some_and(|line| line.contains("idle"))
    })
    .await;
}

#[store_test(mongodb, sql, pgbouncer, main_stores)]
async fn idle_outbox_notices_work() {
    let mut fixture = Fixture::empty().await;
    let outboxes = create(&mut fixture, INTERVAL).await;
    let [new, late, scheduled, replayed, retried, paused, ..] = &outboxes;
    let mut pooler = None;
    if Pooler::is_selected() {
        let started = Pooler::start_with(SqlServer::shared(Engine::Postgres).await, &[]).await;
        fixture.url = fixture.sql().url_via(pooler.insert(started).port());
    } else if Engine::current() == Some(Engine::Postgres) {
        // These cover no sequence.
        fixture.switch_user("SELECT, INSERT, UPDATE, DELETE").await;
    }
    let sidecar = fixture.start();
    for outbox in &outboxes {
        wait_idle(&sidecar, outbox).await;
    }

    let has_failed = AtomicBool::new(false);
    fixture.hook.respond_with(move |request| {
        let fails = request.text().contains("retried") && !has_failed.swap(true, Relaxed);
        Reply::status(if fails { 500 } else { 204 })
    });
    new.insert(row_with_id("new")).await;
    retried.insert(row_with_id("retried")).await;
    schedule(scheduled, "scheduled", now_millis() + 3000).await;
    let replay = format!("replay --sink hook --state delivered {}", replayed.outbox);
    fixture.run(replay.as_str()).await;

    // SQLite has one writer at a time.
    if !fixture.store.is_sqlite() {
        let mut transaction = Transaction::begin(late).await;
        transaction.insert("late").await;
        late.insert(row_with_id("early")).await;
        wait_idle(&sidecar, late).await;
        transaction.commit().await;
        fixture.wait_received("hook", &["late"]).await;
    }
    fixture
        .wait_received("hook", &["new", "retried", "scheduled"])
        .await;
    replayed.wait_published().await;
    let received = fixture.received("hook");
    let copies = received.iter().filter(|id| **id == replayed.outbox);
    assert_eq!(copies.count(), 2);
    assert_eq!(sidecar.get("/readyz").await.0, 200);

    fixture.run("sinks pause hook").await;
    sidecar
        .wait_page("/metrics", 200, "state=\"paused\"} 1")
        .await;
    seed(paused, 3).await;
    let backlog = format!(
        "toa_outbox_backlog_rows{{component=\"{}\"}} 3",
        paused.component()
    );
    sidecar.wait_page("/metrics", 200, &backlog).await;
}

#[store_test(mongodb, postgres, mysql, main_stores)]
async fn idle_outbox_is_taken_over() {
    let mut fixture = Fixture::empty().await.with_short_lease();
    let [outbox, ..] = &create(&mut fixture, INTERVAL).await;
    let survivor = fixture.start();
    let victim = fixture.start();
    for sidecar in [&survivor, &victim] {
        sidecar
            .wait_page("/metrics", 200, "sink=\"hook\"} 64")
            .await;
        wait_idle(sidecar, outbox).await;
    }

    victim.kill();
    // The stream of the survivor does not report a row in the other's lanes.
    let rows = seed(outbox, 2).await;
    fixture.wait_received("hook", &rows).await;
}

#[store_test(mongodb)]
async fn broken_change_stream_ends_rest() {
    let mongo = exclusive_mongo().await;
    let mut fixture = Fixture::on_mongo(&mongo.uri()).await;
    let [outbox, ..] = &create(&mut fixture, INTERVAL).await;
    fixture.url += "&appName=follower";
    let sidecar = fixture.start();
    wait_idle(&sidecar, outbox).await;

    let data = doc! { "failCommands": ["getMore"], "errorCode": 286, "appName": "follower" };
    mongo
        .fail_command(doc! { "mode": "alwaysOn", "data": data })
        .await;
    sidecar
        .wait_for_log("reading the change stream failed")
        .await;
    outbox.insert(row_with_id("unstreamed")).await;
    fixture.wait_received("hook", &["unstreamed"]).await;
    mongo.clear_fail_point().await;
}

#[store_test(mongodb, sql, main_stores)]
async fn sweep_finds_what_nothing_announced() {
    let mut fixture = Fixture::empty().await.with("RETENTION", "1h");
    // A sweep every 18 s. An outbox is idle only if the database answers within the interval.
    let [edited, scheduled, expiring, ..] = &create(&mut fixture, "300ms").await;
    let sidecar = fixture.start();
    for outbox in [edited, scheduled, expiring] {
        wait_idle(&sidecar, outbox).await;
    }

    schedule(scheduled, "scheduled", now_millis() + 20_000).await;
    wait_logged_idle(&sidecar, scheduled).await;
    edited.replay(&edited.outbox, "hook/*").await;
    let long_ago = state::published_fields(DateTime::from_millis(1000));
    expiring
        .insert_with(vec![row_with_id("expired")], long_ago)
        .await;

    edited.wait_published().await;
    fixture.wait_received("hook", &["scheduled"]).await;
    // MongoDB expires rows itself.
    if !fixture.store.is_mongo() {
        eventually(TIMEOUT, "the row expires", async || {
            expiring.rows().await.len() == 1
        })
        .await;
    }
}
