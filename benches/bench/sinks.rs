//! What a sink that fails, or one that hangs, costs those beside it.
//!
//! Three outboxes with a connection to the broker each, and a commit to one of them after the other: how soon it is with the
//! broker's consumer where there is nothing beside it, and where there is such a sink, which is owed ever more.

use std::time::{Duration, Instant};

use toa_outbox::{BoxError, Builder, Message, Outcome, Settings, Sink};

use crate::{
    Scale,
    fixture::Fixture,
    live::{Latencies, WARMUP, commit, consume, round_count},
    report::{Goal, Metric},
    write,
};

/// From one commit to the next, whichever side it is on.
const COMMIT_INTERVAL: Duration = Duration::from_millis(5);

struct FailingSink;

impl Sink for FailingSink {
    async fn send(&self, _: &[Message]) -> Result<Vec<Outcome>, BoxError> {
        Err("the door is shut".into())
    }
}

struct HangingSink;

impl Sink for HangingSink {
    async fn send(&self, _: &[Message]) -> Result<Vec<Outcome>, BoxError> {
        std::future::pending().await
    }
}

/// What stands beside the broker on each side.
const EXTRA_SINKS: [fn(Builder) -> Builder; 3] = [
    |builder| builder.sink("beside", ["*"], FailingSink),
    |builder| builder,
    |builder| builder.sink("beside", ["*"], HangingSink),
];

pub async fn run(size: &Scale) -> Vec<Metric> {
    let fixture = Fixture::new().await;
    let (mut dbs, mut outboxes) = (Vec::new(), Vec::new());
    for configure in EXTRA_SINKS {
        let db = fixture.create_db().await;
        outboxes.push(write::open_with(&fixture, &db, Settings::default(), configure).await);
        dbs.push(db);
    }
    let exchanges: Vec<&str> = dbs.iter().map(|db| db.exchange.as_str()).collect();
    let mut arrivals = consume(&fixture, &exchanges).await;
    let (rounds, mut latencies) = (round_count(size), Latencies::new(size));
    let writers = outboxes.clone();
    // As a service would, on a thread of the runtime.
    let task = tokio::spawn(async move {
        let mut ticks = tokio::time::interval(COMMIT_INTERVAL);
        for round in 0..WARMUP + rounds {
            ticks.tick().await;
            let side = round % writers.len();
            commit(&writers[side]).await;
            let start = Instant::now();
            let (_, arrived) = arrivals.recv().await.unwrap();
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
    let metric = |name, side| latencies.metric(name, side, 1).goal(Goal::AtMost(1.1));
    vec![metric("beside-failing", 0), metric("beside-hanging", 2)]
}
