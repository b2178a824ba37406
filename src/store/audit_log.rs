//! The audit log of console actions and of discarded outstanding deliveries. A TTL index deletes
//! entries after 90 days.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use mongodb::{Collection, Database, options::IndexOptions};
use serde::{Deserialize, Serialize};

use super::{fetch_all, migrate, timed};
use crate::error::Result;

pub(crate) const COLLECTION: &str = "outbox_actions";

const RETENTION: Duration = Duration::from_secs(90 * 86_400);

const MAX_ENTRIES: i64 = 100;

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct AuditEntry {
    #[serde(rename = "_id")]
    pub(crate) id: String,
    pub(crate) actor: String,
    /// The kind of action, such as `replay`.
    pub(crate) action: String,
    pub(crate) subject: String,
    pub(crate) at: DateTime,
    /// `None` while the action runs, or if the process exited before it finished.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) result: Option<AuditResult>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct AuditResult {
    pub(crate) at: DateTime,
    /// The number of dead letters or sinks that the action changed.
    pub(crate) affected: u64,
    pub(crate) outcome: String,
    #[serde(rename = "failed")]
    pub(crate) has_failed: bool,
}

#[derive(Clone)]
pub(crate) struct AuditLog(Collection<Document>);

impl AuditLog {
    pub(crate) fn new(database: &Database) -> Self {
        Self(super::majority_collection(database, COLLECTION))
    }

    /// Records the start of an action. If this fails, the caller must not perform the action.
    pub(crate) async fn begin(&self, entry: &AuditEntry) -> Result<()> {
        let expiry = IndexOptions::builder().expire_after(RETENTION).build();
        // Best effort: without the `createIndex` privilege, entries never expire.
        let index = migrate::index(doc! { "at": 1 }, expiry);
        let _ = self.0.create_index(index).await;
        let entries = self.0.clone_with_type::<AuditEntry>();
        let request = entries.insert_one(entry);
        timed(&self.0, "writing an audit log entry", request).await?;
        Ok(())
    }

    pub(crate) async fn end(&self, id: &str, result: &AuditResult) -> Result<()> {
        let request = async {
            let update = doc! { "$set": { "result": bson::serialize_to_bson(result)? } };
            self.0.update_one(doc! { "_id": id }, update).await
        };
        timed(&self.0, "updating an audit log entry", request).await?;
        Ok(())
    }

    pub(crate) async fn list(&self, id: Option<&str>) -> Result<Vec<AuditEntry>> {
        let filter = id.map_or_else(Document::new, |id| doc! { "_id": id });
        let newest_first = doc! { "at": -1 };
        let query = self.0.find(filter).sort(newest_first).limit(MAX_ENTRIES);
        let documents = fetch_all(&self.0, "reading the audit log", query).await?;
        let entries = documents.into_iter().map(bson::deserialize_from_document);
        Ok(entries.filter_map(Result::ok).collect())
    }
}
