//! Runs the sidecar binary as a child process.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, ExitStatus, Stdio},
    sync::{Arc, Mutex},
    thread::JoinHandle,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

use crate::support::{cpu_time, eventually, http_get, memory, peak_memory};

/// The default timeout for waits, generous enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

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
        let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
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
        let line = self.wait_for_log("serving /livez").await;
        let (_, address) = line.split_once("address=").unwrap();
        http_get(address.trim(), path).await.unwrap()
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
