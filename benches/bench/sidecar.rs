//! Runs the sidecar binary as a child process.

use std::{
    fs,
    io::{BufRead, BufReader},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{Arc, OnceLock},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;
use test_support::{cpu_time, eventually, memory, peak_memory};

use crate::{
    env_text,
    fixture::{BenchDb, Fixture, TIMEOUT},
    progress::Progress,
};

/// Enables only the log lines that are parsed, because logging affects the measurement.
const LOG_FILTER: &str = "warn,toa_outbox::relay::lease=info,\
    toa_outbox::relay::completer=debug";

/// How to start a sidecar. It also inherits the `TOA_OUTBOX_*` variables of this process.
#[derive(Clone)]
pub struct Launch {
    pub binary: PathBuf,
    /// The content of the configuration file.
    pub config: String,
    pub has_broker: bool,
    /// Environment variables, named without `TOA_OUTBOX_`.
    pub settings: Vec<(&'static str, String)>,
}

impl Launch {
    /// Returns the binary under test with default settings.
    pub fn new() -> Self {
        let binary = env_text("SIDECAR");
        Self {
            binary: PathBuf::from(
                binary
                    .as_deref()
                    .unwrap_or(env!("CARGO_BIN_EXE_toa-outbox")),
            ),
            config: String::new(),
            has_broker: true,
            settings: Vec::new(),
        }
    }

    /// Returns the binary that `BASELINE` names, if it is set.
    pub fn baseline() -> Option<Self> {
        Some(Self {
            binary: env_text("BASELINE")?.into(),
            ..Self::new()
        })
    }

    /// Disables the change stream, unless `TOA_OUTBOX_DEFER` is set.
    pub fn pump_only(mut self) -> Self {
        let defer = env_text("TOA_OUTBOX_DEFER").unwrap_or_else(|| "1".into());
        self.settings.push(("DEFER", defer));
        self
    }

    pub fn start(&self, fixture: &Fixture, db: &BenchDb) -> Sidecar {
        self.start_with(fixture, &["--mongodb", &db.uri])
    }

    /// Starts `run` with `args`, which must select a store.
    pub fn start_with<S>(&self, fixture: &Fixture<S>, args: &[&str]) -> Sidecar {
        let config = NamedTempFile::new().unwrap();
        fs::write(&config, &self.config).unwrap();
        let mut command = Command::new(&self.binary);
        command.arg("run").args(args);
        command.env("TOA_OUTBOX_CONFIG", config.path());
        command.env("TOA_OUTBOX_LOG_LEVEL", LOG_FILTER);
        command.env("NO_PROXY", "127.0.0.1");
        if self.has_broker {
            command.env("TOA_OUTBOX_AMQP", fixture.rabbit.uri());
        } else {
            command.env_remove("TOA_OUTBOX_AMQP");
        }
        for (name, value) in &self.settings {
            command.env(format!("TOA_OUTBOX_{name}"), value);
        }
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let child = command.stderr(Stdio::piped()).spawn();
        let mut child = child.unwrap_or_else(|error| panic!("{:?}: {error}", self.binary));
        let (log, lines) = (Log::default(), BufReader::new(child.stderr.take().unwrap()));
        let shared = log.clone();
        let reader = thread::spawn(move || {
            for line in lines.lines().map_while(Result::ok) {
                shared.parse_line(&line);
            }
        });
        Sidecar {
            child,
            log,
            reader,
            _config: config,
        }
    }
}

/// A `toa-outbox run` process, with its progress parsed from the log.
pub struct Sidecar {
    child: Child,
    log: Log,
    /// Finishes when the process exits.
    reader: JoinHandle<()>,
    _config: NamedTempFile,
}

#[derive(Clone, Default)]
struct Log {
    /// When the sidecar first acquired lanes.
    started_at: Arc<OnceLock<Instant>>,
    completed: Progress,
}

impl Sidecar {
    /// Waits until the sidecar has acquired lanes, and returns when it first did.
    pub async fn wait_for_lanes(&self) -> Instant {
        eventually(TIMEOUT, "the sidecar owns lanes", async || {
            self.assert_running();
            self.log.started_at.get().copied()
        })
        .await
    }

    /// Returns the row updates so far. A row that is retried counts once for each update.
    pub fn completed(&self) -> &Progress {
        &self.log.completed
    }

    /// Waits until `rows` rows are completed since startup, and returns when that happened.
    pub async fn wait_completed(&self, rows: usize) -> Instant {
        eventually(TIMEOUT, "all rows are completed", async || {
            self.assert_running();
            self.completed().reached(rows).map(|(at, _)| at)
        })
        .await
    }

    fn assert_running(&self) {
        assert!(!self.reader.is_finished(), "the sidecar has exited");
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

impl Log {
    fn parse_line(&self, line: &str) {
        if line.contains("acquired lanes") {
            self.started_at.get_or_init(Instant::now);
        }
        if let Some((_, rows)) = line.split_once(" completed rows=") {
            self.completed.add(rows.trim().parse().expect(line));
        } else if !line.contains(" INFO ") && !line.contains(" DEBUG ") {
            eprintln!("{line}");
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
