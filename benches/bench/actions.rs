//! What replaying or discarding a dead letter costs the database, compared with delivering a row.

use std::time::Instant;

use bson::DateTime;
use test_support::{Store as Seeder, event, now_millis, state, with};

use crate::{
    Scale,
    broker::Queue,
    drain::{drain_with_sidecar, prepare_backlog},
    report::{Metric, Samples},
    sidecar::Launch,
    store::{BATCH_SIZE, Db, Store},
    workload::Keys,
};

const ACTIONS: [&[&str]; 2] = [
    &["replay", "--sink", "amqp", "--approval", "bench"],
    &["discard", "--sink", "amqp"],
];

/// One run of a command.
struct Cost {
    /// CPU microseconds of the database server per row.
    database_cpu: f64,
    /// Rows per second.
    rate: f64,
}

pub async fn run<S: Store>(size: &Scale) -> Vec<Metric> {
    let store = S::start().await;
    let launch = Launch::new();
    let rows = size.rows(50_000, 1_000_000);

    let mut delivery = Vec::new();
    let mut costs = ACTIONS.map(|_| Vec::new());
    for _ in 0..size.pairs() {
        let db = store.create_db(&launch).await;
        let drain =
            drain_with_sidecar::<S, Queue>(&store, &db, &launch, db.url(), rows, Keys::Standard);
        delivery.push(drain.await.database_cpu);
        db.delete().await;

        for (args, costs) in ACTIONS.iter().zip(&mut costs) {
            costs.push(measure(&store, &launch, args, rows).await);
        }
    }

    let metric = |(args, costs): (&[&str], Vec<Cost>)| {
        let cpu = costs.iter().map(|cost| cost.database_cpu);
        let pairs: Vec<_> = cpu.zip(delivery.iter().copied()).collect();
        let rates: Vec<_> = costs.iter().map(|cost| cost.rate).collect();
        Metric::from_pairs(format!("{}{}-cpu", S::PREFIX, args[0]), "µs", &pairs)
            .figures([("rows_per_second", Samples::from(rates).median())])
    };
    ACTIONS.into_iter().zip(costs).map(metric).collect()
}

/// Runs the command `args` on `rows` dead letters. No relay runs, so nothing is delivered.
async fn measure<S: Store>(store: &S, launch: &Launch, args: &[&str], rows: usize) -> Cost {
    let db = store.create_db(launch).await;
    prepare_backlog(&db, launch, 0, Keys::Standard).await;
    seed_dead(&db, rows).await;

    let before = store.usage().await.cpu;
    let start = Instant::now();
    let output = launch.run(db.url(), args).await;
    let elapsed = start.elapsed();
    let cpu = store.usage().await.cpu.saturating_sub(before);
    assert!(output.contains(&format!("ed {rows} rows")), "{output}");

    db.delete().await;
    Cost {
        database_cpu: cpu.as_secs_f64() * 1e6 / rows as f64,
        rate: rows as f64 / elapsed.as_secs_f64(),
    }
}

/// Inserts dead letters of the standard workload. As a relay records them, each batch has one time.
pub async fn seed_dead(db: &impl Db, rows: usize) {
    let (seeder, outbox) = db.seeder();
    let start = now_millis() - rows as i64;
    for (number, events) in (0..).zip(Keys::Standard.batches(rows, BATCH_SIZE)) {
        let at = DateTime::from_millis(start + number * BATCH_SIZE as i64);
        let dead = state::dead_fields_at(["amqp/*"], at);
        let batch: Vec<_> = events
            .iter()
            .map(|placed| with(event(placed.name, placed.bson()), dead.clone()))
            .collect();
        seeder.insert(&outbox, &batch).await;
    }

    // Keeps the maintenance of these writes from being counted.
    if let Seeder::Sql(database) = seeder {
        database.execute("VACUUM ANALYZE").await;
        database.execute("CHECKPOINT").await;
    }
}
