//! Starts and controls child processes, and collects their logs.

use std::{
    process::{ExitStatus, Stdio},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_support::{ClockOffset, TIMEOUT, child_test, eventually, wait_sigterm_handler};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, Command},
    task::JoinHandle,
};

use crate::leases::{
    child,
    timeline::{self, ClockJump, Span},
};

/// A child process that runs one or more relay instances.
pub struct Instance {
    child: Child,
    /// Stored separately, because `Child::wait` would close it.
    stdin: ChildStdin,
    logs: Arc<Mutex<Vec<Value>>>,
    reader: JoinHandle<()>,
    routes: Vec<String>,
    heartbeat: Duration,
    jumps: Vec<ClockJump>,
    exited_at: Option<u64>,
}

#[derive(Clone)]
pub struct InstanceBuilder {
    pub env: Vec<(String, String)>,
    pub labels: String,
    pub heartbeat: Duration,
}

impl InstanceBuilder {
    pub fn with_clock(self, clock: &ClockOffset) -> Self {
        let vars = clock.env().into_iter();
        vars.fold(self, |builder, (name, value)| builder.env(name, value))
    }

    /// Sets an environment variable, overriding any earlier value.
    pub fn env(mut self, name: &str, value: impl ToString) -> Self {
        self.env.push((name.to_owned(), value.to_string()));
        self
    }

    pub fn store(self, url: String) -> Self {
        self.env("TOA_OUTBOX_STORE", url)
    }

    pub fn labels(mut self, labels: &str) -> Self {
        labels.clone_into(&mut self.labels);
        self
    }

    pub fn start(&self) -> Instance {
        let mut command = Command::from(child_test("leases::child::child_process"));
        command
            .envs(self.env.iter().cloned())
            .env(child::LABELS, &self.labels)
            .env(
                "TOA_ATOMICITY_INTERVAL",
                self.heartbeat.as_millis().to_string(),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let stdin = child.stdin.take().unwrap();
        let logs = Arc::new(Mutex::new(Vec::new()));
        let reader = tokio::spawn(read_logs(lines, logs.clone()));
        let routes = self
            .labels
            .split_whitespace()
            .map(|label| format!("amqp/{label}"));
        Instance {
            child,
            stdin,
            logs,
            reader,
            routes: routes.collect(),
            heartbeat: self.heartbeat,
            jumps: Vec::new(),
            exited_at: None,
        }
    }
}

async fn read_logs(
    mut lines: tokio::io::Lines<BufReader<tokio::process::ChildStdout>>,
    logs: Arc<Mutex<Vec<Value>>>,
) {
    while let Ok(Some(line)) = lines.next_line().await {
        match serde_json::from_str(&line) {
            Ok(line) => logs.lock().unwrap().push(line),
            Err(_) => eprintln!("instance output: {line}"),
        }
    }
}

impl Instance {
    fn signal(&self, signal: Signal) {
        let pid = self.child.id().and_then(|pid| Pid::from_raw(pid as i32));
        kill_process(pid.expect("a running process"), signal).unwrap();
    }

    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends SIGTERM without waiting.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends SIGTERM and waits for a successful exit.
    pub async fn stop(&mut self) {
        wait_sigterm_handler(self.child.id().expect("a running process")).await;
        self.terminate();
        self.wait_stopped().await;
    }

    /// Waits for a successful exit after [`terminate`](Self::terminate).
    pub async fn wait_stopped(&mut self) {
        let status = self.wait_exit().await;
        assert!(status.success(), "{status}: {:?}", self.logs().last());
    }

    pub async fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.wait_exit().await;
    }

    async fn wait_exit(&mut self) -> ExitStatus {
        let status = tokio::time::timeout(Duration::from_secs(30), self.child.wait()).await;
        self.exited_at = Some(timeline::now());
        let status = status.expect("an exit within 30 s").unwrap();
        // Collect the remaining log lines.
        let _ = (&mut self.reader).await;
        status
    }

    /// Stops writing and waits for the writes in progress.
    pub async fn stop_writes(&mut self) {
        let before = self.count_logs("writes stopped");
        self.set_write_rate(0).await;
        eventually(TIMEOUT, "pending writes finish", async || {
            self.count_logs("writes stopped") > before
        })
        .await;
    }

    /// Sets the number of writes per second.
    pub async fn set_write_rate(&mut self, rate: u32) {
        let command = format!("write {rate}\n");
        self.stdin.write_all(command.as_bytes()).await.unwrap();
    }

    pub fn logs(&self) -> Vec<Value> {
        self.logs
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Returns the last three log lines, ignoring lease extensions.
    pub fn last_logs(&self) -> Vec<Value> {
        let mut logs = self.logs();
        logs.retain(|line| line["until"].is_null());
        logs.split_off(logs.len().saturating_sub(3))
    }

    /// Counts the log lines whose message contains `text`.
    pub fn count_logs(&self, text: &str) -> usize {
        let logs = self.logs();
        logs.iter()
            .filter(|line| {
                line["message"]
                    .as_str()
                    .is_some_and(|message| message.contains(text))
            })
            .count()
    }

    /// Returns the log lines at error level.
    pub fn errors(&self) -> Vec<Value> {
        let mut logs = self.logs();
        logs.retain(|line| line["level"] == "ERROR");
        logs
    }

    /// Records that the process's boot clock jumped ahead by `duration` at time `at`.
    pub fn record_suspend(&mut self, at: u64, duration: Duration) {
        let duration = timeline::nanos(duration);
        self.jumps.push(ClockJump { at, duration });
    }

    pub fn spans(&self) -> Vec<Span> {
        let mut logs = self.logs();
        timeline::normalize_times(&mut logs, &self.jumps);
        timeline::spans(&logs, &self.routes, self.heartbeat, self.exited_at)
    }

    /// Returns the number of lanes owned at time `at`.
    pub fn lane_count(&self, at: u64) -> usize {
        let spans = self.spans();
        let route = &self.routes[0];
        let is_owned = |lane: &u8| {
            spans
                .iter()
                .any(|span| span.route == *route && span.owns(*lane, at))
        };
        (0..toa_outbox::LANES).filter(is_owned).count()
    }
}
