//! The Rust end of `child_process.sh`: a server that cannot outlive this process.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use super::eventually;

/// A running or killed server, its folder, and the shell that ends both with us.
pub struct ChildProcess {
    shell: Mutex<Child>,
    pid: Mutex<Option<Pid>>,
    dir: PathBuf,
}

/// The path of a script beside this file.
pub fn script_path(name: &str) -> PathBuf {
    // The demo is a package further down.
    let mut ancestors = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let scripts = ancestors.find_map(|dir| {
        let scripts = dir.join("tests/support");
        scripts.is_dir().then_some(scripts)
    });
    scripts.expect("the scripts of the project").join(name)
}

/// A fresh folder for one server; the leash that is given it removes it.
pub fn create_dir() -> PathBuf {
    // Cargo tells it when it builds a test, not when it builds an example.
    let parent = option_env!("CARGO_TARGET_TMPDIR").map_or_else(std::env::temp_dir, PathBuf::from);
    let dir = tempfile::Builder::new()
        .prefix("server-")
        .tempdir_in(parent);
    dir.expect("a folder for a server").keep()
}

impl ChildProcess {
    /// Starts a command whose data is in `folder`.
    pub async fn spawn(dir: PathBuf, command: Command) -> Self {
        let output = File::create(dir.join("output")).expect("a file for the server's output");
        let shell = Command::new(script_path("child_process.sh"))
            .arg(command.get_program())
            .args(command.get_args())
            .env("LEASH_PID", dir.join("pid"))
            .env("LEASH_DATA", &dir)
            .stdin(Stdio::piped())
            .stdout(output.try_clone().expect("the file once more"))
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

    /// Where the server keeps its data.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Sends a signal to the server itself, if it runs.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = *self.pid.lock().unwrap() {
            // It may have ended on its own.
            let _ = kill_process(pid, signal);
        }
    }

    /// Whether the process exists, paused or not.
    pub fn is_running(&self) -> bool {
        self.pid
            .lock()
            .unwrap()
            .is_some_and(|pid| test_kill_process(pid).is_ok())
    }

    /// What the server has used of the processors since it was last started.
    pub fn cpu_time(&self) -> Duration {
        let pid = self.pid.lock().unwrap().expect("a server that runs");
        super::cpu_time(pid.as_raw_nonzero().get().unsigned_abs())
    }

    /// Waits until the server has ended, and forgets its pid.
    pub async fn wait_exit(&self) {
        eventually(Duration::from_secs(30), "the server ends", async || {
            !self.is_running()
        })
        .await;
        *self.pid.lock().unwrap() = None;
    }

    /// Starts the command again, on the same data, once it has ended.
    pub async fn restart(&self) {
        self.wait_exit().await;
        fs::remove_file(self.pid_file()).expect("the old pid");
        let result = self
            .shell
            .lock()
            .unwrap()
            .stdin
            .as_ref()
            .map(|mut pipe| pipe.write_all(b"start\n"));
        result.expect("a pipe").expect("child_process.sh lives");
        self.wait_started().await;
    }

    /// What the server said, for a panic message.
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
        // Waiting closes the pipe first. The ports and the memory are free when this returns.
        let _ = self.shell.get_mut().map(Child::wait);
    }
}
