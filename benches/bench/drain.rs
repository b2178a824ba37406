//! Backlog drain throughput, and how it scales with backlog size and instance count.

use std::time::Duration;

use futures::future::join_all;

use crate::{
    Scale,
    fixture::{Fixture, own_cpu_time},
    raw,
    report::{Goal, Metric, micros_per_row},
    sidecar::Sidecar,
};

struct DrainStats {
    elapsed: Duration,
    /// CPU time of MongoDB, the broker and the sidecar.
    cpu: [Duration; 3],
    /// Peak memory of the sidecar in MiB.
    peak: f64,
}

pub async fn drain(size: &Scale) -> Vec<Metric> {
    vec![vs_raw("drain", size, false).await.goal(Goal::AtLeast(0.85))]
}

pub async fn consumed(size: &Scale) -> Vec<Metric> {
    let metric = vs_raw("drain-consumed", size, true).await;
    vec![metric.goal(Goal::AtLeast(0.75))]
}

/// Compares the sidecar with a naive relay that handles one row at a time.
pub async fn vs_naive(size: &Scale) -> Vec<Metric> {
    let fixture = Fixture::new().await;
    let rows = size.rows(10_000, 20_000);
    let mut pairs = Vec::new();
    for _ in 0..size.pairs() {
        let ours = rate(&fixture, rows).await;
        let db = fixture.create_db().await;
        db.seed(rows).await;
        let elapsed = raw::naive_relay(&fixture, &db).await;
        fixture.delete(&db.exchange).await;
        db.drop().await;
        pairs.push((ours, rows as f64 / elapsed.as_secs_f64()));
    }
    vec![Metric::from_pairs("naive-relay", "rows/s", &pairs)]
}

async fn vs_raw(name: &str, size: &Scale, is_consumed: bool) -> Metric {
    let fixture = Fixture::new().await;
    let rows = size.rows(50_000, 100_000);
    let rate = |elapsed: Duration| rows as f64 / elapsed.as_secs_f64();
    let (mut pairs, mut costs, mut baseline) = (Vec::new(), Vec::new(), Vec::new());
    let mut limits = Vec::new();
    for _ in 0..size.pairs() {
        let ours = measure(&fixture, rows, is_consumed).await;
        let ([_, broker], own_cpu) = (fixture.cpu_time(), own_cpu_time());
        let raw = raw::publish(&fixture, rows, is_consumed).await;
        baseline.push([fixture.cpu_time()[1] - broker, own_cpu_time() - own_cpu]);
        let limit = raw_concurrent(&fixture, rows, is_consumed).await;
        limits.push((rate(ours.elapsed), rate(limit)));
        pairs.push((rate(ours.elapsed), rate(raw)));
        costs.push(ours);
    }
    let cpu: Vec<_> = costs.iter().map(|cost| cost.cpu).collect();
    let [mongo, broker, own_cpu] = micros_per_row(&cpu, rows);
    let [bare_broker, client] = micros_per_row(&baseline, rows);
    let limit = Metric::from_pairs("", "rows/s", &limits);
    Metric::from_pairs(name, "rows/s", &pairs)
        .note(limit.limit_note("reading, marking and publishing"))
        .note(format!(
            "CPU µs per row: MongoDB {mongo:.0}, broker {broker:.0}, sidecar {own_cpu:.0}; raw: broker {bare_broker:.0}, client {client:.0}"
        ))
        .note(format!(
            "peak memory {:.0} MiB",
            costs.iter().map(|cost| cost.peak).fold(0.0, f64::max)
        ))
}

/// Times reading and marking `rows` rows with the bare driver while independently publishing as
/// many messages. This is the best the servers can do when they share one machine.
async fn raw_concurrent(fixture: &Fixture, rows: usize, is_consumed: bool) -> Duration {
    let db = fixture.create_db().await;
    db.seed(rows).await;
    let publish = raw::publish(fixture, rows, is_consumed);
    let (published, marked) = tokio::join!(publish, raw::mark(&db));
    fixture.delete(&db.exchange).await;
    db.drop().await;
    published.max(marked)
}

/// Returns the drain rate in rows per second for a backlog of `rows` rows.
pub async fn rate(fixture: &Fixture, rows: usize) -> f64 {
    rows as f64 / measure(fixture, rows, false).await.elapsed.as_secs_f64()
}

async fn measure(fixture: &Fixture, rows: usize, is_consumed: bool) -> DrainStats {
    let db = fixture.create_db().await;
    let reader = if is_consumed {
        Some(fixture.consumer(&db.exchange).await)
    } else {
        None
    };
    db.seed(rows).await;
    let before = fixture.cpu_time();
    let sidecar = Sidecar::pump_only(fixture, &db);
    let start = sidecar.wait_for_lanes().await;
    let end = sidecar.wait_completed(rows).await;
    let after = fixture.cpu_time();
    let stats = DrainStats {
        elapsed: end - start,
        cpu: [
            after[0] - before[0],
            after[1] - before[1],
            sidecar.cpu_time(),
        ],
        peak: sidecar.peak_memory(),
    };
    if let Some(reader) = reader {
        reader.wait_for(rows).await;
    }
    drop(sidecar);
    fixture.delete(&db.exchange).await;
    db.drop().await;
    stats
}

/// Compares the drain rate and peak memory of large backlogs with those of a small one.
pub async fn growth(size: &Scale) -> Vec<Metric> {
    let fixture = Fixture::new().await;
    let min_rows = 10_000;
    let larger: &[usize] = if size.is_full() {
        &[100_000, 1_000_000]
    } else {
        &[100_000]
    };
    let mut pairs = vec![Vec::new(); larger.len()];
    let mut peaks = vec![0.0_f64; larger.len() + 1];
    for round in 0..size.pairs() {
        let small = measure(&fixture, min_rows, false).await;
        peaks[0] = peaks[0].max(small.peak);
        for (index, &rows) in larger.iter().enumerate() {
            // A million rows take minutes per round, so run only three.
            if rows == 1_000_000 && round >= 3 {
                continue;
            }
            let large = measure(&fixture, rows, false).await;
            peaks[index + 1] = peaks[index + 1].max(large.peak);
            let rate = |rows: usize, stats: &DrainStats| rows as f64 / stats.elapsed.as_secs_f64();
            pairs[index].push((rate(rows, &large), rate(min_rows, &small)));
        }
    }
    let metrics = larger.iter().zip(&pairs).zip(&peaks[1..]);
    metrics
        .map(|((rows, pairs), peak)| {
            let note = format!(
                "peak memory {peak:.0} MiB, {:.0} MiB with {min_rows} rows",
                peaks[0]
            );
            let metric = Metric::from_pairs(format!("growth-{}k", rows / 1000), "rows/s", pairs);
            metric.goal(Goal::AtLeast(0.9)).note(note)
        })
        .collect()
}

/// Compares the drain rate of 2 and 4 instances with that of one, and reports the load imbalance.
pub async fn instances(size: &Scale) -> Vec<Metric> {
    let fixture = Fixture::new().await;
    let rows = size.rows(50_000, 200_000);
    let (mut pairs, mut spreads) = ([Vec::new(), Vec::new()], [0.0_f64; 2]);
    for _ in 0..size.pairs() {
        let (single, _) = measure_instances(&fixture, rows, 1).await;
        for (index, count) in [2, 4].into_iter().enumerate() {
            let (rate, spread) = measure_instances(&fixture, rows, count).await;
            pairs[index].push((rate, single));
            spreads[index] = spreads[index].max(spread);
        }
    }
    let metric = |index: usize, count: usize| {
        Metric::from_pairs(format!("instances-{count}"), "rows/s", &pairs[index])
            .goal(Goal::AtLeast(1.0))
            .note(format!(
                "max deviation from an equal share: {:.1} %",
                spreads[index] * 100.0
            ))
    };
    vec![metric(0, 2), metric(1, 4)]
}

/// Returns rows per second and the largest relative deviation of an instance from an equal share.
async fn measure_instances(fixture: &Fixture, rows: usize, count: usize) -> (f64, f64) {
    let db = fixture.create_db().await;
    db.seed(rows).await;
    // All instances join while the creator of a new group waits, so they start together.
    let groups = db.database.collection::<bson::Document>("outbox_members");
    groups.drop().await.unwrap();
    let instances: Vec<Sidecar> = (0..count)
        .map(|_| Sidecar::pump_only(fixture, &db))
        .collect();
    let start = join_all(instances.iter().map(Sidecar::wait_for_lanes)).await;
    crate::support::eventually(crate::fixture::TIMEOUT, "the backlog drains", async || {
        instances.iter().map(Sidecar::completed).sum::<usize>() >= rows
    })
    .await;
    let end = join_all(instances.iter().map(|instance| instance.wait_completed(0))).await;
    let elapsed = *end.iter().max().unwrap() - *start.iter().min().unwrap();
    let share = |instance: &Sidecar| instance.completed() as f64 * count as f64 / rows as f64 - 1.0;
    let spread = instances.iter().map(share).map(f64::abs);
    let spread = spread.fold(0.0, f64::max);
    drop(instances);
    fixture.delete(&db.exchange).await;
    db.drop().await;
    (rows as f64 / elapsed.as_secs_f64(), spread)
}
