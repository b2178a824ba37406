//! The queries of the CLI and console.
//!
//! They select by a row's [state](crate::schema::columns::State), and by the
//! [index](crate::rows::deliveries) that has an entry for each outstanding delivery and each dead
//! letter.

mod condition;
mod range;
mod search;
pub(super) mod summary;

use std::{collections::HashSet, sync::Arc, time::Instant};

use async_trait::async_trait;
use toa_outbox_core::{
    error::Result,
    model::{failure::Fault, route::RouteId, row::Date, transition::PARKED},
    store::{
        ReadLimit, StoredId, any_rows,
        inspect::{
            FailureStats, Inspector, KnownRoute, MAX_UNREADABLE, RowDescription, RowQuery,
            RowSummary, SAMPLE_ROWS, ScanDepth, Search, UnreadableReport, cause, group_by_cause,
        },
    },
};

use super::{
    connection::record::Record,
    rows::{
        codec::{self, Projection, column},
        scan::Scan,
        table::Table,
    },
    schema::columns::{
        State::{Dead, New, Partial},
        UNSCHEDULED,
    },
};
use search::SqlSearch;
use summary::summarize;

const MAX_UNKNOWN_ROUTES: usize = 20;

impl Table {
    async fn outstanding_routes(&self) -> Result<Vec<RouteId>> {
        let mut routes = Vec::new();
        for sink in self.distinct("sink", None).await? {
            let matchers = self.distinct("label", Some(&sink)).await?;
            routes.extend(matchers.iter().map(|matcher| RouteId::new(&sink, matcher)));
        }
        Ok(routes)
    }

    async fn read_by_ids(&self, ids: &[StoredId], projection: Projection) -> Result<Vec<Record>> {
        let mut records = self.read_rows(&any_rows(ids.to_vec()), projection).await?;
        // A repeated id may be in several batches.
        let mut seen = HashSet::new();
        records.retain(|record| {
            seen.insert((record.int(column::ID).ok(), record.int(column::STAMP).ok()))
        });
        Ok(records)
    }

    /// Returns the failure of each of the first `max_rows` deliveries of `scan` that has an error,
    /// for the caller to group by cause. `is_dead` says whether `scan` covers dead letters.
    async fn read_failures(
        &self,
        scan: &Scan,
        is_dead: bool,
        max_rows: u64,
    ) -> Result<Vec<FailureStats>> {
        // `lookup` is a subquery for a column of the delivery's row. It refers to the table of
        // deliveries by name, so the scan gets that name as its alias.
        let sql = format!(
            "SELECT sink, error, attempts, dead_at, {}, {}, due, fault FROM ({}) {} \
             WHERE error IS NOT NULL",
            self.lookup("name"),
            self.lookup("event_id"),
            scan.select(
                "sink, error, attempts, dead_at, due, fault, row_id",
                max_rows
            ),
            self.deliveries(),
        );
        let records = self
            .fetch("reading failure statistics", &sql, &scan.params)
            .await?;

        let read = |record: &Record| {
            let error = super::text::decode(record.text(1)?);
            let dead_at = codec::read_date(record, 3);
            // These two values are not times. They mean that the delivery waits for its turn in
            // commit order or in key order.
            let due = record
                .int_opt(6)?
                .filter(|due| ![UNSCHEDULED, PARKED].contains(due));
            // These come from the row, which may be malformed.
            let name = record.text(4).unwrap_or_default();
            let id = record.text(5).unwrap_or_default();

            Ok(FailureStats {
                sink: record.text(0)?.to_owned(),
                cause: cause::of(&error),
                fault: record.text_opt(7)?.and_then(Fault::parse),
                error,
                is_dead,
                deliveries: 1,
                // A delivery also has an error if it was postponed without being attempted.
                was_attempted: record.int(2)? > 0,
                event_names: [name.to_owned()].into(),
                has_more_names: false,
                since: dead_at,
                last: dead_at,
                next_attempt: due.map(Date),
                row: Some(id.to_owned()),
            })
        };
        records.iter().map(read).collect()
    }
}

#[async_trait]
impl Inspector for Table {
    async fn summaries(&self, ids: &[StoredId]) -> Result<Vec<RowSummary>> {
        let records = self.read_by_ids(ids, Projection::Summary).await?;
        Ok(records.iter().map(summarize).collect())
    }

    async fn describe(&self, ids: &[StoredId]) -> Result<Vec<RowDescription>> {
        let records = self.read_by_ids(ids, Projection::Full).await?.into_iter();
        Ok(records.map(|record| self.to_description(record)).collect())
    }

    async fn failure_stats(&self, max_rows: u64) -> Result<Vec<FailureStats>> {
        let mut scans = Vec::new();
        for route in self.outstanding_routes().await? {
            let scan = self.scan_route(&route.sink, &route.matcher);
            scans.push((false, self.marked_routed(scan).await?));
        }
        scans.push((true, self.marked(self.scan_dead(None)).await?));

        let mut failures = Vec::new();
        for (is_dead, scan) in scans {
            failures.extend(self.read_failures(&scan, is_dead, max_rows).await?);
        }

        // A row has an entry for each of the sink's patterns that selects it.
        let mut seen = HashSet::new();
        failures.retain(|failure| {
            seen.insert((failure.is_dead, failure.sink.clone(), failure.row.clone()))
        });
        Ok(group_by_cause(failures))
    }

    /// Reports the unfinished rows that cannot be delivered because they are malformed.
    ///
    /// A sample decodes a limited number of rows in each state, and a full scan all of them. The
    /// report is marked incomplete if a limit on rows, time or findings ends the scan early.
    async fn scan_unreadable(&self, depth: ScanDepth) -> Result<UnreadableReport> {
        let started = Instant::now();
        let mut report = UnreadableReport::default();
        let (states, limit): (&[_], _) = match depth {
            ScanDepth::Sample => (&[New, Partial], SAMPLE_ROWS as usize),
            ScanDepth::Full { .. } => (&[New, Partial, Dead], usize::MAX),
        };

        let mut is_complete = true;
        for &state in states {
            // On PostgreSQL, `marked_state` skips the parts of the index that held only old row
            // versions. That is faster but can miss a row, so a full scan does not use it.
            let scan = match depth {
                ScanDepth::Sample => self.marked_state(state).await?,
                ScanDepth::Full { .. } => self.scan_state(state),
            };
            let mut rows = self
                .read([scan], Projection::Full)
                .limit(ReadLimit::rows(SAMPLE_ROWS));

            let mut scanned = 0;
            while scanned < limit
                && let Some(batch) = rows.next().await?
            {
                scanned += batch.len();
                for record in batch {
                    // A malformed row matters only if it is stuck. It is not if it is finished, or
                    // has valid dead letters and nothing outstanding.
                    if summarize(&record).is_stuck()
                        && let (_, Some(diagnosis)) = self.diagnose(record)
                    {
                        report.add(diagnosis);
                    }
                }
                if started.elapsed() > depth.timeout() || report.count() >= MAX_UNREADABLE {
                    return Ok(report);
                }
            }

            if scanned >= limit {
                is_complete = false;
            }
        }

        report.is_complete = is_complete;
        Ok(report)
    }

    async fn search<'a>(
        &'a self,
        component: &str,
        filter: &RowQuery,
        routes: &[KnownRoute],
    ) -> Result<Arc<dyn Search + 'a>> {
        let search = SqlSearch::new(self, component, filter, routes).await?;
        Ok(Arc::new(search))
    }

    async fn unknown_routes(&self, known: &[RouteId]) -> Result<Vec<(RouteId, u64)>> {
        let mut unknown = Vec::new();
        for route in self.outstanding_routes().await? {
            if !known.contains(&route) && unknown.len() < MAX_UNKNOWN_ROUTES {
                let scan = self.scan_route(&route.sink, &route.matcher);
                unknown.push((route, self.measure(&[scan], u64::MAX).await?.0));
            }
        }

        // A route may have only stale entries.
        unknown.retain(|(_, rows)| *rows > 0);
        Ok(unknown)
    }
}
