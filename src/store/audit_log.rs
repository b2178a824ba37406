//! What operators did from the console: who, when, what, and how many. The server forgets it after three months.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use mongodb::{Collection, Database, options::IndexOptions};
use serde::{Deserialize, Serialize};

use super::{fetch_all, migrate, timed};
use crate::error::Result;

/// The collection, in the database of the rows.
pub(crate) const COLLECTION: &str = "outbox_actions";

/// How long an action is remembered.
const RETENTION: Duration = Duration::from_secs(90 * 86_400);

/// How many of them are listed.
const MAX_ENTRIES: i64 = 100;

/// Something that an operator did.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct AuditEntry {
    #[serde(rename = "_id")]
    pub(crate) id: String,
    pub(crate) actor: String,
    /// In a word, such as `replay`.
    pub(crate) action: String,
    /// To what, in words.
    pub(crate) subject: String,
    pub(crate) at: DateTime,
    /// None while it goes on, or where the program ended before it did.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) result: Option<AuditResult>,
}

/// How an action ended.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct AuditResult {
    pub(crate) at: DateTime,
    /// How many dead letters or sinks it changed.
    pub(crate) affected: u64,
    /// What came of it, in words.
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

    /// Writes down that an action begins. Majority: what cannot be written down is not to be done.
    pub(crate) async fn begin(&self, entry: &AuditEntry) -> Result<()> {
        let expiry = IndexOptions::builder().expire_after(RETENTION).build();
        // Who may not make an index keeps the entries for good.
        let index = migrate::index(doc! { "at": 1 }, expiry);
        let _ = self.0.create_index(index).await;
        let entries = self.0.clone_with_type::<AuditEntry>();
        let request = entries.insert_one(entry);
        timed(&self.0, "writing down an action", request)
            .await
            .map(drop)
    }

    /// Writes down how an action ended.
    pub(crate) async fn end(&self, id: &str, result: &AuditResult) -> Result<()> {
        let request = async {
            let update = doc! { "$set": { "result": bson::serialize_to_bson(result)? } };
            self.0.update_one(doc! { "_id": id }, update).await
        };
        timed(&self.0, "writing down how an action ended", request)
            .await
            .map(drop)
    }

    /// The latest actions, the newest first; or the one of this id.
    pub(crate) async fn list(&self, id: Option<&str>) -> Result<Vec<AuditEntry>> {
        let filter = id.map_or_else(Document::new, |id| doc! { "_id": id });
        let query = self
            .0
            .find(filter)
            .sort(doc! { "at": -1 })
            .limit(MAX_ENTRIES);
        let documents = fetch_all(&self.0, "reading what operators did", query).await?;
        let entries = documents.into_iter().map(bson::deserialize_from_document);
        Ok(entries.filter_map(Result::ok).collect())
    }
}
