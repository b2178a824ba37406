//! What others do to the file of a sink, and to the disk under it.

use std::{
    fs::{self, OpenOptions},
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;

use crate::{process::PATIENCE, road::Road, support::eventually};

fn log(road: &Road) -> PathBuf {
    road.folder.path().join("pots.jsonl")
}

fn sink(path: &Path) -> String {
    format!(
        "[[sink]]\nname = \"log\"\nkind = \"file\"\nevents = [\"*\"]\npath = {path:?}\nmax_attempts = 1\n"
    )
}

/// The rows of its lines, each of which has to be whole.
fn rows(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let row = |line: &str| {
        let line: Value = serde_json::from_str(line).expect(line);
        line["row"].as_str().unwrap().to_owned()
    };
    text.lines().map(row).collect()
}

/// Waits until the file has just these.
async fn has(path: &Path, mut ids: Vec<String>) {
    ids.sort();
    eventually(
        PATIENCE,
        &format!("it has these {}", ids.len()),
        async || {
            let mut rows = rows(path);
            rows.sort();
            rows == ids
        },
    )
    .await;
}

/// As `logrotate` does it, in either way, and as someone does who makes room.
#[tokio::test]
async fn a_file_that_is_taken_away_or_emptied_is_begun_anew() {
    let road = Road::new().await;
    let log = log(&road);
    let before = road.town.write(10).await;
    let sidecar = road.start(&sink(&log));
    has(&log, before.clone()).await;
    let old = log.with_extension("old");
    fs::rename(&log, &old).unwrap();
    has(&log, road.town.write(10).await).await;
    fs::remove_file(&log).unwrap();
    has(&log, road.town.write(10).await).await;
    OpenOptions::new()
        .write(true)
        .truncate(true)
        .open(&log)
        .unwrap();
    has(&log, road.town.write(10).await).await;
    assert_eq!(
        rows(&old).len(),
        before.len(),
        "nothing came after it was taken away"
    );
    road.town.settled().await;
    assert!(sidecar.stop().await.success());
}

/// No row is to blame for it.
#[tokio::test]
async fn nothing_is_given_up_while_the_disk_is_full() {
    let road = Road::new().await;
    let log = log(&road);
    std::os::unix::fs::symlink("/dev/full", &log).unwrap();
    let ids = road.town.write(20).await;
    let sidecar = road.start(&sink(&log));
    sidecar.says("No space left").await;
    // Time is the subject: it is tried again, with as little success.
    tokio::time::sleep(Duration::from_secs(2)).await;
    fs::remove_file(&log).unwrap();
    has(&log, ids).await;
    road.town.settled().await;
    assert!(sidecar.stop().await.success());
}
