//! Drain throughput, latency and memory of the sidecar, from PostgreSQL to RabbitMQ.
//!
//! The sidecar and PostgreSQL run with their default settings, so every commit is flushed to disk.

mod baselines;
mod connector;
mod table;

use std::{collections::HashMap, time::Instant};

use futures::future::try_join_all;
use test_support::{
    Rabbit,
    sql::{Engine, SqlServer},
};

use crate::{
    Scale, debezium,
    drain::{Run, compare, peak},
    fixture::Fixture,
    live::{self, COMMIT_INTERVAL, WARMUP},
    raw::Target,
    report::{Goal, Metric},
    sidecar::Launch,
};
use connector::Connector;
use table::Table;

/// Something that drains a backlog to RabbitMQ.
enum Relay<'a> {
    Sidecar,
    /// The sidecar that `BASELINE` names.
    Baseline(Launch),
    /// See [`baselines::pump`].
    Pump,
    /// See [`baselines::skip_locked`].
    SkipLocked {
        loops: usize,
    },
    Debezium(&'a Connector),
}

pub async fn run(size: &Scale) -> Vec<Metric> {
    // Debezium sends no heartbeats while it is suspended.
    let rabbit = Rabbit::start_with(&["heartbeat = 0"]);
    let (postgres, rabbit) = tokio::join!(SqlServer::start(Engine::Postgres), rabbit);
    let fixture = Fixture::with_servers(postgres, rabbit).await;
    let mut metrics = drain(&fixture, size).await;
    let [p50, p99] = latency(&fixture, Launch::new(), size).await;
    metrics.push(Metric::from_samples("pg-latency", "ms, p50", vec![p50]).goal(Goal::AtMost(25.0)));
    metrics.push(Metric::from_samples("pg-latency-p99", "ms, p99", vec![p99]));
    if let Some(launch) = Launch::baseline() {
        let [p50, p99] = latency(&fixture, launch, size).await;
        let metric = Metric::from_samples("pg-latency-baseline", "ms, p50", vec![p50]);
        metrics.push(metric.note(format!("p99: {p99:.2} ms")));
    }
    metrics
}

async fn drain(fixture: &Fixture<SqlServer>, size: &Scale) -> Vec<Metric> {
    let rows = size.rows(30_000, 100_000);
    let mut relays = vec![
        ("ours", Relay::Sidecar),
        ("pump", Relay::Pump),
        ("skip-locked", Relay::SkipLocked { loops: 1 }),
        ("skip-locked-4", Relay::SkipLocked { loops: 4 }),
    ];
    relays.extend(Launch::baseline().map(|launch| ("baseline", Relay::Baseline(launch))));
    let connector;
    if let Some(reason) = debezium::skip_reason() {
        println!("Debezium is skipped: {reason}");
    } else {
        connector = Connector::start(fixture).await;
        // A JVM reaches its full speed only after tens of thousands of rows.
        connector.drain(fixture, 2 * rows).await;
        relays.push(("debezium", Relay::Debezium(&connector)));
    }
    // Warm up the servers.
    measure(fixture, &Relay::Pump, rows.div_ceil(6)).await;
    let mut runs = vec![Vec::new(); relays.len()];
    for round in 0..size.pairs() {
        // Rotate the order, to cancel its effects.
        for index in (0..relays.len()).map(|index| (index + round) % relays.len()) {
            let (name, relay) = &relays[index];
            let run = measure(fixture, relay, rows).await;
            eprintln!("  round {round}, {name}: {:.0} rows/s", run.rate);
            runs[index].push(run);
        }
    }

    let ours = &runs[0];
    let metrics = relays.iter().zip(&runs).map(|((name, relay), runs)| {
        let metric = || compare(&format!("pg-{name}"), ours, runs);
        match relay {
            Relay::Sidecar => {
                Metric::from_samples("pg-memory", "MiB", vec![peak(runs)]).goal(Goal::AtMost(100.0))
            }
            Relay::Baseline(_) => metric(),
            Relay::Pump => metric().goal(Goal::AtLeast(0.85)),
            Relay::SkipLocked { loops: 1 } => metric().goal(Goal::AtLeast(1.0)),
            Relay::SkipLocked { loops } => metric().note(format!("{loops} concurrent loops")),
            Relay::Debezium(_) => metric()
                .goal(Goal::AtLeast(1.0))
                .note(format!("Debezium's peak memory: {:.0} MiB", peak(runs))),
        }
    });
    metrics.collect()
}

async fn measure(fixture: &Fixture<SqlServer>, relay: &Relay<'_>, rows: usize) -> Run {
    if let Relay::Debezium(connector) = relay {
        return connector.drain(fixture, rows).await;
    }
    let table = Table::create(fixture).await;
    table.seed(rows).await;
    let target = Target::new(&fixture.channel, &table.exchange);
    let mut run = Run::default();
    let progress = match relay {
        Relay::Pump => baselines::pump(&table.pool, &target).await,
        Relay::SkipLocked { loops } => baselines::skip_locked(&table.pool, &target, *loops).await,
        _ => {
            let launch = match relay {
                Relay::Baseline(launch) => launch.clone(),
                _ => Launch::new(),
            };
            let sidecar = launch.start_with(fixture, &["--store", &table.db.url]);
            sidecar.wait_completed(rows).await;
            table.wait_finished().await;
            run.peak = sidecar.peak_memory();
            sidecar.completed().clone()
        }
    };
    let updates = progress.total();
    if updates > rows {
        println!("warning: {updates} updates for {rows} rows, so the rate is overstated");
    }
    run.rate = progress.rate(rows);
    table.verify_queue(fixture, rows).await;
    table.drop(fixture).await;
    run
}

/// Times each event from the acknowledgement of its commit to the consumer, at 200 events/s.
/// Returns the median and the 99th percentile, in milliseconds.
async fn latency(fixture: &Fixture<SqlServer>, launch: Launch, size: &Scale) -> [f64; 2] {
    let table = Table::create(fixture).await;
    let mut arrivals = live::consume(fixture, &[&table.exchange]).await;
    // Deliver one row first, so that the sidecar has discovered the outbox before timing starts.
    table.insert(0..1).await;
    let sidecar = launch.start_with(fixture, &["--store", &table.db.url]);
    sidecar.wait_completed(1).await;
    live::next(&mut arrivals).await;

    let mut ticks = tokio::time::interval(COMMIT_INTERVAL);
    let mut commits = Vec::new();
    for _ in 0..WARMUP + live::round_count(size) {
        ticks.tick().await;
        // A slow commit must not delay the next one.
        let table = table.clone();
        commits.push(tokio::spawn(async move {
            (table.insert(0..1).await.remove(0), Instant::now())
        }));
    }
    let (mut arrived, mut latencies) = (HashMap::new(), live::histogram());
    for (id, committed_at) in &try_join_all(commits).await.unwrap()[WARMUP..] {
        while !arrived.contains_key(id) {
            let (id, arrived_at) = live::next(&mut arrivals).await;
            arrived.entry(id).or_insert(arrived_at);
        }
        // A message can arrive before the writer receives the commit acknowledgement.
        let micros = arrived[id]
            .saturating_duration_since(*committed_at)
            .as_micros();
        latencies.record(micros as u64).expect("auto-resizes");
    }
    [0.5, 0.99].map(|quantile| live::quantile_ms(&latencies, quantile))
}
