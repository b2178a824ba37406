//! Writer processes that use the Rust, Python and Node clients, with skewed clocks.
//!
//! A process gets `MONGODB` and `NAMESPACE` in its environment and prints `reply ready`. It then
//! runs each line of its stdin concurrently as a job:
//!
//! ```text
//! JOB KEY EVENT[,EVENT] PAUSE_MS HOLD_MS commit|rollback
//! ```
//!
//! It pauses, emits the events in one transaction, holds that open, ends it, and prints
//! `reply JOB committed|rolled-back|unknown`. It exits when stdin is closed. Writers are never
//! killed during a run, because an abandoned transaction would lock its key for a minute.
//!
//! On SQL stores, where the database numbers the rows, tasks run the same jobs as plain `INSERT`s.

mod rust;

use std::{
    path::Path,
    process::Stdio,
    sync::{Arc, Mutex},
    time::Duration,
};

use rand::{Rng, SeedableRng, rngs::StdRng};
use rustix::time::ClockId;
use serde_json::json;
use test_support::{
    ClockOffset, Fixture, TIMEOUT, child_test,
    ledger::{Ledger, Outcome, Transaction},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    task::JoinSet,
    time::{sleep, timeout},
};

pub const EVENTS: [&str; 3] = ["placed", "paid", "shipped"];
pub const KEYS: usize = 500;
const HOT_KEYS: usize = 5;

// The workload is smaller on SQL stores, where several runs share the machine.
pub const SQL_KEYS: usize = 100;
const SQL_WRITERS: usize = 6;

pub fn key_name(index: usize) -> String {
    format!("key-{index}")
}

#[derive(Clone, Copy, Debug)]
enum Language {
    Rust,
    Python,
    Node,
}

struct Job {
    id: usize,
    key: String,
    events: Vec<&'static str>,
    pause_ms: u32,
    hold_ms: u32,
    is_rollback: bool,
}

impl Job {
    /// Formats the job for a writer process.
    fn to_line(&self) -> String {
        let (id, key, events) = (self.id, &self.key, self.events.join(","));
        let (pause, hold) = (self.pause_ms, self.hold_ms);
        let end = if self.is_rollback {
            "rollback"
        } else {
            "commit"
        };
        format!("{id} {key} {events} {pause} {hold} {end}\n")
    }

    fn to_transaction(&self) -> Transaction {
        let event = |name| (format!("{}-{name}", self.id), name);
        Transaction {
            events: self.events.iter().copied().map(event).collect(),
            key: Some(self.key.clone()),
            payload: json!({ "job": self.id }),
            hold: Duration::from_millis(self.hold_ms.into()),
            is_rollback: self.is_rollback,
        }
    }
}

/// Generates the jobs of all processes and records their outcomes.
struct Workload {
    rng: StdRng,
    keys: usize,
    jobs: usize,
    /// Cycles through the keys that are not hot.
    cursor: usize,
    is_stopped: bool,
    outcomes: Vec<(String, Outcome)>,
}

impl Workload {
    fn new(seed: u64, keys: usize) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            keys,
            jobs: 0,
            cursor: 0,
            is_stopped: false,
            outcomes: Vec::new(),
        }
    }

    fn next_job(&mut self) -> Option<Job> {
        if self.is_stopped {
            return None;
        }
        self.jobs += 1;
        let cold_keys = self.keys - HOT_KEYS;
        let key = match self.rng.random_range(0..10) {
            0..3 => self.rng.random_range(0..HOT_KEYS),
            // A key that was just used, or is about to be.
            3..5 => HOT_KEYS + (self.cursor + self.rng.random_range(0..4)) % cold_keys,
            _ => {
                self.cursor += 1;
                HOT_KEYS + self.cursor % cold_keys
            }
        };
        let rng = &mut self.rng;
        let first = rng.random_range(0..EVENTS.len());
        let count = if rng.random_ratio(1, 10) { 2 } else { 1 };
        Some(Job {
            id: self.jobs,
            key: key_name(key),
            events: EVENTS.into_iter().cycle().skip(first).take(count).collect(),
            pause_ms: rng.random_range(0..500),
            hold_ms: rng.random_range(0..20),
            is_rollback: rng.random_ratio(1, 20),
        })
    }
}

pub struct Writers {
    workload: Arc<Mutex<Workload>>,
    drivers: JoinSet<()>,
}

impl Writers {
    /// Starts 16 writers in four processes.
    pub async fn start(fixture: &Fixture, seed: u64) -> Self {
        let skew = if seed.is_multiple_of(2) { 5 } else { -5 };
        let processes = [
            (Language::Rust, 3, skew),
            (Language::Rust, 3, -skew),
            (Language::Python, 5, skew),
            (Language::Node, 5, -skew),
        ];
        let mut processes = processes
            .map(|(language, writers, skew)| (Process::spawn(fixture, language, skew), writers));
        for (process, _) in &mut processes {
            let reply = timeout(TIMEOUT, process.read_reply()).await;
            assert_eq!(reply.expect("the writer should start"), "ready");
        }

        let workload = Arc::new(Mutex::new(Workload::new(seed, KEYS)));
        let mut drivers = JoinSet::new();
        for (process, writers) in processes {
            drivers.spawn(process.drive(writers, workload.clone()));
        }
        Self { workload, drivers }
    }

    pub fn start_sql(ledger: &Arc<Ledger>, seed: u64) -> Self {
        let workload = Arc::new(Mutex::new(Workload::new(seed, SQL_KEYS)));
        let drivers = (0..SQL_WRITERS).map(|_| drive_sql(ledger.clone(), workload.clone()));
        Self {
            drivers: drivers.collect(),
            workload,
        }
    }

    /// Counts the acknowledged transactions so far.
    pub fn committed(&self) -> usize {
        let workload = self.workload.lock().unwrap();
        let outcomes = workload.outcomes.iter();
        outcomes.filter(|(_, it)| *it == Outcome::Committed).count()
    }

    /// Lets the running jobs finish, and returns the outcome of every job.
    pub async fn stop(self) -> Vec<(String, Outcome)> {
        let Self { workload, drivers } = self;
        workload.lock().unwrap().is_stopped = true;
        let result = timeout(TIMEOUT * 3, drivers.join_all()).await;
        result.expect("the writers should stop");
        let mut workload = workload.lock().unwrap();
        std::mem::take(&mut workload.outcomes)
    }
}

/// Runs one job at a time until the workload is stopped.
async fn drive_sql(ledger: Arc<Ledger>, workload: Arc<Mutex<Workload>>) {
    loop {
        let job = workload.lock().unwrap().next_job();
        let Some(job) = job else { break };
        sleep(Duration::from_millis(job.pause_ms.into())).await;
        let outcome = ledger.write(job.to_transaction()).await;
        let mut workload = workload.lock().unwrap();
        workload.outcomes.push((job.id.to_string(), outcome));
    }
}

struct Process {
    language: Language,
    child: Child,
    stdout: Lines<BufReader<ChildStdout>>,
    _clock: ClockOffset,
}

impl Process {
    fn spawn(fixture: &Fixture, language: Language, skew_secs: i64) -> Self {
        let project = Path::new(env!("CARGO_MANIFEST_DIR"));
        let scripts = project.join("tests/chaos/key_order/writers");
        let script = |interpreter: &str, name: &str| {
            let mut command = Command::new(interpreter);
            command.arg(scripts.join(name));
            command
        };
        let mut command = match language {
            Language::Rust => child_test("key_order::writers::rust::child_process").into(),
            Language::Python => script("python3", "writer.py"),
            Language::Node => script("node", "writer.js"),
        };
        let clock = ClockOffset::new(ClockId::Realtime);
        clock.set_secs(skew_secs);
        let mut child = command
            .envs(clock.env())
            .env("NODE_PATH", project.join(".servers/node/node_modules"))
            .env("PYTHONPATH", project.join(".servers/python"))
            .env("MONGODB", &fixture.url)
            .env("NAMESPACE", &fixture.name)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        Self {
            language,
            stdout: BufReader::new(child.stdout.take().unwrap()).lines(),
            child,
            _clock: clock,
        }
    }

    async fn read_reply(&mut self) -> String {
        // The test harness of the Rust writer also prints to stdout.
        while let Some(line) = self.stdout.next_line().await.unwrap() {
            if let Some((_, reply)) = line.split_once("reply ") {
                return reply.to_owned();
            }
        }
        panic!("the {:?} writer exited", self.language);
    }

    /// Keeps `writers` jobs running until the workload is stopped.
    async fn drive(mut self, writers: usize, workload: Arc<Mutex<Workload>>) {
        let mut stdin = self.child.stdin.take().unwrap();
        let (mut running, mut has_committed) = (0, false);
        loop {
            while running < writers {
                let job = workload.lock().unwrap().next_job();
                let Some(job) = job else { break };
                stdin.write_all(job.to_line().as_bytes()).await.unwrap();
                running += 1;
            }
            if running == 0 {
                break;
            }
            let reply = self.read_reply().await;
            running -= 1;
            let (job, outcome) = match reply.split_once(' ') {
                Some((job, "committed")) => (job.to_owned(), Outcome::Committed),
                Some((job, "rolled-back")) => (job.to_owned(), Outcome::RolledBack),
                Some((job, "unknown")) => (job.to_owned(), Outcome::Unknown),
                _ => panic!("unexpected reply {reply:?}"),
            };
            has_committed |= outcome == Outcome::Committed;
            workload.lock().unwrap().outcomes.push((job, outcome));
        }
        drop(stdin);
        assert!(has_committed, "{:?} committed nothing", self.language);
        assert!(self.child.wait().await.unwrap().success());
    }
}
