//! Debezium, streaming a conventional outbox from the oplog or a `pgoutput` replication slot.
//!
//! It runs embedded, with its outbox event router. It stores a log offset and does not update rows.
//! One JVM serves all rounds, so that it stays warm, and is suspended between them. It has its own
//! database server, because it would otherwise read past the writes of the other relays.

use std::{
    path::Path,
    process::{Child, Command},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use test_support::eventually;
use tokio::time::sleep;

use crate::{
    TIMEOUT,
    destination::Destination,
    meter::{Meter, Run},
    store::{Db, Store},
    workload::Event,
};

/// The JARs that `install.sh debezium` installs if a JDK is available.
const LIB_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/.servers/debezium");

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/debezium/Relay.java");

/// Returns why Debezium cannot run, if it cannot.
pub fn skip_reason() -> Option<&'static str> {
    if !Path::new(LIB_DIR).exists() {
        Some("run `tests/support/scripts/install.sh debezium`, which needs a JDK")
    } else if Command::new("javac").arg("-version").output().is_err() {
        Some("no JDK is on the PATH")
    } else {
        None
    }
}

/// A JVM that runs one connector. It is killed when dropped.
pub struct Debezium<S: Store, D: Destination> {
    child: Child,
    db: S::Db<D>,
    store: S,
    _offsets: TempDir,
}

impl<S: Store, D: Destination> Debezium<S, D> {
    /// Starts the server and the connector, and suspends the connector once it streams.
    /// `configure` chooses how the outbox stores payloads.
    pub async fn start(configure: fn(S::Db<D>) -> S::Db<D>) -> Self {
        let store = S::start_for_debezium().await;
        let db = configure(store.create_conventional_db::<D>().await);
        let offsets = TempDir::new().unwrap();

        // A suspended process ignores Ctrl-C, so it must die with the benchmark.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "java"]);
        command.arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=off");
        command.args(["-Xmx1g", "-cp", &format!("{LIB_DIR}/*"), SOURCE]);
        command.args([&*D::address().await, db.destination().component()]);
        command.arg(offsets.path().join("offsets"));
        command.args(store.debezium_settings(&db).await);
        let mut debezium = Self {
            child: command.spawn().expect("setpriv"),
            db,
            store,
            _offsets: offsets,
        };
        debezium.wait_streaming().await;
        debezium.signal(Signal::STOP);
        debezium
    }

    /// There is no snapshot, so only the events that are written after the stream opens arrive.
    async fn wait_streaming(&mut self) {
        let destination = self.db.destination();
        eventually(TIMEOUT, "Debezium streams", async || {
            assert!(self.child.try_wait().unwrap().is_none(), "Debezium exited");
            self.db.write(&Event::next()).await;
            sleep(Duration::from_millis(200)).await;
            destination.purge().await > 0
        })
        .await;
        eventually(TIMEOUT, "Debezium is idle", async || {
            sleep(Duration::from_secs(1)).await;
            destination.purge().await == 0
        })
        .await;
    }

    /// Seeds `rows` rows and drains them. The destination is then left as it is.
    pub async fn drain(&self, rows: usize) -> Run {
        let destination = self.db.destination();
        destination.purge().await;
        self.db.seed(rows).await;

        self.resume_during(async {
            let meter = Meter::new(&self.store, destination, self.child.id());
            let run = meter.drain(rows).await;
            meter.wait_for(rows).await;
            run
        })
        .await
    }

    /// Lets the connector run until `work` is done.
    pub async fn resume_during<T>(&self, work: impl Future<Output = T>) -> T {
        self.signal(Signal::CONT);
        let result = work.await;
        self.signal(Signal::STOP);
        result
    }

    pub fn db(&self) -> &S::Db<D> {
        &self.db
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

impl<S: Store, D: Destination> Drop for Debezium<S, D> {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
