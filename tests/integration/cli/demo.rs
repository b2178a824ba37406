//! The `demo` command, which always runs on SQLite.

use std::{fs, process::Stdio, time::Duration};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use test_support::{eventually, http_get, ports};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

const TIMEOUT: Duration = Duration::from_secs(90);

struct Demo {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    /// Both the working directory and the temporary directory.
    dir: TempDir,
}

impl Demo {
    /// Starts the demo amid settings that it must ignore.
    fn start(args: &[&str]) -> Self {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("toa-outbox.toml"), "invalid").unwrap();
        let mut child = Command::new(env!("CARGO_BIN_EXE_toa-outbox"))
            .args(["demo", "--store", "sqlite:real.db"])
            .args(args)
            .current_dir(&dir)
            .env_clear()
            .env("TMPDIR", dir.path())
            .env("TOA_OUTBOX_STORE", "sqlite:real.db")
            .env("TOA_OUTBOX_BATCH", "invalid")
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, lines, dir }
    }

    /// Returns the rest of the next line that starts with `prefix`.
    async fn read(&mut self, prefix: &str) -> String {
        let find = async {
            loop {
                let line = self.lines.next_line().await.unwrap().expect(prefix);
                if let Some(rest) = line.strip_prefix(prefix) {
                    return rest.to_owned();
                }
            }
        };
        timeout(TIMEOUT, find).await.expect(prefix)
    }

    /// Asserts that the demo succeeds and leaves no files behind, and returns the rest of the
    /// line that starts with `prefix`.
    async fn finish(mut self, prefix: &str) -> String {
        let totals = self.read(prefix).await;
        let status = timeout(TIMEOUT, self.child.wait()).await.unwrap().unwrap();
        assert!(status.success(), "{status}: {totals}");
        assert_eq!(fs::read_dir(&self.dir).unwrap().count(), 1);
        totals
    }
}

#[tokio::test]
async fn delivers_exactly_the_committed_events() {
    let port = ports::allocate(1).to_string();
    let mut demo = Demo::start(&["--events", "20", "--listen", &port]);
    assert_eq!(
        demo.read("Console: ").await,
        format!("http://127.0.0.1:{port}/")
    );
    assert_eq!(
        demo.finish("Total: ").await,
        "committed 20, rolled back 2, delivered 20, failed attempts 4, lost 0"
    );
}

#[tokio::test]
async fn single_event_is_described_in_the_singular() {
    let mut demo = Demo::start(&["--events", "1"]);
    demo.read("A shop committed 1 order event.").await;
    demo.finish("Resolved: 1 event was delivered").await;
}

#[tokio::test]
async fn serves_console_until_interrupted() {
    let mut demo = Demo::start(&[]);
    let address = demo.read("Console: http://").await.replace('/', "");
    demo.read("Sign in: ").await;
    eventually(TIMEOUT, "the console shows the outbox", async || {
        let (status, page) = http_get(&address, "/").await.unwrap();
        (status == 200 && page.contains("shop.orders"))
            .then_some(())
            .ok_or(page)
    })
    .await;
    let pid = Pid::from_raw(demo.child.id().unwrap().cast_signed()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
    demo.finish("Stopped with 15 events undelivered").await;
}
