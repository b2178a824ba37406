//! Finds when a row was last published.

use bson::{DateTime, doc};
use mongodb::options::Hint;

use crate::{
    error::Result,
    store::mongo::{
        BAD_HINT, MongoStore,
        schema::create::{INDEX_NOT_FOUND, TTL_INDEX},
        timed,
    },
};

impl MongoStore {
    /// Returns the latest `publishedAt`, using our TTL index or else another index on that field.
    /// Without a usable index it returns `None`, rather than scan the collection.
    pub(crate) async fn last_published_at(&self) -> Result<Option<DateTime>> {
        let collection = &self.rows();
        let keys = doc! { "publishedAt": 1 };
        for hint in [Hint::Name(TTL_INDEX.into()), Hint::Keys(keys.clone())] {
            let query = collection
                .find_one(doc! { "published": true, "publishedAt": { "$exists": true } })
                .sort(doc! { "publishedAt": -1 })
                .projection(keys.clone())
                .hint(hint);
            match timed(collection, "finding the last published row", query).await {
                // The hint matches no index, or several.
                Err(error) if error.has_code(BAD_HINT) || error.has_code(INDEX_NOT_FOUND) => {}
                result => return Ok(result?.and_then(|row| row.get_datetime("publishedAt").ok())),
            }
        }
        Ok(None)
    }
}
