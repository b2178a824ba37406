//! The file sink under log rotation, deletion, truncation, a full disk and a missing directory.

use std::{
    fs::{self, OpenOptions},
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;
use test_support::{TIMEOUT, eventually};

use crate::sidecar::webhook::WebhookFixture;

/// Uses a long heartbeat, because a lease that expires during a slow `fsync` duplicates lines.
async fn fixture() -> WebhookFixture {
    let mut fixture = WebhookFixture::new().await;
    fixture.base.heartbeat = Duration::from_secs(2);
    fixture
}

fn log_path(fixture: &WebhookFixture) -> PathBuf {
    fixture.dir.path().join("pots.jsonl")
}

fn file_sink(path: &Path) -> String {
    format!(
        "[[sink]]\nname = \"log\"\nkind = \"file\"\nevents = [\"*\"]\npath = {path:?}\nmax_attempts = 1\n"
    )
}

/// Returns the row id of each line, or `None` if the last line is incomplete, as during a write.
/// Panics on any other partial line.
fn read_ids(path: &Path) -> Option<Vec<String>> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let row_id = |line: &str| {
        let line: Value = serde_json::from_str(line).expect(line);
        line["row"].as_str().unwrap().to_owned()
    };
    let is_complete = text.is_empty() || text.ends_with('\n');
    is_complete.then(|| text.lines().map(row_id).collect())
}

/// Waits until the file contains exactly `ids`, in any order.
async fn wait_for_ids(path: &Path, mut ids: Vec<String>) {
    ids.sort();
    eventually(
        TIMEOUT,
        &format!("the file has exactly the {} expected rows", ids.len()),
        async || {
            read_ids(path).is_some_and(|mut actual| {
                actual.sort();
                actual == ids
            })
        },
    )
    .await;
}

/// Covers both `logrotate` modes (rename and `copytruncate`) and deleting the file.
#[tokio::test]
async fn rotated_or_truncated_file_is_reopened() {
    let fixture = fixture().await;
    let log = log_path(&fixture);
    let before = fixture.base.write(10).await;
    let sidecar = fixture.start(&file_sink(&log));
    wait_for_ids(&log, before.clone()).await;
    let rotated = log.with_extension("old");
    fs::rename(&log, &rotated).unwrap();
    wait_for_ids(&log, fixture.base.write(10).await).await;
    fs::remove_file(&log).unwrap();
    wait_for_ids(&log, fixture.base.write(10).await).await;
    OpenOptions::new()
        .write(true)
        .truncate(true)
        .open(&log)
        .unwrap();
    wait_for_ids(&log, fixture.base.write(10).await).await;
    assert_eq!(
        read_ids(&rotated).unwrap().len(),
        before.len(),
        "the rotated file should not grow"
    );
    fixture.base.wait_published().await;
    assert!(sidecar.stop().await.success());
}

/// A full disk is a sink outage, so it must not use up the single allowed attempt.
#[tokio::test]
async fn full_disk_causes_no_dead_letters() {
    let fixture = fixture().await;
    let log = log_path(&fixture);
    std::os::unix::fs::symlink("/dev/full", &log).unwrap();
    let ids = fixture.base.write(20).await;
    let sidecar = fixture.start(&file_sink(&log));
    sidecar.wait_for_log("No space left").await;
    // Let a few retries fail.
    tokio::time::sleep(Duration::from_secs(2)).await;
    fs::remove_file(&log).unwrap();
    wait_for_ids(&log, ids).await;
    fixture.base.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn unopenable_file_affects_only_its_sink() {
    let fixture = fixture().await;
    let log = fixture.dir.path().join("later/pots.jsonl");
    let consumer = fixture.base.consumer().await;
    let toml = format!("listen = \"127.0.0.1:0\"\n{}", file_sink(&log));
    let sidecar = fixture.start_with_broker(&toml);
    eventually(TIMEOUT, "/readyz warns without traffic", async || {
        let (status, body) = sidecar.get("/readyz").await;
        status == 200 && body.contains("sink log: warning: cannot open")
    })
    .await;
    let config = fixture.config_path();
    let env = [("TOA_OUTBOX_CONFIG", config.to_str().unwrap())];
    let check = fixture.base.cli(&["check"], &env).await;
    assert!(check.contains("error: sink log: cannot open"), "{check}");

    let ids = fixture.base.write(20).await;
    consumer.wait_for(20, TIMEOUT).await;
    fs::create_dir(log.parent().unwrap()).unwrap();
    wait_for_ids(&log, ids).await;
    fixture.base.wait_published().await;
    let (_, body) = sidecar.get("/readyz").await;
    assert!(body.contains("sink log: ok"), "{body}");
    assert!(sidecar.stop().await.success());
}
