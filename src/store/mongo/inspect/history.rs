//! Bounds the requests that search the finished rows.

use bson::{Document, doc};
use futures::{Stream, stream::try_unfold};
use mongodb::options::Hint;

use crate::{
    error::{BAD_HINT, Error, INDEX_NOT_FOUND, NO_QUERY_EXECUTION_PLANS, Result},
    model::row::Date,
    store::{
        id::value_candidates,
        inspect::{RowQuery, SCAN_WINDOW},
        mongo::{
            collection::MongoStore,
            connection::request::timed,
            schema::ddl::{EVENT_KEY_PATHS, HISTORY_INDEX, TTL_INDEX},
        },
    },
};

/// Returns `true` if a hint matches no index, several, or one that cannot answer the query.
fn is_unusable_hint(error: &Error) -> bool {
    [BAD_HINT, INDEX_NOT_FOUND, NO_QUERY_EXECUTION_PLANS]
        .into_iter()
        .any(|code| error.has_code(code))
}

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

    /// Splits the finished rows that match the condition `rows` into slices of about
    /// [`SCAN_WINDOW`] rows by `publishedAt`, and returns the condition of each. Searching one
    /// slice per request keeps each request from timing out.
    ///
    /// Rows with equal times share a slice, and so do all rows if `publishedAt` has no index.
    pub(super) fn slices(
        &self,
        rows: Document,
        filter: &RowQuery,
    ) -> impl Stream<Item = Result<Document>> + use<'_> {
        let (direction, within, beyond) = if filter.newest {
            (-1, "$gte", "$lt")
        } else {
            (1, "$lte", "$gt")
        };
        let progress = filter.progress.clone();

        // The state is the condition of the rows that no slice has covered yet.
        try_unfold(Some(rows.clone()), move |rest| {
            let rows = rows.clone();
            let progress = progress.clone();
            async move {
                let Some(rest) = rest else { return Ok(None) };
                let end = self
                    .nth_published_at(rest.clone(), direction, SCAN_WINDOW)
                    .await?;
                let Some(end) = end else {
                    // What is left is the last slice.
                    return Ok(Some((rest, None)));
                };

                progress.add_slice();
                let slice = doc! { "$and": [rest], "publishedAt": { within: end } };
                // The new bound implies the earlier ones, so start from `rows` to avoid nesting.
                let rest = doc! { "$and": [rows], "publishedAt": { beyond: end } };
                Ok(Some((slice, Some(rest))))
            }
        })
    }

    /// Returns the `publishedAt` at `offset` among the finished `rows`, sorted in `direction`.
    ///
    /// Uses our TTL index, or else another index on that field, and never scans the collection.
    async fn nth_published_at(
        &self,
        rows: Document,
        direction: i32,
        offset: usize,
    ) -> Result<Option<Date>> {
        let collection = &self.rows();
        let keys = doc! { "publishedAt": 1 };
        for hint in [Hint::Name(TTL_INDEX.into()), Hint::Keys(keys)] {
            let query = collection
                .find_one(rows.clone())
                .sort(doc! { "publishedAt": direction })
                .skip(offset as u64)
                .projection(doc! { "_id": 0, "publishedAt": 1 })
                .hint(hint);
            match timed(collection, "finding a published row", query).await {
                Err(error) if is_unusable_hint(&error) => {}
                result => {
                    let time = result?.and_then(|row| row.get_datetime("publishedAt").ok());
                    return Ok(time.map(Date::from));
                }
            }
        }
        Ok(None)
    }
}
