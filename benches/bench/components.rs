//! Compares a sidecar that serves many components with one that serves a single component.

use std::time::{Duration, Instant};

use crate::{
    Scale,
    destination::Destination,
    mongo::{Mongo, published, row},
    report::Metric,
    sidecar::Launch,
    store::{Db, Store},
};

const COMPONENTS: usize = 200;

struct Stats {
    startup: Duration,
    rate: f64,
}

/// Measures startup time, and drain rate for the same total number of rows.
pub async fn run(size: &Scale) -> Vec<Metric> {
    let single = measure(size, 1).await;
    let multi = measure(size, COMPONENTS).await;
    let pair = |name: &str, unit, get: fn(&Stats) -> f64| {
        Metric::from_pairs(name, unit, &[(get(&multi), get(&single))])
    };
    vec![
        pair("many-start", "s", |stats| stats.startup.as_secs_f64()),
        pair("many-drain", "rows/s", |stats| stats.rate),
    ]
}

async fn measure(size: &Scale, components: usize) -> Stats {
    let store = Mongo::start().await;
    let db = store.create_db(&Launch::new()).await;
    let entities = Vec::from_iter((0..components).map(|n| format!("orders-{n}")));
    let outboxes = Vec::from_iter(entities.iter().map(|entity| db.rows_of(entity)));
    let names = Vec::from_iter(outboxes.iter().map(|rows| rows.name()));
    Launch::new().init(db.url(), &names).await;
    for (entity, rows) in entities.iter().zip(&outboxes) {
        // Discovery skips an outbox until it contains a row.
        rows.insert_one(published(row())).await.unwrap();
        let component = format!("{}.{entity}", db.database.name());
        db.destination().bind(&component).await;
    }
    // The first instance on a database waits out a lease period. Exclude it from the timing.
    let first = Launch::new().start(db.url()).await;
    first.wait_for_lanes().await;
    first.stop().await;
    let start = Instant::now();
    let sidecar = Launch::new().start(db.url()).await;
    sidecar.wait_for_lanes().await;
    let startup = start.elapsed();
    sidecar.stop().await;

    let rows = size.rows(20_000, 100_000);
    for outbox in &outboxes {
        let chunk = (0..rows / components).map(|_| row());
        outbox.insert_many(chunk).await.unwrap();
    }
    let sidecar = Launch::new().start(db.url()).await;
    sidecar.wait_for_lanes().await;
    let start = Instant::now();
    let end = sidecar.wait_completed(rows / components * components).await;
    db.destination().delete().await;
    Stats {
        startup,
        rate: rows as f64 / (end - start).as_secs_f64(),
    }
}
