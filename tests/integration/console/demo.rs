//! Resolves the incident of `toa-outbox demo` as a visitor would.

use std::process::Stdio;

use test_support::store_test;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    time::timeout,
};

use super::{Browser, TIMEOUT};

#[store_test(sqlite)]
#[ignore = "needs Chromium"]
async fn visitor_resolves_the_incident() {
    // The demo is killed, so it cannot remove its files.
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
    command.arg("demo").env_clear().env("TMPDIR", dir.path());
    let mut demo = command
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(demo.stdout.take().unwrap()).lines();
    let mut read = async |prefix: &str| loop {
        let line = timeout(TIMEOUT, lines.next_line()).await.expect(prefix);
        if let Some(rest) = line.unwrap().expect(prefix).strip_prefix(prefix) {
            return rest.to_owned();
        }
    };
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
        browser.click("Failures").await;
        browser
            .wait_for(&format!(r#"{cause}","request_id":"*""#))
            .await;
        browser.click("Replay …").await;
        browser
            .wait_for(&format!(r#"{cause}","request_id":"req_"#))
            .await;
        assert!(!browser.text().await.contains("arrive after"));
        browser.click(&format!("Replay {count}")).await;
        browser.wait_for(&format!("{count} delivered")).await;
    }
    browser.click("Failures").await;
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
    browser.click("Resend …").await;
    browser
        .wait_for("1 event will arrive after later events of its key")
        .await;
    browser.click("Resend 1").await;
    read("  received order-1004 #1 order.placed again").await;
}
