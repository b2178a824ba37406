//! Shares servers among all tests of a run.
//!
//! nextest runs each test in its own process, and `cargo test` all in one. Either way, the first
//! test that needs a server starts it, and describes it in a file of the run's directory. The
//! server and the directory last as long as the run's *owner*: nextest, or else this process.

use std::{
    env,
    fs::{self, File},
    io::PipeWriter,
    ops::Deref,
    os::unix::process::{CommandExt, parent_id},
    path::{Path, PathBuf},
    process::{self, Command, Stdio},
    sync::LazyLock,
};

use serde::{Serialize, de::DeserializeOwned};
use tokio::task::spawn_blocking;

/// Passes the owner's pid to a test that another test runs.
pub const OWNER_VARIABLE: &str = "TEST_RUN_OWNER";

/// The index of `starttime` among the fields of `/proc/PID/stat` that follow the command name.
const START_TIME_FIELD: usize = 19;

static RUN: LazyLock<Run> = LazyLock::new(Run::join);

tokio::task_local! {
    /// Set while a task starts shared servers.
    static SHARING: ();
}

pub struct Run {
    pub dir: PathBuf,
}

impl Run {
    fn join() -> Self {
        // The start time distinguishes the owner from an earlier process with the same pid. It is
        // empty on a system without `/proc`.
        let stat = fs::read_to_string(format!("/proc/{}/stat", owner())).unwrap_or_default();
        let fields = stat.rsplit(") ").next().unwrap_or_default();
        let started = fields.split(' ').nth(START_TIME_FIELD).unwrap_or_default();

        let dir = env::temp_dir().join(format!("test-run-{}-{started}", owner()));
        if fs::create_dir(&dir).is_ok() {
            after_owner(&["rm", "-rf", &dir.to_string_lossy()], Stdio::null());
        }
        Self { dir }
    }

    /// Closes `pipe` when the run ends.
    pub fn hold_open(&self, pipe: PipeWriter) {
        after_owner(&[], pipe.into());
    }

    async fn lock(&self, name: &str) -> File {
        let file = File::create(self.dir.join(name)).expect("a lock file");
        let lock = spawn_blocking(move || file.lock().map(|()| file));
        lock.await.expect("no panic").expect("a lock")
    }
}

/// Starts a detached process that waits for the owner to exit, and then runs `command`.
fn after_owner(command: &[&str], stdout: Stdio) {
    let script = r#"(while kill -0 "$0"; do sleep 1; done; "$@") &"#;
    let status = Command::new("sh")
        .args(["-c", script, &owner().to_string()])
        .args(command)
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(stdout)
        .stderr(Stdio::null())
        .status();
    assert!(status.expect("a shell").success());
}

/// Returns the pid of the run's owner.
pub fn owner() -> u32 {
    match env::var(OWNER_VARIABLE) {
        Ok(pid) => pid.parse().expect("a pid"),
        Err(_) if env::var_os("NEXTEST").is_some() => parent_id(),
        Err(_) => process::id(),
    }
}

/// Returns a directory that is removed when the run ends.
pub fn dir() -> &'static Path {
    &RUN.dir
}

/// Returns the run if this task is starting shared servers.
pub fn sharing() -> Option<&'static Run> {
    SHARING.try_with(|()| &*RUN).ok()
}

/// Returns the run's servers called `name`. The first call in the run awaits `start`.
pub async fn shared<T: Serialize + DeserializeOwned + 'static>(
    name: &str,
    start: impl Future<Output = T>,
) -> &'static T {
    let _lock = RUN.lock(&format!("{name}.lock")).await;
    let path = RUN.dir.join(format!("{name}.json"));
    let servers = match fs::read(&path) {
        Ok(json) => serde_json::from_slice(&json).expect("a description of the servers"),
        Err(_) => {
            let servers = SHARING.scope((), Box::pin(start)).await;
            let json = serde_json::to_vec(&servers).expect("serializable servers");
            fs::write(&path, json).expect("a writable directory");
            servers
        }
    };

    Box::leak(Box::new(servers))
}

/// Records that this process uses the database `name`. Returns a few databases whose process has
/// exited, each to one caller only.
pub fn register_database(name: &str) -> Vec<String> {
    let dir = RUN.dir.join("databases");
    fs::create_dir_all(&dir).expect("a writable directory");
    File::create(dir.join(format!("{}.{name}", process::id()))).expect("a writable directory");

    let entries = fs::read_dir(dir).expect("a readable directory").flatten();
    let abandoned = entries.filter_map(|entry| {
        let file_name = entry.file_name();
        let (pid, name) = file_name.to_str()?.split_once('.')?;
        let has_exited = !Path::new("/proc").join(pid).exists();
        // Only one caller can remove the file, so that claims the database.
        let is_claimed = has_exited && fs::remove_file(entry.path()).is_ok();
        is_claimed.then(|| name.to_owned())
    });
    // More than one, to catch up after a test that had many.
    abandoned.take(2).collect()
}

/// Like [`shared`], but one test at a time gets the servers, and may disrupt them. It must leave
/// them as it found them.
pub async fn exclusive<T: Serialize + DeserializeOwned + 'static>(
    name: &str,
    start: impl Future<Output = T>,
) -> Exclusive<T> {
    Exclusive {
        _lock: RUN.lock(&format!("{name}.user")).await,
        servers: shared(name, start).await,
    }
}

/// Shared servers that no other test can use until this is dropped.
pub struct Exclusive<T: 'static> {
    _lock: File,
    servers: &'static T,
}

impl<T> Deref for Exclusive<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.servers
    }
}
