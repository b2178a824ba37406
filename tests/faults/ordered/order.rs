//! In which order, from whom, and who goes on.

use std::{
    collections::HashMap,
    sync::{Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

use bson::doc;
use futures::future::join_all;
use toa_outbox::{Component, Label, Outbox, SinkOptions};
use tokio::{runtime::Runtime, sync::watch};

use super::{Log, SINK, cursor, open, patience, rig, wait_for_stream, write};
use crate::{
    rig::{PATIENCE, Rig, soak},
    support::{Commits, eventually, id, jumps, row, state},
};

#[tokio::test(flavor = "multi_thread")]
async fn rows_come_in_the_order_of_their_commits_and_not_in_that_of_their_ids() {
    let rig = rig().await;
    let log = Log::default();
    let pots = open(&rig, &log, SinkOptions::ordered()).await;
    wait_for_stream(&rig).await;
    write(&pots, 1).await;
    log.has(1).await;
    // Its id is older than those that follow, and it commits after them.
    let insider = pots.clone();
    let (ready, is_ready) = tokio::sync::oneshot::channel();
    let (go, may_go) = tokio::sync::oneshot::channel::<()>();
    let holding = tokio::spawn(async move {
        let gates = Mutex::new(Some((ready, may_go)));
        insider
            .transaction(async move |tx| {
                tx.emit(toa_outbox::Event::created(doc! { "late": true }))
                    .await?;
                let gates = gates.lock().unwrap().take();
                if let Some((ready, may_go)) = gates {
                    ready.send(()).unwrap();
                    may_go.await.unwrap();
                }
                Ok::<_, toa_outbox::Error>(())
            })
            .await
            .unwrap();
    });
    is_ready.await.unwrap();
    write(&pots, 20).await;
    log.has(21).await;
    go.send(()).unwrap();
    holding.await.unwrap();
    write(&pots, 5).await;
    log.has(27).await;
    rig.settled().await;
    let taken = log.0.taken.borrow().clone();
    assert_eq!(taken.len(), 27, "each once");
    let late = taken
        .iter()
        .position(|taken| String::from_utf8_lossy(&taken.body).contains("late"));
    assert_eq!(late, Some(21));
    let mut ids = log.rows();
    ids.sort();
    assert_ne!(ids, log.rows(), "it is older by its id");
    let positions: Vec<_> = taken
        .iter()
        .map(|taken| taken.position.clone().unwrap())
        .collect();
    assert!(positions.is_sorted(), "{positions:?}");
    pots.shutdown().await;
}

/// One replica in a runtime of its own, that can be ended as a kill would.
struct Replica {
    runtime: Option<Runtime>,
    outbox: Outbox,
}

impl Replica {
    async fn start(
        uri: String,
        name: String,
        settings: toa_outbox::Settings,
        component: Component,
        log: Log,
    ) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let opening = runtime.spawn(async move {
            let client = mongodb::Client::with_uri_str(uri).await.unwrap();
            let builder = Outbox::builder(&client.database(&name), component, settings);
            let builder = builder.sink_with(SINK, ["*"], log, SinkOptions::ordered());
            builder.open().await.unwrap()
        });
        let outbox = opening.await.unwrap();
        Self {
            runtime: Some(runtime),
            outbox,
        }
    }

    /// Without a word to anybody.
    fn kill(mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }

    async fn stop(mut self) {
        let outbox = self.outbox.clone();
        if let Some(runtime) = self.runtime.take() {
            runtime
                .spawn(async move { outbox.shutdown().await })
                .await
                .unwrap();
            runtime.shutdown_background();
        }
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Rows of 16 writers whose transactions are held open for a random time.
async fn hold_and_write(rig: &Rig, count: usize) {
    let writers = (0..16).map(|writer| {
        let (database, rows, namespace) = (rig.database.clone(), rig.rows(), writer);
        async move {
            for _ in 0..count / 16 {
                let row = row(doc! { "_id": namespace });
                let mut session = database.client().start_session().await.unwrap();
                session.start_transaction().await.unwrap();
                rows.insert_one(row).session(&mut session).await.unwrap();
                // Time is the subject: transactions commit in another order than they began.
                let held = Duration::from_millis(rand::random_range(0..100));
                tokio::time::sleep(held).await;
                session.commit_transaction().await.unwrap();
            }
        }
    });
    join_all(writers).await;
}

async fn owner_epoch(rig: &Rig) -> i64 {
    cursor(rig).await.map_or(0, |cursor| cursor.epoch)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_is_in_the_order_of_the_commits_while_owners_are_killed_and_go() {
    let mut rig = rig().await;
    let count = if soak() { 20_000 } else { 2_000 };
    rig.settings.slot = None;
    rig.settings.heartbeat = Duration::from_millis(300);
    let log = Log::default();
    let uri = crate::support::servers().await.mongo.uri();
    let name = rig.database.name().to_owned();
    let start = |number| {
        let (uri, name, log) = (uri.clone(), name.clone(), Log(log.0.clone(), number));
        Replica::start(uri, name, rig.settings.clone(), rig.component.clone(), log)
    };
    let mut replicas = HashMap::new();
    for number in 0..3 {
        replicas.insert(number, start(number).await);
    }
    let commits = Commits::of(&rig.rows()).await;
    let writing = hold_and_write(&rig, count);
    let (done, mut is_done) = watch::channel(false);
    let (mut kills, mut leaves) = (0, 0);
    let killing = async {
        let every = Duration::from_secs(if soak() { 5 } else { 2 });
        for number in 3.. {
            let over = tokio::time::timeout(every, is_done.wait_for(|&done| done)).await;
            if over.is_ok() {
                return;
            }
            // That which owns the sink, or did last.
            let Some(owner) = replicas.remove(&log.0.last.load(Relaxed)) else {
                continue;
            };
            match number % 3 {
                0 => {
                    owner.stop().await;
                    leaves += 1;
                }
                _ => {
                    owner.kill();
                    kills += 1;
                }
            }
            replicas.insert(number, start(number).await);
        }
    };
    let all = async {
        writing.await;
        log.has(count).await;
        done.send_replace(true);
    };
    futures::join!(all, killing);
    let order = commits.all(count, patience()).await;
    rig.settled().await;
    let jumps = jumps(&log.rows(), &order);
    println!(
        "{count} rows, {kills} kills, {leaves} leaves, {} owners, repeated {jumps:?}",
        owner_epoch(&rig).await
    );
    // Each by the batch that was on its way when its owner was killed, and not by more.
    assert!(jumps.len() <= kills, "{jumps:?} after {kills} kills");
    assert!(jumps.iter().all(|&rows| rows <= 128), "{jumps:?}");
    assert_eq!(log.0.most.load(Relaxed), 1, "one batch at a time");
    for replica in replicas.into_values() {
        replica.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_save_of_an_earlier_owner_changes_nothing() {
    let rig = rig().await;
    let log = Log::default();
    let pots = open(&rig, &log, SinkOptions::ordered()).await;
    wait_for_stream(&rig).await;
    write(&pots, 10).await;
    log.has(10).await;
    let last = log.rows().pop();
    eventually(PATIENCE, "all of it is saved", async || {
        let row = cursor(&rig).await.and_then(|cursor| cursor.row);
        row.map(|row| id(&doc! { "_id": row })) == last
    })
    .await;
    // Another takes over, as far as the cursor knows.
    state::take_over(&rig.rows(), SINK).await;
    let before = cursor(&rig).await.unwrap();
    write(&pots, 1).await;
    log.has(11).await;
    // Its save came too late, so it takes over anew, from where that one was, and delivers the row again.
    eventually(PATIENCE, "it is delivered again", async || {
        log.rows().len() == 12
    })
    .await;
    let rows = log.rows();
    assert_eq!(rows[10], rows[11]);
    eventually(PATIENCE, "it saves under an epoch of its own", async || {
        let cursor = cursor(&rig).await.unwrap();
        cursor.epoch == before.epoch + 1 && cursor.token != before.token
    })
    .await;
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn beside_the_broker_each_has_its_share_whoever_is_first() {
    let rig = Rig::shared().await;
    let checker = rig.consume("created").await;
    let log = Log::default();
    let pots = open(&rig, &log, SinkOptions::ordered()).await;
    write(&pots, 500).await;
    checker.wait_for(500, PATIENCE).await;
    log.has(500).await;
    rig.settled().await;
    assert_eq!((checker.count(), log.rows().len()), (500, 500));
    pots.shutdown().await;
}

/// An instance that lacks a label moves the cursor past rows that still need that label. The next
/// owner makes those rows due, and its pump polls while these updates are still running.
#[tokio::test(flavor = "multi_thread")]
async fn label_missed_by_the_previous_owner_is_delivered_once() {
    // Concurrent outboxes advance the majority commit point, which exposes half-finished updates.
    join_all((0..8).map(|_| deliver_missed_label())).await;
}

async fn deliver_missed_label() {
    const ROWS: usize = 400;
    let mut rig = rig().await;
    let log = Log::default();
    let both_labels = rig.bare().labels([Label::created(), Label::sync()]);
    rig.component = both_labels.clone();
    let first = open(&rig, &log, SinkOptions::ordered()).await;
    wait_for_stream(&rig).await;
    first.shutdown().await;

    rig.component = rig.bare().labels([Label::created()]);
    let without_sync = open(&rig, &log, SinkOptions::ordered()).await;
    rig.seed(ROWS as i64, |_, _| {}).await;
    log.has(ROWS).await;
    without_sync.shutdown().await;
    assert_eq!(log.rows().len(), ROWS);

    rig.component = both_labels;
    let last = open(&rig, &log, SinkOptions::ordered()).await;
    rig.settled().await;
    last.shutdown().await;
    assert_eq!(log.rows().len(), 2 * ROWS);
}
