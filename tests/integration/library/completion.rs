//! Marking rows as published under load and broker restarts, and changing the retention.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::{Document, doc};
use futures::future::join_all;
use test_support::{Rabbit, ReplicaSet, TestConsumer, eventually, memory, servers, state};
use toa_outbox::{Error, Event, Retention};

use crate::library::{
    fixture::{Fixture, TIMEOUT, is_soak},
    load::soak_or,
};

/// The broker restarts repeatedly while the relay drains a backlog.
#[tokio::test]
#[ignore = "starts its own servers"]
async fn published_rows_are_always_in_the_queue() {
    let rabbit = Rabbit::start().await;
    let fixture = Fixture::new(&servers().await.mongo.uri(), &rabbit.uri()).await;
    let queue = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("created")).await;
    let rows = 10_000;
    fixture.seed(rows, |_, _| {}).await;
    let outbox = fixture.open().await;
    for restart in 1..=soak_or(3, 5) {
        let target = rows * restart / 8;
        eventually(TIMEOUT, "more rows are marked published", async || {
            fixture.count(doc! { "published": true }).await >= target as u64
        })
        .await;
        rabbit.stop().await;
        rabbit.restart().await;
    }
    fixture.drained().await;
    outbox.shutdown().await;
    queue.drain(&rabbit.uri()).await;
    let queued: HashSet<String> = queue
        .received()
        .into_iter()
        .map(|message| message.message_id)
        .collect();
    assert_eq!(queued, fixture.ids(doc! { "published": true }).await);
    assert_eq!(queued.len(), rows as usize);
    println!(
        "{rows} rows, 5 restarts: {} duplicates",
        queue.count() - queue.distinct()
    );
}

/// 32 tasks write concurrently and roll back one transaction in ten while the broker restarts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn only_committed_rows_arrive_across_broker_restarts() {
    let rabbit = Rabbit::start().await;
    let fixture = Fixture::new(&servers().await.mongo.uri(), &rabbit.uri()).await;
    let queue = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("created")).await;
    let outbox = fixture.open().await;
    // Concurrent transactions that create the collection would conflict until they time out.
    let create = fixture.database.create_collection(outbox.entities().name());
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
    for restart in 1..=soak_or(3, 5) {
        eventually(
            Duration::from_secs(120),
            "more transactions have finished",
            async || done.load(Relaxed) >= tasks as usize * per_task as usize * restart / 6,
        )
        .await;
        rabbit.stop().await;
        rabbit.restart().await;
    }
    for task in writers.await.unwrap() {
        task.unwrap();
    }
    fixture.drained().await;
    let after = memory(std::process::id());
    outbox.shutdown().await;
    queue.drain(&rabbit.uri()).await;
    let queued: HashSet<String> = queue
        .received()
        .into_iter()
        .map(|message| message.message_id)
        .collect();
    assert_eq!(
        queued,
        fixture.ids(doc! {}).await,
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
#[tokio::test]
async fn oversized_row_does_not_block_other_completions() {
    let fixture = Fixture::shared().await.with_long_lease();
    let created = fixture.consume("created").await;
    let limit = 16 * 1024 * 1024;
    fixture
        .seed(21, |row, index| {
            if index == 7 {
                let event = row.get_document_mut("event").unwrap();
                event.insert("input", "");
                let padding = limit - row.to_vec().unwrap().len();
                let event = row.get_document_mut("event").unwrap();
                event.insert("input", "x".repeat(padding));
            }
        })
        .await;
    let outbox = fixture.open().await;
    created.wait_for(21, TIMEOUT).await;
    eventually(TIMEOUT, "the other rows are marked published", async || {
        fixture.count(doc! { "published": true }).await == 20
    })
    .await;
    outbox.run_once().await.unwrap();
    outbox.shutdown().await;
    assert_eq!(created.count(), 21);
}

#[tokio::test]
async fn foreign_ttl_index_is_not_modified() {
    let mut fixture = Fixture::shared().await;
    let create_index = doc! {
        "createIndexes": fixture.rows().name(),
        "indexes": [{ "key": { "publishedAt": 1 }, "name": "mine", "expireAfterSeconds": 5 }],
    };
    fixture.database.run_command(create_index).await.unwrap();
    for retention in [Retention::For(Duration::from_secs(60)), Retention::Forever] {
        fixture.settings.retention = Some(retention);
        fixture.open().await.shutdown().await;
        assert_eq!(fixture.ttl().await, Some(Duration::from_secs(5)));
    }
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn open_succeeds_without_retention_privileges() {
    let set = ReplicaSet::start_with(1, &[]).await;
    let mut fixture = Fixture::new(&set.uri(), &servers().await.rabbit.uri()).await;
    fixture.open().await.shutdown().await;
    set.fail_command(doc! {
        "mode": "alwaysOn",
        "data": { "failCommands": ["create", "createIndexes", "collMod", "dropIndexes"], "errorCode": 13 },
    })
    .await;
    let minute = Duration::from_secs(60);
    for retention in [Retention::For(minute), Retention::Forever] {
        fixture.settings.retention = Some(retention);
        let created = fixture.consume("created").await;
        let outbox = fixture.open().await;
        outbox
            .create(Document::new(), Document::new())
            .await
            .unwrap();
        created.wait_for(1, TIMEOUT).await;
        outbox.shutdown().await;
    }
    set.clear_fail_point().await;
    assert_eq!(fixture.ttl().await, Some(Duration::from_secs(86_400)));
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn refused_ttl_change_is_an_issue_until_it_succeeds() {
    let set = ReplicaSet::start_with(1, &[]).await;
    let mut fixture = Fixture::new(&set.uri(), &servers().await.rabbit.uri()).await;
    fixture.open().await.shutdown().await;
    let minute = Duration::from_secs(60);
    for (command, ttl) in [
        ("collMod", Some(minute)),
        ("dropIndexes", None),
        ("createIndexes", Some(minute)),
    ] {
        let data = doc! { "failCommands": [command], "errorCode": 13 };
        set.fail_command(doc! { "mode": "alwaysOn", "data": data })
            .await;
        fixture.settings.retention = Some(ttl.map_or(Retention::Forever, Retention::For));
        let outbox = fixture.open().await;
        let is_reported = || format!("{:?}", outbox.health()).contains("updating the TTL index");
        eventually(TIMEOUT, command, async || is_reported()).await;
        set.clear_fail_point().await;
        eventually(TIMEOUT, "the issue ends", async || !is_reported()).await;
        assert_eq!(fixture.ttl().await, ttl);
        outbox.shutdown().await;
    }
}

#[tokio::test]
async fn recreated_outbox_is_delivered_without_indexes_until_restart() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.interval = Duration::from_millis(500);
    let created = fixture.consume("created").await;
    let outbox = fixture.open().await;
    fixture.rows().drop().await.unwrap();
    // Only the pump finds these rows. Each of its two queries hints an index.
    fixture
        .seed(2, |row, index| {
            if index == 0 {
                row.extend(state::outstanding_fields(["amqp/created"]));
            }
        })
        .await;
    created.wait_for(2, TIMEOUT).await;
    fixture.drained().await;
    outbox.shutdown().await;
    assert!(!state::is_indexed(&fixture.rows()).await);

    fixture.open().await.shutdown().await;
    assert!(state::is_indexed(&fixture.rows()).await);
    assert_eq!(fixture.ttl().await, Some(Duration::from_secs(86_400)));
}
