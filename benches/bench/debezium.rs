//! Debezium's initial snapshot, as a baseline for draining a backlog.
//!
//! Debezium runs embedded with its outbox event router and publishes to RabbitMQ in confirmed
//! batches. It stores a change stream offset and does not update rows.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, Command, Stdio},
};

use bson::{Document, doc};
use tempfile::TempDir;

use crate::{
    env_text,
    fixture::{BenchDb, Fixture, TIMEOUT, state},
    progress::Progress,
    support::eventually,
};

/// The JARs that `install.sh debezium` installs if a JDK is available.
const LIB_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/.servers/debezium");

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/debezium/Relay.java");

/// Returns why Debezium is left out, if it is.
pub fn skip_reason() -> Option<&'static str> {
    if env_text("DEBEZIUM").as_deref() == Some("0") {
        Some("DEBEZIUM=0")
    } else if !Path::new(LIB_DIR).exists() {
        Some("run `tests/support/install.sh debezium`, which needs a JDK")
    } else if Command::new("javac").arg("-version").output().is_err() {
        Some("no JDK is on the PATH")
    } else {
        None
    }
}

/// Writes `rows` events and returns the rate of their snapshot, in rows per second.
pub async fn snapshot(fixture: &Fixture, db: &BenchDb, rows: usize) -> f64 {
    write(db, rows).await;
    let dir = TempDir::new().unwrap();
    let log = dir.path().join("log");
    let collection = format!("{}.events", db.database.name());
    let mut command = Command::new("java");
    command.args(["-Xmx1g", "-cp", &format!("{LIB_DIR}/*"), SOURCE]);
    command.args([&db.uri, &fixture.rabbit.uri(), &collection, &db.exchange]);
    command.arg(dir.path().join("offsets"));
    command.stdout(Stdio::piped());
    command.stderr(File::create(&log).unwrap());
    let mut relay = Relay(command.spawn().expect("java"));
    let lines = BufReader::new(relay.0.stdout.take().unwrap()).lines();
    let progress = Progress::default();
    let shared = progress.clone();
    let reader = std::thread::spawn(move || {
        for line in lines.map_while(Result::ok) {
            if let Some(total) = line.strip_prefix("published ") {
                shared.add(total.parse::<usize>().expect("a number") - shared.total());
            }
        }
    });
    eventually(TIMEOUT, "Debezium publishes all rows", async || {
        let errors = || fs::read_to_string(&log).unwrap();
        assert!(!reader.is_finished(), "Debezium has exited: {}", errors());
        progress.total() >= rows
    })
    .await;
    progress.rate(rows)
}

/// Kills the process when dropped.
struct Relay(Child);

impl Drop for Relay {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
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
