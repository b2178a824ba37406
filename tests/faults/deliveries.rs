//! Deliveries that fail by the thousand.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::{DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::Collection;
use toa_outbox::{
    BoxError, Builder, Component, Label, Message, Outbox, Policy, Sink, SinkOptions, Verdict,
};

use crate::{
    rig::{PATIENCE, Rig, left, soak},
    support::{
        eventually,
        state::{self, Failed},
    },
};

struct Well;

impl Sink for Well {
    async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        Ok(vec![Verdict::Accepted; batch.len()])
    }
}

struct Rejects;

impl Sink for Rejects {
    async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        Ok(vec![
            Verdict::Rejected("not on the list".into());
            batch.len()
        ])
    }
}

/// What is asked for in each cycle, for as long as something waits for its next attempt, or for a replica that knows its label.
#[tokio::test]
async fn what_cannot_be_delivered_yet_is_not_read() {
    let rig = Rig::shared().await;
    let with_sink = |builder: Builder| builder.sink("well", ["*"], Well);
    let pots = rig.quiet(with_sink).await;
    let tomorrow = DateTime::from_millis(DateTime::now().timestamp_millis() + 86_400_000);
    let count = if soak() { 500_000 } else { 20_000 };
    for _ in (0..count).step_by(10_000) {
        let some = left(10_000, |_, _| {});
        state::insert_later(&rig.rows(), some, "well/created", tomorrow).await;
    }
    rig.seed(1000, |row, _| row.extend(state::owing(["well/priced"])))
        .await;
    rig.database
        .run_command(doc! { "profile": 2 })
        .await
        .unwrap();
    let profile: Collection<Document> = rig.database.collection("system.profile");
    let (asked, most) = state::looks(&rig.rows());
    for _ in 0..3 {
        pots.run_once().await.unwrap();
    }
    rig.database
        .run_command(doc! { "profile": 0 })
        .await
        .unwrap();
    let queries: Vec<Document> = profile
        .find(asked)
        .await
        .unwrap()
        .try_collect()
        .await
        .unwrap();
    assert!(queries.len() >= 3, "{queries:?}");
    for query in &queries {
        assert_eq!(query.get_i32("docsExamined").unwrap(), 0, "{query}");
        assert!(query.get_i32("keysExamined").unwrap() <= most, "{query}");
    }
    pots.shutdown().await;
}

/// Each is kept with its row, and no connection is missing to those who have nothing to do with it.
#[tokio::test]
async fn a_sink_that_rejects_everything_holds_up_nothing() {
    let mut rig = Rig::shared().await;
    rig.settings.interval = Duration::from_millis(200);
    let created = rig.consume("created").await;
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let builder = builder.sink("no", ["*.created"], Rejects);
    let pots = builder.open().await.unwrap();
    let count = if soak() { 20_000 } else { 2000 };
    rig.seed(count, |_, _| {}).await;
    pots.nudge();
    created.wait_for(count as usize, PATIENCE * 2).await;
    eventually(PATIENCE * 2, "every row is marked", async || {
        rig.count(doc! { "published": false }).await == 0
    })
    .await;
    state::expire(&rig.rows()).await;
    let dead = state::dead(&rig.rows()).await;
    assert_eq!(dead.len(), count as usize);
    let is_whole = |dead: &Failed| dead.attempts == 1 && dead.event.contains_key("state");
    assert!(dead.iter().all(is_whole));
    assert!(created.duplicates().is_empty());
    pots.shutdown().await;
}

/// Where the sink says nothing of it, that is until an operator discards it.
#[tokio::test]
async fn a_dead_letter_is_kept_for_as_long_as_its_sink_says() {
    let mut rig = Rig::shared().await;
    rig.settings.amqp.clear();
    let briefly = SinkOptions::new().policy(Policy::backoff().keep(Duration::from_secs(1)));
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let builder = builder.sink("for-ever", ["*.created"], Rejects).sink_with(
        "briefly",
        ["*.created"],
        Rejects,
        briefly,
    );
    let pots = builder.open().await.unwrap();
    rig.seed(20, |_, _| {}).await;
    rig.settled().await;
    // They are looked for once a minute.
    let dead = eventually(PATIENCE * 4, "one sink's are forgotten", async || {
        let dead = state::dead(&rig.rows()).await;
        let is_kept = |dead: &Failed| dead.route == "for-ever/created";
        dead.iter().all(is_kept).then_some(dead)
    })
    .await;
    assert_eq!(dead.len(), 20);
    pots.shutdown().await;
}

/// The labels of a row come one after the other, and each has its whole time.
#[tokio::test]
async fn a_handler_that_takes_long_for_each_label_of_a_row_handles_none_twice() {
    let mut rig = Rig::shared().await;
    rig.settings.sink_timeout = Duration::from_secs(1);
    let namespace = rig.namespace().to_owned();
    rig.component =
        Component::new(namespace, "pots").labels(["first", "second", "third"].map(Label::new));
    let handled: Arc<Mutex<BTreeMap<(String, String), u32>>> = Arc::default();
    let remembers = handled.clone();
    let slow = move |message: Message| {
        let handled = remembers.clone();
        async move {
            let key = (message.row().to_owned(), message.label().to_owned());
            *handled.lock().unwrap().entry(key).or_default() += 1;
            // It is about time.
            tokio::time::sleep(Duration::from_millis(600)).await;
            Ok(())
        }
    };
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let pots = builder.consume("slow", "*", slow).open().await.unwrap();
    rig.seed(20, |_, _| {}).await;
    pots.nudge();
    eventually(PATIENCE, "every row is marked", async || {
        rig.count(doc! { "published": false }).await == 0
    })
    .await;
    let handled = handled.lock().unwrap().clone();
    assert_eq!(handled.len(), 60);
    assert!(handled.values().all(|times| *times == 1), "{handled:?}");
    pots.shutdown().await;
}

/// What came for a consumer since it is back is owed to it, though a replica is still at what it was owed before.
#[tokio::test]
async fn a_consumer_that_comes_back_while_it_is_given_up_keeps_what_is_left() {
    let mut rig = Rig::shared().await;
    rig.settings.interval = Duration::from_millis(200);
    const ROWS: u64 = 20_000;
    rig.seed(ROWS as i64, |row, _| {
        row.extend(state::owing(["billing/created"]));
    })
    .await;
    // The second is looked at when the first is done.
    for route in ["billing/created", "mailing/created"] {
        state::register(&rig.rows(), route, true).await;
    }
    let pots = rig.open().await;
    eventually(PATIENCE, "it is being given up", async || {
        state::has_dead(&rig.rows()).await
    })
    .await;
    state::serve_again(&rig.rows(), "billing/created").await;
    eventually(PATIENCE, "the next was looked at", async || {
        !state::is_known(&rig.database, "mailing").await
    })
    .await;
    let dead = state::dead(&rig.rows()).await.len() as u64;
    let owed = state::count_owing(&rig.rows(), &["billing/created"]).await;
    assert!(dead < ROWS && owed == ROWS - dead, "{dead} {owed}");
    pots.shutdown().await;
}

/// A label that had no message for a row leaves no dead letter of it.
#[tokio::test]
async fn only_what_its_label_fits_is_given_up() {
    let mut rig = Rig::shared().await;
    rig.settings.interval = Duration::from_millis(200);
    // They tell of creations.
    rig.seed(3, |row, _| {
        row.extend(state::owing(["billing/created", "mailing/updated"]));
    })
    .await;
    for route in ["billing/created", "mailing/updated"] {
        state::register(&rig.rows(), route, true).await;
    }
    let pots = rig.open().await;
    eventually(PATIENCE, "both are given up", async || {
        !state::is_known(&rig.database, "billing").await
            && !state::is_known(&rig.database, "mailing").await
    })
    .await;
    let dead = state::dead(&rig.rows()).await;
    let routes: Vec<&str> = dead.iter().map(|dead| dead.route.as_str()).collect();
    assert_eq!(routes, ["billing/created"; 3]);
    pots.shutdown().await;
}
