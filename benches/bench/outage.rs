//! The broker is away while the service goes on writing, and comes back.

use std::time::{Duration, Instant};

use crate::{Scale, fixture::Fixture, raw, report::Metric, sidecar::Sidecar, write};

/// Transactions a second.
const RATE: u64 = 300;

/// How long it takes to catch up, beside the publication of as many messages; and the memory meanwhile.
pub async fn run(size: &Scale) -> Vec<Metric> {
    let mut fixture = Fixture::new().await;
    let db = fixture.create_db().await;
    db.prepare("hand").await;
    let exchange = format!("{}.hand.created", db.namespace);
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
        "{rows} rows; memory {before:.0} MiB before, {max:.0} at most while it was away, {outage_end:.0} at the end of that, {peak:.0} at most at all"
    ))]
}
