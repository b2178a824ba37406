//! One sidecar process, with its own configuration file, log and ordered output file.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Stdio,
};

use bson::DateTime;
use rustix::process::{Pid, Signal, kill_process};
use test_support::{Fixture, TIMEOUT, eventually, wait_sigterm_handler};
use tokio::{process::Child, time::timeout};

use crate::storm::receivers::{AUDIT, HOOK};

pub const INSTANCES: usize = 3;

/// An instance loses its lanes after three missed heartbeats.
const HEARTBEAT_MS: u32 = 1000;
const INTERVAL_MS: u32 = 1000;
/// Well above the response time of the webhook, unless it hangs.
const HOOK_TIMEOUT_MS: u32 = 2000;

/// The in-flight limit per sink in rows, and also the poll batch size.
pub const MAX_IN_FLIGHT: usize = 20;

/// The labels that an instance serves, and whether it serves the webhook.
#[derive(Clone, Copy, Debug)]
pub struct InstanceConfig {
    pub labels: &'static [&'static str],
    pub has_hook: bool,
}

/// What the sinks of all instances have in common.
pub struct Sinks {
    /// See `Broker::config`.
    pub broker: String,
    /// Whether the webhook takes batches instead of single messages.
    pub is_batched: bool,
    pub files: &'static [&'static str],
}

pub struct Instance {
    pub name: &'static str,
    /// Runs commands with this instance's configuration.
    pub fixture: Fixture,
    dir: PathBuf,
    process: Option<Child>,
    started_at: DateTime,
}

impl Instance {
    pub fn new(
        name: &'static str,
        fixture: &Fixture,
        dir: &Path,
        config: InstanceConfig,
        sinks: &Sinks,
    ) -> Self {
        let mut instance = Self {
            name,
            fixture: fixture.clone(),
            dir: dir.to_owned(),
            process: None,
            started_at: DateTime::MIN,
        };
        // Unlike the fixture's own files, this one outlives a failure.
        let path = instance.path("toml");
        fs::write(&path, instance.render_config(config, sinks)).unwrap();
        instance.fixture.settings = [("CONFIG", path.display().to_string())].into();
        for sink in sinks.files {
            File::create(instance.file(sink)).unwrap();
        }
        instance
    }

    fn render_config(&self, config: InstanceConfig, sinks: &Sinks) -> String {
        let mut toml = format!(
            "heartbeat = '{HEARTBEAT_MS}ms'\ninterval = '{INTERVAL_MS}ms'\n\
             max_in_flight = {MAX_IN_FLIGHT}\nbatch = {MAX_IN_FLIGHT}\n\
             log_level = 'info,toa_outbox=debug'\n\
             {}[[component]]\nnamespace = 'tea'\nname = 'pots'\nlabels = {:?}\n",
            sinks.broker, config.labels,
        );
        for &sink in sinks.files {
            let order = if sink == AUDIT { "audit" } else { "commit" };
            toml += &format!(
                "[[sink]]\nname = '{sink}'\nkind = 'file'\nevents = ['*']\npath = {:?}\n\
                 order = '{order}'\n",
                self.file(sink)
            );
        }
        if config.has_hook {
            let batch = if sinks.is_batched {
                "batch_size = 20"
            } else {
                ""
            };
            let options = format!("events = ['*']\ntimeout = '{HOOK_TIMEOUT_MS}ms'\n{batch}");
            toml += &self.fixture.sink(HOOK, &options);
        }
        toml
    }

    fn path(&self, extension: &str) -> PathBuf {
        self.dir.join(self.name).with_extension(extension)
    }

    /// Returns the path of an ordered sink's output file.
    pub fn file(&self, sink: &str) -> PathBuf {
        self.path(&format!("{sink}.jsonl"))
    }

    pub fn start(&mut self) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.path("log"));
        let mut command = self.fixture.command("run");
        command.stdout(Stdio::null()).stderr(log.unwrap());
        self.started_at = DateTime::now();
        self.process = Some(command.spawn().unwrap());
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().and_then(Child::id).unwrap()
    }

    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(i32::try_from(self.pid()).unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    pub async fn kill(&mut self) {
        self.process.take().unwrap().kill().await.unwrap();
    }

    /// Sends SIGTERM and asserts a clean exit.
    pub async fn stop(&mut self) {
        wait_sigterm_handler(self.pid()).await;
        self.signal(Signal::TERM);
        let result = timeout(TIMEOUT, self.process.take().unwrap().wait()).await;
        let status = result
            .expect("the instance should exit after SIGTERM")
            .unwrap();
        assert!(status.success(), "{} exited with {status}", self.name);
    }

    /// Waits until the current process has finished its startup, during which a lost database
    /// connection is fatal.
    pub async fn wait_started(&self) {
        eventually(TIMEOUT, "the instance starts", async || {
            let mut lines = self.log().into_iter();
            lines.any(|(at, line)| at >= self.started_at && line.contains("sink is active"))
        })
        .await;
    }

    pub async fn wait_for_lanes(&self) {
        eventually(TIMEOUT, "the instance acquires lanes", async || {
            self.log()
                .iter()
                .any(|(_, line)| line.contains("acquired lanes"))
        })
        .await;
    }

    /// Returns the log lines of all runs of this instance, with their timestamps.
    pub fn log(&self) -> Vec<(DateTime, String)> {
        let text = fs::read_to_string(self.path("log")).unwrap_or_default();
        let mut last = DateTime::MIN;
        let lines = text.lines().map(|line| {
            // A continuation line inherits the previous timestamp.
            let timestamp = line.split(' ').next().unwrap_or_default();
            last = DateTime::parse_rfc3339_str(timestamp).unwrap_or(last);
            (last, line.to_owned())
        });
        lines.collect()
    }
}
