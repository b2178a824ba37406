//! The stored audit log of operator actions, from the console, the CLI and the library. Entries
//! expire after 90 days.

use std::{fmt::Display, time::Duration};

use bson::{DateTime, Document};
use serde::{Deserialize, Serialize};
use toa_outbox_core::{
    error::{Error, Result},
    store::{
        DatabaseRef,
        documents::{AUDIT_COLLECTION, Key, NO_DEADLINE, Query},
    },
    util::clock::millis,
};

use super::invalid_arg;

const PAGE_SIZE: usize = 100;

/// An action without a heartbeat for this long counts as interrupted.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AuditEntry {
    /// A UUIDv7, so that ids sort by the start of their actions.
    #[serde(rename = "_id")]
    pub id: String,
    pub actor: String,
    /// The kind of action, such as `replay`.
    pub action: String,
    pub subject: String,
    /// The ids of the rows that were named.
    #[serde(default)]
    pub rows: Vec<String>,
    pub approval: Option<String>,
    pub at: DateTime,
    /// The last heartbeat, by the server's clock.
    pub(crate) seen_at: Option<DateTime>,
    pub progress: Option<AuditProgress>,
    #[serde(default)]
    pub is_stoppable: bool,
    /// Who has asked the action to stop. It may have finished all the same.
    pub stopped_by: Option<String>,
    /// `None` while the action runs. Reading an entry supplies that of an interrupted one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<AuditResult>,
}

impl AuditEntry {
    pub fn status(&self) -> ActionStatus {
        self.result
            .as_ref()
            .map_or(ActionStatus::Running, AuditResult::status)
    }

    /// Gives the entry a result if its process has stopped renewing it by `now`.
    fn detect_interruption(&mut self, now: i64) {
        let seen_at = self.seen_at.unwrap_or(self.at);
        if self.result.is_some() || now - seen_at.timestamp_millis() < millis(HEARTBEAT_TIMEOUT) {
            return;
        }

        let mut outcome = "its process ended or lost the database".to_owned();
        if let Some(AuditProgress { changed, selected }) = self.progress {
            outcome += &format!(" after changing at least {changed} of {selected} deliveries");
        }
        let affected = self.progress.map_or(0, |progress| progress.changed);
        self.result = Some(AuditResult {
            at: seen_at,
            ..AuditResult::new(affected, outcome).with_status(ActionStatus::Interrupted)
        });
    }
}

/// How many of its deliveries a replay or discard has changed. It lags by at most one batch.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct AuditProgress {
    pub changed: u64,
    pub selected: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ActionStatus {
    Running,
    Completed,
    /// Some of the replayed deliveries failed again.
    PartlyFailed,
    Failed,
    /// Someone has stopped it.
    Stopped,
    /// Its process ended before it could record a result.
    Interrupted,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct AuditResult {
    pub at: DateTime,
    /// The number of deliveries or sinks that the action changed.
    pub affected: u64,
    pub outcome: String,
    #[serde(rename = "failed")]
    pub has_failed: bool,
    /// Stored entries may have only `failed`.
    status: Option<ActionStatus>,
}

impl AuditResult {
    pub fn new(affected: u64, outcome: impl Into<String>) -> Self {
        Self {
            at: DateTime::now(),
            affected,
            outcome: outcome.into(),
            has_failed: false,
            status: Some(ActionStatus::Completed),
        }
    }

    pub fn failed(error: impl Display) -> Self {
        Self::new(0, error.to_string()).with_status(ActionStatus::Failed)
    }

    pub fn with_status(self, status: ActionStatus) -> Self {
        use ActionStatus::{Failed, Interrupted, PartlyFailed};
        Self {
            has_failed: matches!(status, PartlyFailed | Failed | Interrupted),
            status: Some(status),
            ..self
        }
    }

    /// Adds the error of `result`, if any, to what the action had done by then.
    pub fn unless_failed(mut self, result: &Result<()>) -> Self {
        let Err(error) = result else {
            return self;
        };
        self.outcome = format!("{}; {error}", self.outcome);
        self.with_status(ActionStatus::Failed)
    }

    pub(crate) fn status(&self) -> ActionStatus {
        self.status.unwrap_or(if self.has_failed {
            ActionStatus::Failed
        } else {
            ActionStatus::Completed
        })
    }
}

/// Entries of the audit log, newest first.
pub struct AuditPage {
    pub entries: Vec<AuditEntry>,
    pub has_more: bool,
}

#[derive(Clone)]
pub struct AuditLog(DatabaseRef);

impl AuditLog {
    pub fn new(database: &DatabaseRef) -> Self {
        Self(database.clone())
    }

    /// Records the start of an action.
    pub(crate) async fn insert(&self, entry: &AuditEntry) -> Result<()> {
        let operation = "writing an audit log entry";
        let key = Key::Audit(&entry.id);
        let (_, now) = self.0.get_document(operation, key).await?;
        let mut new = self.encode(operation, entry)?;
        new.insert("seenAt", DateTime::from_millis(now));

        let swap = self
            .0
            .swap_document(operation, key, None, Some(&new), NO_DEADLINE);
        if swap.await? {
            return Ok(());
        }
        Err(self.error(operation, format!("entry {} exists", entry.id)))
    }

    /// Applies `edit` to an entry and the server's time, and returns the entry afterwards, or
    /// `None` if it does not exist.
    pub(crate) async fn update(
        &self,
        id: &str,
        edit: impl Fn(&mut AuditEntry, i64),
    ) -> Result<Option<AuditEntry>> {
        let operation = "updating an audit log entry";
        let key = Key::Audit(id);
        loop {
            let (Some(old), now) = self.0.get_document(operation, key).await? else {
                return Ok(None);
            };
            let Some(mut entry) = decode(old.clone()) else {
                return Ok(None);
            };
            edit(&mut entry, now);

            // Keep the fields that a newer release has written.
            let mut new = old.clone();
            new.extend(self.encode(operation, &entry)?);
            let swap = self
                .0
                .swap_document(operation, key, Some(&old), Some(&new), NO_DEADLINE);
            if swap.await? {
                return Ok(Some(entry));
            }
        }
    }

    /// Asks a running action to stop, in whichever process it runs.
    pub async fn request_stop(&self, id: &str, actor: &str) -> Result<()> {
        let Some(entry) = self.get(id).await? else {
            return Err(invalid_arg("stop", id, "expected the id of an action"));
        };
        if entry.result.is_some() || !entry.is_stoppable {
            let problem = "this action has already ended, or cannot be stopped";
            return Err(Error::action_failed(problem));
        }

        let stop = |entry: &mut AuditEntry, _| {
            entry.stopped_by.get_or_insert_with(|| actor.to_owned());
        };
        self.update(id, stop).await.map(drop)
    }

    pub async fn get(&self, id: &str) -> Result<Option<AuditEntry>> {
        let read = self.0.get_document("reading the audit log", Key::Audit(id));
        let (document, now) = read.await?;

        let mut entry = document.and_then(decode);
        if let Some(entry) = &mut entry {
            entry.detect_interruption(now);
        }
        Ok(entry)
    }

    /// Returns the latest entries, or those that precede the entry with the id `before`.
    pub async fn page(&self, before: Option<&str>) -> Result<AuditPage> {
        let operation = "reading the audit log";
        let limit = PAGE_SIZE as i64 + 1;
        let query = Query::Audit { before, limit };
        let (documents, now) = self.0.list_documents(operation, query).await?;

        let has_more = documents.len() > PAGE_SIZE;
        let documents = documents.into_iter().take(PAGE_SIZE);
        let mut entries: Vec<_> = documents.filter_map(decode).collect();
        for entry in &mut entries {
            entry.detect_interruption(now);
        }
        Ok(AuditPage { entries, has_more })
    }

    fn encode(&self, operation: &'static str, entry: &AuditEntry) -> Result<Document> {
        bson::serialize_to_document(entry).map_err(|error| self.error(operation, error.to_string()))
    }

    fn error(&self, operation: &'static str, problem: String) -> Error {
        Error::store(operation, self.0.qualified_name(AUDIT_COLLECTION), problem)
    }
}

fn decode(document: Document) -> Option<AuditEntry> {
    bson::deserialize_from_document(document).ok()
}
