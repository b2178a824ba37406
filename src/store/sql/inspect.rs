//! The queries of the CLI and console.
//!
//! A row is `New` until its deliveries are recorded, `Partial` while some are outstanding, `Dead`
//! once only dead letters are left, and otherwise finished. A second table has an entry for each
//! outstanding delivery and each dead letter.

mod condition;
mod search;
pub(super) mod summary;

use std::{collections::HashSet, sync::Arc, time::Instant};

use async_trait::async_trait;
use futures::{
    StreamExt, TryStreamExt,
    future::ready,
    stream::{self, BoxStream},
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
use crate::{
    error::Result,
    model::{failure::Fault, route::RouteId, row::Date, transition::PARKED},
    store::{
        ReadLimit, StoredId, any_rows,
        inspect::{
            Coverage, FailureStats, Inspector, KnownRoute, MAX_UNREADABLE, RowDescription,
            RowMatch, RowQuery, RowSummary, SAMPLE_ROWS, ScanDepth, StateFilter, UnreadableReport,
            cause, group_by_cause,
        },
        state,
    },
};
use condition::Condition;
use search::key_spellings;
use summary::summarize;

const MAX_UNKNOWN_ROUTES: usize = 20;

impl Table {
    async fn outstanding_routes(&self) -> Result<Vec<RouteId>> {
        let mut routes = Vec::new();
        for sink in self.distinct("sink", None).await? {
            let labels = self.distinct("label", Some(&sink)).await?;
            routes.extend(labels.iter().map(|label| RouteId::new(&sink, label)));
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
                labels: [name.to_owned()].into(),
                has_more_labels: false,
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
            let scan = self.scan_route(&route.sink, &route.label);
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

    /// Returns the rows that `filter` selects, as streams for the caller to merge: one for the ids
    /// that the filter lists, or else one for each index to search.
    async fn query<'a>(
        &'a self,
        component: &str,
        filter: &RowQuery,
        routes: &[KnownRoute],
    ) -> Result<Vec<BoxStream<'a, Result<RowMatch>>>> {
        let condition = filter.condition.as_ref().map(Condition::new).transpose()?;
        let checks = Arc::new((key_spellings(filter), condition));

        // The streams outlive the borrowed arguments, so they share a copy.
        let query = Arc::new((component.to_owned(), filter.clone(), routes.to_vec()));
        let to_match = move |record: Record| {
            let (component, filter, routes) = &*query;
            // `RowQuery::select` leaves keys and fields to the store.
            let (keys, condition) = &*checks;
            if let Some(condition) = condition
                && !condition.matches(&self.to_fields(record.clone()))
            {
                return None;
            }

            // Decode the record. `select` below then applies the filter, for which `routes` tell
            // which sinks a new row is for.
            let matched = self.to_match(component, record, filter.needs_validation())?;
            let has_key = keys.is_empty() || matched.row.key.iter().any(|key| keys.contains(key));
            filter.select(matched, routes).filter(|_| has_key)
        };

        if !filter.ids.is_empty() {
            // An id is typed as text, which may denote several stored values.
            let ids: Vec<_> = filter
                .ids
                .iter()
                .flat_map(|id| StoredId::candidates(id))
                .collect();
            let rows = self.read_by_ids(&ids, Projection::Full).await?;
            let mut rows: Vec<_> = rows.into_iter().filter_map(to_match).collect();
            rows.sort_by_key(|matched| filter.sort_key(&matched.row));
            return Ok(vec![stream::iter(rows).map(Ok).boxed()]);
        }

        // A summary leaves out the payload.
        let projection = if filter.needs_validation() || filter.condition.is_some() {
            Projection::Full
        } else {
            Projection::Summary
        };
        // The index of dead letters lists a row once for each of them, so drop the repeats.
        let may_repeat = filter.state() == StateFilter::Dead;
        let streams = self.searches(filter).await?.into_iter().map(|search| {
            let mut seen = HashSet::new();
            let to_match = to_match.clone();
            let select = move |record: Record| {
                let id = record.int(column::ID).ok();
                let matched = to_match(record).filter(|_| !may_repeat || seen.insert(id));
                ready(Ok(matched))
            };
            search
                .into_stream(projection)
                .try_filter_map(select)
                .boxed()
        });

        Ok(streams.collect())
    }

    async fn coverage(&self, filter: &RowQuery, _: &[KnownRoute]) -> Result<Coverage> {
        let mut coverage = Coverage::Complete;
        if filter.window().is_some() {
            for search in self.searches(filter).await? {
                if let Some((time, _)) = search.find_slice_end().await? {
                    let time = state::finished_at(Some(Date(time)));
                    coverage = coverage.max(Coverage::stopping_at(time, filter));
                }
            }
        }

        Ok(coverage)
    }

    async fn unknown_routes(&self, known: &[RouteId]) -> Result<Vec<(RouteId, u64)>> {
        let mut unknown = Vec::new();
        for route in self.outstanding_routes().await? {
            if !known.contains(&route) && unknown.len() < MAX_UNKNOWN_ROUTES {
                let scan = self.scan_route(&route.sink, &route.label);
                unknown.push((route, self.measure(&[scan], u64::MAX).await?.0));
            }
        }

        // A route may have only stale entries.
        unknown.retain(|(_, rows)| *rows > 0);
        Ok(unknown)
    }
}
