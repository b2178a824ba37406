//! One process: a sidecar, or a service that embeds the library.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::Stdio,
    time::Duration,
};

use rustix::{
    process::{Pid, Signal, kill_process},
    time::ClockId,
};
use test_support::{ClockOffset, child_test, eventually, http_get};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::watch,
    time::{sleep, timeout},
};

use crate::lifecycle::{
    config::{Config, Name},
    service::{self, Launch},
    writers::Writers,
};

/// Well above the 10 s that a new sink can take to become active.
pub const TIMEOUT: Duration = Duration::from_secs(40);

const WRITE_INTERVAL: Duration = Duration::from_millis(200);

pub struct Instance {
    name: Name,
    pub config: Config,
    child: Child,
    log: PathBuf,
    /// Whether a service has opened its outbox.
    is_open: watch::Receiver<bool>,
    _clock: Option<ClockOffset>,
}

impl Instance {
    /// Starts a process that logs to `log`. A service also starts writing once it is open.
    pub fn spawn(name: Name, launch: Launch, log: PathBuf, writers: &Writers) -> Self {
        let mut command;
        if launch.config.is_service {
            command = Command::from(child_test("lifecycle::service::child_process"));
            command.env(service::LAUNCH, serde_json::to_string(&launch).unwrap());
        } else {
            let path = log.with_extension("toml");
            let toml = launch
                .config
                .to_toml(&launch.store, &launch.receiver, launch.is_batched);
            fs::write(&path, toml).unwrap();
            command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
            command.arg("run").arg("--config").arg(path);
        }
        let config = launch.config;
        let clock = (config.skew_secs != 0).then(|| ClockOffset::new(ClockId::Realtime));
        if let Some(clock) = &clock {
            clock.set_secs(config.skew_secs);
            command.envs(clock.env());
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.stderr(File::create(&log).unwrap());
        let mut child = command.kill_on_drop(true).spawn().unwrap();
        let (opened, is_open) = watch::channel(false);
        if config.is_service {
            let pipes = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
            let component = *config.components.first().unwrap();
            tokio::spawn(drive(name, component, pipes, opened, writers.clone()));
        }
        Self {
            name,
            config,
            child,
            log,
            is_open,
            _clock: clock,
        }
    }

    /// Returns `true` if `/readyz` responds with 200, or if `Outbox::open` has returned.
    pub async fn is_ready(&self) -> bool {
        if self.config.is_service {
            return *self.is_open.borrow();
        }
        let log = fs::read_to_string(&self.log).unwrap();
        let mut lines = log.split_inclusive('\n');
        let line = lines.find(|line| line.contains("serving /livez") && line.ends_with('\n'));
        let Some((_, address)) = line.and_then(|line| line.split_once("address=")) else {
            return false;
        };
        matches!(http_get(address.trim(), "/readyz").await, Ok((200, _)))
    }

    pub async fn wait_ready(&mut self) {
        eventually(TIMEOUT, &format!("{} is ready", self.name), async || {
            self.assert_running();
            self.is_ready().await
        })
        .await;
    }

    pub fn assert_running(&mut self) {
        if let Some(status) = self.child.try_wait().unwrap() {
            let log = fs::read_to_string(&self.log).unwrap();
            panic!("{} exited unexpectedly with {status}:\n{log}", self.name);
        }
    }

    pub fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.child.id().unwrap()).unwrap();
        kill_process(Pid::from_raw(id).unwrap(), signal).unwrap();
    }

    /// Sends SIGTERM or SIGKILL and waits for the exit.
    pub async fn end(mut self, signal: Signal) {
        self.assert_running();
        self.signal(signal);
        let result = timeout(TIMEOUT, self.child.wait()).await;
        assert!(result.is_ok(), "{} ignored {signal:?}", self.name);
    }
}

/// Feeds events to a service and logs their outcomes, until it exits.
async fn drive(
    name: Name,
    component: Name,
    (mut stdin, stdout): (ChildStdin, ChildStdout),
    opened: watch::Sender<bool>,
    writers: Writers,
) -> Option<()> {
    let mut lines = BufReader::new(stdout).lines();
    while lines.next_line().await.ok()?? != "open" {}
    opened.send_replace(true);
    loop {
        // Limits the write rate.
        sleep(WRITE_INTERVAL).await;
        let Some(event) = writers.state().next_event(name, component) else {
            continue;
        };
        let line = serde_json::to_string(&event).unwrap() + "\n";
        let response = async {
            stdin.write_all(line.as_bytes()).await.ok()?;
            // The test harness also prints a line, once the service has run for a minute.
            loop {
                if let Ok(is_committed) = lines.next_line().await.ok()??.parse() {
                    return Some(is_committed);
                }
            }
        };
        let response = response.await;
        writers.state().finish(event.serial, response == Some(true));
        response?;
    }
}
