//! Recovery from a broker outage during which writes continue.

use std::time::{Duration, Instant};

use crate::{Scale, fixture::Fixture, raw, report::Metric, sidecar::Sidecar, write};

/// Transactions per second during the outage.
const RATE: u64 = 300;

/// Compares the catch-up time with a raw publish of as many messages, and reports memory usage.
pub async fn run(size: &Scale) -> Vec<Metric> {
    let mut fixture = Fixture::new().await;
    let db = fixture.create_db().await;
    db.prepare("manual").await;
    let exchange = format!("{}.manual.created", db.namespace);
    fixture.declare_queue(&exchange).await;
    let sidecar = Sidecar::start(&fixture, &db, &[]);
    sidecar.wait_for_lanes().await;
    write::manual_write(&db).await.unwrap();
    sidecar.wait_completed(1).await;
    let before = sidecar.memory();
    fixture.rabbit.kill().await;

    let rows = size.seconds(30, 300) * RATE;
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / RATE as u32);
    let (mut tasks, mut max) = (tokio::task::JoinSet::new(), 0.0_f64);
    for row in 0..rows {
        ticks.tick().await;
        let db = db.clone();
        tasks.spawn(async move { write::manual_write(&db).await.unwrap() });
        if row % RATE == 0 {
            max = max.max(sidecar.memory());
        }
    }
    tasks.join_all().await;
    let outage_end = sidecar.memory();
    fixture.rabbit.restart().await;
    let start = Instant::now();
    let end = sidecar.wait_completed(rows as usize + 1).await;
    let ours = (end - start).as_secs_f64();
    let peak = sidecar.peak_memory();
    drop(sidecar);
    fixture.reconnect().await;
    let raw = raw::publish(&fixture, rows as usize, false)
        .await
        .as_secs_f64();
    let metric = Metric::from_pairs("outage", "s to catch up", &[(ours, raw)]);
    vec![metric.note(format!(
        "{rows} rows; memory in MiB: {before:.0} before the outage, {max:.0} max during it, {outage_end:.0} at its end, {peak:.0} peak overall"
    ))]
}
