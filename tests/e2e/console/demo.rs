//! Resolves the incident of `toa-outbox demo` as a visitor would.

use std::process::Stdio;

use tempfile::TempDir;
use test_support::store_test;
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

use super::{Browser, TIMEOUT};

pub(super) struct Demo {
    lines: Lines<BufReader<ChildStdout>>,
    _child: Child,
    /// The demo is killed, so it cannot remove its files.
    _dir: TempDir,
}

impl Demo {
    pub(super) fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new(test_support::binary());
        command.arg("demo").env_clear().env("TMPDIR", dir.path());
        let mut child = command
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        Self {
            lines: BufReader::new(child.stdout.take().unwrap()).lines(),
            _child: child,
            _dir: dir,
        }
    }

    /// Returns the rest of the next line that starts with `prefix`.
    pub(super) async fn read(&mut self, prefix: &str) -> String {
        loop {
            let line = timeout(TIMEOUT, self.lines.next_line())
                .await
                .expect(prefix);
            if let Some(rest) = line.unwrap().expect(prefix).strip_prefix(prefix) {
                return rest.to_owned();
            }
        }
    }
}

#[store_test(sqlite)]
async fn visitor_resolves_the_incident() {
    let mut demo = Demo::start();
    let mut read = async |prefix: &str| demo.read(prefix).await;
    let browser = Browser::start().await;
    let (console, link) = (read("Console: ").await, read("Sign in: ").await);
    browser.open(&link).await;
    browser.wait_for("Sign out").await;
    assert_eq!(
        browser
            .history()
            .await
            .iter()
            .find(|url| url.contains("token")),
        None
    );

    // Each response has its own id, and two causes share a status.
    for (cause, count) in [("unknown carrier", 6), ("unknown cancellation reason", 3)] {
        let error = format!("HTTP 422: {cause}");
        browser.wait_for(&format!("{count} dead")).await;
        let first = browser.texts(".causes > li").await.remove(0);
        assert!(first.contains(&error), "{first}");
        browser.click("Replay …").await;
        browser.wait_for("will be replayed").await;
        assert_eq!(browser.texts("td .reason").await, vec![error; count]);
        assert!(!browser.text().await.contains("arrive after"));
        browser.click(&format!("Replay {count}")).await;
        browser.wait_for(&format!("{count} delivered")).await;
        browser.click("Overview").await;
    }
    browser.click("Failures").await;
    browser.wait_for("retry in ").await;
    browser.click("Retry now …").await;
    browser.click("Retry now").await;
    let verdict = read("Resolved: ").await;
    assert_eq!(verdict, "60 events were delivered, in order for each key.");

    browser
        .open(&format!("{console}rows?state=all&key=order-1004"))
        .await;
    browser.wait_for("order.placed").await;
    browser.eval("document.querySelector('td a').click()").await;
    browser.wait_for("Finished").await;
    browser.click("Replay …").await;
    browser
        .wait_for("1 event will arrive after later events of its key")
        .await;
    browser.click("Replay 1").await;
    read("  received order-1004 #1 order.placed again").await;
}
