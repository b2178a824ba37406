//! Rows with readable ids and in known states, for the tests of the operator's tools.

use bson::{Bson, DateTime, Document, doc};

use crate::{EVENT, Fixture, Reply, Request, Sidecar, event, now_millis, row, state, with};

/// Returns a named event in lane 3 that has been due for `seconds`.
pub fn due(id: impl Into<Bson>, seconds: i64) -> Document {
    let fields = doc! { "_id": id.into(), "lane": 3, "pending": now_millis() - seconds * 1000 };
    with(event(EVENT, doc! { "material": "clay" }), fields)
}

/// Like [`due`], for a newly created entity. Only MongoDB has such rows.
pub fn change(id: impl Into<Bson>, seconds: i64) -> Document {
    let event = row(doc! { "material": "clay" }).remove("event");
    with(due(id, seconds), doc! { "event": event })
}

/// Returns a row with the label `created`: a [`change`] on MongoDB, and otherwise a named event.
pub fn created(fixture: &Fixture, id: impl Into<Bson>, seconds: i64) -> Document {
    if fixture.store.is_mongo() {
        return change(id, seconds);
    }
    renamed(due(id, seconds), "created")
}

/// Returns the row of a named event with this id.
pub fn named_row(id: &str) -> Document {
    with(event(EVENT, 1), doc! { "_id": id })
}

/// Sets the name of a named event.
pub fn renamed(mut row: Document, name: &str) -> Document {
    row.get_document_mut("event").unwrap().insert("name", name);
    row
}

/// Sets the key of a named event.
pub fn keyed(mut row: Document, key: impl Into<Bson>) -> Document {
    row.get_document_mut("event").unwrap().insert("key", key);
    row
}

/// Returns a named event that is scheduled for `seconds` from now.
pub fn scheduled(id: &str, seconds: i64) -> Document {
    let row = due(id, -seconds);
    let at = DateTime::from_millis(row.get_i64("pending").unwrap());
    with(row, doc! { "notBefore": at })
}

pub fn published(row: Document) -> Document {
    with(row, state::published_fields(DateTime::now()))
}

/// Marks the row as outstanding for `route` only.
pub fn outstanding_for(row: Document, route: &str) -> Document {
    with(row, state::outstanding_fields([route]))
}

/// Starts a relay with the sink `hook`, and leaves one row in each state. Each id is `row-` and
/// the state.
pub async fn rows_in_every_state() -> (Fixture, Sidecar) {
    let fixture = Fixture::new()
        .await
        .with_sink("hook", "")
        .with_default_timers()
        .with("INTERVAL", "1s");

    let respond = |request: &Request| match request.header("toa-row") {
        "row-dead" | "row-skipped" => Reply::status(422),
        "row-retrying" => Reply::status(500),
        _ => Reply::status(204),
    };
    fixture.hook.respond_with(respond);

    fixture
        .insert_all(vec![
            keyed(renamed(due("row-delivered", 0), "paid"), "pot-7"),
            due("row-dead", 0),
            due("row-skipped", 0),
            due("row-retrying", 0),
            scheduled("row-scheduled", 3600),
        ])
        .await;

    let sidecar = fixture.start();
    for (filter, ids) in [
        ("--state delivered", &["row-delivered"][..]),
        ("--state dead", &["row-dead", "row-skipped"]),
        ("--state retrying", &["row-retrying"]),
    ] {
        fixture.wait_listed_ids(filter, ids).await;
    }

    fixture.run("discard row-skipped --sink hook").await;
    (fixture, sidecar)
}
