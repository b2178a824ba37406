//! Sinks with commit or audit order, and key order behind RabbitMQ.

mod blocked;
mod consumer_order;
mod lost_order;
mod new_outboxes;
mod undone;

use std::time::Duration;

use bson::{Document, doc};
use serde_json::Value;
use test_support::{
    EVENT, Fixture, Reply, Sidecar, Store, TIMEOUT, event, eventually,
    features::{
        ordering::{
            AUDIT, COMMIT, OWNER_LOG, SINK, START_NOW, assert_receives, changes, cursor,
            delete_rows, edit_row, refuse, sink_status, wait_for_stream, with_sink,
        },
        seeded::named_row,
    },
    id, row, state, with,
};

/// Like [`with_sink`], without an outbox that a sidecar would discover.
async fn without_outbox(options: &str) -> Fixture {
    let fixture = Fixture::empty().await;
    fixture.create_table().await;
    fixture.with_sink(SINK, options)
}

/// Inserts rows with random UUIDs and returns their ids in commit order.
async fn write_random(fixture: &Fixture, count: usize) -> Vec<String> {
    let rows = (0..count).map(|_| with(event(EVENT, 1), doc! { "_id": bson::Uuid::new() }));
    fixture.insert_all(rows.collect()).await
}

async fn start_without_outbox(fixture: &Fixture) -> Sidecar {
    let sidecar = fixture.start();
    sidecar.wait_for_log("no outboxes to relay").await;
    sidecar
}
