//! Sinks with commit or audit order, and key order behind RabbitMQ.

mod audit;
mod backfill;
mod commit_order;
mod labels;
mod modes;
mod outage;
mod owners;
mod poison;
mod recording_sink;
mod resume;
mod scheduled;
mod start_now;
mod unblock;
mod webhooks;

use std::time::Duration;

use bson::{DateTime, Document, doc};
use serde_json::Value;
use test_support::{
    EVENT, Fixture, Reply, Store, TIMEOUT, event, eventually,
    features::{
        ordering::{
            AUDIT, COMMIT, OWNER_LOG, SINK, START_NOW, assert_receives, changes, cursor,
            delete_rows, edit_row, long_timeout, refuse, sink_status, wait_for_cursor,
            wait_for_stream, with_sink,
        },
        seeded::named_row,
    },
    id, is_soak, row, state, with,
};
use toa_outbox::{Event, Label, Sink, SinkOptions};

use crate::common::{Library, Service};
use recording_sink::RecordingSink;

/// Returns a component with only the label `sync`.
async fn library() -> Library {
    library_on(Fixture::empty().await).await
}

async fn library_on(fixture: Fixture) -> Library {
    let mut library = Library::on(&fixture);
    library.component = library.bare_component().labels([Label::sync()]);
    library.create_table().await;
    library
}

async fn open(library: &Library, sink: &(impl Sink + Clone), options: SinkOptions) -> Service {
    let builder = library.builder();
    let builder = builder.sink_with(SINK, &["*"], sink.clone(), options);
    builder.open().await.unwrap()
}

/// Commits `count` events, one at a time.
async fn commit(service: &Service, count: usize) {
    for _ in 0..count {
        service.commit(vec![Event::named(EVENT, 1)]).await.unwrap();
    }
}

fn events(count: usize) -> Vec<Document> {
    (0..count).map(|_| event(EVENT, 1)).collect()
}

/// Inserts rows that were published before any sink was registered.
async fn insert_published(fixture: &Fixture, rows: Vec<Document>) -> Vec<String> {
    let fields = state::published_fields(DateTime::now());
    fixture.insert_with(rows, fields).await
}

async fn recreate_collection(fixture: &Fixture) {
    fixture.collection().drop().await.unwrap();
    let create = fixture.mongo().create_collection(&fixture.outbox);
    create.await.unwrap();
}

/// Waits until the webhook has responded with `status` three times.
async fn wait_for_retries(fixture: &Fixture, status: u16) {
    eventually(TIMEOUT, "the row is retried twice", async || {
        fixture.hook.requests_with_status(status).len() > 2
    })
    .await;
}

/// Returns the number of failed attempts of the head row.
fn failures(cursor: &Document) -> i64 {
    let failure = cursor.get_document("failure");
    failure.map_or(0, |failure| failure.get_i64("count").unwrap())
}

/// Returns the row id and the number of attempts of each dead letter.
async fn dead_letters(fixture: &Fixture) -> Vec<(String, i64)> {
    let dead = fixture.dead().await.into_iter();
    dead.map(|dead| (dead.row, dead.attempts)).collect()
}
