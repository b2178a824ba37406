//! The audit log of operator actions, from the console, the CLI and the library. Entries expire
//! after 90 days.

use std::{fmt::Display, sync::Arc};

use bson::{DateTime, Document};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{
    error::{Error, Result},
    store::{
        DatabaseRef,
        documents::{AUDIT_COLLECTION, Key, NO_DEADLINE, Query},
    },
    util::text::abbreviate,
};

const MAX_ENTRIES: i64 = 100;

/// Bounds a subject, which can list any number of row ids.
const MAX_SUBJECT_CHARS: usize = 1000;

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

impl AuditEntry {
    pub(crate) fn new(actor: &str, action: &str, subject: &str) -> Self {
        Self {
            id: Uuid::now_v7().simple().to_string(),
            actor: actor.to_owned(),
            action: action.to_owned(),
            subject: abbreviate(subject, MAX_SUBJECT_CHARS).into_owned(),
            at: DateTime::now(),
            result: None,
        }
    }
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct AuditResult {
    pub(crate) at: DateTime,
    /// The number of deliveries or sinks that the action changed.
    pub(crate) affected: u64,
    pub(crate) outcome: String,
    #[serde(rename = "failed")]
    pub(crate) has_failed: bool,
}

impl AuditResult {
    pub(crate) fn new(affected: u64, outcome: Result<String, impl Display>) -> Self {
        Self {
            at: DateTime::now(),
            affected,
            has_failed: outcome.is_err(),
            outcome: outcome.unwrap_or_else(|error| error.to_string()),
        }
    }
}

/// Who performs an action.
#[derive(Clone)]
pub(crate) struct Actor {
    pub(crate) name: Arc<str>,
    /// Tells them that the action was not recorded.
    pub(crate) warn: fn(&str),
}

/// The record of a running action.
///
/// Without an actor, nothing is written. That is for the console, which needs the id of its entry
/// before the action starts, and so makes its own.
pub(crate) struct Audit(Option<(AuditLog, Actor, AuditEntry)>);

impl Audit {
    /// Records the start of an action that drops events, and so must not run without a record.
    pub(crate) async fn require(
        database: &DatabaseRef,
        actor: Option<&Actor>,
        action: &str,
        subject: &str,
    ) -> Result<Self> {
        let Some(actor) = actor else {
            return Ok(Self(None));
        };

        let log = AuditLog::new(database);
        let entry = AuditEntry::new(&actor.name, action, subject);
        log.begin(&entry).await?;
        Ok(Self(Some((log, actor.clone(), entry))))
    }

    /// Like [`require`](Self::require), but only warns if that fails. A missing privilege must not
    /// prevent a repair.
    pub(crate) async fn begin(
        database: &DatabaseRef,
        actor: Option<&Actor>,
        action: &str,
        subject: &str,
    ) -> Self {
        let audit = Self::require(database, actor, action, subject).await;
        if let (Err(error), Some(actor)) = (&audit, actor) {
            (actor.warn)(&format!("this {action} is not recorded: {error}"));
        }
        audit.unwrap_or(Self(None))
    }

    /// Records `outcome`, or else the error in `result`. The action has taken effect, so a failure
    /// to record it is only a warning.
    pub(crate) async fn end<T>(self, affected: u64, outcome: &str, result: &Result<T>) {
        let result = AuditResult::new(affected, result.as_ref().map(|_| outcome.to_owned()));
        if let Some((log, actor, entry)) = self.0
            && let Err(error) = log.end(&entry.id, &result).await
        {
            (actor.warn)(&format!("the result is not recorded: {error}"));
        }
    }
}

#[derive(Clone)]
pub(crate) struct AuditLog(DatabaseRef);

impl AuditLog {
    pub(crate) fn new(database: &DatabaseRef) -> Self {
        Self(database.clone())
    }

    /// Records the start of an action.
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
