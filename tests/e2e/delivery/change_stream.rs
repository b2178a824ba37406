//! The sidecar's change stream on MongoDB: its failures, its limits and its cost.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use futures::{StreamExt, TryStreamExt, stream};
use test_support::{
    Fixture, ReplicaSet, TIMEOUT, TestConsumer, eventually, exclusive_mongo,
    features::delivery::{seed, with_broker},
    row, store_test, with,
};

const STREAM_FAILED: &str = "reading the change stream failed";

#[store_test(mongodb)]
async fn lost_history_reopens_change_stream() {
    let mongo = exclusive_mongo().await;
    let mut fixture = with_broker(Fixture::on_mongo(&mongo.uri()).await).await;
    fixture.url += "&appName=follower";
    seed(&fixture, 1).await;
    let consumer = fixture.consumer("created").await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    let data = doc! { "failCommands": ["getMore"], "errorCode": 286, "appName": "follower" };
    mongo
        .fail_command(doc! { "mode": { "times": 3 }, "data": data })
        .await;
    for _ in 0..50 {
        seed(&fixture, 2).await;
    }
    sidecar.wait_for_log(STREAM_FAILED).await;
    consumer.wait_for(101, TIMEOUT).await;
    fixture.wait_published().await;
    let failures = sidecar.logs(STREAM_FAILED);
    assert!(failures.len() <= 2, "{failures:?}");
    assert!(sidecar.stop().await.success());
    assert_eq!(consumer.count(), 101, "duplicate messages");
    mongo.clear_fail_point().await;
}

#[store_test(mongodb)]
async fn oversized_event_is_delivered_by_pump() {
    let fixture = with_broker(Fixture::empty().await).await;
    seed(&fixture, 1).await;
    let consumer = fixture.consumer("created").await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    seed(&fixture, 50).await;
    let large = row(doc! { "body": "x".repeat(16 * 1024 * 1024 - 4096) });
    fixture.insert(large).await;
    seed(&fixture, 50).await;
    consumer.wait_for(102, TIMEOUT).await;
    fixture.wait_published().await;
    seed(&fixture, 1).await;
    consumer.wait_for(103, TIMEOUT).await;
    assert_eq!(consumer.count(), 103, "duplicate messages");
    assert!(sidecar.logs(STREAM_FAILED).len() <= 2);
    assert!(sidecar.stop().await.success());
}

/// Counts the change streams on the database and its collections that were opened `since` then.
async fn count_streams(fixture: &Fixture, since: DateTime) -> usize {
    let admin = fixture.mongo().client().database("admin");
    let cursor = admin.aggregate([
        doc! { "$currentOp": { "allUsers": true, "idleCursors": true, "localOps": true } },
        doc! { "$match": { "ns": { "$regex": format!("^{}[.]", fixture.mongo().name()) } } },
        doc! { "$match": { "cursor.createdDate": { "$gte": since } } },
    ]);
    let ops: Vec<Document> = cursor.await.unwrap().try_collect().await.unwrap();
    let is_stream = |op: &&Document| op.to_string().contains("$changeStream");
    ops.iter().filter(is_stream).count()
}

#[store_test(mongodb, nightly, serial)]
async fn two_hundred_collections_share_one_stream() {
    const COLLECTIONS: usize = 200;
    let mongo = ReplicaSet::start(1).await;
    let fixture = with_broker(Fixture::on_mongo(&mongo.uri()).await).await;
    let outbox = |n| fixture.sibling(&format!("{}_pots_{n}_outbox", fixture.name));
    let outboxes = Vec::from_iter((0..COLLECTIONS).map(outbox));
    // As a service in another language would leave them: one published row and no indexes.
    let create = stream::iter(&outboxes).for_each_concurrent(8, async |outbox| {
        let published = doc! { "published": true, "publishedAt": DateTime::now() };
        outbox.insert(with(row(doc! {}), published)).await;
    });
    create.await;
    let sidecar = fixture.start();
    // The first start builds the indexes of every collection.
    eventually(TIMEOUT * 3, "the sidecar acquires lanes", async || {
        sidecar.logs("acquired lanes").pop()
    })
    .await;
    assert!(sidecar.stop().await.success());

    // A process that exits while it opens a stream leaves the cursor for the server to expire.
    let restarted_at = DateTime::now();
    let sidecar = fixture.start();
    sidecar.wait_for_log("acquired lanes").await;
    let has_one_stream = async || {
        let count = count_streams(&fixture, restarted_at).await;
        (count == 1).then_some(()).ok_or(format!("{count} streams"))
    };
    eventually(TIMEOUT, "one stream is open", has_one_stream).await;
    let exchanges = Vec::from_iter(outboxes.iter().map(|it| it.exchange("created")));
    let exchanges: Vec<&str> = exchanges.iter().map(String::as_str).collect();
    let consumer = TestConsumer::bind_all(fixture.amqp(), &exchanges).await;
    for outbox in &outboxes {
        seed(outbox, 1).await;
    }
    consumer.wait_for(COLLECTIONS, TIMEOUT).await;
    let cpu_time = sidecar.processor_time();
    // Measure idle CPU usage.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let cpu_time = sidecar.processor_time() - cpu_time;
    let percent = cpu_time.as_secs_f64() / 5.0 * 100.0;
    println!("idle CPU usage: {percent:.1}% of a core");
    eventually(TIMEOUT, "one stream is still open", has_one_stream).await;
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb)]
async fn busy_excluded_outbox_triggers_one_discovery() {
    let mongo = exclusive_mongo().await;
    let mut fixture = Fixture::on_mongo(&mongo.uri())
        .await
        .with("INTERVAL", "10m");
    fixture.add_sink("hook", &format!("events = ['{}.*']", fixture.component()));
    let excluded = fixture.sibling("mail_outbox");
    excluded.write(1).await;
    fixture.write(1).await;
    let _sidecar = fixture.start();
    fixture.wait_published().await;

    let count_listings = async || {
        let status = fixture.mongo().run_command(doc! { "serverStatus": 1 });
        let status = bson::Bson::from(status.await.unwrap()).into_relaxed_extjson();
        let total = &status["metrics"]["commands"]["listCollections"]["total"];
        total.as_u64().unwrap()
    };
    let before = count_listings().await;
    // Discovery runs at most once a second, so the writes must last for several.
    let mut tick = tokio::time::interval(Duration::from_millis(100));
    for _ in 0..60 {
        tick.tick().await;
        excluded.write(1).await;
    }

    // A round of discovery takes two, and the health checks take a few.
    let listings = count_listings().await - before;
    assert!((1..8).contains(&listings), "{listings} listings");
}
