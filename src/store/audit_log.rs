//! The audit log of console actions and of discarded outstanding deliveries. Entries expire after
//! 90 days.

use std::time::Duration;

use bson::DateTime;
use serde::{Deserialize, Serialize};

use super::DatabaseRef;
use crate::error::Result;

pub(crate) const COLLECTION: &str = "outbox_actions";

pub(super) const RETENTION: Duration = Duration::from_secs(90 * 86_400);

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
pub(crate) struct AuditLog(DatabaseRef);

impl AuditLog {
    pub(crate) fn new(database: &DatabaseRef) -> Self {
        Self(database.clone())
    }

    /// Records the start of an action. If this fails, the caller must not perform the action.
    pub(crate) async fn begin(&self, entry: &AuditEntry) -> Result<()> {
        self.0.insert_audit_entry(entry).await
    }

    pub(crate) async fn end(&self, id: &str, result: &AuditResult) -> Result<()> {
        self.0.set_audit_result(id, result).await
    }

    pub(crate) async fn list(&self, id: Option<&str>) -> Result<Vec<AuditEntry>> {
        let documents = self.0.read_audit_log(id, MAX_ENTRIES).await?;
        let entries = documents.into_iter().map(bson::deserialize_from_document);
        Ok(entries.filter_map(Result::ok).collect())
    }
}
