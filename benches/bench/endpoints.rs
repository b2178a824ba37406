//! Webhooks that customers register, against one fixed URL, and the others' latency beside a slow
//! destination. `CASES` selects among `rate` and `slow`.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use axum::{
    Router,
    body::Bytes,
    http::{HeaderMap, StatusCode},
    routing::post,
};
use bson::{Document, doc};
use test_support::{Endpoint, Fixture, SECRET, event, eventually, id, sql::Engine, with};
use tokio::{net::TcpListener, task::JoinHandle, time::sleep};

use crate::{
    Scale, TIMEOUT, drain::is_selected, progress::Progress, report::Metric, server::Server,
    workload::Event,
};

const BACKLOG_ROWS: usize = 100_000;
const SLOW_EVENT: &str = "export";
const SLOW_RESPONSE: Duration = Duration::from_secs(1);

/// The events whose latency is measured beside the backlog.
const PROBES: usize = 400;
const PROBE_PERIOD: Duration = Duration::from_millis(50);

pub async fn on_mongo(size: &Scale) -> Vec<Metric> {
    run(&Server::start(None).await, "", size).await
}

pub async fn on_postgres(size: &Scale) -> Vec<Metric> {
    run(&Server::start(Some(Engine::Postgres)).await, "pg-", size).await
}

async fn run(server: &Server, prefix: &str, size: &Scale) -> Vec<Metric> {
    let mut metrics = Vec::new();
    if is_selected("rate") {
        let rows = size.rows(50_000, 100_000);
        let mut rounds = Vec::new();
        for _ in 0..size.pairs() {
            rounds.push([
                drain(server, None, rows).await,
                drain(server, Some(10), rows).await,
                drain(server, Some(10_000), rows).await,
            ]);
        }

        for (side, count) in [(1, 10), (2, 10_000)] {
            let compare = |name, unit, get: fn(&Drain) -> f64| {
                let pairs = rounds.iter().map(|it| (get(&it[side]), get(&it[0])));
                let name = format!("{prefix}endpoints-{count}-{name}");
                Metric::from_pairs(name, unit, &pairs.collect::<Vec<_>>())
            };
            metrics.extend([
                compare("rate", "events/s", |drain| drain.rate),
                compare("cpu", "µs", |drain| drain.cpu_micros),
                compare("memory", "MiB", |drain| drain.peak_memory),
            ]);
        }
    }

    if is_selected("slow") {
        for (name, endpoints) in [("slow-event", None), ("slow-endpoint", Some(2))] {
            let (p99, passed_in) = beside_backlog(server, endpoints).await;
            let metric =
                Metric::from_samples(format!("{prefix}{name}-others-p99"), "ms", vec![p99]);
            metrics.push(metric.figures([("passed_over_s", passed_in.as_secs_f64())]));
        }
    }
    metrics
}

/// Accepts every request: at once, or slowly if it is of [`SLOW_EVENT`].
struct Receiver {
    url: String,
    received: Progress,
    /// When each event with the name `probe` first arrived, by row id.
    probes: Arc<Mutex<HashMap<String, Instant>>>,
    task: JoinHandle<()>,
}

impl Receiver {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let received = Progress::default();
        let probes = Arc::<Mutex<HashMap<_, _>>>::default();

        let state = (received.clone(), probes.clone());
        let respond = async move |headers: HeaderMap, _: Bytes| {
            let (received, probes) = state;
            if headers["toa-label"] == SLOW_EVENT {
                sleep(SLOW_RESPONSE).await;
            } else if headers["toa-label"] == "probe" {
                let row = headers["toa-row"].to_str().unwrap().to_owned();
                probes
                    .lock()
                    .unwrap()
                    .entry(row)
                    .or_insert_with(Instant::now);
            }
            received.add(1);
            StatusCode::NO_CONTENT
        };
        let router = Router::new().route("/", post(respond));

        Self {
            url: format!("http://{}/", listener.local_addr().unwrap()),
            received,
            probes,
            task: tokio::spawn(async { axum::serve(listener, router).await.unwrap() }),
        }
    }

    async fn wait_for(&self, probe: &str) -> Instant {
        let arrival = async || self.probes.lock().unwrap().get(probe).copied();
        eventually(TIMEOUT, "the probe arrives", arrival).await
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns a database with one of `endpoints` for each tenant, or else with a fixed URL.
async fn prepare(server: &Server, receiver: &Receiver, endpoints: Option<usize>) -> Fixture {
    let mut shop = server.fixture().await;
    let url = &receiver.url;
    let Some(count) = endpoints else {
        shop.config =
            format!("[[sink]]\nname = 'hook'\nkind = 'http'\nurl = '{url}'\nsecret = '{SECRET}'");
        return shop.init().await;
    };

    let shop = shop.with_endpoints("").init().await;
    let endpoint = |number| Endpoint {
        url: url.clone(),
        ..shop.endpoint(&format!("ep_{number}"), &format!("t{number}"))
    };
    shop.save_endpoints(&(0..count).map(endpoint).collect::<Vec<_>>())
        .await;
    shop
}

fn row(name: &str, number: usize, tenant: usize) -> Document {
    let headers = doc! { "toa-tenant": format!("t{tenant}") };
    with(
        event(name, Event::new(number).bson()),
        doc! { "headers": headers },
    )
}

struct Drain {
    rate: f64,
    /// The sidecar's, for each event.
    cpu_micros: f64,
    peak_memory: f64,
}

async fn drain(server: &Server, endpoints: Option<usize>, rows: usize) -> Drain {
    let receiver = Receiver::start().await;
    let shop = prepare(server, &receiver, endpoints).await;
    let backlog = (0..rows).map(|number| row("placed", number, number % endpoints.unwrap_or(1)));
    shop.insert_all(backlog.collect()).await;

    let sidecar = shop.start();
    let has_all = async || receiver.received.reached(rows);
    eventually(TIMEOUT, "all events arrive", has_all).await;
    Drain {
        rate: receiver.received.rate(rows),
        cpu_micros: sidecar.processor_time().as_secs_f64() * 1e6 / rows as f64,
        peak_memory: sidecar.peak_memory() as f64 / 1024.0,
    }
}

/// Returns the p99 in milliseconds of another tenant's events with another name, and how long the
/// relay took to pass over the backlog before that.
async fn beside_backlog(server: &Server, endpoints: Option<usize>) -> (f64, Duration) {
    let receiver = Receiver::start().await;
    let shop = prepare(server, &receiver, endpoints).await;
    let backlog = (0..BACKLOG_ROWS).map(|number| row(SLOW_EVENT, number, 0));
    shop.insert_all(backlog.collect()).await;

    let started = Instant::now();
    let _sidecar = shop.start();
    for outbox in [Some(shop.clone()), endpoints.map(|_| shop.fanout())]
        .into_iter()
        .flatten()
    {
        let new = doc! { "published": false, "deliveries": null };
        eventually(TIMEOUT, "the backlog is passed over", async || {
            // The rows in flight are still new.
            outbox
                .store
                .count(&outbox.outbox, new.clone(), "state = 0")
                .await
                < 1000
        })
        .await;
    }
    let passed_in = started.elapsed();

    let mut commits = Vec::new();
    for number in 0..PROBES {
        let probe = row("probe", number, 1);
        commits.push((id(&probe), Instant::now()));
        shop.insert(probe).await;
        sleep(PROBE_PERIOD).await;
    }

    let mut latencies = Vec::new();
    for (probe, committed_at) in commits {
        latencies.push(receiver.wait_for(&probe).await - committed_at);
    }
    latencies.sort();
    (latencies[PROBES * 99 / 100].as_secs_f64() * 1e3, passed_in)
}
