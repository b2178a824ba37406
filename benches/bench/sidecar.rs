//! The product as a process.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::{
    fixture::{BenchDb, Fixture, TIMEOUT},
    support::{cpu_time, eventually, memory, peak_memory},
};

/// `toa-outbox run`, and what it says of its work.
pub struct Sidecar {
    child: Child,
    progress: Arc<Mutex<Progress>>,
}

#[derive(Default)]
struct Progress {
    /// When it began to work.
    started_at: Option<Instant>,
    /// How many rows it has settled, and when it had settled the last.
    completed: usize,
    completed_at: Option<Instant>,
    /// How often it said that it owns lanes.
    acquisitions: usize,
}

/// Enough to see when it works, and no more: what is logged costs time.
const LOG_FILTER: &str =
    "warn,toa_outbox::sidecar=info,toa_outbox::slots=info,toa_outbox::deliver::settler=debug";

impl Sidecar {
    /// With the whole of the lanes, whoever else there may be, and no tail.
    pub fn pump_only(fixture: &Fixture, db: &BenchDb) -> Self {
        Self::start(fixture, db, &[("SLOT", "0/1"), ("DEFER", "1")])
    }

    /// As it comes.
    pub fn start(fixture: &Fixture, db: &BenchDb, settings: &[(&str, &str)]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        command.args(["run", "--mongodb", &db.uri, "--amqp", &fixture.rabbit.uri()]);
        command.env("TOA_OUTBOX_LOG_LEVEL", LOG_FILTER);
        for (name, value) in settings {
            command.env(format!("TOA_OUTBOX_{name}"), value);
        }
        let command = command.stdin(Stdio::null()).stdout(Stdio::null());
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        let progress = Arc::new(Mutex::new(Progress::default()));
        let (shared, lines) = (
            progress.clone(),
            BufReader::new(child.stderr.take().unwrap()),
        );
        std::thread::spawn(move || {
            for line in lines.lines().map_while(Result::ok) {
                shared.lock().unwrap().parse_line(&line);
            }
        });
        Self { child, progress }
    }

    pub async fn wait_started(&self) -> Instant {
        eventually(TIMEOUT, "it begins", async || {
            self.progress.lock().unwrap().started_at
        })
        .await
    }

    /// Waits until it owns lanes by agreement with others.
    pub async fn wait_for_lanes(&self) {
        eventually(TIMEOUT, "it owns lanes", async || {
            self.progress.lock().unwrap().acquisitions > 0
        })
        .await;
    }

    pub fn completed(&self) -> usize {
        self.progress.lock().unwrap().completed
    }

    /// Waits until it has settled so many rows, from its beginning on; when that was.
    pub async fn wait_completed(&self, rows: usize) -> Instant {
        eventually(TIMEOUT, "everything is settled", async || {
            let progress = self.progress.lock().unwrap();
            progress.completed_at.filter(|_| progress.completed >= rows)
        })
        .await
    }

    pub fn cpu_time(&self) -> Duration {
        cpu_time(self.child.id())
    }

    /// What it has in memory, in MiB.
    pub fn memory(&self) -> f64 {
        memory(self.child.id()) as f64 / 1024.0
    }

    /// Ends it in good order.
    pub async fn stop(mut self) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, Signal::TERM).unwrap();
        eventually(TIMEOUT, "it ends", async || self.child.try_wait().unwrap()).await;
    }

    /// The most memory it ever had, in MiB.
    pub fn peak_memory(&self) -> f64 {
        peak_memory(self.child.id()) as f64 / 1024.0
    }
}

impl Progress {
    fn parse_line(&mut self, line: &str) {
        if line.contains("follows outbox collections") {
            self.started_at.get_or_insert_with(Instant::now);
        }
        if line.contains("owns lanes") {
            self.acquisitions += 1;
        }
        if line.contains(" WARN ") || line.contains(" ERROR ") || line.starts_with("toa-outbox:") {
            eprintln!("{line}");
        }
        if let Some((_, rows)) = line.split_once(" settled rows=") {
            self.completed += rows.trim().parse::<usize>().expect(line);
            self.completed_at = Some(Instant::now());
        }
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        // It may have ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
