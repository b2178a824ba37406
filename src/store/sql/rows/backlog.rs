//! Bounded counts of unfinished rows.

use std::collections::{HashMap, HashSet};

use async_trait::async_trait;

use super::{
    codec::{self, Projection, column},
    scan::Scan,
    table::Table,
};
use crate::{
    error::Result,
    model::{
        backlog_limit::BacklogLimit,
        failure::{Fault, Reason},
        row::Date,
    },
    store::{
        BATCH_SIZE, StoredId,
        backlog::{Backlog, BacklogStats, LaneBacklog, OldestRow, RowFilter, ranges_between},
        evidence::UnconfirmedRow,
        sql::{
            connection::driver::{NO_PARAMS, Params, Record},
            dialect::Dialect,
            schema::columns::{DEAD, FINISHED, NEW, PARTIAL},
            text,
        },
    },
};

const OPERATION: &str = "reading backlog statistics";

/// Finished rows are not counted beyond this.
const MAX_FINISHED: u64 = 1_000_000;

impl Table {
    /// Returns the scans that cover a class of rows. Those of deliveries can repeat a row.
    pub(crate) async fn scans(&self, kind: RowFilter<'_>) -> Result<Vec<Scan>> {
        let now = self.dialect().now();
        Ok(vec![match kind {
            RowFilter::New => self.marked_due().await?,
            RowFilter::Scheduled => self.scan_state(NEW).and(format!("pending > {now}")),
            RowFilter::Partial => self.marked_state(PARTIAL).await?,
            RowFilter::Dead => self.marked_state(DEAD).await?,
            RowFilter::DeadFor(sink) => self.marked(self.scan_dead(Some(sink))).await?,
            RowFilter::AnyDead => self.marked(self.scan_dead(None)).await?,
            RowFilter::OutstandingFor(sink) => {
                let labels = self.distinct("label", Some(sink)).await?.into_iter();
                return Ok(labels.map(|label| self.scan_route(sink, &label)).collect());
            }
        }])
    }

    /// Returns the sinks that have outstanding deliveries, or the labels of one `sink`.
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
            match self.fetch_one(OPERATION, &sql, &params).await?.text(0) {
                Some(value) => values.push(value.to_owned()),
                None => return Ok(values),
            }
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
            (rows, bytes) = (rows + totals.count(0), bytes + totals.count(1));
        }

        Ok((rows, bytes))
    }

    /// Returns the row id, due time, error, label and fault of the first `max` outstanding deliveries
    /// of `sink`, among the labels that compare to `label` as `operator` says.
    async fn list_outstanding(
        &self,
        sink: &str,
        operator: &str,
        label: &str,
        max: u64,
    ) -> Result<Vec<Record>> {
        let mut params = Params::default();
        let source = self.marked_deliveries("due").await?;
        // A replay has been due only since it was requested, however old its row is.
        let sql = format!(
            "SELECT row_id, CASE WHEN replays > 0 AND attempts = 0 THEN due ELSE {} END, \
             CASE WHEN attempts > 0 THEN error END, label, fault FROM {source} WHERE due IS NOT NULL \
             AND sink = {} AND label {operator} {} AND {} ORDER BY label, due, row_id LIMIT {}",
            self.lookup("pending", "TRUE"),
            params.bind(sink),
            params.bind(label),
            self.is_live(),
            i64::try_from(max).unwrap_or(i64::MAX),
        );
        self.fetch(OPERATION, &sql, &params).await
    }
}

#[async_trait]
impl Backlog for Table {
    async fn stats(&self, kind: RowFilter<'_>, max: u64) -> Result<BacklogStats> {
        let mut stats = BacklogStats::default();
        // The due times and ids of the rows that may be the oldest.
        let mut candidates = Vec::new();
        if let RowFilter::OutstandingFor(sink) = kind {
            let mut failed = HashSet::new();
            let mut start = Some((">=", String::new()));
            while let Some((operator, label)) = start.take() {
                let mut records = self.list_outstanding(sink, operator, &label, max).await?;
                let label_of = |record: &Record| record.text(3).unwrap_or_default().to_owned();
                // Each label counts with up to `max` entries, so read one that was cut off again.
                if let Some(last) = records.last().filter(|_| records.len() as u64 >= max) {
                    let last = label_of(last);
                    start = Some(if label_of(&records[0]) == last {
                        (">", last)
                    } else {
                        records.retain(|it| it.text(3) != Some(&last));
                        (">=", last)
                    });
                }
                candidates.extend(records.iter().map(|it| (it.int(1), it.int(0))));
                let failures = records.iter().filter(|it| it.text(2).is_some());
                failed.extend(failures.map(|it| it.int(0)));
                let errors = records
                    .iter()
                    .filter_map(|record| Some((record.text(2)?, record.text(4))));
                let error = errors.max().map(|(error, fault)| {
                    Reason::new(text::decode(error), fault.and_then(Fault::parse))
                });
                stats.error = stats.error.max(error);
            }
            let ids: HashSet<i64> = candidates.iter().map(|(_, id)| *id).collect();
            stats.rows = max.min(ids.len() as u64);
            stats.failed = failed.len() as u64;
            stats.failed_truncated = stats.failed > 0 && stats.rows >= max;
        } else {
            let scans = self.scans(kind).await?;
            stats.rows = self.measure(&scans, max).await?.0;
            for scan in scans.iter().filter(|_| stats.rows > 0) {
                let records = self
                    .fetch(OPERATION, &scan.select_entries(1), &scan.params)
                    .await?;
                candidates.extend(records.iter().map(|it| (it.int(2), it.int(0))));
            }
        }
        if let Some((since, id)) = candidates.into_iter().min() {
            let sql = format!(
                "SELECT event_id, {} FROM {} WHERE id = {id}",
                self.dialect().now(),
                self.quoted()
            );
            let record = self.fetch_one(OPERATION, &sql, NO_PARAMS).await?;
            stats.oldest = record.event_id(0).map(|id| OldestRow {
                row: id.to_string(),
                since: Date(since),
                age: record.int(1).saturating_sub(since),
            });
        }
        Ok(stats)
    }

    async fn first_by_lane(&self, kind: RowFilter<'_>) -> Result<Vec<StoredId>> {
        // Polls read by time, so they reach a lane that is missing here only much later.
        let mut rows = self.read(self.scans(kind).await?, Projection::Summary);
        let mut found = Vec::new();
        while found.len() < BATCH_SIZE as usize
            && let Some(batch) = rows.next().await?
        {
            for record in &batch {
                found.extend(codec::read_lane(record).zip(codec::stored_id(record)));
            }
        }

        let mut lanes = HashSet::new();
        found.retain(|(lane, _)| lanes.insert(*lane));
        Ok(found.into_iter().map(|(_, id)| id).collect())
    }

    async fn count_bytes(&self, kind: RowFilter<'_>, max: u64) -> Result<u64> {
        Ok(self.measure(&self.scans(kind).await?, max).await?.1)
    }

    async fn lane_backlog(&self, max: Option<u64>) -> Result<LaneBacklog> {
        let max = max.unwrap_or(u64::MAX);
        let mut backlog = LaneBacklog::default();
        for scan in [self.marked_due().await?, self.marked_state(PARTIAL).await?] {
            let sql = format!(
                "SELECT lane, count(*), min(pending), {} FROM ({}) entries GROUP BY lane",
                self.dialect().now(),
                scan.select("lane, pending", max),
            );
            let before = backlog.unpublished;
            for lane in self
                .fetch("counting unpublished rows", &sql, NO_PARAMS)
                .await?
            {
                backlog.unpublished += lane.count(1);
                let age = lane.int(3).saturating_sub(lane.int(2));
                backlog.oldest = backlog.oldest.max(Some(age));
                *backlog.by_lane.entry(lane.int(0) as u8).or_default() += lane.count(1);
            }
            backlog.is_truncated |= backlog.unpublished - before >= max;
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
        (backlog.dead, backlog.dead_truncated) = (dead.count(0), dead.count(1) >= max);

        let finished = [self.marked_state(FINISHED).await?];
        let max = max.min(MAX_FINISHED);
        backlog.finished = Some(self.measure(&finished, max).await?.0).filter(|rows| *rows < max);

        Ok(backlog)
    }

    async fn count_dropped(
        &self,
        sink: &str,
        partitions: &[&str],
        max: u64,
    ) -> Result<Vec<(String, u64)>> {
        let names =
            HashMap::<_, _>::from_iter(partitions.iter().map(|&it| (text::encode_key(it), it)));
        let mut params = Params::default();
        let sql = format!(
            "SELECT unroutable, count(DISTINCT row_id) FROM (SELECT unroutable, row_id FROM {} \
             WHERE unroutable IS NOT NULL AND sink = {} AND unroutable IN ({}) AND {} \
             ORDER BY unroutable, row_id LIMIT {max}) entries GROUP BY unroutable",
            self.dialect().indexed(&self.deliveries(), "unroutable"),
            params.bind(sink),
            params.bind_all(names.keys()),
            self.is_live(),
        );
        let groups = self
            .poll("counting dropped messages", &sql, &params)
            .await?;
        let groups = groups.iter();
        Ok(groups
            .filter_map(|it| Some(((*names.get(it.text(0)?)?).to_owned(), it.count(1))))
            .collect())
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
                name: record.text(column::NAME).map(str::to_owned),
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
        Ok(count.count(0))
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
            self.marked_state(PARTIAL).await?,
            self.marked_state(DEAD).await?,
        ];

        let (rows, bytes) = self.measure(&scans, limit.value()).await?;
        Ok(match limit {
            BacklogLimit::Rows(_) => rows,
            BacklogLimit::Bytes(_) => bytes,
        })
    }
}
