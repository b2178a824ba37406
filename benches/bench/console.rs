//! Console performance on a large outbox: the effect of open pages on drain throughput, and the
//! cost of a page of dead letters.

use std::{
    process::Stdio,
    time::{Duration, Instant},
};

use bson::doc;
use tempfile::NamedTempFile;
use test_support::{eventually, ports, state, with};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    process::{Child, Command},
    task::JoinSet,
};

use crate::{
    Scale, TIMEOUT,
    actions::seed_dead,
    mongo::{Mongo, MongoDb, row},
    report::Metric,
    sidecar::Launch,
    store::{Db, Store},
};

pub const PAGES: [&str; 19] = [
    "/",
    "/failures",
    "/rows",
    "/rows?state=backlog",
    "/rows?state=dead",
    "/rows?state=delivered",
    "/rows?state=retrying&sink=amqp",
    "/rows?state=scheduled",
    "/rows?state=skipped",
    "/rows?state=all",
    "/rows?state=all&key=missing",
    "/rows?state=backlog&event=missing",
    "/rows?state=delivered&field=payload.customer.address.country&value=fr",
    "/rows?state=dead&key=missing&older_than=1s",
    "/rows?state=delivered&older_than=1s",
    "/row?id=example",
    "/review?action=replay&state=dead&all=1",
    "/sinks",
    "/actions",
];

const DEAD_ROWS: usize = 10_000;

const DEAD_PAGES: u32 = 15;

/// The server's CPU time is counted in ticks of 10 ms, so one sample needs many pages.
const DEAD_ROUNDS: u32 = 20;

const TOKEN: &str = "bench-0123456789abcdefghij";

pub async fn drain(size: &Scale) -> Vec<Metric> {
    let store = Mongo::start().await;
    let rows = size.rows(100_000, 1_000_000);
    let db = seed(&store, rows).await;
    let mut pairs = Vec::new();
    for _ in 0..size.pairs() {
        let mut rates = [0.0; 2];
        for (slot, is_watched) in rates.iter_mut().zip([true, false]) {
            refill(&db, rows).await;
            *slot = drain_rate(&db, rows / 4, is_watched).await;
        }
        pairs.push((rates[0], rates[1]));
    }
    vec![Metric::from_pairs("drain-watched", "rows/s", &pairs)]
}

/// Measures a page of dead letters in a large outbox. The baseline has a tenth as many.
pub async fn dead_pages<S: Store>(size: &Scale) -> Vec<Metric> {
    let store = &S::start().await;
    let rows = size.rows(200_000, 200_000);
    let tokens = token_file();
    let mut consoles = Vec::new();
    for rows in [rows, rows / 10] {
        let db = store.create_db(&Launch::new()).await;
        seed_dead(&db, rows).await;

        let (child, port) = start_console(db.url(), &tokens).await;
        // The first requests open connections and fill caches.
        dead_page_cost(store, port).await;
        consoles.push((port, child, db));
    }

    let (mut cpu, mut latency) = (Vec::new(), Vec::new());
    for _ in 0..size.pairs() {
        let large = dead_page_cost(store, consoles[0].0).await;
        let small = dead_page_cost(store, consoles[1].0).await;
        cpu.push((large.cpu_millis, small.cpu_millis));
        latency.push((large.millis, small.millis));
    }

    let note = format!("among {rows} dead letters, against {}", rows / 10);
    let metric = |name: &str, pairs: &[(f64, f64)]| {
        Metric::from_pairs(format!("{}{name}", S::PREFIX), "ms", pairs).note(&note)
    };
    vec![metric("dead-page-cpu", &cpu), metric("dead-page", &latency)]
}

/// The mean cost of a page.
struct PageCost {
    millis: f64,
    /// The CPU time of the database server.
    cpu_millis: f64,
}

/// Reads the first [`DEAD_PAGES`] pages of dead letters, [`DEAD_ROUNDS`] times.
async fn dead_page_cost(store: &impl Store, port: u16) -> PageCost {
    let before = store.usage().await.cpu;
    let start = Instant::now();
    for _ in 0..DEAD_ROUNDS {
        let mut after = String::new();
        for _ in 0..DEAD_PAGES {
            let response = get(port, &format!("/api/rows?state=dead&after={after}")).await;
            let (_, next) = response.split_once(r#""next":""#).expect("a further page");
            after = next.split('"').next().unwrap().to_owned();
        }
    }

    let elapsed = start.elapsed();
    let cpu = store.usage().await.cpu.saturating_sub(before);
    let per_page =
        |total: Duration| total.as_secs_f64() * 1000.0 / f64::from(DEAD_ROUNDS * DEAD_PAGES);
    PageCost {
        millis: per_page(elapsed),
        cpu_millis: per_page(cpu),
    }
}

/// Creates an outbox with `rows` published rows, `rows` outstanding rows and `DEAD_ROWS` dead
/// letters.
async fn seed(store: &Mongo, rows: usize) -> MongoDb {
    let db = store.create_db(&Launch::new()).await;
    // Register the sink, because pages count each sink's backlog.
    let mut example = row();
    example.insert("_id", "example");
    db.rows().insert_one(example).await.unwrap();
    let sidecar = Launch::new().start(db.url()).await;
    sidecar.wait_completed(1).await;
    sidecar.stop().await;

    db.seed_history(rows).await;
    db.seed(rows).await;
    let dead = (0..DEAD_ROWS).map(|_| with(row(), state::dead_fields(["amqp/*"])));
    db.rows().insert_many(dead).await.unwrap();
    db
}

/// Tops the backlog up to `rows` unpublished rows.
async fn refill(db: &MongoDb, rows: usize) {
    let filter = doc! { "published": false };
    let backlog = db.rows().count_documents(filter).await.unwrap();
    db.seed(rows - backlog as usize).await;
}

pub fn token_file() -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("bench read {TOKEN}")).unwrap();
    file
}

/// Runs `toa-outbox console` until the process is dropped, and returns it with its port.
pub async fn start_console(url: &str, tokens: &NamedTempFile) -> (Child, u16) {
    let port = ports::allocate(1);
    let child = Command::new(Launch::new().binary)
        .args(["console", "--store", url, "--listen", &port.to_string()])
        .env("TOA_OUTBOX_CONSOLE_TOKENS", tokens.path())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    wait_listening(port).await;
    (child, port)
}

/// Returns the drain rate in rows per second, with all `PAGES` open if `is_watched`.
async fn drain_rate(db: &MongoDb, rows: usize, is_watched: bool) -> f64 {
    let port = ports::allocate(1);
    let mut launch = Launch::new();
    launch.settings.push(("LISTEN", port.to_string()));
    let tokens = token_file();
    let path = tokens.path().display().to_string();
    launch.settings.push(("CONSOLE_TOKENS", path));
    let sidecar = launch.start(db.url()).await;
    wait_listening(port).await;
    let mut watchers = JoinSet::new();
    if is_watched {
        for page in PAGES {
            watchers.spawn(watch(port, page));
        }
    }
    let start = sidecar.wait_for_lanes().await;
    let end = sidecar.wait_completed(rows).await;
    sidecar.stop().await;
    rows as f64 / (end - start).as_secs_f64()
}

async fn wait_listening(port: u16) {
    eventually(TIMEOUT, "the console is listening", async || {
        TcpStream::connect(("127.0.0.1", port)).await.is_ok()
    })
    .await;
}

/// Reloads a page at its `data-refresh` interval, as a browser would.
async fn watch(port: u16, page: &'static str) {
    loop {
        let html = get(port, page).await;
        let refresh = html.split_once("data-refresh=\"");
        let refresh = refresh.and_then(|(_, rest)| rest.split_once('"')?.0.parse().ok());
        match refresh {
            Some(seconds) => tokio::time::sleep(Duration::from_secs(seconds)).await,
            None => return,
        }
    }
}

pub async fn get(port: u16, page: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let request = format!(
        "GET {page} HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\nauthorization: Bearer {TOKEN}\r\n\
         connection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{page}: {response}");
    response
}
