use std::{fs, time::Duration};

use bson::doc;
use serde_json::Value;
use tempfile::TempDir;
use toa_outbox_core::{
    routing::encoding::Encoding,
    sink::fixtures::{encoded_message, message},
};

use super::*;

fn messages(numbers: std::ops::Range<usize>) -> Vec<Message> {
    numbers
        .map(|number| message(&number.to_string(), "{}"))
        .collect()
}

fn path(dir: &TempDir) -> PathBuf {
    dir.path().join("events.jsonl")
}

/// Returns the row ids in a file, asserting that every line is valid JSON.
fn rows(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap();
    assert!(text.is_empty() || text.ends_with('\n'), "{text:?}");
    let row = |line| {
        serde_json::from_str::<Value>(line).unwrap()["row"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    text.lines().map(row).collect()
}

/// Returns a sink whose background task has ended, so that dropping it releases the lock at once.
async fn open(dir: &TempDir) -> JsonLines {
    let sink = JsonLines::new(path(dir));
    sink.file.open().await.unwrap();
    while Arc::weak_count(&sink.file) > 0 {
        tokio::task::yield_now().await;
    }
    sink
}

async fn append(sink: &JsonLines, batch: &[Message]) {
    let outcomes = sink.send(batch).await.unwrap();
    assert_eq!(outcomes, vec![Outcome::Delivered; batch.len()]);
}

#[tokio::test]
async fn writes_one_json_line_per_message() {
    let dir = TempDir::new().unwrap();
    let sink = open(&dir).await;
    let state = Encoding::Json
        .encode(&doc! { "_id": 7, "says": "two\nlines" }.into())
        .unwrap();
    let plain = encoded_message("one", &state, Encoding::Json);
    let packed = encoded_message("two", &[0xff, 0x00], Encoding::MessagePack);

    append(&sink, &[plain, packed]).await;

    let text = fs::read_to_string(path(&dir)).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(
        lines,
        [
            r#"{"row":"one","label":"created","component":"tea.pots","time":"2026-01-02T03:04:05.000Z","entity":7,"body":{"_id":7,"says":"two\nlines"}}"#,
            r#"{"row":"two","label":"created","component":"tea.pots","time":"2026-01-02T03:04:05.000Z","entity":7,"body":"/wA="}"#,
        ]
    );
}

#[tokio::test]
async fn partial_line_is_truncated_on_open() {
    let dir = TempDir::new().unwrap();
    let sink = open(&dir).await;
    append(&sink, &messages(0..3)).await;
    drop(sink);
    let contents = fs::read(path(&dir)).unwrap();

    for length in 0..=contents.len() {
        fs::write(path(&dir), &contents[..length]).unwrap();
        let sink = open(&dir).await;
        append(&sink, &messages(3..4)).await;

        let complete = contents[..length]
            .iter()
            .filter(|&&byte| byte == b'\n')
            .count();
        let mut expected: Vec<String> = (0..complete).map(|number| number.to_string()).collect();
        expected.push("3".into());
        assert_eq!(rows(&path(&dir)), expected, "cut at {length}");
    }
}

#[tokio::test]
async fn partial_line_longer_than_chunk_is_truncated() {
    let dir = TempDir::new().unwrap();
    let partial = vec![b'x'; 3 * CHUNK_SIZE as usize + 1];
    fs::write(
        path(&dir),
        [b"{\"row\":\"0\"}\n".as_slice(), &partial].concat(),
    )
    .unwrap();

    let sink = open(&dir).await;
    append(&sink, &messages(1..2)).await;

    assert_eq!(rows(&path(&dir)), ["0", "1"]);
}

#[tokio::test(start_paused = true)]
async fn locked_file_is_unavailable_until_released() {
    let dir = TempDir::new().unwrap();
    let first = open(&dir).await;
    let second = JsonLines::new(path(&dir));

    let error = second.send(&messages(0..1)).await.unwrap_err();
    assert!(matches!(error, BatchError::Unavailable(_)), "{error}");
    let reason = second.health().remove(0).reason;
    assert!(
        reason.contains("events.jsonl: locked by another"),
        "{reason}"
    );

    drop(first);
    while !second.health().is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    append(&second, &messages(0..1)).await;
    assert_eq!(rows(&path(&dir)), ["0"]);
}

#[tokio::test]
async fn rotation_drops_the_oldest_file() {
    let dir = TempDir::new().unwrap();
    let sink = open(&dir).await.rotate(300, 2);

    for number in 0..8 {
        append(&sink, &messages(number..number + 1)).await;
    }

    let file = |suffix: &str| rows(&with_suffix(&path(&dir), suffix));
    // Two lines fit in 300 bytes.
    assert_eq!(rows(&path(&dir)), ["6", "7"]);
    assert_eq!(
        (file("1"), file("2")),
        (vec!["4".into(), "5".into()], vec!["2".into(), "3".into()])
    );
    assert!(!with_suffix(&path(&dir), "3").exists());

    drop(sink);
    let sink = open(&dir).await.rotate(300, 2);
    append(&sink, &messages(8..9)).await;
    assert_eq!(file("1"), ["6", "7"], "the size survives reopening");
}

/// The same state results if rotation renames the file but fails to create a new one.
#[tokio::test]
async fn deleted_file_is_recreated_without_rotating() {
    let dir = TempDir::new().unwrap();
    let sink = open(&dir).await.rotate(300, 2);
    for number in 0..4 {
        append(&sink, &messages(number..number + 1)).await;
    }

    fs::remove_file(path(&dir)).unwrap();
    append(&sink, &messages(4..5)).await;

    assert_eq!(rows(&path(&dir)), ["4"]);
    assert_eq!(rows(&with_suffix(&path(&dir), "1")), ["0", "1"]);
    assert!(!with_suffix(&path(&dir), "2").exists());
}

#[tokio::test]
async fn torn_write_is_repaired_before_next_append() {
    let dir = TempDir::new().unwrap();
    let sink = open(&dir).await;
    append(&sink, &messages(0..1)).await;

    let read_only = File::open(path(&dir)).unwrap();
    let writable = std::mem::replace(
        &mut sink.file.open().await.unwrap().lock().await.file,
        read_only,
    );
    assert!(sink.send(&messages(1..2)).await.is_err());
    (&writable).write_all(b"{\"row\":").unwrap();
    assert!(sink.send(&messages(1..2)).await.is_err());

    sink.file.open().await.unwrap().lock().await.file = writable;
    append(&sink, &messages(1..2)).await;
    assert_eq!(rows(&path(&dir)), ["0", "1"]);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn full_disk_fails_the_batch() {
    let dir = TempDir::new().unwrap();
    std::os::unix::fs::symlink("/dev/full", path(&dir)).unwrap();
    let sink = open(&dir).await;

    let error = sink.send(&messages(0..1)).await.unwrap_err();
    assert!(error.to_string().contains("No space left"), "{error}");
}

/// Simulates a cancelled write that is still running.
#[tokio::test]
async fn hung_write_makes_sink_unavailable() {
    let dir = TempDir::new().unwrap();
    let sink = open(&dir).await;
    let guard = sink.file.open().await.unwrap().lock().await;

    let error = sink.send(&messages(0..1)).await.unwrap_err();
    assert!(matches!(error, BatchError::Unavailable(_)), "{error}");

    drop(guard);
    append(&sink, &messages(0..1)).await;
    assert_eq!(rows(&path(&dir)), ["0"]);
}
