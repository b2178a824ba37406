//! The relay recovers from MongoDB crashes and failovers without losing events.

use std::{
    collections::HashSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::doc;
use test_support::{ReplicaSet, eventually, servers};
use toa_outbox::{Event, Outbox};

use crate::library::fixture::{Fixture, TIMEOUT};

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
    let fixture = Fixture::new(&set.uri(), &servers().await.rabbit.uri()).await;
    let created = fixture.consume("created").await;
    let outbox = fixture.open().await;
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
    eventually(
        Duration::from_secs(60),
        "every row is marked published",
        async || fixture.count(doc! { "published": false }).await == 0,
    )
    .await;
    outbox.shutdown().await;
    let rows = fixture.ids(doc! {}).await;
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
    let ids: HashSet<String> = created
        .received()
        .into_iter()
        .map(|message| message.message_id)
        .collect();
    assert_eq!(ids, rows, "delivered ids should match the stored rows");
    println!(
        "{members} members, {kills} kills: {} committed, {} delivered, {} duplicates",
        committed.len(),
        delivered.len(),
        created.duplicates().len(),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn server_crash_under_load_loses_nothing() {
    kill_under_load(1, 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn failover_under_load_loses_nothing() {
    kill_under_load(3, 2).await;
}

/// An election would roll back a commit that only the primary has.
#[tokio::test]
#[ignore = "starts its own servers"]
async fn appended_row_is_sent_only_once_a_majority_has_it() {
    let set = ReplicaSet::start(2).await;
    let mut fixture = Fixture::new(&set.uri(), "amqp://127.0.0.1:1").await;
    fixture.settings.amqp.clear();
    fixture.settings.interval = Duration::from_secs(5);
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    let outbox = Outbox::builder(&fixture.database, fixture.component, fixture.settings).consume(
        "billing",
        "*.placed",
        move |message| {
            sender.send(message.payload::<i32>().unwrap()).unwrap();
            async { Ok(()) }
        },
    );
    let outbox = outbox.open().await.unwrap();
    let mut session = fixture.database.client().start_session().await.unwrap();
    let mut place = async |order: i32| {
        let concern = mongodb::options::WriteConcern::nodes(1);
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
