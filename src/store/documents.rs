//! Storage for the state that all outboxes of a database share: the sink registry, the membership
//! groups, delivery statistics and the audit log.

use std::time::Duration;

use async_trait::async_trait;
use bson::{Document, oid::ObjectId};

use super::{
    audit_log::{AuditEntry, AuditResult},
    stats::SinkMinute,
};
use crate::{
    error::Result,
    lease::{
        group::codec::RequestError,
        protocol::{Request, Response},
    },
};

/// Documents include their `_id`. An `i64` returned with them is the server's time at the read, in
/// Unix milliseconds. `operation` describes the caller's purpose in errors.
#[async_trait]
pub(crate) trait Metadata: Send + Sync {
    /// Returns the qualified name of the collection or table that stores `collection`, for errors.
    fn metadata_name(&self, collection: &str) -> String;

    /// Reads the durable registry documents, possibly without fields that a snapshot ignores.
    ///
    /// With a `collection`, the result may be limited to the documents that decide its routes.
    async fn read_registry(
        &self,
        operation: &'static str,
        collection: Option<&str>,
    ) -> Result<(Vec<Document>, i64)>;

    /// Reads the latest version of a whole registry document. It need not be durable yet.
    async fn get_record(
        &self,
        operation: &'static str,
        id: &Document,
    ) -> Result<(Option<Document>, i64)>;

    /// Atomically replaces a registry document with `new` if it equals `old`, and returns `true` if
    /// it did. `None` stands for a missing document.
    ///
    /// `new` may equal `old`, and both may be `None`. On success it is durable in every case.
    ///
    /// A write that reaches the server after `deadline`, in Unix milliseconds by the server's
    /// clock, changes nothing and returns `false`. If `new` equals `old`, it may still succeed.
    async fn swap_record(
        &self,
        operation: &'static str,
        id: &Document,
        old: Option<&Document>,
        new: Option<&Document>,
        deadline: i64,
    ) -> Result<bool>;

    /// Durably deletes a registry document, if it exists, regardless of concurrent updates.
    async fn delete_record(&self, operation: &'static str, id: &Document) -> Result<()>;

    /// Executes a membership request atomically. The caller drops the future after `timeout`.
    async fn execute_request(
        &self,
        group: &str,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, RequestError>;

    /// Reads at least the `protocol`, `epoch` and `members.ackedEpoch` of a group. They need not be
    /// durable yet. The caller drops the future some time after `timeout`.
    async fn poll_group(&self, group: &str, timeout: Duration) -> Result<Option<Document>>;

    /// Reads all group documents. The time may be zero if there are none.
    async fn read_groups(&self) -> Result<(Vec<Document>, i64)>;

    /// Makes statistics expire after [`RETENTION`](super::stats::RETENTION). Each writer calls this
    /// before its first write.
    async fn prepare_stats(&self) -> Result<()> {
        Ok(())
    }

    /// Stores an instance's cumulative counts. A repeated or delayed write changes nothing.
    async fn write_stats(&self, instance: ObjectId, entry: &SinkMinute) -> Result<()>;

    /// Returns at least the minutes that start at `since` (Unix milliseconds) or later, unsorted.
    /// The counts of different instances may be separate entries.
    async fn read_stats(&self, since: i64) -> Result<Vec<SinkMinute>>;

    /// Durably stores an entry, which expires after [`RETENTION`](super::audit_log::RETENTION).
    async fn insert_audit_entry(&self, entry: &AuditEntry) -> Result<()>;

    /// Sets the result of an entry, if that exists.
    async fn set_audit_result(&self, id: &str, result: &AuditResult) -> Result<()>;

    /// Returns the entry with `id`, or else the latest `limit` entries, newest first.
    async fn read_audit_log(&self, id: Option<&str>, limit: i64) -> Result<Vec<Document>>;
}
