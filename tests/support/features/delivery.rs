//! Helpers for the tests in `delivery`.

use bson::{Document, doc};

use crate::{Fixture, event, row, with};

/// Returns a fixture with a webhook sink for each name.
pub async fn webhook_fixture(sinks: &[&str]) -> Fixture {
    let fixture = Fixture::new().await;
    sinks
        .iter()
        .fold(fixture, |fixture, name| fixture.with_sink(name, ""))
}

/// Adds the default sink, and sets a poll interval of 2 s.
pub async fn with_broker(fixture: Fixture) -> Fixture {
    fixture.with_broker().await.with("INTERVAL", 2000)
}

/// Returns rows in all lanes that are published as `created`: entity changes on MongoDB, and named
/// events on a SQL store.
pub fn created_rows(fixture: &Fixture, count: usize) -> Vec<Document> {
    let created = |index| {
        let state = doc! { "material": "clay" };
        let row = if fixture.store.is_mongo() {
            row(state)
        } else {
            event("created", state)
        };
        with(row, doc! { "lane": (index % 128) as i32 })
    };
    (0..count).map(created).collect()
}

/// Inserts [`created_rows`], bypassing the commit hook, and returns their ids.
pub async fn seed(fixture: &Fixture, count: usize) -> Vec<String> {
    fixture.insert_all(created_rows(fixture, count)).await
}
