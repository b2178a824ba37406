//! Webhook throughput with default settings, compared with bare reqwest at the same concurrency.
//!
//! Bare reqwest only sends requests. With an instant receiver the limit is CPU, which the sidecar
//! shares with MongoDB, so that case is also compared with a bare pump that reads and marks rows.

use std::time::Duration;

use axum::{Router, body::Bytes, http::StatusCode, routing::post};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use test_support::state;
use tokio::{net::TcpListener, task::JoinSet};

use crate::{
    Scale,
    drain::{Run, compare, costs, run_pump, run_sidecar},
    fixture::Fixture,
    progress::Progress,
    raw,
    report::{Goal, Metric},
    sidecar::Launch,
};

/// The default `concurrency` of a webhook sink.
const CONCURRENCY: usize = 32;

/// The response time of the slow receiver.
const DELAY: Duration = Duration::from_millis(20);

pub async fn run(size: &Scale) -> Vec<Metric> {
    let (fixture, rows) = (Fixture::new().await, size.rows(32_000, 100_000));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = Router::new()
        .route("/instant", post(respond))
        .route("/slow", post(respond_slowly));
    let server = tokio::spawn(async move { axum::serve(listener, router).await });
    let [instant, slow] = ["instant", "slow"].map(|path| format!("http://{address}/{path}"));

    let mut runs: [Vec<Run>; 5] = Default::default();
    for round in 0..size.pairs() {
        let results = [
            bare(&instant, rows).await,
            pump(&fixture, &instant, rows).await,
            sidecar(&fixture, &instant, rows).await,
            bare(&slow, rows / 4).await,
            sidecar(&fixture, &slow, rows / 4).await,
        ];
        let rates = results.map(|run| run.rate);
        eprintln!("  round {round}, instant reqwest/pump/ours, slow reqwest/ours: {rates:.0?}");
        for (runs, run) in runs.iter_mut().zip(results) {
            runs.push(run);
        }
    }
    server.abort();
    let [bare, pump, ours, slow_bare, slow_ours] = runs;
    vec![
        compare("webhook-20ms", &slow_ours, &slow_bare).goal(Goal::AtLeast(0.85)),
        compare("webhook-instant", &ours, &bare).goal(Goal::AtLeast(0.85)),
        compare("webhook-pump", &ours, &pump).note(costs("ours", &ours)),
    ]
}

async fn respond(_: Bytes) -> StatusCode {
    StatusCode::NO_CONTENT
}

async fn respond_slowly(body: Bytes) -> StatusCode {
    tokio::time::sleep(DELAY).await;
    respond(body).await
}

async fn sidecar(fixture: &Fixture, url: &str, rows: usize) -> Run {
    let db = fixture.create_db().await;
    state::create_groups(&db.database, ["hook"]).await;
    let launch = Launch {
        config: format!("[[sink]]\nname = 'hook'\nkind = 'http'\nurl = '{url}'\n"),
        has_broker: false,
        ..Launch::new().pump_only()
    };
    let run = run_sidecar(fixture, &db, &launch, rows).await;
    db.drop().await;
    run
}

async fn pump(fixture: &Fixture, url: &str, rows: usize) -> Run {
    let (db, client) = (fixture.create_db().await, client());
    let send = async |id: String, body: Vec<u8>| send(&client, url, id, body).await;
    let run = run_pump(fixture, &db, rows, CONCURRENCY, send).await;
    db.drop().await;
    run
}

/// Sends `rows` requests from [`CONCURRENCY`] tasks.
async fn bare(url: &str, rows: usize) -> Run {
    let (client, progress, mut tasks) = (client(), Progress::default(), JoinSet::new());
    for first in 0..CONCURRENCY {
        let (client, progress) = (client.clone(), progress.clone());
        let (url, body) = (url.to_owned(), raw::body());
        tasks.spawn(async move {
            for id in (first..rows).step_by(CONCURRENCY) {
                send(&client, &url, id.to_string(), body.clone()).await;
                progress.add(1);
            }
        });
    }
    tasks.join_all().await;
    Run {
        rate: progress.rate(rows),
        ..Run::default()
    }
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

async fn send(client: &reqwest::Client, url: &str, id: String, body: Vec<u8>) {
    let request = client.post(url).header("content-type", "application/json");
    let response = request.header("webhook-id", id).body(body).send().await;
    assert_eq!(response.unwrap().status(), 204);
}
