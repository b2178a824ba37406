//! Webhook throughput with default settings, compared with bare reqwest at the same concurrency.
//!
//! Bare reqwest only sends requests. With an instant receiver the limit is CPU, which the sidecar
//! shares with MongoDB, so that case is also compared with a bare pump that reads and marks rows.

use std::time::Duration;

use axum::{Router, body::Bytes, http::StatusCode, routing::post};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use tokio::{net::TcpListener, task::JoinSet};

use crate::{
    Scale,
    destination::Message,
    mongo::Mongo,
    progress::Progress,
    report::Metric,
    sidecar::{Launch, Sink},
    store::{Db, Store},
    workload::Event,
};

/// The default `concurrency` of a webhook sink.
const CONCURRENCY: usize = 32;

/// The response time of the slow receiver.
const DELAY: Duration = Duration::from_millis(20);

pub async fn run(size: &Scale) -> Vec<Metric> {
    let (store, rows) = (Mongo::start().await, size.rows(20_000, 100_000));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = Router::new()
        .route("/instant", post(respond))
        .route("/slow", post(respond_slowly));
    let server = tokio::spawn(async move { axum::serve(listener, router).await });
    let [instant, slow] = ["instant", "slow"].map(|path| format!("http://{address}/{path}"));

    let mut rounds = Vec::new();
    for round in 0..size.pairs() {
        let rates = [
            bare(&instant, rows).await,
            pump(&store, &instant, rows).await,
            sidecar(&store, &instant, rows).await,
            bare(&slow, rows / 4).await,
            sidecar(&store, &slow, rows / 4).await,
        ];
        eprintln!("  round {round}, instant reqwest/pump/ours, slow reqwest/ours: {rates:.0?}");
        rounds.push(rates);
    }
    server.abort();
    let compare = |name, pair: fn([f64; 5]) -> (f64, f64)| {
        let pairs = Vec::from_iter(rounds.iter().copied().map(pair));
        Metric::from_pairs(name, "events/s", &pairs)
    };
    vec![
        compare("webhook-20ms", |[.., bare, ours]| (ours, bare)),
        compare("webhook-instant", |[bare, _, ours, ..]| (ours, bare)),
        compare("webhook-pump", |[_, pump, ours, ..]| (ours, pump)),
    ]
}

async fn respond(_: Bytes) -> StatusCode {
    StatusCode::NO_CONTENT
}

async fn respond_slowly(body: Bytes) -> StatusCode {
    tokio::time::sleep(DELAY).await;
    respond(body).await
}

async fn sidecar(store: &Mongo, url: &str, rows: usize) -> f64 {
    let launch = Launch::with_sinks(vec![Sink::Hook(url.into())]);
    let db = store.create_db(&launch).await;
    db.seed(rows).await;
    let sidecar = launch.start(db.url()).await;
    sidecar.wait_completed(rows).await;
    let rate = sidecar.completed().rate(rows);
    drop(sidecar);
    db.delete().await;
    rate
}

async fn pump(store: &Mongo, url: &str, rows: usize) -> f64 {
    let db = store.create_db(&Launch::new()).await;
    db.seed(rows).await;
    let (client, marked) = (client(), Progress::default());
    let send = async |message| send(&client, url, message).await;
    db.poll((), CONCURRENCY, send, &marked).await;
    db.delete().await;
    marked.rate(rows)
}

/// Sends `rows` requests from [`CONCURRENCY`] tasks.
async fn bare(url: &str, rows: usize) -> f64 {
    let (client, progress, mut tasks) = (client(), Progress::default(), JoinSet::new());
    let shares = Vec::from_iter((0..CONCURRENCY).map(|first| {
        let events = (first..rows).step_by(CONCURRENCY).map(Event::new);
        Vec::from_iter(events.map(Message::from))
    }));
    for messages in shares {
        let (client, progress, url) = (client.clone(), progress.clone(), url.to_owned());
        tasks.spawn(async move {
            for message in messages {
                send(&client, &url, message).await;
                progress.add(1);
            }
        });
    }
    tasks.join_all().await;
    progress.rate(rows)
}

fn client() -> reqwest::Client {
    // reqwest needs a TLS configuration even for plain HTTP.
    let tls = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let builder = reqwest::Client::builder().tls_backend_preconfigured(tls);
    builder.no_proxy().build().unwrap()
}

async fn send(client: &reqwest::Client, url: &str, Message { id, body, .. }: Message) {
    let request = client.post(url).header("content-type", "application/json");
    let response = request.header("webhook-id", id).body(body).send().await;
    assert_eq!(response.unwrap().status(), 204);
}
