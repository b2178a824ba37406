//! The time of each command and console page on a large outbox, against one a tenth of its size.
//!
//! A third of the rows are in the backlog, a third are dead letters, and the rest are delivered.

use std::{collections::BTreeMap, time::Instant};

use bson::{DateTime, Document};
use test_support::{Fixture, event, now_millis, sql::Engine, state, with};

use crate::{
    Scale,
    console::{PAGES, get, start_console, token_file},
    report::Metric,
    server::Server,
    store::BATCH_SIZE,
    workload::Keys,
};

/// The commands that change nothing.
const READS: [&str; 7] = [
    "status",
    "check",
    "list",
    "list --state dead",
    "list --state delivered",
    "list --key missing",
    "replay --sink log --dry-run",
];

/// Each changes about half of the dead letters.
const ACTIONS: [(&str, &str); 2] = [
    (
        "replay",
        "replay --sink log --state dead --event a --approval bench",
    ),
    ("discard", "discard --sink log --state dead --event b"),
];

/// Milliseconds in each round, by case.
type Times = BTreeMap<String, Vec<f64>>;

pub async fn run(engine: Option<Engine>, size: &Scale) -> Vec<Metric> {
    let server = Server::start(engine).await;
    let rows = size.rows(200_000, 200_000);
    let small = measure(&server, rows / 10, size.pairs()).await;
    let large = measure(&server, rows, size.pairs()).await;

    let metric = |(case, large): (String, Vec<f64>)| {
        let pairs: Vec<_> = large
            .into_iter()
            .zip(small[&case].iter().copied())
            .collect();
        let (kind, case) = case.split_once(' ').expect("a kind");
        Metric::from_pairs(format!("{kind}/{}/{case}", server.name()), "ms", &pairs)
    };
    large.into_iter().map(metric).collect()
}

async fn measure(server: &Server, rows: usize, rounds: usize) -> Times {
    let shop = seed(server, rows).await;
    let mut times = Times::new();
    let mut record = |case: String, start: Instant| {
        let millis = start.elapsed().as_secs_f64() * 1e3;
        times.entry(case).or_default().push(millis);
    };

    let tokens = token_file();
    for _ in 0..rounds {
        for command in READS {
            let start = Instant::now();
            let output = shop.try_run(command).await;
            record(format!("command {command}"), start);
            // It reports the dead letters, or that nothing matches, with the code 1.
            assert!(matches!(output.code, Some(0 | 1)), "{output:?}");
        }
        // Each page is the first request of its process, so that no cache has it.
        for page in PAGES {
            let (_child, port) = start_console(&shop.url, &tokens).await;
            let start = Instant::now();
            get(port, &page.replace("amqp", "log")).await;
            record(format!("page {page}"), start);
        }
    }

    for (name, command) in ACTIONS {
        let start = Instant::now();
        shop.run(command).await;
        record(format!("action {name}"), start);
    }

    for _ in 0..rounds {
        let start = Instant::now();
        let sidecar = shop.start().ready().await;
        record("startup ready".into(), start);
        sidecar.stop().await;
    }
    times
}

async fn seed(server: &Server, rows: usize) -> Fixture {
    let mut shop = server.fixture().await.init().await;
    shop.config = "[[sink]]\nname = 'log'\nkind = 'stdout'\nfilter = 'false'".into();
    let sidecar = shop.start();
    shop.write(1).await;
    shop.wait_published().await;
    sidecar.stop().await;

    let start = now_millis() - rows as i64;
    for (number, events) in Keys::Standard.batches(rows, BATCH_SIZE).enumerate() {
        let at = DateTime::from_millis(start + (number * BATCH_SIZE) as i64);
        let fields = match number % 3 {
            0 => Document::new(),
            1 => state::dead_fields_at(["log/*"], at),
            _ => state::published_fields(at),
        };
        let names = ["a", "b"].into_iter().cycle();
        let batch = events.iter().zip(names);
        let batch = batch.map(|(it, name)| with(event(name, it.bson()), fields.clone()));
        shop.insert_all(batch.collect()).await;
    }
    if !shop.store.is_mongo() {
        shop.execute("VACUUM ANALYZE").await;
    }
    shop
}
