//! When rows were done.

use bson::{DateTime, Document, RawDocument, RawDocumentBuf, doc};
use mongodb::options::Hint;

use super::super::{
    BAD_HINT, Store, all, codec,
    migrate::{INDEX_NOT_FOUND, TTL_INDEX},
};
use crate::error::Result;

/// How many of them are looked at.
const MOST: usize = 500;

/// The first of the rows that were done within some time.
#[derive(Debug, Default)]
pub(crate) struct Done {
    /// When each was, in milliseconds since the epoch, and how long that took; none if its id does not tell when it was written.
    pub(crate) rows: Vec<(i64, Option<i64>)>,
    /// Whether there were more.
    pub(crate) more: bool,
}

impl Store {
    /// The rows that were done from one moment until another, as far as they are kept. None where no index tells.
    pub(crate) async fn done_within(&self, from: i64, until: i64) -> Result<Done> {
        let [from, until] = [from, until].map(DateTime::from_millis);
        let range = doc! { "$gte": from, "$lt": until };
        let found = self.find_published(range, 1, MOST as i64 + 1).await?;
        let more = found.len() > MOST;
        let rows = found.iter().take(MOST).filter_map(|row| done(row));
        Ok(Done {
            rows: rows.collect(),
            more,
        })
    }

    /// When a row was last done for good, because every sink that it was owed to has it. None where no index tells.
    pub(crate) async fn done_last(&self) -> Result<Option<DateTime>> {
        let found = self.find_published(doc! { "$exists": true }, -1, 1).await?;
        Ok(found
            .first()
            .and_then(|row| row.get_datetime("publishedAt").ok()))
    }

    /// Finds rows by `publishedAt`, using our TTL index or else another index on that field.
    /// Without a usable index it returns nothing, rather than scan the collection.
    async fn find_published(
        &self,
        range: Document,
        direction: i32,
        limit: i64,
    ) -> Result<Vec<RawDocumentBuf>> {
        let keys = doc! { "publishedAt": 1 };
        for hint in [Hint::Name(TTL_INDEX.into()), Hint::Keys(keys.clone())] {
            let found = self
                .rows
                .find(doc! { "published": true, "publishedAt": &range })
                .sort(doc! { "publishedAt": direction })
                .projection(keys.clone())
                .hint(hint)
                .limit(limit);
            match all(&self.rows, "listing published rows", found).await {
                // The hint matches no index, or several.
                Err(error) if error.has_code(BAD_HINT) || error.has_code(INDEX_NOT_FOUND) => {}
                found => return found,
            }
        }
        Ok(Vec::new())
    }
}

fn done(row: &RawDocument) -> Option<(i64, Option<i64>)> {
    let at = row.get_datetime("publishedAt").ok()?.timestamp_millis();
    let written = codec::row_id_in(row).and_then(|id| id.time());
    Some((at, written.map(|written| (at - written).max(0))))
}
