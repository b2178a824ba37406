//! One replica of the sidecar: the real program with a configuration, a log and an ordered file of its own.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use bson::DateTime;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::{Child, Command},
    time::timeout,
};

use crate::support::eventually;

pub const REPLICAS: usize = 3;

/// In milliseconds. A replica that says nothing for three beats has lost its lanes.
const BEAT: u32 = 1000;
const INTERVAL: u32 = 1000;
/// Long for a webhook that answers.
const HOOK_TIMEOUT: u32 = 2000;

/// How many rows may be on their way to each sink, and how many are read at once.
pub const INFLIGHT: usize = 20;

pub const PATIENCE: Duration = Duration::from_secs(60);

/// What it delivers: the labels of the component, and to which sinks beside the broker.
#[derive(Clone, Copy, Debug)]
pub struct Serves {
    pub labels: &'static [&'static str],
    pub has_hook: bool,
}

/// Where everything is.
pub struct Addresses {
    pub mongodb: String,
    pub amqp: Vec<String>,
    pub webhook: String,
}

pub struct Replica {
    pub name: &'static str,
    folder: PathBuf,
    process: Option<Child>,
}

impl Replica {
    pub fn new(name: &'static str, folder: &Path, serves: Serves, at: &Addresses) -> Self {
        let replica = Self {
            name,
            folder: folder.to_owned(),
            process: None,
        };
        fs::write(replica.path("toml"), replica.configuration(serves, at)).unwrap();
        File::create(replica.path("jsonl")).unwrap();
        replica
    }

    fn configuration(&self, serves: Serves, at: &Addresses) -> String {
        let Addresses {
            mongodb,
            amqp,
            webhook,
        } = at;
        let hook = format!(
            "[[sink]]\nname = \"hook\"\nkind = \"http\"\nevents = [\"*\"]\nurl = \"{webhook}\"\n\
             secret = \"of the tea pots, and long\"\ntimeout = '{HOOK_TIMEOUT}ms'\nrate_limit = false\n"
        );
        format!(
            "mongodb = \"{mongodb}\"\namqp = {amqp:?}\nheartbeat = '{BEAT}ms'\ninterval = '{INTERVAL}ms'\n\
             max_in_flight = {INFLIGHT}\nbatch = {INFLIGHT}\nlog_level = \"info,toa_outbox=debug\"\n\
             [[component]]\nnamespace = \"tea\"\nname = \"pots\"\nlabels = {:?}\n\
             [[sink]]\nname = \"log\"\nkind = \"file\"\nevents = [\"*\"]\npath = {:?}\norder = \"commit\"\n{}",
            serves.labels,
            self.path("jsonl"),
            if serves.has_hook { &hook } else { "" },
        )
    }

    fn path(&self, extension: &str) -> PathBuf {
        self.folder.join(self.name).with_extension(extension)
    }

    /// What its ordered sink appends to.
    pub fn file(&self) -> PathBuf {
        self.path("jsonl")
    }

    pub fn start(&mut self) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.path("log"));
        let mut command = self.command();
        command
            .arg("run")
            .stdout(Stdio::null())
            .stderr(log.unwrap());
        self.process = Some(command.spawn().unwrap());
    }

    /// An operator's command with the same configuration; what it printed.
    pub async fn operate(&self, args: &[&str]) -> String {
        let output = self.command().args(args).output().await.unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    fn command(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        command.env("TOA_OUTBOX_CONFIG", self.path("toml"));
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    pub fn signal(&self, signal: Signal) {
        let id = self.process.as_ref().and_then(Child::id).unwrap();
        let pid = Pid::from_raw(i32::try_from(id).unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    pub async fn kill(&mut self) {
        self.process.take().unwrap().kill().await.unwrap();
    }

    /// Ends it in good order.
    pub async fn stop(&mut self) {
        self.signal(Signal::TERM);
        let ended = timeout(PATIENCE, self.process.take().unwrap().wait()).await;
        let status = ended.expect("it ends").unwrap();
        assert!(status.success(), "{} ended with {status}", self.name);
    }

    pub async fn owns_lanes(&self) {
        eventually(PATIENCE, "it owns lanes", async || {
            self.log()
                .iter()
                .any(|(_, line)| line.contains("owns lanes"))
        })
        .await;
    }

    /// What it said, and when, over all its lives.
    pub fn log(&self) -> Vec<(DateTime, String)> {
        let text = fs::read_to_string(self.path("log")).unwrap_or_default();
        let mut last = DateTime::MIN;
        let lines = text.lines().map(|line| {
            // A line without a time belongs to the one before it.
            let at = line.split(' ').next().unwrap_or_default();
            last = DateTime::parse_rfc3339_str(at).unwrap_or(last);
            (last, line.to_owned())
        });
        lines.collect()
    }
}
