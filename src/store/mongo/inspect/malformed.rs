//! Finds rows that can never be delivered.

use std::time::Instant;

use bson::{Document, doc};
use mongodb::options::FindOptions;

use crate::{
    error::{MAX_TIME_EXPIRED, Result},
    model::route::RouteId,
    store::{
        backlog::RowFilter,
        codec,
        inspect::{
            MAX_UNREADABLE, SAMPLE_ROWS, SCAN_TIMEOUT, ScanDepth, UnreadableReport, display_id,
        },
        mongo::{MongoStore, migrate, timed},
    },
};

/// Selects all unpublished rows. Only the client can verify a digest, or tell whether text is UTF-8.
fn unpublished_filters() -> [(Document, Option<&'static str>); 2] {
    [RowFilter::New, RowFilter::Partial].map(|kind| (kind.filter(), Some(kind.index())))
}

impl MongoStore {
    /// Returns filters for possibly undeliverable rows, each with its index. No index covers rows
    /// whose `published` is not a boolean, so they are included only with `full_scan`.
    pub(super) fn suspect_filters(full_scan: bool) -> Vec<(Document, Option<&'static str>)> {
        // "Not a date" as a negated range, which can use the index, unlike a negated `$type`.
        let undated = doc! { "$not": { "$gte": bson::DateTime::MIN } };
        let incomplete = doc! { "published": true, "publishedAt": undated, "dead": null };
        let mut filters = vec![(incomplete, Some(migrate::TTL_INDEX))];
        filters.extend(unpublished_filters());
        if full_scan {
            filters.push((doc! { "published": { "$nin": [true, false] } }, None));
        }
        filters
    }

    /// A validator avoids a collection scan, because it rejects a non-boolean `published`.
    pub(crate) async fn scan_unreadable(&self, depth: ScanDepth) -> Result<UnreadableReport> {
        let started = Instant::now();
        let mut report = UnreadableReport::default();
        let (filters, limit) = match depth {
            ScanDepth::Sample => (unpublished_filters().to_vec(), Some(SAMPLE_ROWS.into())),
            ScanDepth::Full { has_validator } => (Self::suspect_filters(!has_validator), None),
        };
        let scan = async {
            let mut is_complete = true;
            for (filter, index) in filters {
                let options = FindOptions::builder()
                    .max_time(depth.timeout())
                    .limit(limit);
                let (mut rows, mut scanned) =
                    (self.open_cursor(filter, index, options.build()).await?, 0);
                let operation = "scanning for unreadable rows";
                while timed(&self.rows(), operation, rows.advance()).await? {
                    if started.elapsed() > depth.timeout() || report.count() >= MAX_UNREADABLE {
                        return Ok(false);
                    }
                    report.add(self, rows.current());
                    scanned += 1;
                }
                is_complete &= Some(scanned) != limit;
            }
            Ok(is_complete)
        };
        let result: Result<bool> = scan.await;
        report.is_complete = match result {
            Err(error) if error.has_code(MAX_TIME_EXPIRED) => false,
            result => result?,
        };
        Ok(report)
    }

    /// Returns the id of a row that has no `notBefore`, but is due too late to count as backlog.
    pub(crate) async fn find_postdated(&self) -> Result<Option<String>> {
        let stages = [
            doc! { "$match": { "notBefore": null } },
            doc! { "$limit": 1 },
            doc! { "$project": { "_id": 1 } },
        ];
        let query = self.run_pipeline(RowFilter::Scheduled, &stages, Some(SCAN_TIMEOUT));
        match timed(&self.rows(), "scanning for postdated rows", query).await {
            // Best effort: report nothing if the scan times out.
            Err(error) if error.has_code(MAX_TIME_EXPIRED) => Ok(None),
            result => Ok(result?.first().map(|row| display_id(row))),
        }
    }

    /// Returns up to 20 routes that rows list but that are not in `known`, with their row counts.
    pub(crate) async fn unknown_routes(&self, known: &[RouteId]) -> Result<Vec<(RouteId, u64)>> {
        let known: Vec<String> = known.iter().map(RouteId::to_string).collect();
        let route = doc! { "$concat": ["$deliveries.sink", "/", "$deliveries.label"] };
        let stages = [
            doc! { "$unwind": "$deliveries" },
            doc! { "$group": { "_id": route, "rows": { "$sum": 1_i64 } } },
            doc! { "$match": { "_id": { "$nin": known, "$type": "string" } } },
            doc! { "$sort": { "_id": 1 } },
            doc! { "$limit": 20 },
        ];
        let query = self.run_pipeline(RowFilter::Partial, &stages, Some(SCAN_TIMEOUT));
        let operation = "scanning for unregistered routes";
        let groups = match timed(&self.rows(), operation, query).await {
            // Best effort: report nothing if the scan times out.
            Err(error) if error.has_code(MAX_TIME_EXPIRED) => Vec::new(),
            result => result?,
        };
        let route = |group: &bson::RawDocumentBuf| {
            let rows = codec::get_i64(group, "rows")?.unsigned_abs();
            Some((RouteId::parse(group.get_str("_id").ok()?)?, rows))
        };
        Ok(groups.iter().filter_map(route).collect())
    }
}
