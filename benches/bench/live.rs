//! Latency from commit to consumer, compared with publishing through the bare client.
//!
//! Timing starts when the commit is acknowledged, or just before a raw publish. It ends at a
//! consumer of all the queues. The total rate is 200 messages per second, low enough to avoid
//! queueing delay.

use std::{
    collections::HashMap,
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use bson::{Document, RawDocumentBuf};
use futures::{StreamExt, future::try_join_all};
use hdrhistogram::Histogram;

use crate::{
    Scale,
    broker::{Arrivals, Publisher, broker, consume},
    mongo::{self, Mongo, MongoDb},
    report::Metric,
    sidecar::Launch,
    store::{Db, Store},
    workload::Event,
    write,
};

/// Variants measured in one run: ours, the baseline, and an optional second reference.
const SIDES: usize = 3;

pub const COMMIT_INTERVAL: Duration = Duration::from_millis(5);

const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Rounds excluded from the results while connections open and caches warm up.
pub const WARMUP: usize = 400;

/// Compares the library's latency with a raw publish, one message at a time.
///
/// The raw publish does not compete with a commit for CPU and disk, so a note also reports a raw
/// publish that directly follows a commit.
pub async fn library(size: &Scale) -> Vec<Metric> {
    let store = Mongo::start().await;
    let db = store.create_db(&Launch::new()).await;
    let raw = store.create_db(&Launch::new()).await;
    let mut arrivals = consume([db.destination(), raw.destination()]).await;
    let outbox = write::open(&db, |builder| builder).await;
    let (rounds, mut latencies) = (round_count(size), Latencies::new(size));
    let (publisher, writer) = (Publisher::new(raw.destination()).await, outbox.clone());
    // Write from a runtime worker thread, as a service would.
    let task = tokio::spawn(async move {
        let mut ticks = tokio::time::interval(COMMIT_INTERVAL);
        for round in 0..WARMUP + rounds {
            ticks.tick().await;
            let side = round % SIDES;
            let start = match side {
                0 => {
                    write::emit(&writer, Event::next()).await;
                    Instant::now()
                }
                _ => {
                    if side == 2 {
                        raw.write(&Event::next()).await;
                    }
                    let message = Event::next().into();
                    let start = Instant::now();
                    publisher.publish(message).await;
                    start
                }
            };
            // Only one message is in flight, so the next arrival is the one just sent.
            let (_, arrived) = next(&mut arrivals).await;
            if round >= WARMUP {
                let elapsed = arrived.saturating_duration_since(start);
                latencies.record(side, round - WARMUP, rounds, elapsed);
            }
        }
        latencies
    });
    let latencies = task.await.unwrap();
    outbox.shutdown().await;
    let manual = latencies.merged(2);
    let note = format!(
        "raw publish directly after an equivalent commit: p50 {:.2} ms, p99 {:.2} ms",
        quantile_ms(&manual, 0.5),
        quantile_ms(&manual, 0.99)
    );
    vec![latencies.metric("latency-library", 0, 1).note(note)]
}

/// Compares the sidecar's latency with that of a minimal change stream relay.
pub async fn sidecar(size: &Scale) -> Vec<Metric> {
    let store = Mongo::start().await;
    let raw = store.create_db(&Launch::new()).await;
    let _relay = RawRelay::start(&raw).await;
    let db = store.create_db(&Launch::new()).await;
    let sidecar = Launch::new().start(db.url()).await;
    sidecar.wait_for_lanes().await;
    let sides = [db, raw];
    let mut arrivals = consume(sides.iter().map(Db::destination)).await;
    // Deliver one row on each side first, to give the change streams time to open.
    for db in &sides {
        db.insert().await;
        next(&mut arrivals).await;
    }
    let latencies = measure(size, &mut arrivals, &sides).await;
    vec![latencies.metric("latency", 0, 1)]
}

/// Commits to each of `sides` in turn.
async fn measure(size: &Scale, arrivals: &mut Arrivals, sides: &[MongoDb]) -> Latencies {
    let (rounds, mut commits) = (round_count(size), Vec::new());
    let mut ticks = tokio::time::interval(COMMIT_INTERVAL);
    for db in sides.iter().cycle().take(WARMUP + rounds) {
        ticks.tick().await;
        // A slow commit must not delay the next one.
        let db = db.clone();
        commits.push(tokio::spawn(async move { db.insert().await }));
    }
    let (mut arrived, mut latencies) = (HashMap::new(), Latencies::new(size));
    let commits = try_join_all(commits).await.unwrap().into_iter().enumerate();
    for (round, (id, committed_at)) in commits.skip(WARMUP) {
        while !arrived.contains_key(&id) {
            let (id, arrived_at) = next(arrivals).await;
            arrived.entry(id).or_insert(arrived_at);
        }
        // A message can arrive before the writer receives the commit acknowledgement.
        let elapsed = arrived[&id].saturating_duration_since(committed_at);
        latencies.record(round % sides.len(), round - WARMUP, rounds, elapsed);
    }
    latencies
}

pub fn round_count(size: &Scale) -> usize {
    size.pairs() * size.seconds(600, 2000) as usize
}

/// Latency histograms for each side, split into consecutive periods that each yield one ratio.
pub struct Latencies {
    parts: Vec<[Histogram<u64>; SIDES]>,
}

impl Latencies {
    pub fn new(size: &Scale) -> Self {
        let parts = (0..size.pairs()).map(|_| [(); SIDES].map(|()| histogram()));
        Self {
            parts: parts.collect(),
        }
    }

    pub fn record(&mut self, side: usize, round: usize, rounds: usize, elapsed: Duration) {
        let part = round * self.parts.len() / rounds;
        let micros = elapsed.as_micros() as u64;
        self.parts[part][side].record(micros).expect("auto-resizes");
    }

    /// Compares the median latencies of two sides in each period.
    pub fn metric(&self, name: &str, ours: usize, raw: usize) -> Metric {
        let pairs: Vec<(f64, f64)> = self
            .parts
            .iter()
            .map(|part| (quantile_ms(&part[ours], 0.5), quantile_ms(&part[raw], 0.5)))
            .collect();
        let [ours, raw] = [ours, raw].map(|side| quantile_ms(&self.merged(side), 0.99));
        let p99 = format!("p99: ours {ours:.2} ms, baseline {raw:.2} ms");
        Metric::from_pairs(name, "ms, p50", &pairs).note(p99)
    }

    fn merged(&self, side: usize) -> Histogram<u64> {
        let mut total = histogram();
        for part in &self.parts {
            total.add(&part[side]).expect("auto-resizes");
        }
        total
    }
}

pub fn histogram() -> Histogram<u64> {
    Histogram::new(3).expect("3 significant digits are supported")
}

pub fn quantile_ms(histogram: &Histogram<u64>, quantile: f64) -> f64 {
    histogram.value_at_quantile(quantile) as f64 / 1000.0
}

/// Returns the id and arrival time of the next message.
pub async fn next(arrivals: &mut Arrivals) -> (String, Instant) {
    let arrival = tokio::time::timeout(ARRIVAL_TIMEOUT, arrivals.recv()).await;
    arrival.expect("a message should arrive").unwrap()
}

/// A minimal relay that only publishes a change stream. Like the sidecar, it is a separate process.
struct RawRelay(Child);

/// Environment variable that passes the raw relay its space-separated settings.
const RELAY_VAR: &str = "BENCH_RELAY";

impl RawRelay {
    async fn start(db: &MongoDb) -> Self {
        let (amqp, rows) = (broker().await.rabbit.uri(), db.rows());
        let settings = [db.url(), rows.name(), &amqp, &db.destination().component].join(" ");
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.env(RELAY_VAR, settings).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // The relay does not poll, so wait until it reports that its change stream is open.
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        stdout.read_line(&mut String::new()).unwrap();
        Self(child)
    }
}

impl Drop for RawRelay {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs the raw relay until killed if `RELAY_VAR` is set. Otherwise returns immediately.
pub async fn run_raw_relay() {
    let Ok(settings) = std::env::var(RELAY_VAR) else {
        return;
    };
    let settings: Vec<&str> = settings.split(' ').collect();
    let [mongodb, collection, amqp, component] = settings[..] else {
        panic!("invalid {RELAY_VAR}: {settings:?}");
    };
    let client = mongodb::Client::with_uri_str(mongodb).await.unwrap();
    let database = client.default_database().unwrap();
    let publisher = Publisher::connect(amqp, component).await;
    let stream = database.collection::<Document>(collection).watch().await;
    let mut stream = stream.unwrap().with_type::<RawDocumentBuf>();
    println!("watching");
    while let Some(Ok(event)) = stream.next().await {
        let row = event.get_document("fullDocument").unwrap();
        tokio::spawn(publisher.send(mongo::message(row)).await);
    }
}
