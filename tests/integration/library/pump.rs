//! The pump: the cost of a poll, and recovery of rows that the commit hook did not deliver.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bson::{Document, doc};
use futures::TryStreamExt;
use test_support::{Proxy, TestConsumer, eventually, servers, state};
use toa_outbox::{Component, Label, Outbox, Settings};
use tokio::time::sleep;

use crate::library::{
    fixture::{Fixture, TIMEOUT, is_soak},
    load::{commit, proxy_uri},
};

/// Number of polls to profile.
const POLLS: usize = 5;

/// Returns a fixture whose rows go to an unusable exchange unless their state has `good: true`.
async fn bad_exchange_fixture() -> (Fixture, TestConsumer) {
    let mut fixture = Fixture::shared().await;
    let is_good = |change: &toa_outbox::Change| Ok(change.state.get_bool("good").unwrap_or(false));
    let is_bad = move |change: &toa_outbox::Change| Ok(!is_good(change)?);
    fixture.component = Component::new(fixture.namespace(), "pots").labels([
        Label::new("good").when(is_good),
        Label::new("bad").when(is_bad),
    ]);
    let good = fixture.consume("good").await;
    // The relay's fanout declaration conflicts with this topic exchange and fails.
    fixture.declare_topic(&fixture.exchange("bad")).await;
    (fixture, good)
}

#[tokio::test]
async fn failing_batch_does_not_block_later_rows() {
    let (fixture, good) = bad_exchange_fixture().await;
    let failing = i64::from(fixture.settings.batch) * 5;
    fixture
        .seed(failing, |row, index| {
            row.insert("lane", 0);
            row.insert("pending", 1_000 + index);
        })
        .await;
    fixture
        .seed(1, |row, _| {
            row.insert("lane", 127);
            let event = doc! { "origin": null, "state": { "good": true } };
            row.insert("event", event);
        })
        .await;
    let outbox = fixture.open().await;
    let started = Instant::now();
    good.wait_for(1, TIMEOUT).await;
    tracing::info!(elapsed = ?started.elapsed(), failing, "delivered row behind failing rows");
    eventually(TIMEOUT, "the healthy row is marked published", async || {
        fixture.count(doc! { "published": true }).await == 1
    })
    .await;
    assert_eq!(
        fixture.count(doc! { "published": false }).await,
        failing as u64
    );
    outbox.shutdown().await;
}

/// The publisher confirms are delayed for several polls.
#[tokio::test]
async fn late_confirm_causes_no_duplicate() {
    let proxy = Proxy::start(servers().await.rabbit.port()).await;
    let mut fixture = Fixture::shared().await.with_long_lease();
    let created = fixture.consume("created").await;
    fixture.settings.amqp = vec![format!("amqp://127.0.0.1:{}", proxy.port())];
    fixture.seed(50, |_, _| {}).await;
    let outbox = fixture.open().await;
    created.wait_for(50, TIMEOUT).await;
    // Wait until the channel is open and idle, then withhold the broker's responses.
    fixture.drained().await;
    proxy.hold_responses();
    fixture.seed(50, |_, _| {}).await;
    for _ in 0..20 {
        outbox.create(doc! {}, doc! {}).await.unwrap();
    }
    // Further batches wait, because opening their channels needs a response too.
    created.wait_for(51, TIMEOUT).await;
    for _ in 0..8 {
        outbox.wake();
        tokio::time::sleep(fixture.settings.interval).await;
    }
    proxy.release_responses();
    fixture.drained().await;
    outbox.shutdown().await;
    created.wait_for(120, TIMEOUT).await;
    assert_eq!(created.count(), 120);
}

/// An idle poll examines no documents. A busy poll is one index scan, with no sort or merge.
#[tokio::test]
async fn poll_examines_only_returned_rows() {
    let fixture = Fixture::shared().await;
    let outbox = fixture.open().await;
    outbox.shutdown().await;

    let published = if is_soak() { 2_000_000 } else { 50_000 };
    fixture
        .seed(published, |row, _| {
            row.extend(state::published_fields(bson::DateTime::now()));
        })
        .await;
    let idle = fixture.profile(POLLS).await;
    let examined: Vec<_> = idle
        .iter()
        .map(|query| query.get_i32("docsExamined").unwrap())
        .collect();
    // Each poll makes two queries: for rows without `deliveries`, and for the broker's outstanding
    // deliveries. The startup poll may be profiled too.
    assert!(
        (POLLS * 2..=POLLS * 2 + 2).contains(&examined.len()),
        "{idle:#?}"
    );
    assert!(
        examined.iter().all(|examined| *examined == 0),
        "{examined:?}"
    );

    let due = if is_soak() { 1_000_000 } else { 100_000 };
    fixture.seed(due, |_, _| {}).await;
    let plan = fixture.explain().await;
    let stages = plan_stages(&plan);
    assert!(stages.contains(&"IXSCAN".into()), "{plan}");
    for stage in ["SORT", "SORT_MERGE", "COLLSCAN", "OR"] {
        assert!(!stages.contains(&stage.into()), "{stage} in {plan}");
    }
    let stats = plan.get_document("executionStats").unwrap();
    let stat = |name: &str| f64::from(stats.get_i32(name).unwrap());
    let returned = stat("nReturned");
    assert_eq!(returned, due as f64);
    assert_eq!(stat("totalDocsExamined"), returned);
    assert!(
        stat("totalKeysExamined") <= returned + 2.0 * 128.0,
        "{stats}"
    );
    println!(
        "due {due}: {} keys, {} documents examined",
        stat("totalKeysExamined"),
        stat("totalDocsExamined"),
    );
}

fn plan_stages(plan: &Document) -> Vec<String> {
    let mut names = Vec::new();
    for (key, value) in plan {
        match value {
            bson::Bson::String(stage) if key == "stage" => names.push(stage.clone()),
            bson::Bson::Document(inner) => names.extend(plan_stages(inner)),
            bson::Bson::Array(inner) => {
                names.extend(
                    inner
                        .iter()
                        .filter_map(bson::Bson::as_document)
                        .flat_map(plan_stages),
                );
            }
            _ => {}
        }
    }
    names
}

/// A crashed writer's row is published between `gap` and `gap + interval` after it was written.
#[tokio::test]
async fn crashed_writer_row_is_recovered_after_gap() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.interval = Duration::from_secs(1);
    let gap = fixture.settings.gap();
    let created = fixture.consume("created").await;
    let outbox = fixture.open().await;
    let mut slack = Vec::new();
    for round in 1..=5 {
        let started = Instant::now();
        fixture
            .seed(1, |row, _| {
                let pending = row.get_i64("pending").unwrap() + gap.as_millis() as i64;
                row.insert("pending", pending);
            })
            .await;
        created.wait_for(round, TIMEOUT).await;
        let elapsed = started.elapsed();
        assert!(
            elapsed >= gap - Duration::from_millis(20),
            "recovered after {elapsed:?}, before the gap had passed"
        );
        slack.push(elapsed - gap);
    }
    println!("recovery delays beyond the gap: {slack:?}");
    // A late pump delays every round, whereas a busy machine delays only some.
    let shortest = *slack.iter().min().unwrap();
    assert!(shortest < fixture.settings.interval * 2, "{slack:?}");
    outbox.shutdown().await;
}

/// A row written while no sink is available is due immediately.
#[tokio::test]
async fn rows_written_during_outage_do_not_wait_for_gap() {
    let proxy = Proxy::start(servers().await.rabbit.port()).await;
    let mut fixture = Fixture::shared().await;
    let created = fixture.consume("created").await;
    fixture.settings.amqp = vec![format!("amqp://127.0.0.1:{}", proxy.port())];
    fixture.settings.interval = Duration::from_secs(20);
    proxy.disconnect();
    let outbox = fixture.open().await;
    for _ in 0..100 {
        outbox.create(doc! {}, doc! {}).await.unwrap();
    }
    proxy.restore();
    // Half of the gap.
    created.wait_for(100, TIMEOUT).await;
    fixture.drained().await;
    outbox.shutdown().await;
    assert_eq!(created.count(), 100);
}

#[tokio::test]
async fn pump_resends_rows_in_flight_on_lost_connection() {
    let proxy = Proxy::start(servers().await.rabbit.port()).await;
    let mut fixture = Fixture::shared().await;
    let created = fixture.consume("created").await;
    fixture.settings.amqp = vec![proxy_uri(&proxy)];
    fixture.settings.interval = Duration::from_secs(1);
    let outbox = fixture.open().await;
    commit(&outbox, 1, |_| doc! {}).await;
    created.wait_for(1, TIMEOUT).await;
    proxy.blackhole();
    commit(&outbox, 100, |_| doc! {}).await;
    proxy.disconnect();
    proxy.restore();
    created.wait_for(101, TIMEOUT).await;
    outbox.shutdown().await;
}

/// One failure makes the sink back off, which holds back the rows queued behind the failed one.
#[tokio::test]
async fn pump_delivers_rows_held_back_by_handler_failure() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.interval = Duration::from_secs(1);
    let (has_failed, handled) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
    let (failed, counts) = (has_failed.clone(), handled.clone());
    let handler = move |_| {
        let is_first = !failed.swap(true, Relaxed);
        let counts = counts.clone();
        async move {
            if is_first {
                sleep(Duration::from_millis(200)).await;
                return Err("not now".into());
            }
            counts.fetch_add(1, Relaxed);
            Ok(())
        }
    };
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let outbox = builder.consume("bills", "*", handler).open().await.unwrap();
    commit(&outbox, 300, |_| doc! {}).await;
    assert!(has_failed.load(Relaxed));
    eventually(TIMEOUT, "all other rows are handled", async || {
        handled.load(Relaxed) >= 299
    })
    .await;
    outbox.shutdown().await;
}

/// After shutdown the writer no longer sends its rows, so other instances need not wait for it.
#[tokio::test]
async fn rows_written_after_shutdown_are_due_immediately() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.interval = Duration::from_secs(20);
    let created = fixture.consume("created").await;
    let outbox = fixture.open().await;
    outbox.shutdown().await;
    commit(&outbox, 3, |_| doc! {}).await;
    let next = fixture.open().await;
    // Half of the gap.
    created.wait_for(3, TIMEOUT).await;
    next.shutdown().await;
}

/// One poll drains a backlog much larger than the batch size, without duplicates.
#[tokio::test]
async fn backlog_drains_in_one_poll() {
    let mut fixture = Fixture::shared().await.with_long_lease();
    fixture.settings = Settings {
        batch: 50,
        interval: Duration::from_secs(60),
        ..fixture.settings
    };
    let rows = 5_000;
    fixture.seed(rows, |_, _| {}).await;
    let created = fixture.consume("created").await;
    let outbox = fixture.open().await;
    // Ends before the second poll, but after the half interval for which a stalled broker defers
    // the queued rows.
    let limit = Duration::from_secs(55);
    created.wait_for(rows as usize, limit).await;
    fixture.drained().await;
    outbox.run_once().await.unwrap();
    outbox.shutdown().await;
    assert_eq!(created.count(), rows as usize);
    let marked: Vec<Document> = fixture
        .rows()
        .find(doc! { "publishedAt": { "$type": "date" } })
        .await
        .unwrap()
        .try_collect()
        .await
        .unwrap();
    assert_eq!(marked.len(), rows as usize);
}
