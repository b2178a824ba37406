//! The registration, discovery, declaration, absence, pausing, narrowing and removal of sinks.

mod abandonment;
mod absence;
mod canary;
mod collections;
mod declarations;
mod discovery;
mod embedded;
mod issues;
mod narrowing;
mod offline;
mod ownership;
mod pausing;
mod registration;
mod removal;
mod rolling;
mod writers;

use bson::{Document, doc};
use test_support::{Fixture, OUTBOX, Sidecar, event, row};

/// Returns a fixture whose outbox, on MongoDB, does not exist before its first row.
async fn new_fixture() -> Fixture {
    Fixture::empty().await.writable(OUTBOX).await
}

/// Starts a sidecar, and waits until its sinks are active.
async fn start_ready(fixture: &Fixture, config: &str) -> Sidecar {
    fixture.start_with(config).ready().await
}

/// Starts a sidecar, and waits until it is active and has lanes.
async fn start_serving(fixture: &Fixture, config: &str) -> Sidecar {
    let sidecar = fixture.start_with(config);
    sidecar.wait_for_log("sink is active").await;
    sidecar.wait_for_log("acquired lanes").await;
    sidecar
}

async fn stop(sidecar: Sidecar) {
    assert!(sidecar.stop().await.success());
}

/// Runs a sidecar only until its sinks are active.
async fn register_sinks(fixture: &Fixture, config: &str) {
    stop(start_ready(fixture, config).await).await;
}

/// Counts the `ids` that the webhook has accepted for `sink`.
fn count_received(fixture: &Fixture, sink: &str, ids: &[String]) -> usize {
    let received = fixture.received(sink);
    ids.iter().filter(|id| received.contains(id)).count()
}

/// Returns a row with the label `created` or `updated`. On MongoDB it is an entity change, which
/// has a route for each label. On a SQL store it is a named event.
fn change(fixture: &Fixture, label: &str) -> Document {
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
async fn write_changes(fixture: &Fixture, label: &str, count: usize) -> Vec<String> {
    let rows = (0..count).map(|_| change(fixture, label));
    fixture.insert_all(rows.collect()).await
}
