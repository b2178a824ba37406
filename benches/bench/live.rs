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

use bson::{Document, RawDocumentBuf, oid::ObjectId};
use futures::StreamExt;
use hdrhistogram::Histogram;
use lapin::options::*;
use mongodb::Collection;
use test_support::unique;
use toa_outbox::{Event, Outbox, Settings};
use tokio::sync::mpsc;

use crate::{
    Scale,
    fixture::{self, BenchDb, Fixture, row, state},
    raw,
    report::{Goal, Metric},
    sidecar::Launch,
    write,
};

/// Variants measured in one run: ours, the baseline, and an optional second reference.
const SIDES: usize = 3;

pub const COMMIT_INTERVAL: Duration = Duration::from_millis(5);

const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Rounds excluded from the results while connections open and caches warm up.
pub const WARMUP: usize = 400;

pub type Arrivals = mpsc::UnboundedReceiver<(String, Instant)>;

/// Compares the library's latency with a raw publish, one message at a time.
///
/// The raw publish does not compete with a commit for CPU and disk, so a note also reports a raw
/// publish that directly follows a commit.
pub async fn library(size: &Scale) -> Vec<Metric> {
    let fixture = Fixture::new().await;
    let db = fixture.create_db().await;
    let baseline = unique("raw");
    fixture.declare_queue(&baseline).await;
    let mut arrivals = consume(&fixture, &[&db.exchange, &baseline]).await;
    let outbox = write::open(&fixture, &db, Settings::default()).await;
    let (rounds, mut latencies) = (round_count(size), Latencies::new(size));
    let (channel, writer, manual_db) = (fixture.channel.clone(), outbox.clone(), db.clone());
    // Write from a runtime worker thread, as a service would.
    let task = tokio::spawn(async move {
        let mut ticks = tokio::time::interval(COMMIT_INTERVAL);
        for round in 0..WARMUP + rounds {
            ticks.tick().await;
            let side = round % SIDES;
            let start = match side {
                0 => {
                    commit(&writer).await;
                    Instant::now()
                }
                _ => {
                    if side == 2 {
                        write::manual_write(&manual_db).await.unwrap();
                    }
                    let start = Instant::now();
                    raw::publish_one(&channel, &baseline, &ObjectId::new().to_hex()).await;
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
    vec![
        latencies
            .metric("latency-library", 0, 1)
            .goal(Goal::AtMost(1.3))
            .note(note),
    ]
}

/// Compares the sidecar's latency with that of a minimal change stream relay, and of `BASELINE`.
pub async fn sidecar(size: &Scale) -> Vec<Metric> {
    let fixture = Fixture::new().await;
    let db = fixture.create_db().await;
    let raw = unique("raw");
    fixture.declare_queue(&raw).await;
    db.database.create_collection(&raw).await.unwrap();
    let relay = RawRelay::start(&fixture, &db, &raw);
    let mut sidecars = vec![Launch::new().start(&fixture, &db)];
    let mut sides: Vec<Collection<Document>> = vec![db.rows(), db.database.collection(&raw)];
    let mut queues = vec![db.exchange, raw];
    if let Some(launch) = Launch::baseline() {
        let db = fixture.create_db().await;
        sidecars.push(launch.start(&fixture, &db));
        sides.push(db.rows());
        queues.push(db.exchange);
    }
    let queues: Vec<&str> = queues.iter().map(String::as_str).collect();
    let mut arrivals = consume(&fixture, &queues).await;
    for sidecar in &sidecars {
        sidecar.wait_for_lanes().await;
    }
    // Deliver one row on each side first, to give the change streams time to open.
    for rows in &sides {
        insert(rows).await;
        next(&mut arrivals).await;
    }

    let (rounds, mut latencies) = (round_count(size), Latencies::new(size));
    let mut ticks = tokio::time::interval(COMMIT_INTERVAL);
    let (committed, mut commits) = mpsc::unbounded_channel();
    for round in 0..WARMUP + rounds {
        ticks.tick().await;
        let (rows, committed) = (sides[round % sides.len()].clone(), committed.clone());
        tokio::spawn(async move {
            let (id, committed_at) = insert(&rows).await;
            let _ = committed.send((id, round, committed_at));
        });
    }
    drop(committed);
    let mut arrived = HashMap::new();
    while let Some((id, round, committed_at)) = commits.recv().await {
        while !arrived.contains_key(&id) {
            let (id, arrived_at) = next(&mut arrivals).await;
            arrived.insert(id, arrived_at);
        }
        if round >= WARMUP {
            // A message can arrive before the writer receives the commit acknowledgement.
            let elapsed = arrived[&id].saturating_duration_since(committed_at);
            latencies.record(round % sides.len(), round - WARMUP, rounds, elapsed);
        }
    }
    drop(relay);
    let mut metrics = vec![latencies.metric("latency", 0, 1).goal(Goal::AtMost(1.2))];
    if sidecars.len() > 1 {
        let metric = latencies.metric("latency-baseline", 0, 2);
        metrics.push(metric.goal(Goal::AtMost(1.0)));
    }
    metrics
}

pub fn round_count(size: &Scale) -> usize {
    size.pairs() * size.seconds(600, 2000) as usize
}

pub async fn commit(outbox: &Outbox) {
    let future = outbox.transaction(async move |tx| {
        let pot = state();
        tx.entities().insert_one(&pot).session(tx.session()).await?;
        tx.emit(Event::created(pot)).await
    });
    future.await.unwrap();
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

/// Consumes `queues` and yields the id and arrival time of each message.
pub async fn consume<S>(fixture: &Fixture<S>, queues: &[&str]) -> Arrivals {
    let (sender, arrivals) = mpsc::unbounded_channel();
    for queue in queues {
        let options = BasicConsumeOptions {
            no_ack: true,
            ..Default::default()
        };
        let request =
            fixture
                .channel
                .basic_consume((*queue).into(), "".into(), options, Default::default());
        let mut consumer = request.await.unwrap();
        let sender = sender.clone();
        tokio::spawn(async move {
            while let Some(Ok(delivery)) = consumer.next().await {
                let id = delivery
                    .properties
                    .message_id()
                    .as_ref()
                    .map(ToString::to_string);
                let _ = sender.send((id.expect("an id"), Instant::now()));
            }
        });
    }
    arrivals
}

/// A minimal relay that only publishes a change stream. Like the sidecar, it is a separate process.
struct RawRelay(Child);

/// Environment variable that passes the raw relay its space-separated settings.
const RELAY_VAR: &str = "BENCH_RELAY";

impl RawRelay {
    fn start(fixture: &Fixture, db: &BenchDb, collection: &str) -> Self {
        let settings = [&db.uri, &fixture.rabbit.uri(), collection].join(" ");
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
    let [mongodb, amqp, collection] = settings[..] else {
        panic!("invalid {RELAY_VAR}: {settings:?}");
    };
    let client = mongodb::Client::with_uri_str(mongodb).await.unwrap();
    let database = client.default_database().unwrap();
    let (_connection, channel) = fixture::connect(amqp).await;
    let stream = database.collection::<Document>(collection).watch().await;
    let mut stream = stream.unwrap().with_type::<RawDocumentBuf>();
    println!("watching");
    while let Some(Ok(event)) = stream.next().await {
        let row = event.get_document("fullDocument").unwrap();
        let id = row.get_binary("_id").unwrap();
        let id = uuid::Uuid::from_slice(id.bytes).unwrap();
        let event = row.get_document("event").unwrap();
        let state: Document = event.get_document("state").unwrap().try_into().unwrap();
        let body = serde_json::to_vec(&state).unwrap();
        let target = raw::Target::new(&channel, collection);
        let confirm = target.send(&id.to_string(), &body).await;
        tokio::spawn(confirm);
    }
}

pub async fn insert(rows: &Collection<Document>) -> (String, Instant) {
    let row = row();
    let id = row.get("_id").cloned().unwrap();
    rows.insert_one(row).await.unwrap();
    let committed_at = Instant::now();
    let bson::Bson::Binary(id) = id else {
        unreachable!("a UUID")
    };
    (id.to_uuid().unwrap().to_string(), committed_at)
}
