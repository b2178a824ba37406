//! Compares a sidecar that serves many components with one that serves a single component.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::{
    Scale,
    fixture::{Fixture, row},
    report::Metric,
    sidecar::Launch,
};

const COMPONENTS: usize = 200;

struct Stats {
    startup: Duration,
    idle: f64,
    rate: f64,
}

/// Measures startup time, idle CPU usage, and drain rate for the same total number of rows.
pub async fn run(size: &Scale) -> Vec<Metric> {
    let single = measure(size, 1).await;
    let multi = measure(size, COMPONENTS).await;
    let pair = |name: &str, unit, get: fn(&Stats) -> f64| {
        Metric::from_pairs(name, unit, &[(get(&multi), get(&single))])
    };
    vec![
        pair("many-start", "s", |stats| stats.startup.as_secs_f64()),
        pair("many-idle", "% of a core", |stats| stats.idle),
        pair("many-drain", "rows/s", |stats| stats.rate),
    ]
}

async fn measure(size: &Scale, components: usize) -> Stats {
    let fixture = Fixture::new().await;
    let db = fixture.create_db().await;
    let entities: Vec<String> = (0..components).map(|n| format!("pots-{n}")).collect();
    for entity in &entities {
        db.prepare(entity).await;
        let exchange = format!("{}.{entity}.created", db.namespace);
        fixture.declare_queue(&exchange).await;
    }
    // The first instance on a database waits out a lease period. Exclude it from the timing.
    let first = Launch::new().start(&fixture, &db);
    first.wait_for_lanes().await;
    first.stop().await;
    let start = Instant::now();
    let sidecar = Launch::new().start(&fixture, &db);
    sidecar.wait_for_lanes().await;
    let startup = start.elapsed();
    let seconds = size.seconds(20, 60);
    let cpu = sidecar.cpu_time();
    sleep(Duration::from_secs(seconds)).await;
    let idle = (sidecar.cpu_time() - cpu).as_secs_f64() / seconds as f64 * 100.0;
    sidecar.stop().await;

    let rows = size.rows(20_000, 100_000);
    for entity in &entities {
        let chunk = (0..rows / components).map(|_| row());
        db.entity_rows(entity).insert_many(chunk).await.unwrap();
    }
    let sidecar = Launch::new().pump_only().start(&fixture, &db);
    sidecar.wait_for_lanes().await;
    let start = Instant::now();
    let end = sidecar.wait_completed(rows / components * components).await;
    Stats {
        startup,
        idle,
        rate: rows as f64 / (end - start).as_secs_f64(),
    }
}
