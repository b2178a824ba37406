//! Runs a server under `child_process.sh`, so that it cannot outlive the test process.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Mutex,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use super::eventually;

/// A server, its data directory and the supervising shell that cleans up both.
pub struct ChildProcess {
    shell: Mutex<Child>,
    pid: Mutex<Option<Pid>>,
    dir: PathBuf,
}

/// Returns the path of a script in `tests/support`.
pub fn script_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

/// Creates a data directory for one server. The supervisor removes it on exit.
pub fn create_dir() -> PathBuf {
    let dir = tempfile::Builder::new().prefix("server-").tempdir();
    dir.expect("a data directory").keep()
}

impl ChildProcess {
    /// Starts `command` with `dir` as its data directory.
    pub async fn spawn(dir: PathBuf, command: Command) -> Self {
        let output = File::create(dir.join("output")).expect("a file for the server's output");
        let shell = Command::new(script_path("child_process.sh"))
            .arg(command.get_program())
            .args(command.get_args())
            .env("SERVER_PID_FILE", dir.join("pid"))
            .env("SERVER_DATA_DIR", &dir)
            .stdin(Stdio::piped())
            .stdout(output.try_clone().expect("a cloned file handle"))
            .stderr(output)
            .spawn()
            .expect("child_process.sh");

        let process = Self {
            shell: shell.into(),
            pid: None.into(),
            dir,
        };
        process.wait_started().await;
        process
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns `None` between [`wait_exit`](Self::wait_exit) and a restart.
    pub fn pid(&self) -> Option<Pid> {
        *self.pid.lock().unwrap()
    }

    /// Sends a signal to the server, not to its supervisor.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid() {
            // The server may already have exited.
            let _ = kill_process(pid, signal);
        }
    }

    /// Returns `true` if the process exists, even if it is paused.
    pub fn is_running(&self) -> bool {
        self.pid
            .lock()
            .unwrap()
            .is_some_and(|pid| test_kill_process(pid).is_ok())
    }

    /// Returns the CPU time used since the last start.
    pub fn cpu_time(&self) -> Duration {
        let pid = self.pid.lock().unwrap().expect("a running server");
        super::cpu_time(pid.as_raw_nonzero().get().unsigned_abs())
    }

    /// Waits for the server to exit and clears its pid.
    pub async fn wait_exit(&self) {
        eventually(Duration::from_secs(30), "the server exits", async || {
            !self.is_running()
        })
        .await;
        *self.pid.lock().unwrap() = None;
    }

    /// Waits for the server to exit, then starts it again on the same data.
    pub async fn restart(&self) {
        self.wait_exit().await;
        fs::remove_file(self.pid_file()).expect("the old pid file");
        let result = self
            .shell
            .lock()
            .unwrap()
            .stdin
            .as_ref()
            .map(|mut pipe| pipe.write_all(b"start\n"));
        result.expect("a pipe").expect("a running supervisor");
        self.wait_started().await;
    }

    /// Returns the server's stdout and stderr.
    pub fn output(&self) -> String {
        fs::read_to_string(self.dir.join("output")).unwrap_or_default()
    }

    async fn wait_started(&self) {
        let pid = eventually(
            Duration::from_secs(10),
            "child_process.sh starts the server",
            async || {
                let pid = fs::read_to_string(self.pid_file()).ok()?;
                Pid::from_raw(pid.trim().parse().ok()?)
            },
        );
        *self.pid.lock().unwrap() = Some(pid.await);
    }

    fn pid_file(&self) -> PathBuf {
        self.dir.join("pid")
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // `wait` closes stdin, which tells the supervisor to kill the server. Its ports and memory
        // are free when this returns.
        let _ = self.shell.get_mut().map(Child::wait);
    }
}
