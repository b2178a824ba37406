//! Helpers for the tests in `registry`.

use bson::{Document, doc};

use crate::{Fixture, OUTBOX, Sidecar, event, row};

/// Returns a fixture whose outbox, on MongoDB, does not exist before its first row.
pub async fn new_fixture() -> Fixture {
    Fixture::empty().await.writable(OUTBOX).await
}

/// Starts a sidecar, and waits until its sinks are active.
pub async fn start_ready(fixture: &Fixture, config: &str) -> Sidecar {
    fixture.start_with(config).ready().await
}

pub async fn stop(sidecar: Sidecar) {
    assert!(sidecar.stop().await.success());
}

/// Runs a sidecar only until its sinks are active.
pub async fn register_sinks(fixture: &Fixture, config: &str) {
    stop(start_ready(fixture, config).await).await;
}

/// Counts the `ids` that the webhook has accepted for `sink`.
pub fn count_received(fixture: &Fixture, sink: &str, ids: &[String]) -> usize {
    let received = fixture.received(sink);
    ids.iter().filter(|id| received.contains(id)).count()
}

/// Returns a row with the label `created` or `updated`. On MongoDB it is an entity change, which
/// has a route for each label. On a SQL store it is a named event.
pub fn change(fixture: &Fixture, label: &str) -> Document {
    if !fixture.store.is_mongo() {
        return event(label, 1);
    }
    let mut row = row(doc! { "material": "glass" });
    if label == "updated" {
        let event = row.get_document_mut("event").unwrap();
        event.insert("origin", doc! { "material": "clay" });
    }
    row
}

/// Inserts `count` rows that [`change`] returns, and returns their ids.
pub async fn write_changes(fixture: &Fixture, label: &str, count: usize) -> Vec<String> {
    let rows = (0..count).map(|_| change(fixture, label));
    fixture.insert_all(rows.collect()).await
}
