//! Helpers for the tests in `ordering`.

use std::time::Duration;

use bson::{Document, doc};
use serde_json::Value;

use crate::{EVENT, Fixture, Reply, Store, TIMEOUT, event, eventually, id, is_soak, row};

pub const SINK: &str = "warehouse";
pub const COMMIT: &str = "order = 'commit'";
pub const AUDIT: &str = "order = 'audit'";
pub const START_NOW: &str = "order = 'commit'\nstart = 'now'";

/// Logged when an instance starts delivering to an ordered sink.
pub const OWNER_LOG: &str = "acquired the cursor of an ordered sink";

/// Returns the timeout for waits that involve many rows.
pub fn long_timeout() -> Duration {
    if is_soak() { TIMEOUT * 10 } else { TIMEOUT }
}

/// Returns a fixture for sidecars that deliver to [`SINK`], with these lines of TOML.
pub async fn with_sink(options: &str) -> Fixture {
    Fixture::new().await.with_sink(SINK, options)
}

/// Returns rows of entity changes, or of named events on a store that has no others.
pub fn changes(fixture: &Fixture, count: usize) -> Vec<Document> {
    let state = doc! { "material": "clay" };
    let change = |_| match fixture.store {
        Store::Mongo(_) => row(state.clone()),
        Store::Sql(_) => event(EVENT, &state),
    };
    (0..count).map(change).collect()
}

/// Sets `fields` of a row on MongoDB, or makes the equivalent SQL `assignment`.
pub async fn edit_row(fixture: &Fixture, row: &Document, fields: Document, assignment: &str) {
    if let Store::Sql(database) = &fixture.store {
        let (outbox, id) = (&fixture.outbox, id(row));
        let update = format!("UPDATE {outbox} SET {assignment} WHERE event_id = '{id}'");
        return database.execute(&update).await;
    }
    let (rows, filter) = (fixture.collection(), doc! { "_id": row.get("_id") });
    let result = rows.update_one(filter, doc! { "$set": fields }).await;
    assert_eq!(result.unwrap().modified_count, 1);
}

pub async fn delete_rows(fixture: &Fixture, ids: &[&str]) {
    let filter = doc! { "_id": { "$in": ids } };
    let condition = format!("event_id IN ('{}')", ids.join("', '"));
    let (store, outbox) = (&fixture.store, &fixture.outbox);
    store.delete(outbox, filter, &condition).await;
}

/// Makes the webhook respond with `status` to every request that contains the row.
pub fn refuse(fixture: &Fixture, row_id: &str, status: u16) {
    let row_id = row_id.to_owned();
    fixture.hook.respond_with(move |request| {
        let is_refused = request.text().contains(&row_id);
        Reply::status(if is_refused { status } else { 204 })
    });
}

/// Asserts that [`SINK`] receives exactly `ids`, in this order.
pub async fn assert_receives(fixture: &Fixture, ids: &[String]) {
    fixture.wait_distinct(SINK, ids.len()).await;
    fixture.wait_published().await;
    assert_eq!(fixture.received(SINK), ids);
}

/// Returns what `status` reports about [`SINK`], or null.
pub async fn sink_status(fixture: &Fixture) -> Value {
    let mut status = fixture.run("status --json").await.json().into_iter();
    let sink = status.find(|line| line["sink"] == SINK && line["issues"].is_array());
    sink.unwrap_or_default()
}

/// Returns the stored cursor of [`SINK`].
pub async fn cursor(fixture: &Fixture) -> Option<Document> {
    let id = doc! { "cursor": fixture.registration_id(SINK) };
    fixture.store.record(&id).await
}

pub async fn wait_for_cursor(
    fixture: &Fixture,
    description: &str,
    check: impl Fn(&Document) -> bool,
) {
    eventually(long_timeout(), description, async || {
        let cursor = cursor(fixture).await;
        let is_reached = cursor.as_ref().is_some_and(&check);
        is_reached.then_some(()).ok_or(format!("{cursor:?}"))
    })
    .await;
}

/// Waits for the stream phase. Rows committed earlier may be delivered from the backlog, without a
/// position or resume token.
pub async fn wait_for_stream(fixture: &Fixture) {
    let is_streaming = |cursor: &Document| cursor.get_str("phase").unwrap() == "stream";
    wait_for_cursor(fixture, "the sink follows the stream", is_streaming).await;
}
