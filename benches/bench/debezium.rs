//! Debezium as a baseline for draining a backlog.
//!
//! Debezium runs embedded with its outbox event router and publishes to RabbitMQ in confirmed
//! batches. It stores a log offset and does not update rows.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, Command, Stdio},
    thread::{self, JoinHandle},
};

use bson::{Document, doc};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use test_support::{eventually, peak_memory};

use crate::{
    env_text,
    fixture::{BenchDb, Fixture, TIMEOUT, state},
    progress::Progress,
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

/// Writes `rows` events to MongoDB and returns the rate of their snapshot, in rows per second.
pub async fn snapshot(fixture: &Fixture, db: &BenchDb, rows: usize) -> f64 {
    write(db, rows).await;
    let settings = [
        "connector.class=io.debezium.connector.mongodb.MongoDbConnector",
        &format!("mongodb.connection.string={}", db.uri),
        &format!("collection.include.list={}.events", db.database.name()),
        "transforms.outbox.type=io.debezium.connector.mongodb.transforms.outbox.MongoEventRouter",
        "transforms.outbox.collection.expand.json.payload=true",
    ];
    let debezium = Debezium::start(&fixture.rabbit.uri(), &db.exchange, &settings);
    debezium.drain(rows).await
}

/// A JVM that runs one connector. It is killed when dropped.
pub struct Debezium {
    child: Child,
    published: Progress,
    /// Finishes when the process exits.
    reader: JoinHandle<()>,
    /// Holds the offsets and the log.
    dir: TempDir,
}

impl Debezium {
    /// Starts the connector that `settings` describe, each as `name=value`.
    pub fn start(amqp: &str, exchange: &str, settings: &[&str]) -> Self {
        let dir = TempDir::new().unwrap();
        // A suspended process ignores Ctrl-C, so it must die with the benchmark.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "java"]);
        command.args(["-Xmx1g", "-cp", &format!("{LIB_DIR}/*"), SOURCE]);
        command.args([amqp, exchange]);
        command.arg(dir.path().join("offsets")).args(settings);
        command.stdout(Stdio::piped());
        command.stderr(File::create(dir.path().join("log")).unwrap());
        let mut child = command.spawn().expect("setpriv");
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let published = Progress::default();
        let shared = published.clone();
        let reader = thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                if let Some(count) = line.strip_prefix("published ") {
                    shared.add(count.parse().expect("a number"));
                }
            }
        });
        Self {
            child,
            published,
            reader,
            dir,
        }
    }

    /// Waits until the next `rows` rows are published, and returns their rate per second.
    pub async fn drain(&self, rows: usize) -> f64 {
        eventually(TIMEOUT, "Debezium publishes all rows", async || {
            let log = || fs::read_to_string(self.dir.path().join("log")).unwrap();
            assert!(!self.reader.is_finished(), "Debezium has exited: {}", log());
            self.published.total() >= rows
        })
        .await;
        let rate = self.published.rate(rows);
        self.published.clear();
        rate
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Returns the peak resident memory in MiB.
    pub fn peak_memory(&self) -> f64 {
        peak_memory(self.child.id()) as f64 / 1024.0
    }
}

impl Drop for Debezium {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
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
