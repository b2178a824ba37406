//! What deleting an expired row costs the database, against delivering it.

use std::time::Duration;

use test_support::Store as Seeder;
use tokio::time::{sleep, timeout};

use crate::{
    Scale, TIMEOUT,
    broker::Queue,
    drain::drain_with_sidecar,
    report::Metric,
    sidecar::Launch,
    store::{Db, Store},
    workload::Keys,
};

pub async fn run<S: Store>(size: &Scale) -> Vec<Metric> {
    let (store, launch) = (S::start().await, Launch::new());
    let rows = size.rows(50_000, 200_000);
    let mut expiring = launch.clone();
    expiring.settings.push(("RETENTION", "1s".into()));

    let mut pairs = Vec::new();
    for _ in 0..size.pairs() {
        let db = store.create_db(&launch).await;
        let drain =
            drain_with_sidecar::<S, Queue>(&store, &db, &launch, db.url(), rows, Keys::Standard);
        let delivery = drain.await.database_cpu;

        let before = store.usage().await.cpu;
        let sidecar = expiring.start(db.url()).await;
        timeout(TIMEOUT, wait_empty(&db))
            .await
            .expect("the rows expire");
        let cpu = store.usage().await.cpu.saturating_sub(before);
        pairs.push((cpu.as_secs_f64() * 1e6 / rows as f64, delivery));

        drop(sidecar);
        db.delete().await;
    }
    vec![Metric::from_pairs(
        format!("{}expiry-cpu", S::PREFIX),
        "µs",
        &pairs,
    )]
}

/// Reads no more than a row each time, so that it adds little to the database's CPU time.
async fn wait_empty(db: &impl Db) {
    let (seeder, outbox) = db.seeder();
    loop {
        let rows = match &seeder {
            Seeder::Mongo(database) => {
                let rows = database.collection::<bson::Document>(&outbox);
                rows.estimated_document_count().await.unwrap()
            }
            Seeder::Sql(database) => {
                let last = format!("SELECT coalesce(max(id), 0) FROM {outbox}");
                database.count(&last).await as u64
            }
        };
        if rows == 0 {
            return;
        }
        sleep(Duration::from_millis(200)).await;
    }
}
