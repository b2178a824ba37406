//! The `demo` command, which always runs on SQLite.

use std::{fs, process::Stdio, time::Duration};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use test_support::{CliOutput, eventually, http_get_as, ports};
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
        let mut child = Command::new(test_support::binary())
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
    let link = demo.read("Sign in: ").await;
    let (_, token) = link.split_once("#token=").unwrap();
    eventually(TIMEOUT, "the console shows the outbox", async || {
        let (status, page) = http_get_as(&address, "/", token).await.unwrap();
        (status == 200 && page.contains("shop.orders"))
            .then_some(())
            .ok_or(page)
    })
    .await;
    let pid = Pid::from_raw(demo.child.id().unwrap().cast_signed()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
    demo.finish("Stopped with 15 events undelivered").await;
}

/// Runs a command line, as an operator would paste it.
async fn paste(store: &str, line: &str) -> CliOutput {
    let binary = test_support::binary();
    let mut shell = Command::new("sh");
    shell
        .args([
            "-c",
            &line.replacen("toa-outbox", binary.to_str().unwrap(), 1),
        ])
        .env_clear()
        .env("TOA_OUTBOX_STORE", store);
    CliOutput::of(shell).await.assert_code(0)
}

#[tokio::test]
async fn cli_lists_the_causes_of_the_overview_with_remedies_that_work() {
    let mut demo = Demo::start(&[]);
    let store = demo.read("Store:   ").await;
    let address = demo.read("Console: http://").await.replace('/', "");
    let link = demo.read("Sign in: ").await;
    let (_, token) = link.split_once("#token=").unwrap();

    // The console caches its status, and the relay reports blocked keys after a delay.
    let causes = eventually(TIMEOUT, "the causes agree", async || {
        let (_, overview) = http_get_as(&address, "/api/status", token).await.unwrap();
        let overview: Value = serde_json::from_str(&overview).unwrap();
        let status = paste(&store, "toa-outbox status --json").await.json();
        let status: Vec<_> = status
            .iter()
            .filter_map(|line| line.get("cause"))
            .cloned()
            .collect();
        let mut check = paste(&store, "toa-outbox check --json").await.json();
        check.retain(|line| line["severity"] == "warning");

        let has_keys = status
            .iter()
            .any(|cause| cause["details"][0]["kind"] == "key_blocked");
        if has_keys && overview["causes"].as_array() == Some(&status) && status == check {
            Ok(status)
        } else {
            Err(format!("{overview}\n{status:?}\n{check:?}"))
        }
    })
    .await;

    assert_eq!(causes.len(), 3, "{causes:#?}");
    for command in ["toa-outbox status", "toa-outbox check"] {
        let text = paste(&store, command).await.stdout;
        assert_eq!(text.matches("\nwarning: ").count(), 3, "{text}");
        assert!(text.contains(" 3 warnings."), "{text}");
    }

    for cause in &causes {
        let remedy = cause["remedy"].as_str().unwrap();
        paste(&store, remedy.split('`').nth(1).expect(remedy)).await;
    }
    demo.read("Resolved: 60 events were delivered").await;
}
