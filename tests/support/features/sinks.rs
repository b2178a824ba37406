//! Helpers for the tests in `sinks`.

use std::{fs, path::Path};

use bson::{Document, doc};
use serde_json::Value;

use crate::{Fixture, TIMEOUT, eventually, features::seeded::keyed, with};

/// Returns a fixture without an outbox, whose sidecars poll every 2 s.
pub async fn with_slow_polls() -> Fixture {
    Fixture::empty().await.with("INTERVAL", 2000)
}

/// Waits until each of `lines` has all of its parts in one line of the command's output.
pub async fn wait_output(fixture: &Fixture, command: &str, lines: &[&[&str]]) -> String {
    eventually(TIMEOUT, &format!("{command} shows {lines:?}"), async || {
        let output = fixture.try_run(command).await.stdout;
        let has = |parts: &&[&str]| {
            let mut lines = output.lines();
            lines.any(|line| parts.iter().all(|part| line.contains(part)))
        };
        if lines.iter().all(has) {
            Ok(output)
        } else {
            Err(output)
        }
    })
    .await
}

/// Waits until one line of `status` has all of `parts`.
pub async fn wait_status(fixture: &Fixture, parts: &[&str]) {
    wait_output(fixture, "status", &[parts]).await;
}

/// Returns a `[[sink]]` table named `log`.
pub fn file_sink(path: &Path, events: &str) -> String {
    format!("[[sink]]\nname = 'log'\nkind = 'file'\nevents = ['{events}']\npath = {path:?}\n")
}

/// Parses the messages in a file, except one that is still being written.
pub fn read_messages(path: &Path) -> Vec<Value> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let lines = text.split_inclusive('\n').filter(|it| it.ends_with('\n'));
    lines.map(|it| serde_json::from_str(it).unwrap()).collect()
}

/// Waits until the file has the rows `ids`, and asserts that it has each of them once.
pub async fn assert_file_has(path: &Path, ids: &[String]) {
    eventually(TIMEOUT, "the file contains every row", async || {
        let messages = read_messages(path);
        ids.iter()
            .all(|id| messages.iter().any(|it| it["row"] == id.as_str()))
    })
    .await;
    assert_eq!(
        read_messages(path).len(),
        ids.len(),
        "duplicates in the file"
    );
}

/// Makes a SQL outbox number its rows. On MongoDB, the writer does.
pub async fn number_rows(fixture: &Fixture) {
    if !fixture.store.is_mongo() {
        fixture.run(&["init", "--ordered", &fixture.outbox]).await;
    }
}

/// Returns the row with the number `seq` among those of `key`.
pub fn in_sequence(row: Document, key: usize, seq: i64) -> Document {
    let fields = doc! { "lane": key as i32 % 128, "key": key.to_string(), "seq": seq };
    with(keyed(row, key.to_string()), fields)
}
