//! Comparison with Debezium on the same machine.
//!
//! Debezium runs embedded with its outbox event router and publishes to RabbitMQ in confirmed
//! batches. It stores a change stream offset and does not update rows.

use std::{
    io::{BufRead, BufReader},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    time::Instant,
};

use bson::{Document, doc};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::{
    Scale, drain,
    fixture::{BenchDb, Fixture, TIMEOUT, state},
    report::Metric,
    support::eventually,
};

/// Samples of the cumulative number of published rows.
#[derive(Default)]
struct Progress(Vec<(Instant, usize)>);

impl Progress {
    /// Returns rows per second between 10 % and 90 % of `rows`, which excludes startup and the
    /// final batch.
    fn rate(&self, rows: usize) -> f64 {
        let at = |tenths: usize| {
            let mut samples = self.0.iter();
            *samples
                .find(|(_, count)| *count >= rows * tenths / 10)
                .expect("progress")
        };
        let ((start, first), (end, last)) = (at(1), at(9));
        (last - first) as f64 / (end - start).as_secs_f64()
    }
}

struct Relay {
    child: Child,
    progress: Arc<Mutex<Progress>>,
}

impl Relay {
    fn start(fixture: &Fixture, db: &BenchDb, offsets: &TempDir) -> Self {
        let collection = format!("{}.events", db.database.name());
        let mut command = Command::new("java");
        command.args(["-Xmx1g", "-cp"]).arg(lib_dir().join("*"));
        command.arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/benches/debezium/Relay.java"
        ));
        command.args([&db.uri, &fixture.rabbit.uri(), &collection, &db.exchange]);
        command.arg(offsets.path().join("offsets"));
        let command = command.stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().expect("java");
        let progress = Arc::new(Mutex::new(Progress::default()));
        let (shared, lines) = (
            progress.clone(),
            BufReader::new(child.stdout.take().unwrap()),
        );
        std::thread::spawn(move || {
            for line in lines.lines().map_while(Result::ok) {
                if let Some(count) = line.strip_prefix("published ") {
                    let sample = (Instant::now(), count.parse().expect("a number"));
                    shared.lock().unwrap().0.push(sample);
                }
            }
        });
        Self { child, progress }
    }

    /// Waits until `rows` rows are published since startup, and returns the rate.
    async fn rate(&self, rows: usize) -> f64 {
        eventually(TIMEOUT, "Debezium publishes all rows", async || {
            let progress = self.progress.lock().unwrap();
            progress.0.last().is_some_and(|(_, count)| *count >= rows)
        })
        .await;
        self.progress.lock().unwrap().rate(rows)
    }

    /// Stops Debezium gracefully, so that it stores its offset.
    async fn stop(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        eventually(TIMEOUT, "exit", async || self.child.try_wait().unwrap()).await;
    }
}

/// Returns the directory of the JARs that `install.sh debezium` installs if Java is available.
fn lib_dir() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/.servers/debezium"))
}

/// Compares our drain rate with Debezium's, both for its initial snapshot and for resuming after
/// rows were written while it was stopped.
pub async fn run(size: &Scale) -> Vec<Metric> {
    if !lib_dir().exists() {
        println!("debezium           skipped: needs a JDK and `install.sh debezium`");
        return Vec::new();
    }
    let fixture = Fixture::new().await;
    let rows = size.rows(50_000, 80_000);
    let (mut snapshot, mut resumed) = (Vec::new(), Vec::new());
    for _ in 0..size.pairs().min(3) {
        let ours = drain::rate(&fixture, rows).await;
        let (db, offsets) = (fixture.create_db().await, TempDir::new().unwrap());
        for rates in [&mut snapshot, &mut resumed] {
            write(&db, rows).await;
            let relay = Relay::start(&fixture, &db, &offsets);
            rates.push((ours, relay.rate(rows).await));
            relay.stop().await;
        }
        fixture.delete(&db.exchange).await;
        db.drop().await;
    }
    vec![
        Metric::from_pairs("debezium-snapshot", "rows/s", &snapshot),
        Metric::from_pairs("debezium-resume", "rows/s", &resumed),
    ]
}

/// Inserts events in the format that Debezium's outbox event router expects.
async fn write(db: &BenchDb, rows: usize) {
    let events = db.database.collection::<Document>("events");
    for first in (0..rows).step_by(5000) {
        let chunk = (first..rows.min(first + 5000)).map(|number| {
            doc! { "aggregatetype": "pots", "aggregateid": number.to_string(), "type": "created", "payload": state() }
        });
        events.insert_many(chunk).await.unwrap();
    }
}
