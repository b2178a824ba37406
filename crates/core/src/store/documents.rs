//! The documents that all outboxes of a database share: the sink registry, the audit log,
//! delivery statistics and the standing of failing endpoints.

use std::time::Duration;

use async_trait::async_trait;
use bson::{Document, doc, oid::ObjectId};

use crate::{error::Result, model::stats::SinkMinute};

pub const REGISTRY_COLLECTION: &str = "outbox_sinks";

pub const AUDIT_COLLECTION: &str = "outbox_actions";

pub const AUDIT_RETENTION: Duration = Duration::from_hours(90 * 24);

/// Twice the window that the console shows, to allow for clock skew.
pub const STATS_RETENTION: Duration = Duration::from_hours(2);

/// The deadline of a swap that may take any time.
pub const NO_DEADLINE: i64 = i64::MAX;

/// The kind and the `_id` of a document.
#[derive(Clone, Copy)]
pub enum Key<'a> {
    Registry(&'a Document),
    /// An entry of the audit log, which expires after [`AUDIT_RETENTION`].
    Audit(&'a str),
    /// What the relay knows about a failing endpoint. The id is ASCII.
    Standing(&'a str),
}

/// A set of documents of one kind.
#[derive(Clone, Copy)]
pub enum Query<'a> {
    /// The durable registry documents, each with all of its fields.
    Registry,
    /// Like `Registry`, but possibly only the documents that decide the routes of this outbox.
    Routes(&'a str),
    /// At most `limit` entries of the audit log, by descending id, from the last id `before` one.
    Audit { before: Option<&'a str>, limit: i64 },
    /// At least the [`SinkMinute`]s that start at this time or later, unsorted. The counts of
    /// different instances may be separate documents.
    Stats(i64),
    /// The [standings](Key::Standing) with these ids.
    Standings(&'a [String]),
}

/// Times are Unix milliseconds by the server's clock. `operation` describes the caller's purpose
/// in errors.
#[async_trait]
pub trait Documents: Send + Sync {
    /// Returns the qualified name of the collection or table that stores `collection`, for errors.
    fn qualified_name(&self, collection: &str) -> String;

    /// Returns the latest version of a whole document, which need not be durable yet, and the time
    /// of the read.
    async fn get_document(
        &self,
        operation: &'static str,
        key: Key<'_>,
    ) -> Result<(Option<Document>, i64)>;

    /// Returns the documents, and the time of the read if they are from the registry or the
    /// audit log.
    async fn list_documents(
        &self,
        operation: &'static str,
        query: Query<'_>,
    ) -> Result<(Vec<Document>, i64)>;

    /// Atomically replaces a document with `new` if it equals `old`, and returns `true` if it did.
    /// Both include their `_id`, and `None` stands for a missing document.
    ///
    /// `new` may equal `old`, and both may be `None`. On success it is durable in every case.
    ///
    /// A write to the registry that reaches the server after `deadline` changes nothing and returns
    /// `false`. If `new` equals `old`, it may still succeed.
    async fn swap_document(
        &self,
        operation: &'static str,
        key: Key<'_>,
        old: Option<&Document>,
        new: Option<&Document>,
        deadline: i64,
    ) -> Result<bool>;

    /// Durably deletes a document, if it exists, regardless of concurrent updates.
    async fn delete_document(&self, operation: &'static str, key: Key<'_>) -> Result<()>;

    /// Stores an instance's cumulative counts, which expire after [`STATS_RETENTION`]. A repeated
    /// or delayed write changes nothing.
    async fn write_stats(&self, instance: ObjectId, entry: &SinkMinute) -> Result<()>;
}

/// Returns the `_id` of an outbox's registry document.
pub fn outbox_id(outbox: &str) -> Document {
    doc! { "outbox": outbox }
}
