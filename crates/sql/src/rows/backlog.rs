//! Bounded counts of unfinished rows.
//!
//! In the [index of deliveries](super::deliveries), an entry's `due` is null unless the delivery is
//! outstanding. `lookup` reads a column of an entry's row, and `is_live` excludes the entries whose
//! row is gone. A row's `pending` is the time at which it became due.
//!
//! See the [glossary](toa_outbox_core::glossary) for *delivery* and *matcher*.

use std::collections::HashSet;

use async_trait::async_trait;
use toa_outbox_core::{
    error::Result,
    model::{
        backlog_limit::BacklogLimit,
        failure::{Fault, Reason},
        row::Date,
    },
    store::{
        backlog::{
            Backlog, BacklogStats, LaneBacklog, OldestRow, RowFilter, WaitingPartition,
            ranges_between,
        },
        evidence::UnconfirmedRow,
        state::NEVER,
    },
    util::variant::unknown_variant,
};

use super::{
    codec::{self, Projection, column},
    scan::{Place, Scan, entry},
    table::Table,
};
use crate::{
    connection::{
        driver::{NO_PARAMS, Params},
        record::Record,
    },
    dialect::Dialect,
    schema::columns::State::{Dead, Finished, New, Partial},
    text,
};

const OPERATION: &str = "reading backlog statistics";

/// Finished rows are not counted beyond this.
const MAX_FINISHED: u64 = 1_000_000;

/// An entry of [`Table::list_outstanding`].
struct Outstanding {
    row_id: i64,
    /// `None` if the row's time is unreadable.
    since: Option<i64>,
    /// Set if it is retrying.
    error: Option<Reason>,
    matcher: String,
}

impl Table {
    /// Returns the scans that cover a class of rows. Those of deliveries can repeat a row.
    pub(crate) async fn scans(&self, kind: RowFilter<'_>) -> Result<Vec<Scan>> {
        let now = self.dialect().now();
        Ok(vec![match kind {
            RowFilter::New => self.marked_due().await?,
            RowFilter::Scheduled => self.scan_state(New).and(format!("pending > {now}")),
            RowFilter::Partial => self.marked_state(Partial).await?,
            RowFilter::Dead => self.marked_state(Dead).await?,
            RowFilter::DeadFor(sink) => self.marked(self.scan_dead(Some(sink))).await?,
            RowFilter::AnyDead => self.marked(self.scan_dead(None)).await?,
            RowFilter::OutstandingFor(sink) => {
                let matchers = self.distinct("label", Some(sink)).await?.into_iter();
                return Ok(matchers
                    .map(|matcher| self.scan_route(sink, &matcher))
                    .collect());
            }
        }])
    }

    /// Returns the sinks that have outstanding deliveries, or the matchers of one `sink`.
    pub(crate) async fn distinct(&self, column: &str, sink: Option<&str>) -> Result<Vec<String>> {
        let mut params = Params::default();
        let (condition, order) = match sink {
            Some(sink) => (format!("sink = {}", params.bind(sink)), "label, due"),
            None => ("TRUE".into(), "sink, label, due"),
        };

        let source = self.marked_deliveries("due").await?;
        let range = format!("{source} WHERE due IS NOT NULL AND {condition}");
        self.skip_scan(column, "", &range, &params, order).await
    }

    /// Returns the values of `column` above `start` in `range`, a table with a `WHERE` clause.
    /// Takes one lookup for each, in an index whose `order` starts with that column.
    async fn skip_scan(
        &self,
        column: &str,
        start: &str,
        range: &str,
        params: &Params,
        order: &str,
    ) -> Result<Vec<String>> {
        let mut values: Vec<String> = Vec::new();
        loop {
            let mut params = params.clone();
            let sql = format!(
                "SELECT {column} FROM {range} AND {column} > {} ORDER BY {order} LIMIT 1",
                params.bind(values.last().map_or(start, String::as_str)),
            );
            let Some(next) = self.fetch(OPERATION, &sql, &params).await?.pop() else {
                return Ok(values);
            };
            values.push(next.text(0)?.to_owned());
        }
    }

    /// Returns the number and the total size of the first `max` entries of `scans`.
    pub(crate) async fn measure(&self, scans: &[Scan], max: u64) -> Result<(u64, u64)> {
        let mut rows = 0;
        let mut bytes = 0;
        for scan in scans {
            if self
                .finds_nothing(&scan.select_entries(1), &scan.params)
                .await
            {
                continue;
            }

            let sum = self.dialect().cast("sum(bytes)", "bigint");
            let sql = format!(
                "SELECT count(*), {sum} FROM ({}) entries",
                scan.select_entries(max - rows)
            );
            let totals = self.fetch_one(OPERATION, &sql, &scan.params).await?;
            rows += totals.count(0)?;
            // The sum of no rows is null.
            bytes += totals.int_opt(1)?.map_or(0, i64::unsigned_abs);
        }

        Ok((rows, bytes))
    }

    /// Returns the first `max` outstanding deliveries of `sink` in matcher order, starting at
    /// `matcher` if `operator` is `>=`, or after it if that is `>`.
    async fn list_outstanding(
        &self,
        sink: &str,
        operator: &str,
        matcher: &str,
        max: u64,
    ) -> Result<Vec<Outstanding>> {
        let mut params = Params::default();
        // The table of deliveries, to be read through its index `due`.
        let source = self.marked_deliveries("due").await?;
        // The second column is the time since which the delivery has waited. An operator's replay
        // has waited only since it was requested, however old its row is.
        let sql = format!(
            "SELECT row_id, CASE WHEN replays > 0 AND attempts = 0 THEN due ELSE {} END, \
             error, label, fault FROM {source} \
             WHERE due IS NOT NULL AND sink = {} AND label {operator} {} AND {} \
             ORDER BY label, due, row_id LIMIT {}",
            self.lookup("pending"),
            params.bind(sink),
            params.bind(matcher),
            self.is_live(),
            i64::try_from(max).unwrap_or(i64::MAX),
        );
        let records = self.fetch(OPERATION, &sql, &params).await?;

        let read = |record: &Record| {
            // A fault is set if the relay failed before it sent anything, such as on a template.
            let fault = record.text_opt(4)?.and_then(Fault::parse);
            Ok(Outstanding {
                row_id: record.int(0)?,
                since: record.int(1).ok(),
                error: record
                    .text(2)
                    .ok()
                    .map(|error| Reason::new(text::decode(error), fault)),
                matcher: record.text(3)?.to_owned(),
            })
        };
        records.iter().map(read).collect()
    }

    /// Returns up to `max` outstanding deliveries for each matcher of `sink`.
    async fn list_each_matcher(&self, sink: &str, max: u64) -> Result<Vec<Outstanding>> {
        let mut deliveries = Vec::new();
        let mut operator = ">=";
        let mut matcher = String::new();
        loop {
            let mut page = self.list_outstanding(sink, operator, &matcher, max).await?;
            let Some(last) = page.last().filter(|_| page.len() as u64 >= max) else {
                deliveries.extend(page);
                return Ok(deliveries);
            };

            matcher = last.matcher.clone();
            if page[0].matcher == matcher {
                operator = ">";
            } else {
                // The last matcher was cut off, so read it again from its start.
                page.retain(|delivery| delivery.matcher != matcher);
                operator = ">=";
            }
            deliveries.extend(page);
        }
    }

    /// Counts the rows that are outstanding on `sink`, up to `max`, and those of them that have
    /// failed. Also returns the oldest row, and one of the errors as an example.
    async fn sink_stats(&self, sink: &str, max: u64) -> Result<BacklogStats> {
        let deliveries = self.list_each_matcher(sink, max).await?;

        // A row has a delivery for each of the sink's patterns that selects it.
        let mut rows = HashSet::new();
        let mut failed = HashSet::new();
        for delivery in &deliveries {
            rows.insert(delivery.row_id);
            if delivery.error.is_some() {
                failed.insert(delivery.row_id);
            }
        }

        let oldest = deliveries
            .iter()
            .filter_map(|delivery| Some((delivery.since?, delivery.row_id)))
            .min();
        // Any error will do. Taking the greatest keeps the choice stable between calls.
        let error = deliveries
            .into_iter()
            .filter_map(|delivery| delivery.error)
            .max();

        Ok(BacklogStats {
            rows: max.min(rows.len() as u64),
            failed: failed.len() as u64,
            // At the limit, further failed rows may be uncounted.
            failed_truncated: !failed.is_empty() && rows.len() as u64 >= max,
            error,
            oldest: self.read_oldest(oldest).await?,
            // Only MongoDB outboxes have rows that the Toa framework manages.
            toa_rows: 0,
        })
    }

    /// Looks up the `oldest` row. Returns `None` if there is none, or it was deleted meanwhile.
    async fn read_oldest(&self, oldest: Option<Place>) -> Result<Option<OldestRow>> {
        let Some((since, id)) = oldest else {
            return Ok(None);
        };

        let sql = format!(
            "SELECT event_id, {} FROM {} WHERE id = {id}",
            self.dialect().now(),
            self.quoted()
        );
        let Some(record) = self.fetch(OPERATION, &sql, NO_PARAMS).await?.pop() else {
            return Ok(None);
        };

        let now = record.int(1)?;
        Ok(record.event_id(0).map(|id| OldestRow {
            row: id.to_string(),
            since: Date(since),
            age: now.saturating_sub(since),
        }))
    }

    /// Adds the first `max` rows of `scan` to `backlog`: to its total of unpublished rows, its
    /// counts by lane, and the age of its oldest row. Marks it as truncated if `max` is reached.
    async fn count_lanes(&self, scan: &Scan, max: u64, backlog: &mut LaneBacklog) -> Result<()> {
        let sql = format!(
            "SELECT lane, count(*), min(pending), {} FROM ({}) entries GROUP BY lane",
            self.dialect().now(),
            scan.select("lane, pending", max),
        );
        let groups = self.fetch("counting the backlog", &sql, NO_PARAMS).await?;

        // An unreadable row counts, but may have no lane or no age.
        let mut total = 0;
        for group in groups {
            let rows = group.count(1)?;
            total += rows;
            if let Ok(lane) = group.int(0) {
                *backlog.by_lane.entry(lane as u8).or_default() += rows;
            }
            if let Ok(since) = group.int(2) {
                let age = group.int(3)?.saturating_sub(since);
                backlog.oldest = backlog.oldest.max(Some(age));
            }
        }

        backlog.unpublished += total;
        if total >= max {
            backlog.is_truncated = true;
        }
        Ok(())
    }
}

#[async_trait]
impl Backlog for Table {
    async fn stats(&self, kind: RowFilter<'_>, max: u64) -> Result<BacklogStats> {
        if let RowFilter::OutstandingFor(sink) = kind {
            return self.sink_stats(sink, max).await;
        }

        let scans = self.scans(kind).await?;
        let (rows, _) = self.measure(&scans, max).await?;
        if rows == 0 {
            return Ok(BacklogStats::default());
        }

        let mut firsts = Vec::new();
        for scan in &scans {
            let sql = scan.select_entries(1);
            if let Some(first) = self.fetch(OPERATION, &sql, &scan.params).await?.pop()
                && let Ok(since) = first.int(entry::TIME)
            {
                firsts.push((since, first.int(entry::ID)?));
            }
        }

        Ok(BacklogStats {
            rows,
            oldest: self.read_oldest(firsts.into_iter().min()).await?,
            ..BacklogStats::default()
        })
    }

    async fn count_bytes(&self, kind: RowFilter<'_>, max: u64) -> Result<u64> {
        Ok(self.measure(&self.scans(kind).await?, max).await?.1)
    }

    /// Counts the unpublished, scheduled, dead and finished rows, each up to `max`.
    async fn lane_backlog(&self, max: Option<u64>) -> Result<LaneBacklog> {
        let max = max.unwrap_or(u64::MAX);
        let mut backlog = LaneBacklog::default();

        for scan in [self.marked_due().await?, self.marked_state(Partial).await?] {
            self.count_lanes(&scan, max, &mut backlog).await?;
        }
        backlog.due = backlog.unpublished;

        let scheduled = self.scans(RowFilter::Scheduled).await?;
        backlog.scheduled = self.measure(&scheduled, max).await?.0;
        backlog.scheduled_truncated = backlog.scheduled >= max;

        let dead = self.marked(self.scan_dead(None)).await?;
        let sql = format!(
            "SELECT count(DISTINCT row_id), count(*) FROM ({}) entries",
            dead.select("row_id", max)
        );
        let dead = self.fetch_one(OPERATION, &sql, &dead.params).await?;
        backlog.dead = dead.count(0)?;
        backlog.dead_truncated = dead.count(1)? >= max;

        let finished = [self.marked_state(Finished).await?];
        let max = max.min(MAX_FINISHED);
        let (rows, _) = self.measure(&finished, max).await?;
        backlog.finished = (rows < max).then_some(rows);

        Ok(backlog)
    }

    async fn idle_backlog(&self, max: Option<u64>) -> Result<Option<LaneBacklog>> {
        // The query has no mark. Every row was new once, so that range shows if it would need one.
        if self.marked_state(New).await?.mark.is_some() {
            return Ok(None);
        }

        let max = max.unwrap_or(u64::MAX).min(MAX_FINISHED);
        let sql = format!(
            "SELECT (SELECT count(*) FROM ({}) entries) FROM (SELECT 1) one \
             WHERE NOT EXISTS (SELECT 1 FROM {} WHERE state < {Finished}) \
             AND NOT EXISTS (SELECT 1 FROM {}) AND ({}) IS NULL",
            self.scan_state(Finished).select("id", max),
            self.dialect().indexed(&self.name, "due"),
            self.deliveries(),
            self.scan_unconfirmed().select("id", 1),
        );
        let Some(record) = self.fetch(OPERATION, &sql, NO_PARAMS).await?.pop() else {
            return Ok(None);
        };

        let rows = record.count(0)?;
        Ok(Some(LaneBacklog {
            finished: (rows < max).then_some(rows),
            ..LaneBacklog::default()
        }))
    }

    async fn count_dropped(&self, sink: &str, partition: &str, max: u64) -> Result<u64> {
        // A row has an entry for each of the sink's patterns that selects it.
        let scan = self.scan_dropped(sink, partition);
        let entries = scan.select("row_id", max);
        let sql = format!("SELECT count(DISTINCT row_id), count(*) FROM ({entries}) entries");

        let counts = Record::single(self.poll(OPERATION, &sql, &scan.params).await?);
        let is_truncated = counts.count(1)? >= max;
        Ok(if is_truncated { max } else { counts.count(0)? })
    }

    async fn waiting_partitions(&self, sink: &str, max: usize) -> Result<Vec<WaitingPartition>> {
        self.list_waiting(sink, max).await
    }

    async fn has_waiting_rows(&self) -> Result<bool> {
        let waiting = self.scan_state(Finished).and_time("=", NEVER.0);
        let (rows, _) = self.measure(&[waiting], 1).await?;
        Ok(rows > 0)
    }

    async fn find_unconfirmed(&self, since: Date, max: u64) -> Result<Vec<UnconfirmedRow>> {
        let mut dated = self.scan_unconfirmed().and_time(">=", since.0);
        // Rows stay in the index once they are replayed, and must not hide later ones.
        dated.is_descending = true;
        let mut records = self.read([dated, self.scan_undated()], Projection::Summary);

        let mut rows = Vec::new();
        while (rows.len() as u64) < max
            && let Some(batch) = records.next().await?
        {
            rows.extend(batch.iter().map(|record| UnconfirmedRow {
                name: record.text(column::NAME).ok().map(str::to_owned),
                evidence: codec::read_evidence(record),
            }));
        }

        rows.truncate(usize::try_from(max).unwrap_or(usize::MAX));
        Ok(rows)
    }

    async fn count_dead(&self, sink: &str, max: u64) -> Result<u64> {
        let scan = self.marked(self.scan_dead(Some(sink))).await?;
        let (entries, _) = self.measure(std::slice::from_ref(&scan), max).await?;
        if !(2..max).contains(&entries) {
            return Ok(entries);
        }

        // A row has an entry for each of the sink's patterns that selects it.
        let entries = scan.select("row_id", max);
        let sql = format!("SELECT count(DISTINCT row_id) FROM ({entries}) entries");
        let count = self.fetch_one(OPERATION, &sql, &scan.params).await?;
        Ok(count.count(0)?)
    }

    async fn unregistered_dead_sinks(&self, registered: &[&str], _: u64) -> Result<Vec<String>> {
        let source = self.dialect().indexed(&self.deliveries(), "dead_sink");
        // MySQL has no partial indexes, so the condition would pass every outstanding delivery.
        let condition = match self.dialect() {
            Dialect::MySql => "TRUE",
            Dialect::Postgres | Dialect::Sqlite => "dead_at IS NOT NULL",
        };

        let mut sinks = Vec::new();
        for (start, end) in ranges_between(registered) {
            let mut params = Params::default();
            let end = end.map_or("TRUE".into(), |end| format!("sink < {}", params.bind(end)));
            let range = format!("{source} WHERE {condition} AND {end}");
            let found = self.skip_scan("sink", start, &range, &params, "sink, dead_at");
            sinks.extend(found.await?);
        }

        Ok(sinks)
    }

    async fn size(&self, limit: BacklogLimit) -> Result<u64> {
        let scans = [
            self.marked_due().await?,
            self.marked_state(Partial).await?,
            self.marked_state(Dead).await?,
        ];

        let (rows, bytes) = self.measure(&scans, limit.value()).await?;
        #[deny(clippy::wildcard_enum_match_arm)]
        match limit {
            BacklogLimit::Rows(_) => Ok(rows),
            BacklogLimit::Bytes(_) => Ok(bytes),
            _ => unknown_variant(),
        }
    }
}
