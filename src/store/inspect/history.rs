//! Queries on when rows were published.

use bson::{DateTime, Document, RawDocument, RawDocumentBuf, doc};
use mongodb::options::Hint;

use super::super::{
    BAD_HINT, Store, codec, fetch_all,
    migrate::{INDEX_NOT_FOUND, TTL_INDEX},
};
use crate::error::Result;

const MAX_ROWS: usize = 500;

#[derive(Debug, Default)]
pub(crate) struct PublishHistory {
    /// Each row's publication time and latency, in milliseconds. The latency is `None` if the id
    /// has no timestamp.
    pub(crate) rows: Vec<(i64, Option<i64>)>,
    pub(crate) has_more: bool,
}

impl Store {
    pub(crate) async fn published_between(&self, from: i64, until: i64) -> Result<PublishHistory> {
        let [from, until] = [from, until].map(DateTime::from_millis);
        let range = doc! { "$gte": from, "$lt": until };
        let rows = self.find_published(range, 1, MAX_ROWS as i64 + 1).await?;
        let has_more = rows.len() > MAX_ROWS;
        let rows = rows
            .iter()
            .take(MAX_ROWS)
            .filter_map(|row| publish_timing(row));
        Ok(PublishHistory {
            rows: rows.collect(),
            has_more,
        })
    }

    /// Returns the latest `publishedAt`, or `None` if there is none or it is not indexed.
    pub(crate) async fn last_published_at(&self) -> Result<Option<DateTime>> {
        let rows = self.find_published(doc! { "$exists": true }, -1, 1).await?;
        Ok(rows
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
            let query = self
                .rows
                .find(doc! { "published": true, "publishedAt": &range })
                .sort(doc! { "publishedAt": direction })
                .projection(keys.clone())
                .hint(hint)
                .limit(limit);
            match fetch_all(&self.rows, "listing published rows", query).await {
                // The hint matches no index, or several.
                Err(error) if error.has_code(BAD_HINT) || error.has_code(INDEX_NOT_FOUND) => {}
                result => return result,
            }
        }
        Ok(Vec::new())
    }
}

fn publish_timing(row: &RawDocument) -> Option<(i64, Option<i64>)> {
    let published_at = row.get_datetime("publishedAt").ok()?.timestamp_millis();
    let created_at = codec::read_row_id(row).and_then(|id| id.timestamp_millis());
    let latency = created_at.map(|created_at| (published_at - created_at).max(0));
    Some((published_at, latency))
}
