//! Resource usage of an idle relay.

use std::time::Duration;

use bson::{Document, doc};
use futures::TryStreamExt;
use tokio::time::{Instant, sleep};

use crate::{
    Scale,
    broker::broker,
    mongo::{Mongo, MongoDb, integer},
    report::Metric,
    sidecar::Launch,
    store::{Db, Store},
};

/// Measures CPU usage and the documents that polls examine when all rows are published.
pub async fn run(size: &Scale) -> Vec<Metric> {
    let store = Mongo::start().await;
    let db = store.create_db(&Launch::new()).await;
    let rows = size.rows(100_000, 2_000_000);
    let rabbit = &broker().await.rabbit;
    let cpu_time = || [store.server.cpu_time(), rabbit.cpu_time()];
    db.seed_history(rows).await;
    let sidecar = Launch::new().start(db.url()).await;
    sidecar.wait_for_lanes().await;
    profile(&db, 2).await;
    let (before, own_cpu) = (cpu_time(), sidecar.cpu_time());
    let window = Duration::from_secs(size.seconds(20, 60));
    sleep(window).await;
    let (after, own_cpu) = (cpu_time(), sidecar.cpu_time() - own_cpu);
    profile(&db, 0).await;
    let reads = profiled_reads(&db).await;
    let examined: i64 = reads
        .iter()
        .map(|read| integer(read, &["docsExamined"]))
        .sum();
    let percent = |cpu: Duration| cpu.as_secs_f64() / window.as_secs_f64() * 100.0;
    let metric = Metric::from_samples("idle", "% of a core", vec![percent(own_cpu)]);
    vec![metric.note(format!(
        "{} queries examined {examined} documents with {rows} published rows; CPU: MongoDB {:.1} %, broker {:.1} %",
        reads.len(),
        percent(after[0] - before[0]),
        percent(after[1] - before[1])
    ))]
}

/// Measures poll latency after draining a large backlog. Index scans must skip the deleted keys
/// until the storage engine reclaims them.
pub async fn after_drain(size: &Scale) -> Vec<Metric> {
    let backlogs: &[usize] = if size.is_full() {
        &[50_000, 1_000_000]
    } else {
        &[50_000]
    };
    let mut metrics = Vec::new();
    for &rows in backlogs {
        let store = Mongo::start().await;
        let db = store.create_db(&Launch::new()).await;
        db.seed(rows).await;
        let sidecar = Launch::new().start(db.url()).await;
        sidecar.wait_completed(rows).await;
        profile(&db, 2).await;
        let start = Instant::now();
        sleep(Duration::from_secs(size.seconds(30, 300))).await;
        profile(&db, 0).await;
        let millis: Vec<f64> = profiled_reads(&db)
            .await
            .iter()
            .map(|read| integer(read, &["millis"]) as f64)
            .collect();
        let max = millis.iter().copied().fold(0.0, f64::max);
        let metric =
            Metric::from_samples(format!("idle-after-{}k", rows / 1000), "ms/query", millis);
        metrics.push(metric.note(format!("max {max} ms over {:.0?}", start.elapsed())));
    }
    metrics
}

/// Sets the MongoDB profiler level: 2 records every operation and 0 disables it.
async fn profile(db: &MongoDb, level: i32) {
    let command = doc! { "profile": level };
    db.database.run_command(command).await.unwrap();
}

/// Returns the profiler entries for queries on the outbox.
async fn profiled_reads(db: &MongoDb) -> Vec<Document> {
    let namespace = db.rows().namespace().to_string();
    let profile = db.database.collection::<Document>("system.profile");
    let filter = doc! { "ns": namespace, "op": "query" };
    let cursor = profile.find(filter).await.unwrap();
    cursor.try_collect().await.unwrap()
}
