//! The comparison with Debezium on one path: throughput, costs, memory and latency.
//!
//! Every ratio is to Debezium with payloads stored as text, which is its fastest case.
//! `benches/table.py` turns the results into tables and a chart.

use std::time::{Duration, Instant};

use futures::{StreamExt, future::join, stream};
use hdrhistogram::Histogram;
use tokio::time::{sleep_until, timeout};

use crate::{
    Scale, TIMEOUT,
    debezium::{self, Debezium},
    destination::{Consumable, Destination},
    drain::{self, VERIFIED_ROWS, is_selected},
    live::{COMMIT_INTERVAL, histogram, quantile_ms},
    meter::{Run, costs, memory},
    report::Metric,
    sidecar::Launch,
    store::{Db, Store},
    workload::{ACTIVE_KEYS, EVENTS_PER_KEY, Event, Keys},
};

/// The name, order and keys of each case of the sidecar.
pub const CASES: [(&str, Option<&str>, Keys); 3] = [
    ("plain", None, Keys::Standard),
    ("key", Some("key"), Keys::Standard),
    ("key-100", Some("key"), Keys::Uniform(100)),
];

/// Commits that are not timed. They share no key with later ones, and so cannot delay them.
const WARMUP_COMMITS: usize = ACTIVE_KEYS * EVENTS_PER_KEY;

enum Relay<S: Store, D: Destination> {
    Debezium(Box<Debezium<S, D>>),
    Sidecar {
        launch: Launch,
        keys: Keys,
    },
    /// The unordered sidecar, with text payloads on a store that has documents.
    TextSidecar(Launch),
}

struct Case<S: Store, D: Destination> {
    name: String,
    relay: Relay<S, D>,
    runs: Vec<Run>,
    /// In microseconds, from all rounds.
    latencies: Histogram<u64>,
}

/// Runs the cases that `CASES` names, by default all, in the same rounds.
pub async fn run<S: Store, D: Consumable>(name: &str, size: &Scale, rows: usize) -> Vec<Metric> {
    let (store, mut cases) = tokio::join!(S::start(), cases::<S, D>());
    for case in &cases {
        case.relay.warm_up(&store, rows).await;
    }

    let commits = size.seconds(600, 2000) as usize;
    let count = cases.len();
    for round in 0..size.pairs() {
        // Rotate the order, to cancel its effects.
        let offset = round * count / size.pairs();
        for index in (0..count).map(|index| (index + offset) % count) {
            let case = &mut cases[index];
            let start = Instant::now();
            let run = case.relay.drain(&store, rows, false).await;
            case.runs.push(run);
            for latency in case.relay.latencies(&store, commits).await {
                let micros = latency.as_micros() as u64;
                case.latencies.record(micros).expect("auto-resizes");
            }

            let (name, rate, elapsed) = (&case.name, run.rate, start.elapsed());
            eprintln!("  round {round}, {name}: {rate:.0} events/s, took {elapsed:.1?}");
        }
    }

    let prefix = format!("{}{name}", S::PREFIX);
    let debezium = cases.iter().find(|case| case.name == "debezium");
    let metrics = cases.iter().map(|case| case.metric(&prefix, debezium));
    metrics
        .map(|metric| metric.figures([("rows", rows as f64)]))
        .collect()
}

async fn cases<S: Store, D: Destination>() -> Vec<Case<S, D>> {
    let mut cases = Vec::new();
    if let Some(reason) = debezium::skip_reason() {
        println!("Debezium is skipped: {reason}");
    } else {
        if is_selected("debezium") {
            let debezium = Debezium::start(<S::Db<D>>::with_text_payloads).await;
            cases.push(Case::new("debezium", Relay::Debezium(debezium.into())));
        }
        if S::HAS_DOCUMENTS && is_selected("debezium-document") {
            let relay = Relay::Debezium(Debezium::start(|db| db).await.into());
            cases.push(Case::new("debezium-document", relay));
        }
    }

    if S::HAS_DOCUMENTS && is_selected("text") {
        let launch = Launch::with_sinks(vec![D::sink(None).await]);
        cases.push(Case::new("text", Relay::TextSidecar(launch)));
    }
    for (name, order, keys) in CASES.into_iter().filter(|(name, ..)| is_selected(name)) {
        for (mut launch, suffix) in Launch::binaries().into_iter().zip(["", "-baseline"]) {
            launch.sinks = vec![D::sink(order).await];
            let relay = Relay::Sidecar { launch, keys };
            cases.push(Case::new(&format!("{name}{suffix}"), relay));
        }
    }
    cases
}

impl<S: Store, D: Destination> Case<S, D> {
    fn new(name: &str, relay: Relay<S, D>) -> Self {
        Self {
            name: name.into(),
            relay,
            runs: Vec::new(),
            latencies: histogram(),
        }
    }

    fn metric(&self, prefix: &str, debezium: Option<&Self>) -> Metric {
        let name = format!("{prefix}-{}", self.name);
        let metric = match debezium {
            Some(debezium) => drain::compare(name, &self.runs, &debezium.runs),
            None => Metric::from_samples(name, "events/s", drain::rates(&self.runs).collect()),
        };
        let metric = metric.figures(costs(&self.runs));
        let metric = metric.figures([memory(&self.runs)]);
        if self.latencies.is_empty() {
            return metric;
        }

        metric.figures([
            ("latency_p50_ms", quantile_ms(&self.latencies, 0.5)),
            ("latency_p99_ms", quantile_ms(&self.latencies, 0.99)),
        ])
    }
}

impl<S: Store, D: Consumable> Relay<S, D> {
    /// Checks the messages, which also warms up the servers.
    async fn warm_up(&self, store: &S, rows: usize) {
        // An ordered sink sends other headers, and other keys change the payloads.
        if matches!(self, Self::Sidecar { launch, .. } if launch.needs_numbering()) {
            return;
        }
        self.drain(store, VERIFIED_ROWS, true).await;

        if let Self::Debezium(debezium) = self {
            // A JVM reaches its full speed only after tens of thousands of rows.
            debezium.drain(2 * rows).await;
        }
    }

    async fn drain(&self, store: &S, rows: usize, verifies: bool) -> Run {
        let (launch, keys) = match self {
            Self::Debezium(debezium) => {
                let run = debezium.drain(rows).await;
                drain::check(debezium.db().destination(), rows, verifies).await;
                debezium.db().destination().purge().await;
                return run;
            }
            Self::Sidecar { launch, keys } => (launch, *keys),
            Self::TextSidecar(launch) => (launch, Keys::Standard),
        };

        let db = self.create_db(store, launch).await;
        let run = drain::drain_with_sidecar::<S, D>(store, &db, launch, db.url(), rows, keys).await;
        drain::check(db.destination(), rows, verifies).await;
        db.delete().await;
        run
    }

    /// Times `commits` commits of the standard workload. Returns nothing for other keys.
    async fn latencies(&self, store: &S, commits: usize) -> Vec<Duration> {
        let launch = match self {
            Self::Debezium(debezium) => {
                let latencies = time_commits(debezium.db(), commits);
                return debezium.resume_during(latencies).await;
            }
            Self::Sidecar { keys, .. } if *keys != Keys::Standard => return Vec::new(),
            Self::Sidecar { launch, .. } | Self::TextSidecar(launch) => launch,
        };

        let db = self.create_db(store, launch).await;
        let sidecar = launch.start(db.url()).await;
        sidecar.wait_for_lanes().await;
        let latencies = time_commits(&db, commits).await;
        drop(sidecar);
        db.delete().await;
        latencies
    }

    async fn create_db(&self, store: &S, launch: &Launch) -> S::Db<D> {
        let db = store.create_db_for::<D>(launch).await;
        if let Self::TextSidecar(_) = self {
            db.with_text_payloads()
        } else {
            db
        }
    }
}

/// Commits at a fixed rate. Returns the time from each commit's acknowledgement to the consumer.
async fn time_commits(db: &impl Db<Destination: Consumable>, commits: usize) -> Vec<Duration> {
    let total = WARMUP_COMMITS + commits;
    let start = Instant::now();
    let writes = stream::iter(0..total)
        .then(|number| async move {
            sleep_until((start + COMMIT_INTERVAL * number as u32).into()).await;
            number
        })
        .map(|number| async move {
            db.write(&Event::new(number)).await;
            (number, Instant::now())
        })
        // A slow commit must not delay the next one.
        .buffer_unordered(ACTIVE_KEYS)
        .collect::<Vec<_>>();

    let both = timeout(TIMEOUT, join(writes, db.destination().receive(total))).await;
    let (committed, arrived) = both.expect("every event should arrive");

    // A message can arrive before the writer receives the commit acknowledgement.
    committed
        .into_iter()
        .filter(|(number, _)| *number >= WARMUP_COMMITS)
        .map(|(number, at)| arrived[&number].saturating_duration_since(at))
        .collect()
}
