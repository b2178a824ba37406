//! Finds the rows of a key.

use bson::{Document, doc};
use mongodb::options::Hint;
use toa_outbox_core::{
    error::Result,
    store::{id::value_candidates, inspect::SCAN_WINDOW},
};

use super::slice::is_unusable_hint;
use crate::{
    collection::MongoStore,
    connection::request::timed,
    schema::ddl::{EVENT_KEY_PATHS, HISTORY_INDEX},
};

/// Matches the rows with this ordering key, event key or entity id.
pub(super) fn has_key(key: &str) -> Document {
    let values = value_candidates(key);
    let by_event = |path| doc! { format!("event.{path}"): { "$in": &values } };
    let mut branches = Vec::from(EVENT_KEY_PATHS.map(by_event));
    branches.push(doc! { "key": key });
    doc! { "$or": branches }
}

impl MongoStore {
    /// Returns the condition under which the optional key index has the finished rows of `key`.
    ///
    /// Returns `None` if there is no such index, if the key may be a document, which it cannot look
    /// up, or if the key has too many rows to sort in one request.
    pub(super) async fn indexed_history(&self, key: &str) -> Result<Option<Document>> {
        let collection = &self.rows();
        let mut rows = has_key(key);
        rows.insert("published", true);

        let max = SCAN_WINDOW as u64;
        let count = collection
            .count_documents(rows.clone())
            .hint(Hint::Name(HISTORY_INDEX.into()))
            .limit(max);
        match timed(collection, "counting the rows of a key", count).await {
            Err(error) if is_unusable_hint(&error) => Ok(None),
            count => Ok((count? < max).then_some(rows)),
        }
    }
}
