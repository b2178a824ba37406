//! CASES 12–14, and what a cycle costs and recovers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bson::{Document, doc};
use futures::TryStreamExt;
use toa_outbox::{Component, Label, Outbox, Settings};
use tokio::time::sleep;

use crate::{
    load::{commit, through},
    rig::{PATIENCE, Rig, soak},
    support::{Cable, Checker, eventually, servers, state},
};

/// How many cycles are looked at.
const PASSES: usize = 5;

/// A component whose rows go to a missing exchange unless their state says otherwise.
async fn misdirected() -> (Rig, Checker) {
    let mut rig = Rig::shared().await;
    let good = |change: &toa_outbox::Change| Ok(change.state.get_bool("good").unwrap_or(false));
    let bad = move |change: &toa_outbox::Change| Ok(!good(change)?);
    // An exchange with a name the broker reserves can never be declared.
    rig.component = Component::new(rig.namespace(), "pots")
        .labels([Label::new("good").when(good), Label::new("bad").when(bad)])
        .exchange(format!("{}.{{label}}", rig.namespace()));
    let good = Checker::bind(&rig.settings.amqp[0], &format!("{}.good", rig.namespace())).await;
    // Of another type than ours: a declaration of it is refused.
    rig.declare_topic(&format!("{}.bad", rig.namespace())).await;
    (rig, good)
}

/// CASE 12.
#[tokio::test]
async fn a_batch_of_rows_that_all_fail_delays_nothing_behind_it() {
    let (rig, good) = misdirected().await;
    let failing = i64::from(rig.settings.batch) * 5;
    rig.seed(failing, |row, index| {
        row.insert("lane", 0);
        row.insert("pending", 1_000 + index);
    })
    .await;
    rig.seed(1, |row, _| {
        row.insert("lane", 127);
        let event = doc! { "origin": null, "state": { "good": true } };
        row.insert("event", event);
    })
    .await;
    let pots = rig.open().await;
    let begun = Instant::now();
    good.wait_for(1, PATIENCE).await;
    tracing::info!(took = ?begun.elapsed(), "the good row behind {failing} bad ones");
    eventually(PATIENCE, "the good row is marked", async || {
        rig.count(doc! { "published": true }).await == 1
    })
    .await;
    assert_eq!(rig.count(doc! { "published": false }).await, failing as u64);
    pots.shutdown().await;
}

/// CASE 13: the confirm comes back only after several cycles.
#[tokio::test]
async fn a_row_whose_confirm_is_late_is_not_sent_again() {
    let cable = Cable::to(servers().await.rabbit.port()).await;
    let mut rig = Rig::shared().await;
    let created = rig.consume("created").await;
    rig.settings.amqp = vec![format!("amqp://127.0.0.1:{}", cable.port())];
    rig.seed(50, |_, _| {}).await;
    let pots = rig.open().await;
    created.wait_for(50, PATIENCE).await;
    // The session is up and its channel open; from here on nothing comes back.
    rig.settled().await;
    cable.swallow_back();
    rig.seed(50, |_, _| {}).await;
    for _ in 0..20 {
        pots.create(doc! {}, doc! {}).await.unwrap();
    }
    created.wait_for(120, PATIENCE).await;
    for _ in 0..8 {
        pots.nudge();
        tokio::time::sleep(rig.settings.interval).await; // Time is the subject: cycles have to pass.
    }
    cable.release();
    rig.settled().await;
    pots.shutdown().await;
    assert_eq!(created.count(), 120);
}

/// CASE 14, and the query of a cycle on what is due: one scan of one index, nothing sorted or merged.
#[tokio::test]
async fn a_cycle_examines_what_it_returns_and_nothing_else() {
    let rig = Rig::shared().await;
    let pots = rig.open().await;
    pots.shutdown().await;

    let published = if soak() { 2_000_000 } else { 50_000 };
    rig.seed(published, |row, _| {
        row.extend(state::done(bson::DateTime::now()));
    })
    .await;
    let idle = rig.profile(PASSES).await;
    let examined: Vec<_> = idle
        .iter()
        .map(|query| query.get_i32("docsExamined").unwrap())
        .collect();
    // One for the rows that owe everything and one for what the broker is owed of the others. The loops' own first cycles may fall
    // among the passes.
    assert!(
        (PASSES * 2..=PASSES * 2 + 2).contains(&examined.len()),
        "{idle:#?}"
    );
    assert!(
        examined.iter().all(|examined| *examined == 0),
        "{examined:?}"
    );

    let due = if soak() { 1_000_000 } else { 100_000 };
    rig.seed(due, |_, _| {}).await;
    let plan = rig.explain().await;
    let stages = stages(&plan);
    assert!(stages.contains(&"IXSCAN".into()), "{plan}");
    for stage in ["SORT", "SORT_MERGE", "COLLSCAN", "OR"] {
        assert!(!stages.contains(&stage.into()), "{stage} in {plan}");
    }
    let stats = plan.get_document("executionStats").unwrap();
    let examined = |name: &str| f64::from(stats.get_i32(name).unwrap());
    let returned = examined("nReturned");
    assert_eq!(returned, due as f64);
    assert_eq!(examined("totalDocsExamined"), returned);
    assert!(
        examined("totalKeysExamined") <= returned + 2.0 * 128.0,
        "{stats}"
    );
    println!(
        "due {due}: {} keys, {} documents examined",
        examined("totalKeysExamined"),
        examined("totalDocsExamined"),
    );
}

fn stages(plan: &Document) -> Vec<String> {
    let mut found = Vec::new();
    for (key, value) in plan {
        match value {
            bson::Bson::String(stage) if key == "stage" => found.push(stage.clone()),
            bson::Bson::Document(inner) => found.extend(stages(inner)),
            bson::Bson::Array(inner) => {
                found.extend(
                    inner
                        .iter()
                        .filter_map(bson::Bson::as_document)
                        .flat_map(stages),
                );
            }
            _ => {}
        }
    }
    found
}

/// A row that a crash left is published between `gap` and `gap + interval` after it was written.
#[tokio::test]
async fn a_row_left_by_a_crash_is_recovered_after_the_gap() {
    let mut rig = Rig::shared().await;
    rig.settings.interval = Duration::from_secs(1);
    let gap = rig.settings.gap();
    let created = rig.consume("created").await;
    let pots = rig.open().await;
    let mut slack = Vec::new();
    for round in 1..=5 {
        let begun = Instant::now();
        rig.seed(1, |row, _| {
            let pending = row.get_i64("pending").unwrap() + gap.as_millis() as i64;
            row.insert("pending", pending);
        })
        .await;
        created.wait_for(round, PATIENCE).await;
        let took = begun.elapsed();
        assert!(
            took >= gap - Duration::from_millis(20),
            "{took:?} is before the gap"
        );
        slack.push(took - gap);
    }
    println!("recovered after the gap by {slack:?}");
    // One interval, and as much again for a machine that is busy with other tests.
    assert!(
        slack.iter().all(|slack| *slack < rig.settings.interval * 2),
        "{slack:?}"
    );
    pots.shutdown().await;
}

/// A row written while no sink is available is due immediately.
#[tokio::test]
async fn rows_written_during_outage_do_not_wait_for_gap() {
    let cable = Cable::to(servers().await.rabbit.port()).await;
    let mut rig = Rig::shared().await;
    let created = rig.consume("created").await;
    rig.settings.amqp = vec![format!("amqp://127.0.0.1:{}", cable.port())];
    rig.settings.interval = Duration::from_secs(20);
    cable.cut();
    let pots = rig.open().await;
    for _ in 0..100 {
        pots.create(doc! {}, doc! {}).await.unwrap();
    }
    cable.mend();
    let begun = Instant::now();
    created.wait_for(100, Duration::from_secs(15)).await;
    println!(
        "100 rows after {:?}, with a gap of {:?}",
        begun.elapsed(),
        rig.settings.gap()
    );
    rig.settled().await;
    pots.shutdown().await;
    assert_eq!(created.count(), 100);
}

#[tokio::test]
async fn pump_resends_rows_in_flight_on_lost_connection() {
    let cable = Cable::to(servers().await.rabbit.port()).await;
    let mut rig = Rig::shared().await;
    let created = rig.consume("created").await;
    rig.settings.amqp = vec![through(&cable)];
    rig.settings.interval = Duration::from_secs(1);
    let pots = rig.open().await;
    commit(&pots, 1, |_| doc! {}).await;
    created.wait_for(1, PATIENCE).await;
    cable.blackhole();
    commit(&pots, 100, |_| doc! {}).await;
    cable.cut();
    cable.mend();
    created.wait_for(101, Duration::from_secs(15)).await;
    pots.shutdown().await;
}

/// One event that fails sends the sink to rest, and with it all that is given to the sink behind it.
#[tokio::test]
async fn pump_delivers_rows_held_back_by_handler_failure() {
    let mut rig = Rig::shared().await;
    rig.settings.interval = Duration::from_secs(1);
    let (has_failed, handled) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
    let (fails, counts) = (has_failed.clone(), handled.clone());
    let handler = move |_| {
        let is_first = !fails.swap(true, Relaxed);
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
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let pots = builder.consume("bills", "*", handler).open().await.unwrap();
    commit(&pots, 300, |_| doc! {}).await;
    assert!(has_failed.load(Relaxed));
    eventually(
        Duration::from_secs(15),
        "all others are handled",
        async || handled.load(Relaxed) >= 299,
    )
    .await;
    pots.shutdown().await;
}

/// Nobody sends it from here any more, so others need not leave it to this process.
#[tokio::test]
async fn what_is_written_after_the_shutdown_is_due_at_once() {
    let mut rig = Rig::shared().await;
    rig.settings.interval = Duration::from_secs(20);
    let created = rig.consume("created").await;
    let pots = rig.open().await;
    pots.shutdown().await;
    commit(&pots, 3, |_| doc! {}).await;
    let next = rig.open().await;
    created.wait_for(3, Duration::from_secs(15)).await;
    next.shutdown().await;
}

/// Law 7: a backlog drains in time proportional to its size; here only that it drains whole, once, and
/// in one pass, with reads far smaller than it is.
#[tokio::test]
async fn a_backlog_drains_in_one_pass() {
    let mut rig = Rig::shared().await;
    rig.settings = Settings {
        batch: 50,
        interval: Duration::from_secs(60),
        ..rig.settings
    };
    let rows = 5_000;
    rig.seed(rows, |_, _| {}).await;
    let created = rig.consume("created").await;
    let pots = rig.open().await;
    created.wait_for(rows as usize, PATIENCE).await;
    rig.settled().await;
    pots.run_once().await.unwrap();
    pots.shutdown().await;
    assert_eq!(created.count(), rows as usize);
    let marked: Vec<Document> = rig
        .rows()
        .find(doc! { "publishedAt": { "$type": "date" } })
        .await
        .unwrap()
        .try_collect()
        .await
        .unwrap();
    assert_eq!(marked.len(), rows as usize);
}
