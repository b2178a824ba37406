//! What others do to the file of a sink, and to the disk under it.

use std::{
    fs::{self, OpenOptions},
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;

use crate::{process::TIMEOUT, support::eventually, webhook::WebhookFixture};

fn log_path(fixture: &WebhookFixture) -> PathBuf {
    fixture.dir.path().join("pots.jsonl")
}

fn file_sink(path: &Path) -> String {
    format!(
        "[[sink]]\nname = \"log\"\nkind = \"file\"\nevents = [\"*\"]\npath = {path:?}\nmax_attempts = 1\n"
    )
}

/// The rows of its lines, each of which has to be whole.
fn read_ids(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let row_id = |line: &str| {
        let line: Value = serde_json::from_str(line).expect(line);
        line["row"].as_str().unwrap().to_owned()
    };
    text.lines().map(row_id).collect()
}

/// Waits until the file has just these.
async fn wait_for_ids(path: &Path, mut ids: Vec<String>) {
    ids.sort();
    eventually(
        TIMEOUT,
        &format!("it has these {}", ids.len()),
        async || {
            let mut actual = read_ids(path);
            actual.sort();
            actual == ids
        },
    )
    .await;
}

/// As `logrotate` does it, in either way, and as someone does who makes room.
#[tokio::test]
async fn rotated_or_truncated_file_is_reopened() {
    let fixture = WebhookFixture::new().await;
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
        read_ids(&rotated).len(),
        before.len(),
        "nothing came after it was taken away"
    );
    fixture.base.wait_published().await;
    assert!(sidecar.stop().await.success());
}

/// No row is to blame for it.
#[tokio::test]
async fn full_disk_causes_no_dead_letters() {
    let fixture = WebhookFixture::new().await;
    let log = log_path(&fixture);
    std::os::unix::fs::symlink("/dev/full", &log).unwrap();
    let ids = fixture.base.write(20).await;
    let sidecar = fixture.start(&file_sink(&log));
    sidecar.wait_for_log("No space left").await;
    // Time is the subject: it is tried again, with as little success.
    tokio::time::sleep(Duration::from_secs(2)).await;
    fs::remove_file(&log).unwrap();
    wait_for_ids(&log, ids).await;
    fixture.base.wait_published().await;
    assert!(sidecar.stop().await.success());
}
