//! Runs a server under `child_process.sh`, so that it cannot outlive its owner: the test that
//! started it, or the [run](super::run) if it is shared.

use std::{
    fs::{self, File},
    io::{self, PipeWriter},
    path::{Path, PathBuf},
    process::{Child, Command},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde::{Deserialize, Serialize};

use crate::{
    eventually,
    servers::{existing, run},
};

/// A server, its data directory and the supervising shell that cleans up both.
#[derive(Serialize, Deserialize)]
pub struct ChildProcess {
    dir: PathBuf,
    supervisor: u32,
    /// The supervisor of a private server, and its stdin.
    #[serde(skip)]
    private: Option<(Child, PipeWriter)>,
}

/// Returns the path of a file in `tests/support/scripts`.
pub fn script_path(name: &str) -> PathBuf {
    let support = Path::new(env!("CARGO_MANIFEST_DIR"));
    support.join("scripts").join(name)
}

/// Creates a data directory for one server. The supervisor removes it on exit.
pub fn create_dir() -> PathBuf {
    let dir = tempfile::Builder::new().prefix("server-").tempdir();
    dir.expect("a data directory").keep()
}

impl ChildProcess {
    /// Starts `command` with `dir` as its data directory.
    pub async fn spawn(dir: PathBuf, command: Command) -> Self {
        assert!(
            !existing::is_selected(),
            "this test starts a server, so it cannot have the tag `core`"
        );

        let output = File::create(dir.join("output")).expect("a file for the server's output");
        let (stdin, pipe) = io::pipe().expect("a pipe");
        let shell = Command::new(script_path("child_process.sh"))
            .arg(command.get_program())
            .args(command.get_args())
            .env("SERVER_PID_FILE", dir.join("pid"))
            .env("SERVER_DATA_DIR", &dir)
            .stdin(stdin)
            .stdout(output.try_clone().expect("a cloned file handle"))
            .stderr(output)
            .spawn()
            .expect("child_process.sh");

        let mut process = Self {
            dir,
            supervisor: shell.id(),
            private: Some((shell, pipe)),
        };

        // A shared server must outlive this test, so the run keeps its supervisor's stdin open.
        if let Some(run) = run::sharing()
            && let Some((_, pipe)) = process.private.take()
        {
            run.hold_open(pipe);
        }

        process.wait_started().await;
        process
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns `true` if dropping this kills the server.
    pub fn is_private(&self) -> bool {
        self.private.is_some()
    }

    /// Returns `None` between [`wait_exit`](Self::wait_exit) and a restart.
    pub fn pid(&self) -> Option<Pid> {
        let pid = fs::read_to_string(self.dir.join("pid")).ok()?;
        Pid::from_raw(pid.trim().parse().ok()?)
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
        self.pid().is_some_and(|pid| test_kill_process(pid).is_ok())
    }

    /// Returns the CPU time used since the last start.
    pub fn cpu_time(&self) -> Duration {
        let pid = self.pid().expect("a running server");
        crate::cpu_time(pid.as_raw_nonzero().get().unsigned_abs())
    }

    /// Waits for the server to exit, and forgets its pid, which the system may reuse.
    pub async fn wait_exit(&self) {
        eventually(Duration::from_secs(30), "the server exits", async || {
            !self.is_running()
        })
        .await;
        // An earlier call may have removed it.
        let _ = fs::remove_file(self.dir.join("pid"));
    }

    /// Waits for the server to exit, then starts it again on the same data.
    pub async fn restart(&self) {
        self.wait_exit().await;

        // Go through `/proc`, because another process may have started a shared server.
        let stdin = format!("/proc/{}/fd/0", self.supervisor);
        fs::write(stdin, "start\n").expect("a running supervisor");
        self.wait_started().await;
    }

    /// Returns the server's stdout and stderr.
    pub fn output(&self) -> String {
        fs::read_to_string(self.dir.join("output")).unwrap_or_default()
    }

    async fn wait_started(&self) {
        let description = "child_process.sh starts the server";
        eventually(Duration::from_secs(10), description, async || self.pid()).await;
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // Closing stdin tells the supervisor to kill the server. Its ports and memory are free when
        // this returns.
        if let Some((mut shell, pipe)) = self.private.take() {
            drop(pipe);
            let _ = shell.wait();
        }
    }
}
