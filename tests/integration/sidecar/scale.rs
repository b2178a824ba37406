//! One sidecar relaying many collections.

use std::time::Duration;

use bson::{Document, doc};
use futures::{StreamExt, TryStreamExt, stream};
use mongodb::Collection;
use test_support::{ReplicaSet, TIMEOUT, TestConsumer, eventually, servers, unique};

use crate::sidecar::fixture::{Fixture, row};

const COLLECTIONS: usize = 200;

/// Creates outboxes as a non-Rust service would: each has one published row and no indexes.
async fn create_outboxes(fixture: &Fixture) -> Vec<Collection<Document>> {
    let names = (0..COLLECTIONS).map(|n| format!("{}_{n}_outbox", fixture.collection));
    let tasks = stream::iter(names).map(async |name| {
        let rows = fixture.database.collection(&name);
        let (_, mut published) = row(doc! {});
        published.extend(doc! { "published": true, "publishedAt": bson::DateTime::now() });
        rows.insert_one(published).await.unwrap();
        rows
    });
    tasks.buffered(8).collect().await
}

/// Counts the open change streams on the database and its collections.
async fn count_streams(fixture: &Fixture) -> usize {
    let admin = fixture.database.client().database("admin");
    let cursor = admin.aggregate([
        doc! { "$currentOp": { "allUsers": true, "idleCursors": true, "localOps": true } },
        doc! { "$match": { "ns": { "$regex": format!("^{}[.]", fixture.database.name()) } } },
    ]);
    let ops: Vec<Document> = cursor.await.unwrap().try_collect().await.unwrap();
    let is_stream = |op: &&Document| op.to_string().contains("$changeStream");
    ops.iter().filter(is_stream).count()
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn two_hundred_collections_share_one_stream() {
    let mongo = ReplicaSet::start(1).await;
    let fixture = Fixture::with_servers(&mongo, &servers().await.rabbit.uri()).await;
    let mut fixture = fixture.with_slow_timers();
    fixture.collection = unique("tea");
    let collections = create_outboxes(&fixture).await;
    let sidecar = fixture.sidecar();
    // The first start builds the indexes of every collection.
    eventually(TIMEOUT * 3, "the sidecar acquires lanes", async || {
        sidecar.logs("acquired lanes").pop()
    })
    .await;
    assert!(sidecar.stop().await.success());

    let sidecar = fixture.sidecar();
    fixture.wait_for_lanes(&sidecar).await;
    eventually(TIMEOUT, "exactly one change stream is open", async || {
        count_streams(&fixture).await == 1
    })
    .await;
    let (namespace, name) = fixture.collection.split_once('_').unwrap();
    let exchanges: Vec<String> = (0..COLLECTIONS)
        .map(|n| format!("{namespace}.{name}_{n}.created"))
        .collect();
    let exchanges: Vec<&str> = exchanges.iter().map(String::as_str).collect();
    let consumer = TestConsumer::bind_all(&fixture.amqp, &exchanges).await;
    for rows in &collections {
        rows.insert_one(row(doc! {}).1).await.unwrap();
    }
    consumer.wait_for(COLLECTIONS, TIMEOUT).await;
    let cpu_time = sidecar.processor_time();
    // Measure idle CPU usage.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let cpu_time = sidecar.processor_time() - cpu_time;
    println!(
        "idle CPU usage with interval {:?}: {:.1}% of a core",
        fixture.interval,
        cpu_time.as_secs_f64() / 5.0 * 100.0
    );
    eventually(
        TIMEOUT,
        "there is still exactly one change stream",
        async || count_streams(&fixture).await == 1,
    )
    .await;
    assert!(sidecar.stop().await.success());
}
