//! How soon what is committed reaches a consumer, beside the same by hand.
//!
//! Timed from the acknowledged commit, or by hand from the moment before the publication, to the consumer that reads the
//! queues of both sides. Two hundred a second in all, so that nothing waits for anything but its own way.

use std::{
    collections::HashMap,
    process::{Child, Command},
    time::{Duration, Instant},
};

use bson::{Document, RawDocumentBuf, oid::ObjectId};
use futures::StreamExt;
use hdrhistogram::Histogram;
use lapin::options::*;
use mongodb::Collection;
use toa_outbox::{Event, Outbox, Settings};
use tokio::sync::mpsc;

use crate::{
    Scale,
    fixture::{self, BenchDb, Fixture, row, state},
    raw,
    report::{Goal, Metric},
    sidecar::Sidecar,
    support::unique,
    write,
};

/// Ours, what it is compared with, and what else is shown.
const SIDES: usize = 3;

const COMMIT_INTERVAL: Duration = Duration::from_millis(5);

/// Rows before the clock starts: connections are open and code is warm by then.
pub const WARMUP: usize = 400;

pub type Arrivals = mpsc::UnboundedReceiver<(String, Instant)>;

/// The library: from the commit's return to the consumer, beside a publication to its consumer, one at a time. The latter
/// has machine and disk for itself, so what the same takes by hand after a commit is shown too.
pub async fn library(size: &Scale) -> Vec<Metric> {
    let fixture = Fixture::new().await;
    let db = fixture.create_db().await;
    let baseline = unique("raw");
    fixture.declare_queue(&baseline).await;
    let mut arrivals = consume(&fixture, &[&db.exchange, &baseline]).await;
    let outbox = write::open(&fixture, &db, Settings::default()).await;
    let (rounds, mut latencies) = (round_count(size), Latencies::new(size));
    let (channel, writer, manual_db) = (fixture.channel.clone(), outbox.clone(), db.clone());
    // As a service would, on a thread of the runtime.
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
            // One at a time: what arrives is what was sent.
            let (_, arrived) = arrivals.recv().await.unwrap();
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
        "published by hand right after the same commit: p50 {:.2} ms, p99 {:.2} ms",
        quantile_ms(&manual, 0.5),
        quantile_ms(&manual, 0.99)
    );
    vec![
        latencies
            .metric("live", 0, 1)
            .goal(Goal::AtMost(1.3))
            .note(note),
    ]
}

/// The sidecar: from the commit's return to the consumer, beside a bare change stream that is published.
pub async fn sidecar(size: &Scale) -> Vec<Metric> {
    let fixture = Fixture::new().await;
    let db = fixture.create_db().await;
    let baseline = unique("raw");
    fixture.declare_queue(&baseline).await;
    let mut arrivals = consume(&fixture, &[&db.exchange, &baseline]).await;
    let raw_rows: Collection<Document> = db.database.collection(&baseline);
    db.database.create_collection(&baseline).await.unwrap();
    let relay = RawRelay::start(&fixture, &db, &baseline);
    let sidecar = Sidecar::start(&fixture, &db, &[]);
    sidecar.wait_for_lanes().await;
    // Until the tail is open, the pump brings it.
    let sides = [db.rows(), raw_rows];
    for rows in &sides {
        insert(rows).await;
        arrivals.recv().await;
    }

    let (rounds, mut latencies) = (round_count(size), Latencies::new(size));
    let mut ticks = tokio::time::interval(COMMIT_INTERVAL);
    let (committed, mut commits) = mpsc::unbounded_channel();
    for round in 0..WARMUP + rounds {
        ticks.tick().await;
        let (rows, committed) = (sides[round % 2].clone(), committed.clone());
        tokio::spawn(async move {
            let (id, quantile_ms) = insert(&rows).await;
            let _ = committed.send((id, round, quantile_ms));
        });
    }
    drop(committed);
    let mut arrived = HashMap::new();
    while let Some((id, round, quantile_ms)) = commits.recv().await {
        while !arrived.contains_key(&id) {
            let (id, quantile_ms) = arrivals.recv().await.unwrap();
            arrived.insert(id, quantile_ms);
        }
        if round >= WARMUP {
            // It may arrive before its writer is told that it is committed.
            let elapsed = arrived[&id].saturating_duration_since(quantile_ms);
            latencies.record(round % 2, round - WARMUP, rounds, elapsed);
        }
    }
    drop(relay);
    vec![latencies.metric("tail-live", 0, 1).goal(Goal::AtMost(1.2))]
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

/// How long it took on both sides, in as many parts as there are to be ratios.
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
        self.parts[part][side].record(micros).expect("it grows");
    }

    /// One side beside another, of the medians of each part.
    pub fn metric(&self, name: &str, ours: usize, raw: usize) -> Metric {
        let pairs: Vec<(f64, f64)> = self
            .parts
            .iter()
            .map(|part| (quantile_ms(&part[ours], 0.5), quantile_ms(&part[raw], 0.5)))
            .collect();
        let [ours, raw] = [ours, raw].map(|side| quantile_ms(&self.merged(side), 0.99));
        let p99 = format!("p99: ours {ours:.2} ms, raw {raw:.2} ms");
        Metric::from_pairs(name, "ms, p50", &pairs).note(p99)
    }

    fn merged(&self, side: usize) -> Histogram<u64> {
        let mut total = histogram();
        for part in &self.parts {
            total.add(&part[side]).expect("it grows");
        }
        total
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new(3).expect("three digits")
}

fn quantile_ms(histogram: &Histogram<u64>, quantile: f64) -> f64 {
    histogram.value_at_quantile(quantile) as f64 / 1000.0
}

/// What arrives on these queues: which message, and when.
pub async fn consume(fixture: &Fixture, queues: &[&str]) -> Arrivals {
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

/// A change stream that is published, and nothing else: a process of its own, as a sidecar is.
struct RawRelay(Child);

/// What its settings are in.
const RELAY_VAR: &str = "BENCH_RELAY";

impl RawRelay {
    fn start(fixture: &Fixture, db: &BenchDb, collection: &str) -> Self {
        let settings = [&db.uri, &fixture.rabbit.uri(), collection].join(" ");
        let mut command = Command::new(std::env::current_exe().unwrap());
        Self(command.env(RELAY_VAR, settings).spawn().unwrap())
    }
}

impl Drop for RawRelay {
    fn drop(&mut self) {
        // It may have ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Is that process, if this one is to be; it then lives until it is killed.
pub async fn run_raw_relay() {
    let Ok(settings) = std::env::var(RELAY_VAR) else {
        return;
    };
    let settings: Vec<&str> = settings.split(' ').collect();
    let [mongodb, amqp, collection] = settings[..] else {
        panic!("{RELAY_VAR} is {settings:?}");
    };
    let client = mongodb::Client::with_uri_str(mongodb).await.unwrap();
    let database = client.default_database().unwrap();
    let (_connection, channel) = fixture::connect(amqp).await;
    let stream = database.collection::<Document>(collection).watch().await;
    let mut stream = stream.unwrap().with_type::<RawDocumentBuf>();
    while let Some(Ok(event)) = stream.next().await {
        let row = event.get_document("fullDocument").unwrap();
        let id = row.get_binary("_id").unwrap();
        let id = uuid::Uuid::from_slice(id.bytes).unwrap();
        let event = row.get_document("event").unwrap();
        let state: Document = event.get_document("state").unwrap().try_into().unwrap();
        let body = serde_json::to_vec(&state).unwrap();
        let target = raw::Target::plain(&channel, collection);
        let confirm = target.send(&id.to_string(), &body).await;
        tokio::spawn(confirm);
    }
}

pub async fn insert(rows: &Collection<Document>) -> (String, Instant) {
    let row = row();
    let id = row.get("_id").cloned().unwrap();
    rows.insert_one(row).await.unwrap();
    let quantile_ms = Instant::now();
    let bson::Bson::Binary(id) = id else {
        unreachable!("a UUID")
    };
    (id.to_uuid().unwrap().to_string(), quantile_ms)
}
