//! Effect of a failing or hanging sink on the latency of a healthy one.
//!
//! Commits rotate over three outboxes with separate broker connections. One has only the broker.
//! The other two also have a broken sink with a growing backlog. Latency is measured from the
//! commit to the RabbitMQ consumer.

use std::time::{Duration, Instant};

use toa_outbox::{BatchError, Builder, Message, Outcome, Sink};

use crate::{
    Scale,
    broker::consume,
    live::{Latencies, WARMUP, next, round_count},
    mongo::Mongo,
    report::Metric,
    sidecar::Launch,
    store::{Db, Store},
    workload::Event,
    write,
};

/// Time between commits, across all outboxes.
const COMMIT_INTERVAL: Duration = Duration::from_millis(5);

struct FailingSink;

impl Sink for FailingSink {
    async fn send(&self, _: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        Err(BatchError::failed("injected failure"))
    }
}

struct HangingSink;

impl Sink for HangingSink {
    async fn send(&self, _: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        std::future::pending().await
    }
}

/// Adds the extra sink to each outbox. Index 1 is the baseline.
const EXTRA_SINKS: [fn(Builder<mongodb::Database>) -> Builder<mongodb::Database>; 3] = [
    |builder| builder.sink("broken", ["*"], FailingSink),
    |builder| builder,
    |builder| builder.sink("broken", ["*"], HangingSink),
];

pub async fn run(size: &Scale) -> Vec<Metric> {
    let store = Mongo::start().await;
    let (mut dbs, mut outboxes) = (Vec::new(), Vec::new());
    for configure in EXTRA_SINKS {
        let db = store.create_db(&Launch::new()).await;
        outboxes.push(write::open(&db, configure).await);
        dbs.push(db);
    }
    let mut arrivals = consume(dbs.iter().map(Db::destination)).await;
    let (rounds, mut latencies) = (round_count(size), Latencies::new(size));
    let writers = outboxes.clone();
    // Write from a runtime worker thread, as a service would.
    let task = tokio::spawn(async move {
        let mut ticks = tokio::time::interval(COMMIT_INTERVAL);
        for round in 0..WARMUP + rounds {
            ticks.tick().await;
            let side = round % writers.len();
            write::emit(&writers[side], Event::next()).await;
            let start = Instant::now();
            let (_, arrived) = next(&mut arrivals).await;
            if round >= WARMUP {
                let elapsed = arrived.saturating_duration_since(start);
                latencies.record(side, round - WARMUP, rounds, elapsed);
            }
        }
        latencies
    });
    let latencies = task.await.unwrap();
    for outbox in outboxes {
        outbox.shutdown().await;
    }
    let metric = |name, side| latencies.metric(name, side, 1);
    vec![metric("failing-sink", 0), metric("hanging-sink", 2)]
}
