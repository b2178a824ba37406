//! A long outage of one of two sinks, and the recovery from it.
//!
//! A webhook is down for up to a million rows while RabbitMQ keeps receiving them. The baseline is
//! a sidecar that delivers only to RabbitMQ.

use std::{
    collections::HashSet,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use axum::{
    Router,
    body::Bytes,
    extract::State,
    http::{HeaderMap, StatusCode},
    routing::post,
};
use test_support::eventually;
use tokio::{net::TcpListener, task::AbortHandle};

use crate::{
    Scale, TIMEOUT,
    broker::consume,
    destination::Destination,
    live::{self, Latencies, WARMUP},
    mongo::{Mongo, MongoDb},
    report::Metric,
    sidecar::{Launch, Sidecar, Sink},
    store::{Db, Store},
};

/// Number of chunks the rows are written in. Each chunk yields one sample.
const CHUNKS: usize = 10;

/// Time between commits, across both databases.
const COMMIT_INTERVAL: Duration = Duration::from_millis(5);

pub async fn run(size: &Scale) -> Vec<Metric> {
    let store = Mongo::start().await;
    let chunk_rows = size.rows(100_000, 1_000_000) / CHUNKS;
    let rate = |elapsed: Duration| chunk_rows as f64 / elapsed.as_secs_f64();
    let mut hook = Hook::new().await;
    let (hook_db, sidecar) = hook.start_sidecar(&store).await;
    let plain_db = store.create_db(&Launch::new()).await;
    let plain_sidecar = Launch::new().start(plain_db.url()).await;
    plain_sidecar.wait_for_lanes().await;
    time_delivery(&plain_db, 1).await;

    let mut memory = vec![sidecar.memory()];
    let mut rates = Vec::new();
    for _ in 0..CHUNKS {
        let ours = rate(time_delivery(&hook_db, chunk_rows).await);
        memory.push(sidecar.memory());
        rates.push((ours, rate(time_delivery(&plain_db, chunk_rows).await)));
    }
    let (latency, extra_rows) = measure_latency([&hook_db, &plain_db], size).await;
    drop(plain_sidecar);

    let rows = 1 + CHUNKS * chunk_rows + extra_rows;
    let long_outage = hook.catch_up_rate(rows).await;
    let (peak, duplicates) = (sidecar.peak_memory(), hook.duplicates());
    drop(sidecar);

    // Baseline: the catch-up rate after a short outage.
    let mut hook = Hook::new().await;
    let (db, _sidecar) = hook.start_sidecar(&store).await;
    time_delivery(&db, chunk_rows).await;
    let short_outage = hook.catch_up_rate(1 + chunk_rows).await;

    let memory: Vec<String> = memory.iter().map(|mib| format!("{mib:.0}")).collect();
    let memory = format!("memory at each chunk boundary: {} MiB", memory.join(", "));
    let summary = format!("{rows} rows, {duplicates} duplicates; peak memory {peak:.0} MiB");
    vec![
        Metric::from_pairs("sink-outage-rate", "rows/s", &rates).note(memory),
        latency,
        Metric::from_pairs("sink-catch-up", "rows/s", &[(long_outage, short_outage)]).note(summary),
    ]
}

/// Inserts `rows` rows at full speed and returns the time until all are in the RabbitMQ queue.
async fn time_delivery(db: &MongoDb, rows: usize) -> Duration {
    let start = Instant::now();
    let wait = eventually(TIMEOUT, "all messages are in the queue", async || {
        (db.destination().len().await >= rows).then(Instant::now)
    });
    let ((), arrived) = tokio::join!(db.seed(rows), wait);
    assert_eq!(db.destination().purge().await, rows);
    arrived - start
}

/// Measures commit-to-consumer latency, alternating between the two databases. Also returns the
/// number of rows written to the first.
async fn measure_latency(sides: [&MongoDb; 2], size: &Scale) -> (Metric, usize) {
    let mut arrivals = consume(sides.map(Db::destination)).await;
    let rounds = live::round_count(size);
    let (mut latencies, mut ticks) = (Latencies::new(size), tokio::time::interval(COMMIT_INTERVAL));
    for round in 0..WARMUP + rounds {
        ticks.tick().await;
        let (_, committed) = sides[round % 2].insert().await;
        let (_, arrived) = live::next(&mut arrivals).await;
        if round >= WARMUP {
            let elapsed = arrived.saturating_duration_since(committed);
            latencies.record(round % 2, round - WARMUP, rounds, elapsed);
        }
    }
    let metric = latencies.metric("sink-outage-live", 0, 1);
    (metric, (WARMUP + rounds).div_ceil(2))
}

/// A webhook that is down until [`Hook::catch_up_rate`] starts it, then accepts every request.
struct Hook {
    address: SocketAddr,
    received: Arc<Mutex<Received>>,
    server: Option<AbortHandle>,
}

#[derive(Default)]
struct Received {
    rows: HashSet<String>,
    messages: usize,
    last: Option<Instant>,
}

impl Hook {
    /// Picks a free port without keeping a listener on it.
    async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self {
            address: listener.local_addr().unwrap(),
            received: Arc::default(),
            server: None,
        }
    }

    /// Starts a sidecar with this webhook and RabbitMQ as sinks, and sends one row to RabbitMQ.
    async fn start_sidecar(&self, store: &Mongo) -> (MongoDb, Sidecar) {
        let hook = Sink::Hook(format!("http://{}/", self.address));
        let launch = Launch::with_sinks(vec![Sink::Amqp, hook]);
        let db = store.create_db(&launch).await;
        let sidecar = launch.start(db.url()).await;
        sidecar.wait_for_lanes().await;
        time_delivery(&db, 1).await;
        (db, sidecar)
    }

    /// Starts the server, waits for `rows` distinct rows, and returns the rate in rows per second.
    async fn catch_up_rate(&mut self, rows: usize) -> f64 {
        let start = Instant::now();
        let listener = TcpListener::bind(self.address).await.unwrap();
        let router = Router::new().route("/", post(handle).with_state(self.received.clone()));
        let server = tokio::spawn(async move { axum::serve(listener, router).await });
        self.server = Some(server.abort_handle());
        let wait = eventually(3 * TIMEOUT, "the webhook has all rows", async || {
            let received = self.received.lock().unwrap();
            received.last.filter(|_| received.rows.len() >= rows)
        });
        rows as f64 / (wait.await - start).as_secs_f64()
    }

    fn duplicates(&self) -> usize {
        let received = self.received.lock().unwrap();
        received.messages - received.rows.len()
    }
}

async fn handle(
    State(received): State<Arc<Mutex<Received>>>,
    headers: HeaderMap,
    _: Bytes,
) -> StatusCode {
    let mut received = received.lock().unwrap();
    received.messages += 1;
    let row = headers["toa-row"].to_str().unwrap();
    received.rows.insert(row.to_owned());
    received.last = Some(Instant::now());
    StatusCode::NO_CONTENT
}

impl Drop for Hook {
    fn drop(&mut self) {
        if let Some(server) = &self.server {
            server.abort();
        }
    }
}
