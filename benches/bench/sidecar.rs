//! Runs the sidecar binary as a child process.

use std::{
    collections::HashSet,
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

use crate::{TIMEOUT, broker::broker, env_text, progress::Progress};

/// Enables only the log lines that are parsed, because logging affects the measurement.
const LOG_FILTER: &str = "warn,toa_outbox_core::lease=info,\
    toa_outbox_relay::pipeline::completer=debug";

#[derive(Clone)]
pub enum Sink {
    /// The default sink, which needs no configuration file.
    Amqp,
    /// The default sink with an `order`.
    OrderedAmqp(&'static str),
    /// A Kafka sink with default settings.
    #[cfg(feature = "kafka")]
    Kafka {
        brokers: String,
        order: Option<&'static str>,
    },
    /// A NATS sink with default settings.
    #[cfg(feature = "nats")]
    Nats {
        url: String,
        order: Option<&'static str>,
    },
    /// An SQS sink with default settings.
    #[cfg(feature = "aws")]
    Sqs {
        queue_url: String,
        /// The SDK's environment variables.
        env: Vec<(&'static str, String)>,
        order: Option<&'static str>,
    },
    File {
        path: &'static str,
        order: Option<&'static str>,
    },
    /// A webhook with this URL.
    Hook(String),
}

impl Sink {
    fn name(&self) -> &'static str {
        match self {
            Self::Amqp | Self::OrderedAmqp(_) => "amqp",
            #[cfg(feature = "kafka")]
            Self::Kafka { .. } => "kafka",
            #[cfg(feature = "nats")]
            Self::Nats { .. } => "nats",
            #[cfg(feature = "aws")]
            Self::Sqs { .. } => "sqs",
            Self::File { .. } => "file",
            Self::Hook(_) => "hook",
        }
    }

    fn order(&self) -> Option<&'static str> {
        match self {
            Self::OrderedAmqp(order) => Some(order),
            #[cfg(feature = "kafka")]
            Self::Kafka { order, .. } => *order,
            #[cfg(feature = "nats")]
            Self::Nats { order, .. } => *order,
            #[cfg(feature = "aws")]
            Self::Sqs { order, .. } => *order,
            Self::File { order, .. } => *order,
            Self::Amqp | Self::Hook(_) => None,
        }
    }

    fn config(&self, options: &str) -> String {
        let settings = match self {
            Self::Amqp if options.is_empty() => return String::new(),
            Self::Amqp => "kind = 'amqp'".into(),
            // With `true`, a batch in commit order could not mix exchanges.
            Self::OrderedAmqp(_) => "kind = 'amqp'\nmandatory = false".into(),
            #[cfg(feature = "kafka")]
            Self::Kafka { brokers, .. } => format!("kind = 'kafka'\nbrokers = ['{brokers}']"),
            #[cfg(feature = "nats")]
            Self::Nats { url, .. } => format!("kind = 'nats'\nurl = '{url}'"),
            #[cfg(feature = "aws")]
            Self::Sqs { queue_url, .. } => format!("kind = 'sqs'\nqueue_url = '{queue_url}'"),
            Self::File { path, .. } => format!("kind = 'file'\npath = '{path}'"),
            Self::Hook(url) => format!("kind = 'http'\nurl = '{url}'"),
        };
        let (name, order) = (self.name(), self.order().unwrap_or("none"));
        format!("[[sink]]\nname = '{name}'\n{settings}\norder = '{order}'\n{options}\n")
    }
}

/// How to start a sidecar. It also inherits the `TOA_OUTBOX_*` variables of this process.
#[derive(Clone)]
pub struct Launch {
    pub binary: PathBuf,
    pub sinks: Vec<Sink>,
    /// More lines of TOML for each sink.
    pub sink_options: &'static str,
    /// Environment variables, named without `TOA_OUTBOX_`.
    pub settings: Vec<(&'static str, String)>,
    /// A program and its arguments that run the binary in their own process, such as Valgrind.
    pub wrapper: Vec<String>,
}

impl Launch {
    /// Returns the binary under test with default settings.
    pub fn new() -> Self {
        Self::with_sinks(vec![Sink::Amqp])
    }

    pub fn with_sinks(sinks: Vec<Sink>) -> Self {
        let built = env!("CARGO_BIN_EXE_toa-outbox");
        Self {
            binary: env_text("SIDECAR").as_deref().unwrap_or(built).into(),
            sinks,
            sink_options: "",
            settings: Vec::new(),
            wrapper: Vec::new(),
        }
    }

    /// Returns the binary that `BASELINE` names, if it is set.
    pub fn baseline() -> Option<Self> {
        Some(Self {
            binary: env_text("BASELINE")?.into(),
            ..Self::new()
        })
    }

    /// Returns the binary under test, and then that of `BASELINE` if it is set.
    pub fn binaries() -> Vec<Self> {
        [Self::new()].into_iter().chain(Self::baseline()).collect()
    }

    pub fn sink_names(&self) -> impl Iterator<Item = &'static str> {
        self.sinks.iter().map(Sink::name)
    }

    fn order(&self) -> Option<&'static str> {
        self.sinks.iter().find_map(Sink::order)
    }

    pub fn is_commit_ordered(&self) -> bool {
        matches!(self.order(), Some("commit" | "audit"))
    }

    /// Returns `true` if the rows of each key must have sequence numbers.
    pub fn needs_numbering(&self) -> bool {
        self.order() == Some("key")
    }

    /// Runs `init`, so that each binary gets the schema of its own version.
    pub async fn init(&self, url: &str, args: &[&str]) {
        let mut command = self.command("init", url);
        command.args(args);
        command.args(self.needs_numbering().then_some("--ordered"));
        self.run_to_end(command).await;
    }

    /// Runs `status`, and returns how long it took.
    pub async fn time_status(&self, url: &str) -> Duration {
        let start = Instant::now();
        self.run_to_end(self.command("status", url)).await;
        start.elapsed()
    }

    /// Runs the command that `args` start with, and returns its output.
    pub async fn run(&self, url: &str, args: &[&str]) -> String {
        let mut command = self.command(args[0], url);
        command.args(&args[1..]);
        self.run_to_end(command).await
    }

    async fn run_to_end(&self, command: Command) -> String {
        let output = tokio::process::Command::from(command).output().await;
        let output = output.unwrap_or_else(|error| panic!("{:?}: {error}", self.binary));
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn command(&self, name: &str, url: &str) -> Command {
        let mut command = match self.wrapper.split_first() {
            Some((program, args)) => {
                let mut command = Command::new(program);
                command.args(args).arg(&self.binary);
                command
            }
            None => Command::new(&self.binary),
        };
        command.args([name, "--store", url]);
        for (name, value) in &self.settings {
            command.env(format!("TOA_OUTBOX_{name}"), value);
        }
        command
    }

    pub async fn start(&self, url: &str) -> Sidecar {
        let config = NamedTempFile::new().unwrap();
        let sinks = self.sinks.iter().map(|sink| sink.config(self.sink_options));
        fs::write(&config, sinks.collect::<String>()).unwrap();
        let mut command = self.command("run", url);
        command.env("TOA_OUTBOX_CONFIG", config.path());
        command.env("TOA_OUTBOX_LOG_LEVEL", LOG_FILTER);
        command.env("NO_PROXY", "127.0.0.1");
        if self.sink_names().any(|name| name == "amqp") {
            command.env("TOA_OUTBOX_AMQP", broker().await.rabbit.uri());
        } else {
            command.env_remove("TOA_OUTBOX_AMQP");
        }
        #[cfg(feature = "aws")]
        for sink in &self.sinks {
            if let Sink::Sqs { env, .. } = sink {
                command.envs(env.clone());
            }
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
        // A drain is measured from here, so `eventually` would poll too slowly.
        let start = Instant::now();
        loop {
            if let Some(&started_at) = self.log.started_at.get() {
                return started_at;
            }
            self.assert_running();
            assert!(start.elapsed() < TIMEOUT, "the sidecar owns no lanes");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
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

    pub fn assert_running(&self) {
        assert!(!self.reader.is_finished(), "the sidecar has exited");
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn cpu_time(&self) -> Duration {
        cpu_time(self.pid())
    }

    /// Returns the current resident memory in MiB.
    pub fn memory(&self) -> f64 {
        memory(self.pid()) as f64 / 1024.0
    }

    /// Returns the number of its IPv4 connections to `port`. See proc(5).
    pub fn connections_to(&self, port: u16) -> usize {
        let pid = self.pid();
        let files = fs::read_dir(format!("/proc/{pid}/fd")).expect("a running process");
        // A file may have been closed since it was listed.
        let targets: HashSet<PathBuf> = files
            .filter_map(|file| fs::read_link(file.ok()?.path()).ok())
            .collect();

        let sockets = fs::read_to_string(format!("/proc/{pid}/net/tcp")).expect("a socket table");
        let suffix = format!(":{port:04X}");
        sockets
            .lines()
            .filter_map(|line| {
                let mut fields = line.split_whitespace();
                let remote_address = fields.nth(2)?;
                let inode = fields.nth(6)?;
                remote_address.ends_with(&suffix).then_some(inode)
            })
            .filter(|inode| targets.contains(&PathBuf::from(format!("socket:[{inode}]"))))
            .count()
    }

    /// Sends `SIGTERM` and waits for the process to exit.
    pub async fn stop(mut self) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, Signal::TERM).unwrap();
        eventually(TIMEOUT, "exit", async || self.child.try_wait().unwrap()).await;
    }

    /// Returns the peak resident memory in MiB.
    pub fn peak_memory(&self) -> f64 {
        peak_memory(self.pid()) as f64 / 1024.0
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
