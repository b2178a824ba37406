//! Runs the sidecar binary as a child process.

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

/// A `toa-outbox run` process, with its progress parsed from the log.
pub struct Sidecar {
    child: Child,
    progress: Arc<Mutex<Progress>>,
}

#[derive(Default)]
struct Progress {
    /// When the sidecar first acquired lanes.
    started_at: Option<Instant>,
    /// Number of rows completed so far.
    completed: usize,
    completed_at: Option<Instant>,
}

/// Enables only the log lines that `Progress` parses, because logging affects the measurement.
const LOG_FILTER: &str = "warn,toa_outbox::relay::lease=info,\
    toa_outbox::relay::completer=debug";

impl Sidecar {
    /// Starts a sidecar that does not use a change stream.
    pub fn pump_only(fixture: &Fixture, db: &BenchDb) -> Self {
        Self::start(fixture, db, &[("DEFER", "1")])
    }

    /// Starts a sidecar. The names in `settings` are environment variables without `TOA_OUTBOX_`.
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

    /// Waits until the sidecar has acquired lanes, and returns when it first did.
    pub async fn wait_for_lanes(&self) -> Instant {
        eventually(TIMEOUT, "the sidecar owns lanes", async || {
            self.progress.lock().unwrap().started_at
        })
        .await
    }

    pub fn completed(&self) -> usize {
        self.progress.lock().unwrap().completed
    }

    /// Waits until `rows` rows are completed since startup, and returns the last completion time.
    pub async fn wait_completed(&self, rows: usize) -> Instant {
        eventually(TIMEOUT, "all rows are completed", async || {
            let progress = self.progress.lock().unwrap();
            progress.completed_at.filter(|_| progress.completed >= rows)
        })
        .await
    }

    pub fn cpu_time(&self) -> Duration {
        cpu_time(self.child.id())
    }

    /// Returns the current resident memory in MiB.
    pub fn memory(&self) -> f64 {
        memory(self.child.id()) as f64 / 1024.0
    }

    /// Sends `SIGTERM` and waits for the process to exit.
    pub async fn stop(mut self) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, Signal::TERM).unwrap();
        eventually(TIMEOUT, "exit", async || self.child.try_wait().unwrap()).await;
    }

    /// Returns the peak resident memory in MiB.
    pub fn peak_memory(&self) -> f64 {
        peak_memory(self.child.id()) as f64 / 1024.0
    }
}

impl Progress {
    fn parse_line(&mut self, line: &str) {
        if line.contains("acquired lanes") {
            self.started_at.get_or_insert_with(Instant::now);
        }
        if line.contains(" WARN ") || line.contains(" ERROR ") || line.starts_with("toa-outbox:") {
            eprintln!("{line}");
        }
        if let Some((_, rows)) = line.split_once(" completed rows=") {
            self.completed += rows.trim().parse::<usize>().expect(line);
            self.completed_at = Some(Instant::now());
        }
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
