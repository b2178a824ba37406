//! The audit log of console actions and of discarded outstanding deliveries. Entries expire after
//! 90 days.

use bson::{DateTime, Document};
use serde::{Deserialize, Serialize};

use crate::{
    error::{Error, Result},
    store::{
        DatabaseRef,
        documents::{AUDIT_COLLECTION, Key, NO_DEADLINE, Query},
    },
};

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
        let operation = "writing an audit log entry";
        let new = self.encode(operation, entry)?;
        self.swap(operation, &entry.id, None, &new).await
    }

    /// Sets the result of an entry, if that exists.
    pub(crate) async fn end(&self, id: &str, result: &AuditResult) -> Result<()> {
        let operation = "updating an audit log entry";
        let (Some(old), _) = self.0.get_document(operation, Key::Audit(id)).await? else {
            return Ok(());
        };
        let mut new = old.clone();
        new.insert("result", self.encode(operation, result)?);
        self.swap(operation, id, Some(&old), &new).await
    }

    /// Returns the entry with `id`, or else the latest entries, newest first.
    pub(crate) async fn list(&self, id: Option<&str>) -> Result<Vec<AuditEntry>> {
        let operation = "reading the audit log";
        let documents = match id {
            Some(id) => self
                .0
                .get_document(operation, Key::Audit(id))
                .await?
                .0
                .into_iter()
                .collect(),
            None => {
                self.0
                    .list_documents(operation, Query::Audit(MAX_ENTRIES))
                    .await?
                    .0
            }
        };
        Ok(documents
            .into_iter()
            .filter_map(|entry| bson::deserialize_from_document(entry).ok())
            .collect())
    }

    /// Each entry has one writer, so a conflict is an error.
    async fn swap(
        &self,
        operation: &'static str,
        id: &str,
        old: Option<&Document>,
        new: &Document,
    ) -> Result<()> {
        let swap = self
            .0
            .swap_document(operation, Key::Audit(id), old, Some(new), NO_DEADLINE);
        if swap.await? {
            return Ok(());
        }
        Err(self.error(operation, format!("another process wrote entry {id}")))
    }

    fn encode(&self, operation: &'static str, value: &impl Serialize) -> Result<Document> {
        bson::serialize_to_document(value).map_err(|error| self.error(operation, error.to_string()))
    }

    fn error(&self, operation: &'static str, problem: String) -> Error {
        Error::store(operation, self.0.qualified_name(AUDIT_COLLECTION), problem)
    }
}
