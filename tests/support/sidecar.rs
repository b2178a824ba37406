//! Runs the `toa-outbox` binary as a child process.

use std::{
    io::{BufRead, BufReader},
    path::PathBuf,
    process::{Child, Command, ExitStatus, Output, Stdio},
    sync::{Arc, Mutex},
    thread::JoinHandle,
    time::Duration,
};

use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use serde_json::Value;
use tempfile::NamedTempFile;

use super::{cpu_time, eventually, http_get, memory, peak_memory};

/// The default timeout for waits, generous enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the path of the binary under test.
fn binary() -> PathBuf {
    let path = std::env::var_os("CARGO_BIN_EXE_toa-outbox");
    path.expect("`cargo test` sets the binary's path").into()
}

pub struct Sidecar {
    child: Child,
    log: Arc<Mutex<Vec<String>>>,
    /// Copies stderr into `log` until the pipe closes.
    reader: JoinHandle<()>,
    config: Option<NamedTempFile>,
}

impl Sidecar {
    /// Starts `toa-outbox run`. Settings are environment variables without the `TOA_OUTBOX_`
    /// prefix, except that `HEARTBEAT` sets `TOA_ATOMICITY_INTERVAL`.
    pub fn start(settings: &[(&str, String)]) -> Self {
        let mut command = Command::new(binary());
        command.arg("run").stdin(Stdio::null());
        command.stdout(Stdio::null()).stderr(Stdio::piped());
        for (name, value) in settings {
            let name = match *name {
                "HEARTBEAT" => "TOA_ATOMICITY_INTERVAL".to_owned(),
                name if name.ends_with("_PROXY") => name.to_owned(),
                name => format!("TOA_OUTBOX_{name}"),
            };
            command.env(name, value);
        }
        let mut child = command.spawn().unwrap();
        let log = Arc::new(Mutex::new(Vec::new()));
        let (shared_log, lines) = (log.clone(), BufReader::new(child.stderr.take().unwrap()));
        let reader = std::thread::spawn(move || {
            for line in lines.lines().map_while(Result::ok) {
                shared_log.lock().unwrap().push(line);
            }
        });
        Self {
            child,
            log,
            reader,
            config: None,
        }
    }

    /// Like [`start`](Self::start), with a configuration file that lives as long as the process.
    pub fn start_with_config(mut settings: Vec<(&str, String)>, toml: &str) -> Self {
        let file = NamedTempFile::new().unwrap();
        std::fs::write(&file, toml).unwrap();
        settings.push(("CONFIG", file.path().display().to_string()));
        let mut sidecar = Self::start(&settings);
        sidecar.config = Some(file);
        sidecar
    }

    /// Sends a GET request to the health server and returns the status and body.
    pub async fn get(&self, path: &str) -> (u16, String) {
        http_get(&self.address().await, path).await.unwrap()
    }

    /// Returns the address of the health server.
    pub async fn address(&self) -> String {
        let line = self.wait_for_log("serving /livez").await;
        line.split_once("address=").unwrap().1.trim().to_owned()
    }

    pub fn limit_open_files(&self, limit: u64) {
        let (current, maximum) = (Some(limit), Some(limit));
        let pid = Some(Pid::from_child(&self.child));
        prlimit(pid, Resource::Nofile, Rlimit { current, maximum }).unwrap();
    }

    /// Returns the CPU time used so far.
    pub fn processor_time(&self) -> Duration {
        cpu_time(self.child.id())
    }

    /// Returns the memory usage in KiB.
    pub fn memory(&self) -> u64 {
        memory(self.child.id())
    }

    /// Returns the highest memory usage so far, in KiB.
    pub fn peak_memory(&self) -> u64 {
        peak_memory(self.child.id())
    }

    /// Returns the log lines that contain `text`.
    pub fn logs(&self, text: &str) -> Vec<String> {
        let log = self.log.lock().unwrap();
        log.iter()
            .filter(|line| line.contains(text))
            .cloned()
            .collect()
    }

    /// Waits until a log line contains `text` and returns the latest match.
    pub async fn wait_for_log(&self, text: &str) -> String {
        eventually(
            TIMEOUT,
            &format!("the log contains {text:?}: {:?}", self.logs("")),
            async || self.logs(text).pop(),
        )
        .await
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Waits until the process has exited and its whole log has been read.
    pub async fn wait(&mut self) -> ExitStatus {
        eventually(TIMEOUT, "the sidecar exits", async || {
            let status = self.child.try_wait().unwrap();
            status.filter(|_| self.reader.is_finished())
        })
        .await
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn stop(mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait().await
    }

    pub fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("sidecar log:\n{}", self.logs("").join("\n"));
        }
    }
}

/// The result of a command that has exited.
#[derive(Debug)]
pub struct CliOutput {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl From<Output> for CliOutput {
    fn from(output: Output) -> Self {
        let text = |bytes| String::from_utf8(bytes).expect("UTF-8 output");
        Self {
            code: output.status.code(),
            stdout: text(output.stdout),
            stderr: text(output.stderr),
        }
    }
}

impl CliOutput {
    /// Parses stdout as one JSON document per line.
    pub fn json(&self) -> Vec<Value> {
        let parse = |line: &str| serde_json::from_str(line).expect(line);
        self.stdout.lines().map(parse).collect()
    }

    /// Returns the stdout line that contains `text`. Panics unless exactly one line does.
    pub fn line(&self, text: &str) -> &str {
        let mut lines = self.stdout.lines().filter(|line| line.contains(text));
        match (lines.next(), lines.next()) {
            (Some(line), None) => line,
            _ => panic!("expected exactly one line with {text:?}: {self:#?}"),
        }
    }

    #[track_caller]
    pub fn assert_code(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self:#?}");
        assert!(
            !self.stderr.contains("panicked") && !self.stderr.contains("guest"),
            "{self:#?}"
        );
        self
    }
}
