//! Commit order while the cursor changes owners. SQLite has only one relay at a time.

use std::{collections::HashMap, sync::atomic::Ordering::Relaxed};

use futures::future::join_all;
use mongodb::Client;
use test_support::{CommitLog, rewinds, store_test};
use tokio::{
    runtime::{Builder, Runtime},
    sync::watch,
    time::{sleep, timeout},
};

use super::*;

const WRITERS: usize = 16;

/// A relay on its own runtime. Dropping it simulates a crash.
struct Instance {
    runtime: Option<Runtime>,
    service: Service,
}

impl Instance {
    async fn start(mut library: Library, sink: RecordingSink) -> Self {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let runtime = runtime.unwrap();
        let task = runtime.spawn(async move {
            // The fixture's connections must outlive this runtime.
            if library.store.is_mongo() {
                let client = Client::with_uri_str(&library.url).await.unwrap();
                library.base.store = Store::Mongo(client.database(&library.name));
            }
            open(&library, &sink, SinkOptions::commit_order()).await
        });
        Self {
            service: task.await.unwrap(),
            runtime: Some(runtime),
        }
    }

    async fn stop(self) {
        let (service, runtime) = (self.service.clone(), self.runtime.as_ref().unwrap());
        let shutdown = runtime.spawn(async move { service.shutdown().await });
        shutdown.await.unwrap();
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.runtime.take().unwrap().shutdown_background();
    }
}

/// Writes `count` rows, and returns their ids in commit order.
///
/// On MongoDB, concurrent writers hold each transaction open for a random time, so that this
/// differs from id order. SQL stores let overlapping transactions interleave, so they get one
/// writer.
async fn write_load(fixture: &Fixture, count: usize) -> Vec<String> {
    let pause = || sleep(Duration::from_millis(rand::random_range(0..100)));
    let Store::Mongo(database) = &fixture.store else {
        let mut order = Vec::new();
        for _ in 0..count / WRITERS {
            order.extend(fixture.write(WRITERS).await);
            pause().await;
        }
        return order;
    };
    let rows = database.collection(&fixture.outbox);
    let commits = CommitLog::start(&rows).await;
    let write = async |_| {
        for row in (0..count / WRITERS).map(|_| row(doc! {})) {
            let mut session = database.client().start_session().await.unwrap();
            session.start_transaction().await.unwrap();
            rows.insert_one(row).session(&mut session).await.unwrap();
            pause().await;
            session.commit_transaction().await.unwrap();
        }
    };
    join_all((0..WRITERS).map(&write)).await;
    let order = commits.collect(count, long_timeout()).await;
    assert!(!order.is_sorted(), "the rows were committed in id order");
    order
}

/// Asserts that each crash has repeated at most the one batch that was in flight.
fn assert_in_order(received: &[String], order: &[String], crashes: usize) {
    let rewinds = rewinds(received, order);
    assert!(rewinds.len() <= crashes, "{rewinds:?} after {crashes}");
    assert!(rewinds.iter().all(|&rows| rows <= 128), "{rewinds:?}");
}

#[store_test(mongodb, postgres, mysql, mariadb, workers = 2)]
async fn commit_order_survives_owner_changes() {
    let (mut library, sink) = (library().await, RecordingSink::default());
    let count = if is_soak() { 20_000 } else { 2_000 };
    // A lease that expires on a busy machine would repeat a batch without a kill.
    library.settings.heartbeat = Duration::from_secs(1);
    let start = |number| Instance::start(library.clone(), RecordingSink(sink.0.clone(), number));
    let mut instances = HashMap::new();
    for number in 0..3 {
        instances.insert(number, start(number).await);
    }
    let (done_tx, mut done_rx) = watch::channel(false);
    let mut kills = 0;
    let chaos = async {
        let period = Duration::from_secs(if is_soak() { 5 } else { 2 });
        for number in 3.. {
            if timeout(period, done_rx.changed()).await.is_ok() {
                return;
            }
            // The instance that called the sink last is its current or most recent owner.
            let Some(owner) = instances.remove(&sink.last_caller.load(Relaxed)) else {
                continue;
            };
            if number % 3 == 0 {
                owner.stop().await;
            } else {
                drop(owner);
                kills += 1;
            }
            instances.insert(number, start(number).await);
        }
    };
    let workload = async {
        let order = write_load(&library, count).await;
        sink.wait_for(count).await;
        done_tx.send_replace(true);
        order
    };
    let (order, ()) = tokio::join!(workload, chaos);
    library.wait_published().await;
    assert_in_order(&sink.rows(), &order, kills);
    assert_eq!(sink.max_in_flight.load(Relaxed), 1, "one batch at a time");
    for instance in instances.into_values() {
        instance.stop().await;
    }
}

#[store_test(mongodb, postgres, mysql, mariadb, workers = 2)]
async fn commit_order_survives_owner_crash() {
    // An expired lease would abort a request and cause a second rewind.
    let fixture = with_sink(COMMIT).await.with("HEARTBEAT", 2000);
    let first = fixture.write(1).await;
    let mut sidecars = vec![fixture.start(), fixture.start()];
    for sidecar in &sidecars {
        sidecar.wait_for_log("acquired lanes").await;
    }
    fixture.wait_distinct(SINK, 1).await;
    let kill_owner = async {
        fixture.wait_distinct(SINK, 200).await;
        // Log lines start with a timestamp, so the greatest one is the latest.
        let last_claim = |index: &usize| sidecars[*index].logs(OWNER_LOG).pop();
        let owner = (0..2).max_by_key(last_claim).unwrap();
        sidecars.remove(owner).kill();
        fixture.received(SINK).len()
    };
    let (order, before) = tokio::join!(write_load(&fixture, 640), kill_owner);
    assert!(before < 641, "the owner should be killed mid-run");
    fixture.wait_distinct(SINK, 641).await;
    fixture.wait_published().await;
    assert_in_order(&fixture.received(SINK), &[first, order].concat(), 1);
    assert!(fixture.failed().await.is_empty());
    for sidecar in sidecars {
        assert!(sidecar.stop().await.success());
    }
}

/// On a SQL store, the cursor has no position that a stale owner could move.
#[store_test(mongodb, workers = 2)]
async fn stale_owner_cannot_save_cursor() {
    let (library, sink) = (library().await, RecordingSink::default());
    let service = open(&library, &sink, SinkOptions::commit_order()).await;
    wait_for_stream(&library).await;
    commit(&service, 10).await;
    sink.wait_for(10).await;
    let is_last = |cursor: &Document| id(&doc! { "_id": cursor.get("row") }) == sink.rows()[9];
    wait_for_cursor(&library, "the cursor reaches the last row", is_last).await;
    let rows = library.collection();
    state::take_over(&rows, SINK).await;
    let before = state::cursor(&rows, SINK).await.unwrap();
    commit(&service, 1).await;
    // The stale save is refused, so the instance takes over again and repeats the row.
    let is_repeated = async || sink.rows().len() == 12;
    eventually(TIMEOUT, "the row is redelivered", is_repeated).await;
    assert_eq!(sink.distinct().len(), 11);
    assert_eq!(sink.rows()[10], sink.rows()[11]);
    eventually(TIMEOUT, "the new owner saves the cursor", async || {
        let cursor = state::cursor(&rows, SINK).await.unwrap();
        cursor.epoch == before.epoch + 1 && cursor.token != before.token
    })
    .await;
    service.shutdown().await;
}
