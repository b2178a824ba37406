//! Writing events: the library's transactions, and what an outbox accepts from any writer.

mod backlog_limit;
mod commit;
mod contract;
mod endpoints;
mod entities;
mod inline;
mod keys;
mod pool;
mod retries;
mod sql;

use bson::Document;
use test_support::Fixture;

use crate::common::{Library, Service};

/// Opens the outbox with a handler that accepts everything, so that rows are written.
async fn open(fixture: &Library) -> Service {
    let builder = fixture.builder().consume("billing", "*", async |_| Ok(()));
    builder.open().await.unwrap()
}

/// Counts the rows of a MongoDB outbox that match `filter`.
async fn count(fixture: &Fixture, filter: Document) -> u64 {
    fixture.collection().count_documents(filter).await.unwrap()
}
