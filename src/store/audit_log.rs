//! What operators did from the console: who, when, what, and how many. The server forgets it after three months.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use mongodb::{Collection, Database, options::IndexOptions};
use serde::{Deserialize, Serialize};

use super::{all, migrate, within};
use crate::error::Result;

/// The collection, in the database of the rows.
pub(crate) const COLLECTION: &str = "outbox_actions";

/// How long an action is remembered.
const KEPT: Duration = Duration::from_secs(90 * 86_400);

/// How many of them are listed.
const LISTED: i64 = 100;

/// Something that an operator did.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Action {
    #[serde(rename = "_id")]
    pub(crate) id: String,
    pub(crate) who: String,
    /// In a word, such as `replay`.
    pub(crate) what: String,
    /// To what, in words.
    pub(crate) subject: String,
    pub(crate) at: DateTime,
    /// None while it goes on, or where the program ended before it did.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ended: Option<Ended>,
}

/// How an action ended.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Ended {
    pub(crate) at: DateTime,
    /// How many dead letters or sinks it changed.
    pub(crate) done: u64,
    /// What came of it, in words.
    pub(crate) outcome: String,
    #[serde(rename = "failed")]
    pub(crate) has_failed: bool,
}

#[derive(Clone)]
pub(crate) struct Journal(Collection<Document>);

impl Journal {
    pub(crate) fn new(database: &Database) -> Self {
        Self(super::by_majority(database, COLLECTION))
    }

    /// Writes down that an action begins. Majority: what cannot be written down is not to be done.
    pub(crate) async fn begin(&self, action: &Action) -> Result<()> {
        let expiry = IndexOptions::builder().expire_after(KEPT).build();
        // Who may not make an index keeps the entries for good.
        let index = migrate::index(doc! { "at": 1 }, expiry);
        let _ = self.0.create_index(index).await;
        let actions = self.0.clone_with_type::<Action>();
        let written = actions.insert_one(action);
        within(&self.0, "writing down an action", written)
            .await
            .map(drop)
    }

    /// Writes down how an action ended.
    pub(crate) async fn end(&self, id: &str, ended: &Ended) -> Result<()> {
        let written = async {
            let ended = doc! { "$set": { "ended": bson::serialize_to_bson(ended)? } };
            self.0.update_one(doc! { "_id": id }, ended).await
        };
        within(&self.0, "writing down how an action ended", written)
            .await
            .map(drop)
    }

    /// The latest actions, the newest first; or the one of this id.
    pub(crate) async fn look(&self, id: Option<&str>) -> Result<Vec<Action>> {
        let filter = id.map_or_else(Document::new, |id| doc! { "_id": id });
        let found = self.0.find(filter).sort(doc! { "at": -1 }).limit(LISTED);
        let found = all(&self.0, "reading what operators did", found).await?;
        let actions = found.into_iter().map(bson::deserialize_from_document);
        Ok(actions.filter_map(Result::ok).collect())
    }
}
