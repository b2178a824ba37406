//! Sinks with commit or audit order, and key order behind RabbitMQ.

mod audit;
mod backfill;
mod blocked;
mod commit_order;
mod consumer_order;
mod labels;
mod lost_order;
mod modes;
mod new_outboxes;
mod outage;
mod owners;
mod poison;
mod recording_sink;
mod resume;
mod scheduled;
mod start_now;
mod unblock;
mod undone;
mod webhooks;

use std::time::Duration;

use bson::{DateTime, Document, doc};
use serde_json::Value;
use test_support::{
    EVENT, Fixture, Reply, Sidecar, Store, TIMEOUT, event, eventually, id, is_soak, row, state,
    with,
};
use toa_outbox::{Event, Label, Sink, SinkOptions};

use crate::common::{Library, Service, seeded::named_row};
use recording_sink::RecordingSink;

const SINK: &str = "warehouse";
const COMMIT: &str = "order = 'commit'";
const AUDIT: &str = "order = 'audit'";
const START_NOW: &str = "order = 'commit'\nstart = 'now'";

/// Logged when an instance starts delivering to an ordered sink.
const OWNER_LOG: &str = "acquired the cursor of an ordered sink";

/// Returns the timeout for waits that involve many rows.
fn long_timeout() -> Duration {
    if is_soak() { TIMEOUT * 10 } else { TIMEOUT }
}

/// Returns a fixture for sidecars that deliver to [`SINK`], with these lines of TOML.
async fn with_sink(options: &str) -> Fixture {
    Fixture::new().await.with_sink(SINK, options)
}

/// Like [`with_sink`], without an outbox that a sidecar would discover.
async fn without_outbox(options: &str) -> Fixture {
    let fixture = Fixture::empty().await;
    fixture.create_table().await;
    fixture.with_sink(SINK, options)
}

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

/// Returns rows of entity changes, or of named events on a store that has no others.
fn changes(fixture: &Fixture, count: usize) -> Vec<Document> {
    let state = doc! { "material": "clay" };
    let change = |_| match fixture.store {
        Store::Mongo(_) => row(state.clone()),
        Store::Sql(_) => event(EVENT, &state),
    };
    (0..count).map(change).collect()
}

/// Inserts rows with random UUIDs and returns their ids in commit order.
async fn write_random(fixture: &Fixture, count: usize) -> Vec<String> {
    let rows = (0..count).map(|_| with(event(EVENT, 1), doc! { "_id": bson::Uuid::new() }));
    fixture.insert_all(rows.collect()).await
}

/// Inserts rows that were published before any sink was registered.
async fn insert_published(fixture: &Fixture, rows: Vec<Document>) -> Vec<String> {
    let fields = state::published_fields(DateTime::now());
    fixture.insert_with(rows, fields).await
}

/// Sets `fields` of a row on MongoDB, or makes the equivalent SQL `assignment`.
async fn edit_row(fixture: &Fixture, row: &Document, fields: Document, assignment: &str) {
    if let Store::Sql(database) = &fixture.store {
        let (outbox, id) = (&fixture.outbox, id(row));
        let update = format!("UPDATE {outbox} SET {assignment} WHERE event_id = '{id}'");
        return database.execute(&update).await;
    }
    let (rows, filter) = (fixture.collection(), doc! { "_id": row.get("_id") });
    let result = rows.update_one(filter, doc! { "$set": fields }).await;
    assert_eq!(result.unwrap().modified_count, 1);
}

async fn delete_rows(fixture: &Fixture, ids: &[&str]) {
    let filter = doc! { "_id": { "$in": ids } };
    let condition = format!("event_id IN ('{}')", ids.join("', '"));
    let (store, outbox) = (&fixture.store, &fixture.outbox);
    store.delete(outbox, filter, &condition).await;
}

async fn recreate_collection(fixture: &Fixture) {
    fixture.collection().drop().await.unwrap();
    let create = fixture.mongo().create_collection(&fixture.outbox);
    create.await.unwrap();
}

/// Makes the webhook respond with `status` to every request that contains the row.
fn refuse(fixture: &Fixture, row_id: &str, status: u16) {
    let row_id = row_id.to_owned();
    fixture.hook.respond_with(move |request| {
        let is_refused = request.text().contains(&row_id);
        Reply::status(if is_refused { status } else { 204 })
    });
}

/// Waits until the webhook has responded with `status` three times.
async fn wait_for_retries(fixture: &Fixture, status: u16) {
    eventually(TIMEOUT, "the row is retried twice", async || {
        fixture.hook.requests_with_status(status).len() > 2
    })
    .await;
}

/// Asserts that [`SINK`] receives exactly `ids`, in this order.
async fn assert_receives(fixture: &Fixture, ids: &[String]) {
    fixture.wait_distinct(SINK, ids.len()).await;
    fixture.wait_published().await;
    assert_eq!(fixture.received(SINK), ids);
}

async fn start_without_outbox(fixture: &Fixture) -> Sidecar {
    let sidecar = fixture.start();
    sidecar.wait_for_log("no outboxes to relay").await;
    sidecar
}

/// Returns what `status` reports about [`SINK`], or null.
async fn sink_status(fixture: &Fixture) -> Value {
    let mut status = fixture.run("status --json").await.json().into_iter();
    let sink = status.find(|line| line["sink"] == SINK && line["issues"].is_array());
    sink.unwrap_or_default()
}

/// Returns the stored cursor of [`SINK`].
async fn cursor(fixture: &Fixture) -> Option<Document> {
    let id = doc! { "cursor": fixture.registration_id(SINK) };
    fixture.store.record(&id).await
}

/// Returns the number of failed attempts of the head row.
fn failures(cursor: &Document) -> i64 {
    let failure = cursor.get_document("failure");
    failure.map_or(0, |failure| failure.get_i64("count").unwrap())
}

async fn wait_for_cursor(fixture: &Fixture, description: &str, check: impl Fn(&Document) -> bool) {
    eventually(long_timeout(), description, async || {
        let cursor = cursor(fixture).await;
        let is_reached = cursor.as_ref().is_some_and(&check);
        is_reached.then_some(()).ok_or(format!("{cursor:?}"))
    })
    .await;
}

/// Waits for the stream phase. Rows committed earlier may be delivered from the backlog, without a
/// position or resume token.
async fn wait_for_stream(fixture: &Fixture) {
    let is_streaming = |cursor: &Document| cursor.get_str("phase").unwrap() == "stream";
    wait_for_cursor(fixture, "the sink follows the stream", is_streaming).await;
}

/// Returns the row id and the number of attempts of each dead letter.
async fn dead_letters(fixture: &Fixture) -> Vec<(String, i64)> {
    let dead = fixture.dead().await.into_iter();
    dead.map(|dead| (dead.row, dead.attempts)).collect()
}
