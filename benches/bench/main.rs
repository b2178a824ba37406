//! End-to-end benchmarks against real servers.
//!
//! Runs of toa-outbox alternate with runs of a baseline, usually the bare client libraries
//! ("raw"). Absolute numbers vary between machines and over time, so compare the ratios.
//!
//! ```text
//! make bench              the quick set, in under ten minutes
//! make bench-full         all benchmarks at full size
//! make bench BENCH=drain  a single benchmark
//! ```
//!
//! Each result is the median over pairs of runs, with its 95 % confidence interval. A goal is met
//! if any part of the interval satisfies it. Messages are 1 KB and persistent, and go to a durable
//! fanout exchange with one durable queue. Each benchmark starts new servers.

#[path = "../../tests/support/mod.rs"]
mod support;

mod components;
mod console;
mod debezium;
mod drain;
mod fixture;
mod idle;
mod listener;
mod live;
mod outage;
mod raw;
mod report;
mod routed;
mod sidecar;
mod sink_outage;
mod sinks;
mod write;

use futures::future::LocalBoxFuture;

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

fn env_number(name: &str) -> Option<usize> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().expect(name))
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
    quick("drain", |size| Box::pin(drain::drain(size))),
    quick("drain-consumed", |size| Box::pin(drain::consumed(size))),
    full("naive-relay", |size| Box::pin(drain::vs_naive(size))),
    quick("growth", |size| Box::pin(drain::growth(size))),
    quick("write", |size| Box::pin(write::deferred(size))),
    full("write-live", |size| Box::pin(write::live(size))),
    quick("live", |size| Box::pin(live::library(size))),
    quick("tail", |size| Box::pin(listener::run(size))),
    quick("tail-live", |size| Box::pin(live::sidecar(size))),
    full("sinks", |size| Box::pin(sinks::run(size))),
    full("instances", |size| Box::pin(drain::instances(size))),
    full("idle", |size| Box::pin(idle::run(size))),
    full("idle-after", |size| Box::pin(idle::after_drain(size))),
    full("outage", |size| Box::pin(outage::run(size))),
    full("sink-outage", |size| Box::pin(sink_outage::run(size))),
    full("routed", |size| Box::pin(routed::run(size))),
    full("console", |size| Box::pin(console::run(size))),
    full("many", |size| Box::pin(components::run(size))),
    full("debezium", |size| Box::pin(debezium::run(size))),
];

#[tokio::main]
async fn main() {
    live::run_raw_relay().await;
    let only = std::env::var("BENCH").ok().filter(|name| !name.is_empty());
    let is_full = std::env::var_os("FULL").is_some();
    let size = Scale { is_full };
    let selected: Vec<&Bench> = match &only {
        Some(name) => BENCHES.iter().filter(|bench| bench.name == name).collect(),
        None => BENCHES
            .iter()
            .filter(|bench| is_full || bench.is_quick)
            .collect(),
    };
    let names: Vec<&str> = BENCHES.iter().map(|bench| bench.name).collect();
    assert!(
        !selected.is_empty(),
        "BENCH must be one of {}",
        names.join(", ")
    );
    report::print_header();
    let mut metrics = Vec::new();
    for bench in selected {
        for metric in (bench.run)(&size).await {
            metric.print();
            metrics.push(metric);
        }
    }
    println!("{}", report::write(&metrics));
}
