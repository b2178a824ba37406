//! Read-only row queries for the CLI and console.

mod failures;
mod malformed;
mod published;
mod query;

use bson::{Bson, Document, RawDocumentBuf, doc};
use mongodb::{
    Cursor,
    options::{FindOptions, ReadConcern},
};

use super::{MongoStore, fetch_all, opaque, timed, with_hint};
use crate::{
    error::Result,
    store::inspect::{EVENT_KEY_PATHS, RowSummary},
};

/// Returns an aggregation expression for the key of the event at the field path `event`.
pub(super) fn event_key_expr(event: &str) -> Bson {
    let paths = EVENT_KEY_PATHS.iter();
    paths.rfold(Bson::Null, |fallback, path| {
        Bson::from(doc! { "$ifNull": [format!("{event}.{path}"), fallback] })
    })
}

fn summary_projection() -> Document {
    let content = ["origin", "state", "trailers", "input", "payload"];
    let fields = content.map(|field| (format!("event.{field}"), Bson::Int32(0)));
    fields.into_iter().collect()
}

impl MongoStore {
    async fn open_cursor(
        &self,
        filter: Document,
        index: Option<&str>,
        options: FindOptions,
    ) -> Result<Cursor<RawDocumentBuf>> {
        let collection = &self.rows();
        let query = with_hint(index, |hint| {
            let mut options = options.clone();
            options.hint = hint;
            options.read_concern = Some(ReadConcern::majority());
            collection.find(filter.clone()).with_options(options)
        });
        timed(collection, "querying rows", query).await
    }

    pub(crate) async fn find_by_ids(&self, ids: &[Bson]) -> Result<Vec<RawDocumentBuf>> {
        let collection = &self.rows();
        let query = collection.find(doc! { "_id": { "$in": ids.to_vec() } });
        let query = query.read_concern(ReadConcern::majority());
        let mut rows = fetch_all(collection, "reading rows by id", query).await?;
        for filter in ids.iter().filter_map(opaque::id_filter) {
            let query = self.aggregate_opaque(filter, &[]);
            rows.extend(fetch_all(collection, "reading rows by id", query).await?);
        }
        Ok(rows)
    }

    pub(crate) async fn summaries(&self, ids: &[Bson]) -> Result<Vec<RowSummary>> {
        let collection = &self.rows();
        let query = collection.find(doc! { "_id": { "$in": ids.to_vec() } });
        let query = query.projection(summary_projection());
        let rows = fetch_all(collection, "reading row summaries", query).await?;
        Ok(rows.iter().map(|row| RowSummary::from_raw(row)).collect())
    }
}
