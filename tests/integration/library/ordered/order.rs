//! Commit order, ownership changes and cursor fencing.

use std::{
    collections::HashMap,
    sync::{Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

use bson::doc;
use futures::future::join_all;
use test_support::{CommitLog, eventually, id, rewinds, row, state};
use toa_outbox::{Component, Label, Outbox, RetryPolicy, SinkOptions};
use tokio::{runtime::Runtime, sync::watch};

use super::{
    RecordingSink, SINK, cursor, fixture, long_timeout, open, wait_for_stream, write_rows,
};
use crate::library::fixture::{Fixture, TIMEOUT, build_rows, is_soak};

#[tokio::test(flavor = "multi_thread")]
async fn rows_arrive_in_commit_order_not_id_order() {
    let fixture = fixture().await;
    let sink = RecordingSink::default();
    let outbox = open(&fixture, &sink, SinkOptions::commit_order()).await;
    wait_for_stream(&fixture).await;
    write_rows(&outbox, 1).await;
    sink.wait_for(1).await;
    // This row gets its id before the next 20 rows, but commits after them.
    let writer = outbox.clone();
    let (ready_tx, ready_rx) = tokio::sync::oneshot::channel();
    let (go_tx, go_rx) = tokio::sync::oneshot::channel::<()>();
    let slow_commit = tokio::spawn(async move {
        let channels = Mutex::new(Some((ready_tx, go_rx)));
        writer
            .transaction(async move |tx| {
                tx.emit(toa_outbox::Event::created(doc! { "late": true }))
                    .await?;
                let channels = channels.lock().unwrap().take();
                if let Some((ready_tx, go_rx)) = channels {
                    ready_tx.send(()).unwrap();
                    go_rx.await.unwrap();
                }
                Ok::<_, toa_outbox::Error>(())
            })
            .await
            .unwrap();
    });
    ready_rx.await.unwrap();
    write_rows(&outbox, 20).await;
    sink.wait_for(21).await;
    go_tx.send(()).unwrap();
    slow_commit.await.unwrap();
    write_rows(&outbox, 5).await;
    sink.wait_for(27).await;
    fixture.drained().await;
    let records = sink.0.records.borrow().clone();
    assert_eq!(records.len(), 27, "expected no duplicates");
    let late = records
        .iter()
        .position(|record| String::from_utf8_lossy(&record.body).contains("late"));
    assert_eq!(late, Some(21));
    let mut ids = sink.rows();
    ids.sort();
    assert_ne!(ids, sink.rows(), "commit order should differ from id order");
    let positions: Vec<_> = records
        .iter()
        .map(|record| record.position.clone().unwrap())
        .collect();
    assert!(positions.is_sorted(), "{positions:?}");
    outbox.shutdown().await;
}

/// A relay instance on its own runtime, so that it can be killed abruptly.
struct Instance {
    runtime: Option<Runtime>,
    outbox: Outbox,
}

impl Instance {
    async fn start(
        uri: String,
        name: String,
        settings: toa_outbox::Settings,
        component: Component,
        sink: RecordingSink,
    ) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let task = runtime.spawn(async move {
            let client = mongodb::Client::with_uri_str(uri).await.unwrap();
            let builder = Outbox::builder(&client.database(&name), component, settings);
            let builder = builder.sink_with(SINK, ["*"], sink, SinkOptions::commit_order());
            builder.open().await.unwrap()
        });
        let outbox = task.await.unwrap();
        Self {
            runtime: Some(runtime),
            outbox,
        }
    }

    /// Simulates a crash: drops the runtime without a graceful shutdown.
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

impl Drop for Instance {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Inserts rows from 16 writers that each hold their transactions open for a random time.
async fn write_concurrently(fixture: &Fixture, count: usize) {
    let writers = (0..16).map(|writer| {
        let (database, rows, id) = (fixture.database.clone(), fixture.rows(), writer);
        async move {
            for _ in 0..count / 16 {
                let row = row(doc! { "_id": id });
                let mut session = database.client().start_session().await.unwrap();
                session.start_transaction().await.unwrap();
                rows.insert_one(row).session(&mut session).await.unwrap();
                // Make the commit order differ from the insertion order.
                let delay = Duration::from_millis(rand::random_range(0..100));
                tokio::time::sleep(delay).await;
                session.commit_transaction().await.unwrap();
            }
        }
    });
    join_all(writers).await;
}

async fn owner_epoch(fixture: &Fixture) -> i64 {
    cursor(fixture).await.map_or(0, |cursor| cursor.epoch)
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_order_survives_owner_changes() {
    let mut fixture = fixture().await;
    let count = if is_soak() { 20_000 } else { 2_000 };
    // A lease that expires on a busy machine would repeat a batch without a kill.
    fixture.settings.heartbeat = Duration::from_secs(1);
    let sink = RecordingSink::default();
    let uri = test_support::servers().await.mongo.uri();
    let name = fixture.database.name().to_owned();
    let start = |number| {
        let (uri, name, sink) = (
            uri.clone(),
            name.clone(),
            RecordingSink(sink.0.clone(), number),
        );
        Instance::start(
            uri,
            name,
            fixture.settings.clone(),
            fixture.component.clone(),
            sink,
        )
    };
    let mut instances = HashMap::new();
    for number in 0..3 {
        instances.insert(number, start(number).await);
    }
    let commits = CommitLog::start(&fixture.rows()).await;
    let writers = write_concurrently(&fixture, count);
    let (done_tx, mut done_rx) = watch::channel(false);
    let (mut kills, mut shutdowns) = (0, 0);
    let chaos = async {
        let period = Duration::from_secs(if is_soak() { 5 } else { 2 });
        for number in 3.. {
            let finished = tokio::time::timeout(period, done_rx.wait_for(|&done| done)).await;
            if finished.is_ok() {
                return;
            }
            // The instance that called the sink last is its current or most recent owner.
            let Some(owner) = instances.remove(&sink.0.last_caller.load(Relaxed)) else {
                continue;
            };
            match number % 3 {
                0 => {
                    owner.stop().await;
                    shutdowns += 1;
                }
                _ => {
                    owner.kill();
                    kills += 1;
                }
            }
            instances.insert(number, start(number).await);
        }
    };
    let workload = async {
        writers.await;
        sink.wait_for(count).await;
        done_tx.send_replace(true);
    };
    futures::join!(workload, chaos);
    let order = commits.collect(count, long_timeout()).await;
    fixture.drained().await;
    let rewinds = rewinds(&sink.rows(), &order);
    println!(
        "{count} rows, {kills} kills, {shutdowns} shutdowns, {} owners, rewinds {rewinds:?}",
        owner_epoch(&fixture).await
    );
    // Each kill may repeat at most the one batch that was in flight.
    assert!(rewinds.len() <= kills, "{rewinds:?} after {kills} kills");
    assert!(rewinds.iter().all(|&rows| rows <= 128), "{rewinds:?}");
    assert_eq!(sink.0.max_in_flight.load(Relaxed), 1, "one batch at a time");
    for instance in instances.into_values() {
        instance.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_owner_cannot_save_cursor() {
    let fixture = fixture().await;
    let sink = RecordingSink::default();
    let outbox = open(&fixture, &sink, SinkOptions::commit_order()).await;
    wait_for_stream(&fixture).await;
    write_rows(&outbox, 10).await;
    sink.wait_for(10).await;
    let last = sink.rows().pop();
    eventually(TIMEOUT, "the cursor reaches the last row", async || {
        let row = cursor(&fixture).await.and_then(|cursor| cursor.row);
        row.map(|row| id(&doc! { "_id": row })) == last
    })
    .await;
    // Simulate a takeover by another instance.
    state::take_over(&fixture.rows(), SINK).await;
    let before = cursor(&fixture).await.unwrap();
    write_rows(&outbox, 1).await;
    sink.wait_for(11).await;
    // The stale save is refused, so the instance takes over again and repeats the row.
    eventually(TIMEOUT, "the row is redelivered", async || {
        sink.rows().len() == 12
    })
    .await;
    let rows = sink.rows();
    assert_eq!(rows[10], rows[11]);
    eventually(
        TIMEOUT,
        "the cursor is saved with a new epoch",
        async || {
            let cursor = cursor(&fixture).await.unwrap();
            cursor.epoch == before.epoch + 1 && cursor.token != before.token
        },
    )
    .await;
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ordered_sink_and_broker_each_receive_once() {
    let fixture = Fixture::shared().await.with_long_lease();
    let consumer = fixture.consume("created").await;
    let sink = RecordingSink::default();
    let outbox = open(&fixture, &sink, SinkOptions::commit_order()).await;
    write_rows(&outbox, 500).await;
    consumer.wait_for(500, TIMEOUT).await;
    sink.wait_for(500).await;
    fixture.drained().await;
    assert_eq!((consumer.count(), sink.rows().len()), (500, 500));
    outbox.shutdown().await;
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
    let mut fixture = fixture().await;
    let sink = RecordingSink::default();
    let both_labels = fixture
        .bare_component()
        .labels([Label::created(), Label::sync()]);
    fixture.component = both_labels.clone();
    let first = open(&fixture, &sink, SinkOptions::commit_order()).await;
    wait_for_stream(&fixture).await;
    first.shutdown().await;

    fixture.component = fixture.bare_component().labels([Label::created()]);
    let without_sync = open(&fixture, &sink, SinkOptions::commit_order()).await;
    fixture.seed(ROWS as i64, |_, _| {}).await;
    sink.wait_for(ROWS).await;
    without_sync.shutdown().await;
    assert_eq!(sink.rows().len(), ROWS);

    fixture.component = both_labels;
    let last = open(&fixture, &sink, SinkOptions::commit_order()).await;
    fixture.drained().await;
    last.shutdown().await;
    assert_eq!(sink.rows().len(), 2 * ROWS);
}

/// Neither instance has all labels. The one without the cursor sends the label that only it has,
/// but not before the cursor has passed the row.
#[tokio::test(flavor = "multi_thread")]
async fn label_that_the_owner_lacks_follows_the_cursor() {
    const ROWS: usize = 5;
    let mut fixture = Fixture::shared().await;
    let sink = RecordingSink::default();
    let mut outboxes = Vec::new();
    for label in ["old", "new"] {
        let labels = [Label::created(), Label::new(label).when(|_| Ok(true))];
        fixture.component = fixture.bare_component().labels(labels);
        let options = SinkOptions::commit_order().retry(RetryPolicy::forever());
        outboxes.push(open(&fixture, &sink, options).await);
    }
    wait_for_stream(&fixture).await;
    let rows = build_rows(ROWS as i64, |_, _| {});
    sink.0.failing.lock().unwrap().insert(id(&rows[0]));
    fixture.rows().insert_many(&rows).await.unwrap();
    // The broker's completions add the ordered sink's deliveries, where a pump can find them.
    eventually(TIMEOUT, "the broker has received every row", async || {
        state::count_outstanding_for(&fixture.rows(), "amqp").await == 0
    })
    .await;
    for outbox in &outboxes {
        outbox.run_once().await.unwrap();
    }
    assert_eq!(sink.rows(), [""; 0], "rows overtook the blocked one");

    sink.0.failing.lock().unwrap().clear();
    fixture.drained().await;
    join_all(outboxes.iter().map(Outbox::shutdown)).await;
    assert_eq!(sink.rows().len(), 3 * ROWS);
}
