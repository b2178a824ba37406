//! A drain of each store to a file, in each order, against the unordered drain of PostgreSQL.

use std::{
    fs::File,
    io::{BufRead, BufReader},
    path::Path,
    time::{Duration, Instant},
};

use bson::doc;
use test_support::{event, sql::Engine, with};
use tokio::time::sleep;

use crate::{
    Scale, TIMEOUT,
    progress::Progress,
    report::Metric,
    server::Server,
    store::BATCH_SIZE,
    workload::{Event, Keys},
};

const ENGINES: [Option<Engine>; 4] = [
    Some(Engine::Postgres),
    None,
    Some(Engine::MySql),
    Some(Engine::Sqlite),
];

pub async fn run(size: &Scale) -> Vec<Metric> {
    let rows = size.rows(30_000, 100_000);
    let mut baseline = None;
    let mut metrics = Vec::new();
    for engine in ENGINES {
        let server = Server::start(engine).await;
        for order in ["none", "key", "commit"] {
            let mut rates = Vec::new();
            for _ in 0..size.pairs() {
                rates.push(drain(&server, order, rows).await);
            }

            let name = format!("store/{}/order {order}", server.name());
            let baseline = baseline.get_or_insert_with(|| rates.clone());
            metrics.push(Metric::from_sides(
                name,
                "events/s",
                &[rates, baseline.clone()],
            ));
        }
    }
    metrics
}

async fn drain(server: &Server, order: &str, rows: usize) -> f64 {
    let mut shop = server.fixture().await;
    let path = shop.dir().join("events.jsonl");
    shop.config = format!(
        "[[sink]]\nname = 'file'\nkind = 'file'\npath = '{}'\norder = '{order}'",
        path.display()
    );
    let numbering = if order == "key" { "--ordered" } else { "" };
    shop.run(&format!("init {} {numbering}", shop.outbox)).await;

    // A new ordered sink would read the backlog in another way.
    let sidecar = shop.start();
    shop.write(1).await;
    shop.wait_published().await;
    sidecar.stop().await;

    let row = |it: &Event| {
        let row = event(it.name, it.bson());
        if order == "key" {
            let lane = (it.key_number % 128) as i32;
            with(
                row,
                doc! { "key": &it.key, "seq": it.seq as i64, "lane": lane },
            )
        } else {
            row
        }
    };
    for events in Keys::Standard.batches(rows, BATCH_SIZE) {
        shop.insert_all(events.iter().map(row).collect()).await;
    }

    let _sidecar = shop.start();
    follow(&path, rows).await.rate(rows)
}

/// Counts the lines of a growing file until it has `rows`.
async fn follow(path: &Path, rows: usize) -> Progress {
    let (progress, start) = (Progress::default(), Instant::now());
    let mut file = BufReader::new(File::open(path).expect("the sink's file"));
    let mut line = Vec::new();
    while progress.total() < rows {
        let mut lines = 0;
        while file.read_until(b'\n', &mut line).unwrap() > 0 && line.ends_with(b"\n") {
            lines += 1;
            line.clear();
        }
        progress.add(lines);
        assert!(
            start.elapsed() < TIMEOUT,
            "stalled at {} rows",
            progress.total()
        );
        sleep(Duration::from_millis(10)).await;
    }
    progress
}
