//! A row is marked as published only once it has been delivered, and only once.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::doc;
use futures::future::join_all;
use test_support::{
    Progress, Rabbit, TIMEOUT, TestConsumer, eventually, exclusive_rabbit,
    features::delivery::{created_rows, seed},
    ids, is_soak, memory, store_test,
};
use toa_outbox::{Error, Event, Label, Message};

use super::library;

fn restarts() -> usize {
    if is_soak() { 5 } else { 3 }
}

/// Returns the ids of the messages in `queue`.
async fn drain(queue: &TestConsumer, rabbit: &Rabbit) -> HashSet<String> {
    queue.drain(&rabbit.uri()).await;
    let messages = queue.received().into_iter();
    messages.map(|message| message.message_id).collect()
}

/// The broker restarts repeatedly while the relay drains a backlog.
#[store_test(mongodb, sql, nightly)]
async fn published_rows_are_always_in_the_queue() {
    let rabbit = exclusive_rabbit().await;
    let fixture = library().await.with_broker_at(&rabbit.uri()).await;
    let queue = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("created")).await;
    let rows = 10_000;
    let seeded = seed(&fixture, rows).await;
    let outbox = fixture.open().await;
    for restart in 1..=restarts() {
        let target = rows * restart / 8;
        eventually(TIMEOUT, "more rows are marked published", async || {
            fixture.unpublished().await <= (rows - target) as u64
        })
        .await;
        rabbit.stop().await;
        rabbit.restart().await;
    }
    fixture.wait_published().await;
    outbox.shutdown().await;
    let queued = drain(&queue, &rabbit).await;
    assert_eq!(queued, HashSet::from_iter(seeded));
    println!("{rows} rows: {} duplicates", queue.duplicates().len());
}

/// 32 tasks write concurrently and roll back one transaction in ten while the broker restarts.
#[store_test(mongodb, nightly, workers = 2)]
async fn only_committed_rows_arrive_across_broker_restarts() {
    let rabbit = exclusive_rabbit().await;
    let fixture = library().await.with_broker_at(&rabbit.uri()).await;
    let queue = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("created")).await;
    let outbox = fixture.open_mongo().await;
    // Concurrent transactions that create the collection would conflict until they time out.
    let create = fixture.mongo().create_collection(outbox.entities().name());
    create.await.unwrap();
    let (tasks, per_task) = (32, if is_soak() { 10_000 / 32 + 1 } else { 100 });
    let (done, before) = (Arc::new(AtomicUsize::new(0)), memory(std::process::id()));
    let writers = (0..tasks).map(|task| {
        let (outbox, done) = (outbox.clone(), done.clone());
        tokio::spawn(async move {
            for index in 0..per_task {
                let id = task * per_task + index;
                let rolled_back = index % 10 == 9;
                let result = outbox
                    .transaction(async move |tx| {
                        let entity = doc! { "_id": id, "_version": 1 };
                        tx.entities()
                            .insert_one(&entity)
                            .session(tx.session())
                            .await?;
                        tx.emit(Event::created(entity)).await?;
                        if rolled_back {
                            Err(Error::abort("injected rollback"))
                        } else {
                            Ok(())
                        }
                    })
                    .await;
                assert_eq!(result.is_err(), rolled_back, "{result:?}");
                done.fetch_add(1, Relaxed);
            }
        })
    });
    let writers = tokio::spawn(join_all(writers));
    for restart in 1..=restarts() {
        let expected = tasks as usize * per_task as usize * restart / 6;
        eventually(
            Duration::from_secs(120),
            "more transactions have finished",
            async || Progress::count(done.load(Relaxed).min(expected) as u64, expected as u64),
        )
        .await;
        rabbit.stop().await;
        rabbit.restart().await;
    }
    for task in writers.await.unwrap() {
        task.unwrap();
    }
    fixture.wait_published().await;
    let after = memory(std::process::id());
    outbox.shutdown().await;
    let queued = drain(&queue, &rabbit).await;
    assert_eq!(
        queued,
        ids(&fixture.collection(), doc! {}).await,
        "the queue should hold exactly the committed rows"
    );
    assert_eq!(queued.len() as i32, tasks * (per_task - per_task / 10));
    println!(
        "{} committed, {} duplicates, memory {before} -> {after} KiB",
        queued.len(),
        queue.count() - queue.distinct(),
    );
}

/// One row is at the BSON size limit, so the update that marks it as published fails.
#[store_test(mongodb)]
async fn oversized_row_does_not_block_other_completions() {
    let fixture = library().await.with_broker().await.with_long_lease();
    let created = fixture.consumer("created").await;
    let mut rows = created_rows(&fixture, 21);
    rows[7]
        .get_document_mut("event")
        .unwrap()
        .insert("input", "");
    let padding = "x".repeat(16 * 1024 * 1024 - rows[7].to_vec().unwrap().len());
    rows[7]
        .get_document_mut("event")
        .unwrap()
        .insert("input", padding);
    fixture.insert_all(rows).await;
    let outbox = fixture.open_mongo().await;
    created.wait_for(21, TIMEOUT).await;
    fixture.wait_unpublished(1).await;
    outbox.run_once().await.unwrap();
    outbox.shutdown().await;
    assert_eq!(created.count(), 21);
}

/// The labels of a row are handled sequentially, and the sink timeout applies to each separately.
#[store_test(mongodb)]
async fn slow_handler_gets_each_label_once() {
    let mut fixture = library().await.with_long_lease();
    fixture.settings.sink_timeout = Duration::from_secs(1);
    fixture.component = fixture
        .bare_component()
        .labels(["first", "second", "third"].map(Label::new));
    let handled: Arc<Mutex<BTreeMap<(String, String), u32>>> = Arc::default();
    let counts = handled.clone();
    let handler = move |message: Message| {
        let handled = counts.clone();
        async move {
            let key = (message.row_id().to_owned(), message.label().to_owned());
            *handled.lock().unwrap().entry(key).or_default() += 1;
            // One call fits in the timeout, but three together do not.
            tokio::time::sleep(Duration::from_millis(600)).await;
            Ok(())
        }
    };
    let outbox = fixture
        .builder()
        .consume("slow", "*", handler)
        .open()
        .await
        .unwrap();
    seed(&fixture, 20).await;
    outbox.wake();
    fixture.wait_published().await;
    let handled = handled.lock().unwrap().clone();
    assert_eq!(handled.len(), 60);
    assert!(handled.values().all(|count| *count == 1), "{handled:?}");
    outbox.shutdown().await;
}
