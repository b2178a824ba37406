//! Nothing is lost when the relay or its database crashes, stalls or fails over.

use std::{
    collections::{BTreeSet, HashSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::doc;
use mongodb::options::WriteConcern;
use test_support::{
    Fixture, ReplicaSet, Reply, TIMEOUT, eventually,
    features::delivery::{webhook_fixture, with_broker},
    ids, store_test,
};
use toa_outbox::{Event, Outbox};

use super::{Transaction, commit_change};
use crate::common::Library;

#[store_test(mongodb, sql, every_store)]
async fn relay_killed_during_delivery_loses_nothing() {
    let fixture = webhook_fixture(&["hook"]).await.with("HEARTBEAT", 500);
    let mut committed = BTreeSet::new();
    for round in 0..3 {
        for index in 0..60 {
            let id = format!("{round}-{index}");
            let mut transaction = Transaction::begin(&fixture).await;
            transaction.insert(&id).await;
            if index % 10 == 0 {
                transaction.rollback().await;
            } else {
                transaction.commit().await;
                committed.insert(id);
            }
        }
        // Accept the earlier rounds and part of this one. The rest is in flight at the kill.
        let stalled = format!("{round}-2");
        fixture.hook.respond_with(move |request| {
            let messages = request.messages();
            if messages[0]["row"].as_str().unwrap().starts_with(&stalled) {
                Reply::Hang
            } else {
                Reply::status(204)
            }
        });
        let sidecar = fixture.start();
        fixture
            .wait_received("hook", &[format!("{round}-59")])
            .await;
        sidecar.kill();
    }
    assert!(fixture.distinct("hook") < committed.len());

    fixture.hook.respond_with(|_| Reply::status(204));
    let _sidecar = fixture.start();
    fixture.wait_finished().await;
    assert_eq!(BTreeSet::from_iter(fixture.received("hook")), committed);
}

/// Background writers that record the id of every acknowledged commit.
struct Writers {
    stop: Arc<AtomicBool>,
    committed: Arc<Mutex<HashSet<i32>>>,
    tasks: tokio::task::JoinSet<()>,
}

impl Writers {
    fn start(outbox: &Outbox) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let committed: Arc<Mutex<HashSet<i32>>> = Arc::default();
        let mut tasks = tokio::task::JoinSet::new();
        for task in 0..8 {
            let (outbox, stop, committed) = (outbox.clone(), stop.clone(), committed.clone());
            tasks.spawn(async move {
                for id in (task..).step_by(8) {
                    if stop.load(Relaxed) {
                        return;
                    }
                    let result = outbox
                        .transaction(async move |tx| {
                            tx.emit(Event::created(doc! { "_id": id })).await
                        })
                        .await;
                    if result.is_ok() {
                        committed.lock().unwrap().insert(id);
                    }
                }
            });
        }
        Self {
            stop,
            committed,
            tasks,
        }
    }

    fn committed(&self) -> usize {
        self.committed.lock().unwrap().len()
    }

    /// Waits for `rows` more commits.
    async fn wait_commits(&self, rows: usize) {
        let target = self.committed() + rows;
        eventually(
            Duration::from_secs(90),
            "more transactions commit",
            async || self.committed() >= target,
        )
        .await;
    }

    async fn finish(self) -> HashSet<i32> {
        self.stop.store(true, Relaxed);
        self.tasks.join_all().await;
        Arc::into_inner(self.committed)
            .unwrap()
            .into_inner()
            .unwrap()
    }
}

async fn kill_under_load(members: usize, kills: usize) {
    let set = ReplicaSet::start(members).await;
    let fixture = Library::on(&Fixture::on_mongo(&set.uri()).await)
        .with_broker()
        .await;
    let created = fixture.consumer("created").await;
    let outbox = fixture.open_mongo().await;
    let writers = Writers::start(&outbox);
    for _ in 0..kills {
        writers.wait_commits(200).await;
        let primary = set.primary_index().await;
        set.kill(primary).await;
        if members > 1 {
            writers.wait_commits(100).await;
        }
        set.restart(primary).await;
    }
    writers.wait_commits(200).await;
    let committed = writers.finish().await;
    fixture.wait_published().await;
    outbox.shutdown().await;
    let rows = ids(&fixture.collection(), doc! {}).await;
    created.wait_for(rows.len(), TIMEOUT).await;
    let delivered: HashSet<i32> = created
        .received()
        .iter()
        .map(|message| {
            let state: serde_json::Value = serde_json::from_slice(&message.body).unwrap();
            state["_id"].as_i64().unwrap() as i32
        })
        .collect();
    let lost: Vec<_> = committed.difference(&delivered).collect();
    assert!(lost.is_empty(), "lost {lost:?}");
    let received = created.received().into_iter();
    let received = HashSet::from_iter(received.map(|message| message.message_id));
    assert_eq!(received, rows, "delivered ids should match the stored rows");
    println!(
        "{members} members, {kills} kills: {} committed, {} delivered, {} duplicates",
        committed.len(),
        delivered.len(),
        created.duplicates().len(),
    );
}

#[store_test(mongodb, nightly, workers = 2)]
async fn server_crash_under_load_loses_nothing() {
    kill_under_load(1, 3).await;
}

#[store_test(mongodb, nightly, workers = 2)]
async fn failover_under_load_loses_nothing() {
    kill_under_load(3, 2).await;
}

/// An election would roll back a commit that only the primary has.
#[store_test(mongodb, nightly)]
async fn appended_row_is_sent_only_once_a_majority_has_it() {
    let set = ReplicaSet::start(2).await;
    let mut fixture = Library::on(&Fixture::on_mongo(&set.uri()).await);
    fixture.settings.interval = Duration::from_secs(5);
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    let outbox = fixture
        .builder()
        .consume("billing", "*.placed", move |message| {
            sender.send(message.payload::<i32>().unwrap()).unwrap();
            async { Ok(()) }
        });
    let outbox = outbox.open().await.unwrap().mongo().clone();
    let mut session = fixture.mongo().client().start_session().await.unwrap();
    let mut place = async |order: i32| {
        let concern = WriteConcern::nodes(1);
        session
            .start_transaction()
            .write_concern(concern)
            .await
            .unwrap();
        let staged = outbox
            .append(&mut session, Event::named("placed", order))
            .await;
        session.commit_transaction().await.unwrap();
        outbox.publish(staged.unwrap().unwrap());
    };
    // A poll would find the row only after 15 seconds.
    place(1).await;
    let first = tokio::time::timeout(Duration::from_secs(10), received.recv()).await;
    assert_eq!(first, Ok(Some(1)));

    let secondary = 1 - set.primary_index().await;
    set.pause(secondary);
    place(2).await;
    let second = tokio::time::timeout(Duration::from_secs(2), received.recv()).await;
    set.resume(secondary);
    assert!(second.is_err(), "{second:?}");
    let second = tokio::time::timeout(TIMEOUT, received.recv()).await;
    assert_eq!(second, Ok(Some(2)));
}

#[store_test(mongodb, nightly)]
async fn stalled_writes_end_on_the_server() {
    let mongo = ReplicaSet::start(1).await;
    let fixture = with_broker(Fixture::on_mongo(&mongo.uri()).await)
        .await
        .with_timers(500, 300);
    let sidecar = fixture.start();
    commit_change(&fixture).await;
    fixture.wait_published().await;
    let admin = mongo.client().await.database("admin");
    admin
        .run_command(doc! { "fsync": 1, "lock": true })
        .await
        .unwrap();
    let registry = format!("{}.outbox_sinks", fixture.name);
    let mut first = None;
    eventually(TIMEOUT, "the server ends a stalled write", async || {
        let query = doc! { "currentOp": 1, "ns": &registry, "secs_running": { "$gte": 2 } };
        let reply = admin.run_command(query).await.unwrap();
        let stalled = reply.get_array("inprog").unwrap().iter();
        let stalled = Vec::from_iter(stalled.filter_map(|it| it.as_document()?.get("opid")));
        first = first.take().or(stalled.first().copied().cloned());
        first
            .as_ref()
            .is_some_and(|first| !stalled.contains(&first))
    })
    .await;
    admin.run_command(doc! { "fsyncUnlock": 1 }).await.unwrap();
    commit_change(&fixture).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}
