//! Read-only row queries for the CLI and console.
//!
//! All use the connection's read concern, `local`. With a mix of read concerns, a query could
//! return an older state of a row than the previous one did.

mod failures;
mod history;
mod malformed;
mod query;
mod scan;
mod search;
mod slice;
pub(super) mod summary;

use crate::error::MongoErrorExt;
use std::sync::Arc;

use async_trait::async_trait;
use bson::{Document, RawDocumentBuf, doc};
use toa_outbox_core::{
    error::Result,
    model::{event::EventKind, extended_json, route::RouteId},
    store::{
        StoredId,
        backlog::RowFilter,
        inspect::{
            FailureStats, Inspector, KnownRoute, RowDescription, RowQuery, RowSummary,
            SCAN_TIMEOUT, ScanDepth, Search, UnreadableReport,
        },
    },
};

use super::{
    codec,
    collection::MongoStore,
    connection::request::{fetch_all, timed},
};
use search::MongoSearch;
use summary::{summarize, summary_projection};

/// How many rows at each end of the outbox show which kinds of event it has.
const KIND_SAMPLE_ROWS: i64 = 40;

const MAX_UNKNOWN_ROUTES: i32 = 20;

fn has_id(ids: &[StoredId]) -> Document {
    let ids: Vec<_> = ids.iter().map(StoredId::to_bson).collect();
    doc! { "_id": { "$in": ids } }
}

#[async_trait]
impl Inspector for MongoStore {
    async fn summaries(&self, ids: &[StoredId]) -> Result<Vec<RowSummary>> {
        let collection = &self.rows();
        let query = collection
            .find(has_id(ids))
            .projection(summary_projection());
        let rows = fetch_all(collection, "reading row summaries", query).await?;
        Ok(rows.iter().map(|raw| summarize(raw)).collect())
    }

    async fn describe(&self, ids: &[StoredId]) -> Result<Vec<RowDescription>> {
        let collection = &self.rows();
        let query = collection.find(has_id(ids));
        let rows = fetch_all(collection, "reading rows by id", query).await?;

        let describe = |raw: RawDocumentBuf| RowDescription {
            summary: summarize(&raw),
            fetched: self.decode(&raw),
            problem: self.diagnose(&raw).map(|diagnosis| diagnosis.message),
            fields: match Document::try_from(raw) {
                Ok(row) => extended_json::relaxed(row.into()),
                Err(error) => format!("unreadable BSON: {error}").into(),
            },
        };
        Ok(rows.into_iter().map(describe).collect())
    }

    async fn failure_stats(&self, max_rows: u64) -> Result<Vec<FailureStats>> {
        Self::failure_stats(self, max_rows).await
    }

    async fn sample_kinds(&self) -> Result<Vec<EventKind>> {
        // Toa's rows may lack our indexes, so no route is worth a query.
        if self.read_toa_outbox().await?.is_some() {
            return Ok(vec![EventKind::Change, EventKind::Named]);
        }

        let collection = &self.rows();
        let mut kinds = Vec::new();
        for direction in [-1, 1] {
            let query = collection
                .find(doc! {})
                .limit(KIND_SAMPLE_ROWS)
                .sort(doc! { "$natural": direction })
                .projection(doc! { "event.name": 1 });
            for row in fetch_all(collection, "sampling rows", query).await? {
                let kind = match row.get_document("event").map(|event| event.get_str("name")) {
                    Ok(Ok(_)) => EventKind::Named,
                    Ok(Err(_)) => EventKind::Change,
                    Err(_) => continue,
                };
                if !kinds.contains(&kind) {
                    kinds.push(kind);
                }
            }
        }
        Ok(kinds)
    }

    async fn scan_unreadable(&self, depth: ScanDepth) -> Result<UnreadableReport> {
        Self::scan_unreadable(self, depth).await
    }

    async fn unknown_routes(&self, known: &[RouteId]) -> Result<Vec<(RouteId, u64)>> {
        let known: Vec<String> = known.iter().map(RouteId::to_string).collect();
        let route = doc! { "$concat": ["$deliveries.sink", "/", "$deliveries.label"] };
        let stages = [
            doc! { "$unwind": "$deliveries" },
            doc! { "$group": { "_id": route, "rows": { "$sum": 1_i64 } } },
            doc! { "$match": { "_id": { "$nin": known, "$type": "string" } } },
            doc! { "$sort": { "_id": 1 } },
            doc! { "$limit": MAX_UNKNOWN_ROUTES },
        ];

        let query = self.run_pipeline(RowFilter::Partial, &stages, Some(SCAN_TIMEOUT));
        let operation = "scanning for unregistered sinks";
        let groups = match timed(&self.rows(), operation, query).await {
            // Best effort: report nothing if the scan times out.
            Err(error) if error.is_timeout() => Vec::new(),
            result => result?,
        };

        let route = |group: &RawDocumentBuf| {
            let rows = codec::get_i64(group, "rows")?.unsigned_abs();
            Some((RouteId::parse(group.get_str("_id").ok()?)?, rows))
        };
        Ok(groups.iter().filter_map(route).collect())
    }

    async fn search<'a>(
        &'a self,
        component: &str,
        filter: &RowQuery,
        routes: &[KnownRoute],
    ) -> Result<Arc<dyn Search + 'a>> {
        let search = MongoSearch::new(self, component, filter, routes).await?;
        Ok(Arc::new(search))
    }
}
