//! Resource usage of an idle relay.

use std::time::Duration;

use bson::{Document, doc};
use futures::TryStreamExt;
use tokio::time::{Instant, sleep};

use crate::{
    Scale,
    fixture::{BenchDb, Fixture},
    report::Metric,
    sidecar::Launch,
};

/// Measures CPU usage and the documents that polls examine when all rows are published.
pub async fn run(size: &Scale) -> Vec<Metric> {
    let fixture = Fixture::new().await;
    let db = fixture.create_db().await;
    let rows = size.rows(100_000, 2_000_000);
    let published = |mut row: Document| {
        row.extend(doc! { "published": true, "publishedAt": bson::DateTime::now() });
        row
    };
    db.seed_with(rows, published).await;
    let sidecar = Launch::new().start(&fixture, &db);
    sidecar.wait_for_lanes().await;
    profile(&db, 2).await;
    let (before, own_cpu) = (fixture.cpu_time(), sidecar.cpu_time());
    let window = Duration::from_secs(size.seconds(20, 60));
    sleep(window).await;
    let (after, own_cpu) = (fixture.cpu_time(), sidecar.cpu_time() - own_cpu);
    profile(&db, 0).await;
    let reads = profiled_reads(&db).await;
    let examined: i64 = reads.iter().map(|read| get_int(read, "docsExamined")).sum();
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
        let fixture = Fixture::new().await;
        let db = fixture.create_db().await;
        db.seed(rows).await;
        let sidecar = Launch::new().pump_only().start(&fixture, &db);
        sidecar.wait_completed(rows).await;
        profile(&db, 2).await;
        let start = Instant::now();
        sleep(Duration::from_secs(size.seconds(30, 300))).await;
        profile(&db, 0).await;
        let millis: Vec<f64> = profiled_reads(&db)
            .await
            .iter()
            .map(|read| get_int(read, "millis") as f64)
            .collect();
        let max = millis.iter().copied().fold(0.0, f64::max);
        let metric =
            Metric::from_samples(format!("idle-after-{}k", rows / 1000), "ms/query", millis);
        metrics.push(metric.note(format!("max {max} ms over {:.0?}", start.elapsed())));
    }
    metrics
}

/// Sets the MongoDB profiler level: 2 records every operation and 0 disables it.
async fn profile(db: &BenchDb, level: i32) {
    let command = doc! { "profile": level };
    db.database.run_command(command).await.unwrap();
}

/// Returns the profiler entries for queries on the outbox.
async fn profiled_reads(db: &BenchDb) -> Vec<Document> {
    let namespace = db.rows().namespace().to_string();
    let profile = db.database.collection::<Document>("system.profile");
    let filter = doc! { "ns": namespace, "op": "query" };
    let cursor = profile.find(filter).await.unwrap();
    cursor.try_collect().await.unwrap()
}

fn get_int(read: &Document, field: &str) -> i64 {
    let value = read.get(field).expect(field);
    value
        .as_i64()
        .or(value.as_i32().map(i64::from))
        .expect(field)
}
