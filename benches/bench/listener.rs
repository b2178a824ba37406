//! Change stream throughput of a sidecar while a writer inserts at full speed.

use std::time::{Duration, Instant};

use crate::{
    Scale,
    fixture::Fixture,
    raw,
    report::{Goal, Metric, micros_per_row},
    sidecar::Launch,
};

/// Times the first insert to the last completion. The baseline is the slower of reading a bare
/// change stream under the same writer and publishing as many messages.
pub async fn run(size: &Scale) -> Vec<Metric> {
    let fixture = Fixture::new().await;
    let rows = size.rows(50_000, 50_000);
    let rate = |elapsed: Duration| rows as f64 / elapsed.as_secs_f64();
    let (mut pairs, mut limits) = (Vec::new(), Vec::new());
    let (mut costs, mut peak) = (Vec::new(), 0.0_f64);
    for _ in 0..size.pairs() {
        let db = fixture.create_db().await;
        let sidecar = Launch::new().start(&fixture, &db);
        sidecar.wait_for_lanes().await;
        // Deliver one row first, so that the change stream is open before timing starts.
        raw::insert(&db, 1).await;
        sidecar.wait_completed(1).await;
        let (before, own_cpu) = (fixture.cpu_time(), sidecar.cpu_time());
        let start = Instant::now();
        let (_, end) = tokio::join!(raw::insert(&db, rows), sidecar.wait_completed(rows + 1));
        let ours = end - start;
        let (after, own_cpu) = (fixture.cpu_time(), sidecar.cpu_time() - own_cpu);
        costs.push([after[0] - before[0], after[1] - before[1], own_cpu]);
        peak = peak.max(sidecar.peak_memory());
        drop(sidecar);
        fixture.delete(&db.exchange).await;
        db.drop().await;

        let read = measure_watch(&fixture, rows, false).await;
        let published = raw::publish(&fixture, rows).await;
        pairs.push((rate(ours), rate(read.max(published))));
        let (watched, published) = tokio::join!(
            measure_watch(&fixture, rows, true),
            raw::publish(&fixture, rows)
        );
        limits.push((rate(ours), rate(watched.max(published))));
    }
    let limit = Metric::from_pairs("", "rows/s", &limits);
    let [mongo, broker, own_cpu] = micros_per_row(&costs, rows);
    let metric = Metric::from_pairs("tail", "rows/s", &pairs)
        .goal(Goal::AtLeast(0.8))
        .note(limit.limit_note("inserting, watching, marking and publishing"))
        .note(format!(
            "CPU µs per row: MongoDB {mongo:.0} (including the insert), broker {broker:.0}, sidecar {own_cpu:.0}"
        ))
        .note(format!("peak memory {peak:.0} MiB"));
    vec![metric]
}

async fn measure_watch(fixture: &Fixture, rows: usize, is_marked: bool) -> Duration {
    let db = fixture.create_db().await;
    let elapsed = raw::watch(&db, rows, is_marked).await;
    fixture.delete(&db.exchange).await;
    db.drop().await;
    elapsed
}
