//! One of two sinks is away for a million rows, and comes back.
//!
//! A webhook is away while RabbitMQ takes the same rows. By turns with that, rows go to RabbitMQ where there is no webhook.

use std::{
    collections::HashSet,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use axum::{Json, Router, extract::State, http::StatusCode, routing::post};
use serde::Deserialize;
use tempfile::TempDir;
use tokio::{net::TcpListener, task::AbortHandle};

use crate::{
    Size,
    live::{self, Timed, WARM},
    raw,
    report::{Aim, Figure},
    sidecar::Sidecar,
    stage::{PATIENCE, Stage, Town},
    support::eventually,
};

/// In how many parts the rows are written.
const PARTS: usize = 10;

/// From one commit to the next, whichever side it is on.
const EVERY: Duration = Duration::from_millis(5);

pub async fn away(size: &Size) -> Vec<Figure> {
    let stage = Stage::new().await;
    let part = size.rows(100_000, 1_000_000) / PARTS;
    let rate = |took: Duration| part as f64 / took.as_secs_f64();
    let (mut hook, with) = (Hook::new().await, stage.town().await);
    let sidecar = hook.beside(&stage, &with).await;
    let without = stage.town().await;
    let alone = Sidecar::start(&stage, &without, &[]);
    alone.owns().await;
    delivered(&stage, &without, 1).await;

    let mut memory = vec![sidecar.memory()];
    let mut rates = Vec::new();
    for _ in 0..PARTS {
        let ours = rate(delivered(&stage, &with, part).await);
        memory.push(sidecar.memory());
        rates.push((ours, rate(delivered(&stage, &without, part).await)));
    }
    let (latency, more) = latency(&stage, [&with, &without], size).await;
    drop(alone);

    let rows = 1 + PARTS * part + more;
    let long = hook.catches_up(rows).await;
    let (peak, again) = (sidecar.peak(), hook.again());
    drop(sidecar);

    // What it does after a short time away.
    let (mut hook, town) = (Hook::new().await, stage.town().await);
    let _sidecar = hook.beside(&stage, &town).await;
    delivered(&stage, &town, part).await;
    let short = hook.catches_up(1 + part).await;

    let memory: Vec<String> = memory.iter().map(|mib| format!("{mib:.0}")).collect();
    let memory = format!("memory from part to part: {} MiB", memory.join(", "));
    let sent = format!("{rows} rows, {again} messages sent again; peak memory {peak:.0} MiB");
    vec![
        Figure::of_pairs("beside-away", "rows/s", &rates)
            .aim(Aim::AtLeast(0.9))
            .note(memory),
        latency,
        Figure::of_pairs("back", "rows/s", &[(long, short)])
            .aim(Aim::AtLeast(0.9))
            .note(sent),
    ]
}

/// Writes so many rows at full speed; how long it takes until RabbitMQ has each of them once.
async fn delivered(stage: &Stage, town: &Town, rows: usize) -> Duration {
    let begun = Instant::now();
    let arrive = eventually(PATIENCE, "all messages are in the queue", async || {
        (stage.waiting(&town.exchange).await >= rows).then(Instant::now)
    });
    let ((), arrived) = tokio::join!(raw::insert(town, rows), arrive);
    assert_eq!(stage.purge(&town.exchange).await, rows);
    arrived - begun
}

/// From the commit to RabbitMQ's consumer, a row on each side by turns; and how many those were of the first side.
async fn latency(stage: &Stage, sides: [&Town; 2], size: &Size) -> (Figure, usize) {
    let exchanges = sides.map(|town| town.exchange.as_str());
    let mut arrivals = live::arrivals(stage, &exchanges).await;
    let turns = live::turns(size);
    let (mut timed, mut ticks) = (Timed::new(size), tokio::time::interval(EVERY));
    for turn in 0..WARM + turns {
        ticks.tick().await;
        let (_, committed) = live::insert(&sides[turn % 2].rows()).await;
        let (_, arrived) = arrivals.recv().await.unwrap();
        if turn >= WARM {
            let took = arrived.saturating_duration_since(committed);
            timed.record(turn % 2, turn - WARM, turns, took);
        }
    }
    let figure = timed.figure("live-beside-away", 0, 1);
    (figure.aim(Aim::AtMost(1.1)), (WARM + turns).div_ceil(2))
}

/// A webhook that accepts everything, once it listens.
struct Hook {
    address: SocketAddr,
    taken: Arc<Mutex<Taken>>,
    serving: Option<AbortHandle>,
    config: TempDir,
}

#[derive(Default)]
struct Taken {
    rows: HashSet<String>,
    messages: usize,
    last: Option<Instant>,
}

#[derive(Deserialize)]
struct Message {
    row: String,
}

impl Hook {
    /// With a port that nobody listens on yet.
    async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self {
            address: listener.local_addr().unwrap(),
            taken: Arc::default(),
            serving: None,
            config: tempfile::tempdir().unwrap(),
        }
    }

    /// A sidecar that delivers to it and to RabbitMQ, which has the first row.
    async fn beside(&self, stage: &Stage, town: &Town) -> Sidecar {
        let config = self.config.path().join("toa-outbox.toml");
        let sink = format!(
            "[[sink]]\nname = \"hook\"\nkind = \"http\"\nurl = \"http://{}/\"\nevents = [\"*\"]\nsecret = \"taken\"\nrate_limit = false\n",
            self.address
        );
        std::fs::write(&config, sink).unwrap();
        let sidecar = Sidecar::start(stage, town, &[("CONFIG", config.to_str().unwrap())]);
        sidecar.owns().await;
        delivered(stage, town, 1).await;
        sidecar
    }

    /// Listens from now on; how many rows a second it is given, until it has all.
    async fn catches_up(&mut self, rows: usize) -> f64 {
        let begun = Instant::now();
        let listener = TcpListener::bind(self.address).await.unwrap();
        let router = Router::new().route("/", post(take).with_state(self.taken.clone()));
        let serving = tokio::spawn(async move { axum::serve(listener, router).await });
        self.serving = Some(serving.abort_handle());
        let ended = eventually(3 * PATIENCE, "the webhook has all rows", async || {
            let taken = self.taken.lock().unwrap();
            taken.last.filter(|_| taken.rows.len() >= rows)
        });
        rows as f64 / (ended.await - begun).as_secs_f64()
    }

    /// How many messages it was sent once more.
    fn again(&self) -> usize {
        let taken = self.taken.lock().unwrap();
        taken.messages - taken.rows.len()
    }
}

async fn take(
    State(taken): State<Arc<Mutex<Taken>>>,
    Json(messages): Json<Vec<Message>>,
) -> StatusCode {
    let mut taken = taken.lock().unwrap();
    taken.messages += messages.len();
    taken
        .rows
        .extend(messages.into_iter().map(|message| message.row));
    taken.last = Some(Instant::now());
    StatusCode::NO_CONTENT
}

impl Drop for Hook {
    fn drop(&mut self) {
        if let Some(serving) = &self.serving {
            serving.abort();
        }
    }
}
