//! Drain throughput with `order = "key"`, relative to an unordered sink on the same backlog.

use std::cell::Cell;

use bson::doc;
use test_support::eventually;

use crate::{
    Scale,
    fixture::{Fixture, TIMEOUT},
    progress::Progress,
    report::{Goal, Metric},
    sidecar::Launch,
};

pub async fn run(size: &Scale) -> Vec<Metric> {
    let (fixture, rows) = (Fixture::new().await, size.rows(30_000, 100_000));
    // Warm up the servers.
    measure(&fixture, "none", rows / 3, 1).await;
    let mut metrics = Vec::new();
    for (rows_per_key, goal) in [(1, 0.8), (10, 0.6)] {
        let mut pairs = Vec::new();
        for round in 0..size.pairs() {
            let mut rates = [0.0; 2];
            // Alternate which side runs first, to cancel the effect.
            for side in [round % 2, 1 - round % 2] {
                let order = ["key", "none"][side];
                rates[side] = measure(&fixture, order, rows, rows_per_key).await;
                eprintln!("  round {round}, {order}: {:.0} rows/s", rates[side]);
            }
            pairs.push((rates[0], rates[1]));
        }
        let metric = Metric::from_pairs(format!("keyed-{rows_per_key}"), "rows/s", &pairs);
        metrics.push(metric.goal(Goal::AtLeast(goal)));
    }
    metrics
}

/// Drains a backlog in which each key's rows are adjacent, and returns the rows per second.
async fn measure(fixture: &Fixture, order: &str, rows: usize, rows_per_key: usize) -> f64 {
    let db = fixture.create_db().await;
    let next = Cell::new(0_usize);
    db.seed_with(rows, |mut row| {
        let index = next.replace(next.get() + 1);
        let (key, seq) = (index / rows_per_key, (index % rows_per_key + 1) as i64);
        let lane = (key % 128) as i32;
        row.extend(doc! { "key": key.to_string(), "seq": seq, "lane": lane });
        row
    })
    .await;
    let launch = Launch {
        config: format!("[[sink]]\nname = 'amqp'\nkind = 'amqp'\norder = '{order}'\n"),
        ..Launch::new().pump_only()
    };
    let sidecar = launch.start(fixture, &db);
    // Count messages, because the sidecar's count of row updates includes parked rows.
    let progress = Progress::default();
    eventually(TIMEOUT, "every row is queued", async || {
        let queued = fixture.queue_len(&db.exchange).await;
        progress.add(queued.saturating_sub(progress.total()));
        queued >= rows
    })
    .await;
    sidecar.stop().await;
    let queued = fixture.queue_len(&db.exchange).await;
    if queued != rows {
        println!("warning: {queued} messages were queued for {rows} rows");
    }
    fixture.delete(&db.exchange).await;
    db.drop().await;
    progress.rate(rows)
}
