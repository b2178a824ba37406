//! End-to-end benchmarks against real servers.
//!
//! Runs of toa-outbox alternate with runs of a baseline, usually the bare client libraries.
//! Absolute numbers vary between machines and over time, so compare the ratios.
//! `docs/internals/performance.md` lists the environment variables that control them.
//!
//! Each result is the median over rounds, with a confidence interval. Every benchmark uses the
//! [standard workload](workload) and starts its own database server.

mod actions;
mod broker;
mod compare;
mod components;
mod console;
mod debezium;
mod destination;
mod drain;
mod endpoints;
mod file;
mod idle;
mod instructions;
mod interfaces;
#[cfg(feature = "kafka")]
mod kafka;
mod listener;
mod live;
mod meter;
mod mongo;
#[cfg(feature = "nats")]
mod nats;
mod postgres;
mod progress;
mod report;
mod server;
mod sharded;
mod sidecar;
mod sink_outage;
mod sinks;
#[cfg(feature = "aws")]
mod sqs;
mod store;
mod takeover;
mod tenants;
mod webhook;
mod workload;
mod write;

use std::time::Duration;

use futures::future::LocalBoxFuture;
use test_support::sql::Engine;

use broker::Queue;
use interfaces::{clients, commands, expiry, library, stores};
#[cfg(feature = "kafka")]
use kafka::Topic;
use mongo::Mongo;
use postgres::Postgres;

/// Upper bound on any wait in a benchmark.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Selects the quick or full workload size. `ROWS` and `PAIRS` in the environment override it.
pub struct Scale {
    is_full: bool,
}

impl Scale {
    fn is_full(&self) -> bool {
        self.is_full
    }

    fn rows(&self, quick: usize, full: usize) -> usize {
        let rows = if self.is_full { full } else { quick };
        env_number("ROWS").unwrap_or(rows)
    }

    fn seconds(&self, quick: u64, full: u64) -> u64 {
        if self.is_full { full } else { quick }
    }

    fn pairs(&self) -> usize {
        env_number("PAIRS").unwrap_or(if self.is_full { 9 } else { 5 })
    }
}

/// Returns the value of an environment variable, unless it is unset or empty.
fn env_text(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

fn env_number(name: &str) -> Option<usize> {
    Some(env_text(name)?.parse().expect(name))
}

fn env_seconds(name: &str, default: u64) -> Duration {
    Duration::from_secs(env_number(name).map_or(default, |seconds| seconds as u64))
}

struct Bench {
    name: &'static str,
    /// Whether `make bench` includes this benchmark.
    is_quick: bool,
    run: for<'a> fn(&'a Scale) -> LocalBoxFuture<'a, Vec<report::Metric>>,
}

const fn quick(
    name: &'static str,
    run: for<'a> fn(&'a Scale) -> LocalBoxFuture<'a, Vec<report::Metric>>,
) -> Bench {
    Bench {
        name,
        is_quick: true,
        run,
    }
}

const fn full(
    name: &'static str,
    run: for<'a> fn(&'a Scale) -> LocalBoxFuture<'a, Vec<report::Metric>>,
) -> Bench {
    Bench {
        name,
        is_quick: false,
        run,
    }
}

const BENCHES: &[Bench] = &[
    quick("drain", |size| {
        Box::pin(drain::rabbitmq::<Mongo>(size, size.rows(30_000, 100_000)))
    }),
    quick("pg-drain", |size| {
        Box::pin(drain::rabbitmq::<Postgres>(
            size,
            size.rows(40_000, 100_000),
        ))
    }),
    quick("write", |size| Box::pin(write::mongo(size))),
    quick("pg-write", |size| Box::pin(write::postgres(size))),
    quick("latency", |size| Box::pin(live::sidecar(size))),
    quick("latency-library", |size| Box::pin(live::library(size))),
    quick("webhook", |size| Box::pin(webhook::run(size))),
    full("compare", |size| {
        Box::pin(compare::run::<Mongo, Queue>(
            "compare",
            size,
            size.rows(30_000, 100_000),
        ))
    }),
    full("pg-compare", |size| {
        Box::pin(compare::run::<Postgres, Queue>(
            "compare",
            size,
            size.rows(40_000, 100_000),
        ))
    }),
    full("instructions", |size| {
        Box::pin(instructions::run::<Mongo, Queue>("instructions", size))
    }),
    full("file-drain", |size| {
        Box::pin(file::run::<Mongo>(size, size.rows(60_000, 100_000)))
    }),
    full("pg-file-drain", |size| {
        Box::pin(file::run::<Postgres>(size, size.rows(100_000, 200_000)))
    }),
    full("growth", |size| Box::pin(drain::growth::<Mongo>(size))),
    full("pg-growth", |size| {
        Box::pin(drain::growth::<Postgres>(size))
    }),
    full("outage-write", |size| Box::pin(write::outage(size))),
    full("sharded", |size| Box::pin(sharded::run(size))),
    full("tail", |size| Box::pin(listener::run(size))),
    full("sinks", |size| Box::pin(sinks::run(size))),
    full("sink-outage", |size| Box::pin(sink_outage::run(size))),
    full("takeover", |size| Box::pin(takeover::run(size))),
    full("idle", |size| Box::pin(idle::run(size))),
    full("idle-after", |size| Box::pin(idle::after_drain(size))),
    full("idle-many", |size| Box::pin(idle::many::<Mongo>(size))),
    full("pg-idle-many", |size| {
        Box::pin(idle::many::<Postgres>(size))
    }),
    full("library", |_| Box::pin(library::run())),
    full("clients", |_| Box::pin(clients::run())),
    full("stores", |size| Box::pin(stores::run(size))),
    full("commands", |size| Box::pin(commands::run(None, size))),
    full("pg-commands", |size| {
        Box::pin(commands::run(Some(Engine::Postgres), size))
    }),
    full("expiry", |size| Box::pin(expiry::run::<Mongo>(size))),
    full("pg-expiry", |size| Box::pin(expiry::run::<Postgres>(size))),
    full("console-drain", |size| Box::pin(console::drain(size))),
    full("dead-page", |size| {
        Box::pin(console::dead_pages::<Mongo>(size))
    }),
    full("pg-dead-page", |size| {
        Box::pin(console::dead_pages::<Postgres>(size))
    }),
    full("actions", |size| Box::pin(actions::run::<Mongo>(size))),
    full("pg-actions", |size| {
        Box::pin(actions::run::<Postgres>(size))
    }),
    full("many", |size| Box::pin(components::run(size))),
    full("endpoints", |size| Box::pin(endpoints::on_mongo(size))),
    full("pg-endpoints", |size| {
        Box::pin(endpoints::on_postgres(size))
    }),
    full("tenants", |size| Box::pin(tenants::run::<Mongo>(size))),
    full("pg-tenants", |size| {
        Box::pin(tenants::run::<Postgres>(size))
    }),
    #[cfg(feature = "nats")]
    full("nats-drain", |size| {
        Box::pin(nats::run::<Mongo>(size, size.rows(40_000, 100_000)))
    }),
    #[cfg(feature = "aws")]
    quick("sqs", |size| Box::pin(sqs::run::<Mongo>(size))),
    #[cfg(feature = "aws")]
    full("pg-sqs", |size| Box::pin(sqs::run::<Postgres>(size))),
    // Last, because the broker then keeps running and would disturb the others.
    #[cfg(feature = "kafka")]
    quick("kafka-drain", |size| {
        Box::pin(kafka::run::<Mongo>(size, size.rows(60_000, 100_000)))
    }),
    #[cfg(feature = "kafka")]
    quick("pg-kafka-drain", |size| {
        Box::pin(kafka::run::<Postgres>(size, size.rows(100_000, 200_000)))
    }),
    #[cfg(feature = "kafka")]
    full("kafka-compare", |size| {
        Box::pin(compare::run::<Mongo, Topic>(
            "kafka-compare",
            size,
            size.rows(40_000, 100_000),
        ))
    }),
    #[cfg(feature = "kafka")]
    full("pg-kafka-compare", |size| {
        Box::pin(compare::run::<Postgres, Topic>(
            "kafka-compare",
            size,
            size.rows(80_000, 200_000),
        ))
    }),
    #[cfg(feature = "kafka")]
    full("pg-kafka-instructions", |size| {
        Box::pin(instructions::run::<Postgres, Topic>(
            "kafka-instructions",
            size,
        ))
    }),
];

fn find_bench(name: &str) -> &'static Bench {
    let bench = BENCHES.iter().find(|bench| bench.name == name);
    bench.unwrap_or_else(|| {
        let names: Vec<&str> = BENCHES.iter().map(|bench| bench.name).collect();
        panic!("unknown benchmark {name:?}; expected {}", names.join(", "))
    })
}

#[tokio::main]
async fn main() {
    live::run_raw_relay().await;
    let is_full = std::env::var_os("FULL").is_some();
    let size = Scale { is_full };
    let selected: Vec<&Bench> = match env_text("BENCH") {
        Some(names) => names.split_whitespace().map(find_bench).collect(),
        None => BENCHES
            .iter()
            .filter(|bench| is_full || bench.is_quick)
            .collect(),
    };
    report::print_header();
    let path = report::output_path("report.json");
    let mut metrics = Vec::new();
    for bench in selected {
        let started = std::time::Instant::now();
        for metric in (bench.run)(&size).await {
            metric.print();
            metrics.push(metric);
        }
        // A later benchmark may fail or be interrupted.
        report::write(&path, &metrics);
        eprintln!("  {} took {:.0?}", bench.name, started.elapsed());
    }
    println!("{}", path.display());
}
