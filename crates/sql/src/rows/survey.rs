//! Keeps the [low-water marks](super::mark) of an outbox current.
//!
//! A mark says where the live entries of an index range are, so that a scan need not pass the dead
//! ones that PostgreSQL keeps while an old transaction is open.
//!
//! A survey lists the first live entries of a range, in all lanes. It starts from the previous
//! mark, or from the start once that has expired. The more dead entries it passes then, the later
//! the new mark expires, so such scans take a bounded share of the time.

use std::time::Duration;

use toa_outbox_core::{error::Result, store::BATCH_SIZE, util::lock::lock};
use tokio::time::Instant;

use super::{mark::Mark, scan::Scan, table::Table};
use crate::{
    connection::{
        driver::{NO_PARAMS, list},
        record::integers,
    },
    dialect::Dialect,
    schema::columns::State::{self, Dead, Finished, New, Partial},
};

const OPERATION: &str = "finding the oldest rows";

/// How far a floor stays behind the server's clock, so that few transactions commit behind it.
const MARGIN_MS: i64 = 10_000;

/// A range is read from its start unless that passes this many entries.
const MIN_ENTRIES: u32 = 5000;

/// How long a mark lasts for each entry passed: about 50 times as long as passing it takes.
const LIFETIME_PER_ENTRY: Duration = Duration::from_micros(50);

/// The least time between the surveys of a range that needs its mark, and of one that does not.
const INTERVAL: Duration = Duration::from_secs(1);
const UNNEEDED_INTERVAL: Duration = Duration::from_secs(30);

impl Table {
    /// Gives `range` its mark, if it needs one. Add conditions that vary to the result.
    pub(crate) async fn marked(&self, range: Scan) -> Result<Scan> {
        let mark = self.survey(&range, None).await?;
        Ok(range.with_mark(mark))
    }

    /// Like [`marked`](Self::marked), for a range that new rows enter at their `pending` time.
    pub(crate) async fn marked_routed(&self, range: Scan) -> Result<Scan> {
        let new = self.survey(&self.scan_state(New), None).await?;
        let mark = self.survey(&range, new).await?;
        Ok(range.with_mark(mark))
    }

    pub(crate) async fn marked_state(&self, state: State) -> Result<Scan> {
        match state {
            Partial | Dead => self.marked_routed(self.scan_state(state)).await,
            New | Finished => self.marked(self.scan_state(state)).await,
        }
    }

    /// Returns `true` if the latest survey of some range found many dead entries, or is running.
    pub(crate) fn may_need_marks(&self) -> bool {
        lock(&self.marks).values().any(|slot| {
            slot.try_lock().map_or(true, |mark| {
                mark.as_ref().is_some_and(|mark| mark.is_needed)
            })
        })
    }

    /// Scans the new rows that are due when each query runs.
    pub(crate) async fn marked_due(&self) -> Result<Scan> {
        let is_due = format!("pending <= {}", self.dialect().now());
        Ok(self.marked_state(New).await?.and(is_due))
    }

    /// Returns a condition for the deliveries of the partly delivered rows, if those are a few
    /// among many dead entries. This stands in for a mark where deliveries are not read by time.
    pub(crate) async fn few_outstanding(&self) -> Result<Option<String>> {
        let partial = self.marked_state(Partial).await?;
        if partial.mark.is_none() {
            return Ok(None);
        }

        let sql = partial.select("id", BATCH_SIZE);
        let rows = self.poll(OPERATION, &sql, NO_PARAMS).await?;
        let ids = list(integers(&rows, 0)?);
        Ok((rows.len() < BATCH_SIZE as usize).then(|| format!("row_id IN ({ids})")))
    }

    /// Returns the table from which to read outstanding deliveries in the order of `index`.
    pub(crate) async fn marked_deliveries(&self, index: &str) -> Result<String> {
        let table = self.deliveries();
        Ok(match self.few_outstanding().await? {
            // The offset keeps the outer query from choosing the index.
            Some(rows) => format!("(SELECT * FROM {table} WHERE {rows} OFFSET 0) {table}"),
            None => self.dialect().indexed(&table, index),
        })
    }

    /// Returns `true` if expiry has left only dead entries, and there is no recent row. The
    /// search for the highest id would then pass them all.
    pub(crate) async fn is_emptied(&self) -> Result<bool> {
        if !self.is_quiet() {
            return Ok(false);
        }

        let finished = self.marked_state(Finished).await?.mark;
        let Some(mark) = finished.filter(|mark| mark.stragglers.is_empty()) else {
            return Ok(false);
        };

        let recent = [New, Partial, Finished].map(|state| {
            let scan = self
                .scan_state(state)
                .and_time(">=", mark.floor)
                .and_time("<=", mark.floor + 2 * MARGIN_MS);
            format!("({})", scan.select("id", 1))
        });
        let sql = recent.join(" UNION ALL ");
        Ok(self.finds_nothing(&sql, NO_PARAMS).await)
    }

    /// Returns the low-water mark of `range`, from the cache if it is recent. Only PostgreSQL has
    /// marks.
    ///
    /// Pass the mark of the new rows as `inflow` if `range` holds partly delivered rows or their
    /// deliveries. A new row that fails for some sink moves into such a range with its original
    /// time, which may lie before the range's own floor. So the result covers the times of `inflow`
    /// too.
    async fn survey(&self, range: &Scan, inflow: Option<Mark>) -> Result<Option<Mark>> {
        if self.dialect() != Dialect::Postgres {
            return Ok(None);
        }

        // Marks are cached by the SQL of their range. The slot stays locked during the survey, so
        // concurrent callers share one.
        let key = range.params.inline(&range.source, self.dialect());
        let slot = lock(&self.marks).entry(key).or_default().clone();
        let mut slot = slot.lock().await;

        // A range with few dead entries does not need its mark, so it is surveyed less often.
        let is_current = |mark: &Mark| {
            let interval = if mark.is_needed {
                INTERVAL
            } else {
                UNNEEDED_INTERVAL
            };
            mark.surveyed_at.elapsed() < interval
        };

        if !slot.as_ref().is_some_and(is_current) {
            // A mark hides entries that appear behind it, as after a late commit. So once it has
            // expired, the survey starts from the beginning again.
            let previous = slot.clone().filter(|mark| Instant::now() < mark.expires_at);
            let mut mark = self.read_mark(range.clone().with_mark(previous)).await?;
            if let Some(inflow) = inflow {
                mark.floor = mark.floor.min(inflow.floor);
                mark.stragglers.extend(inflow.stragglers);
            }
            *slot = Some(mark);
        }

        Ok(slot.clone())
    }

    /// Computes the low-water mark of `range` from the times of its first live entries.
    ///
    /// Also counts the index entries, live or dead, that the server has read to find them. That
    /// decides whether the mark is worth using, and how long it lasts.
    async fn read_mark(&self, range: Scan) -> Result<Mark> {
        let (time, id) = range.order;
        // A range is ordered by a time column and an id column. The latter is `id` in the outbox,
        // and `row_id` in its table of deliveries.
        let table = if id == "id" {
            self.quoted()
        } else {
            self.deliveries()
        };
        // A query for the number of index entries that this session has read from the table and its
        // partitions. Unlike a duration, that does not depend on load.
        let counter = format!(
            "SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid))::bigint FROM pg_index \
             WHERE indrelid = ANY ('{table}'::regclass::oid \
             || ARRAY(SELECT relid::oid FROM pg_partition_tree('{table}')))"
        );

        // The listed times become stragglers, and the last becomes the floor. So a few old rows
        // that keep failing do not hold the floor back. Finished rows, which are scanned by
        // `done_at`, are deleted oldest first and never linger like that, so the first is enough.
        let limit = if time == "done_at" {
            1
        } else {
            BATCH_SIZE as usize
        };

        // The floor stays behind `horizon`, because open transactions may still commit rows with
        // recent times. The query returns one column: the horizon, the counter, the times, and the
        // counter again.
        let horizon = format!("{} - {MARGIN_MS}", self.dialect().now());
        let range = range.and(format!("{time} < {horizon}"));
        let sql = format!(
            "SELECT {horizon} UNION ALL {counter} UNION ALL ({}) UNION ALL {counter}",
            range.resumed(self.dialect()).select(time, limit),
        );
        let records = self.poll(OPERATION, &sql, &range.params).await?;

        let mut values = Vec::new();
        for record in &records {
            // The counter is null for a table without indexes.
            values.push(record.int_opt(0)?.unwrap_or(0));
        }
        let [horizon, before, times @ .., after] = &values[..] else {
            unreachable!("three parts of the query return one row each");
        };

        let entries_read = u32::try_from(after - before).unwrap_or(0);
        let now = Instant::now();
        Ok(Mark {
            // If the page is not full, it has every live entry before the horizon.
            floor: *times.get(limit - 1).unwrap_or(horizon),
            stragglers: times.iter().copied().collect(),
            // A survey that started from a mark did not pass the dead entries, so its count says
            // nothing. It keeps the previous mark's verdict and expiry.
            is_needed: range.mark.is_some() || entries_read >= MIN_ENTRIES,
            surveyed_at: now,
            expires_at: range
                .mark
                .map_or(now + LIFETIME_PER_ENTRY * entries_read, |mark| {
                    mark.expires_at
                }),
        })
    }
}
