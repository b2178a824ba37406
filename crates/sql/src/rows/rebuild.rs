//! Compares everything that is derived from the rows with them for `check`, and rebuilds it for
//! `init`. Neither stops relays or writers.
//!
//! Three things are derived:
//!
//! - The [index of deliveries](super::deliveries), whose entries are *live* unless they are stale.
//! - The *usage* is the total size of the unfinished rows, by which SQLite enforces a size limit.
//! - The *key counters* hold the last number of each key, in an outbox with key order.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use toa_outbox_core::{
    error::Result,
    store::{
        BATCH_SIZE,
        check::{Drift, DriftKind},
        inspect::SCAN_TIMEOUT,
    },
    util::text::{at_least, counted, plural},
};

use super::{
    deliveries::{OPERATION, RowScope},
    table::Table,
};
use crate::{
    connection::{
        driver::{NO_PARAMS, list},
        request::retry_conflicts,
    },
    dialect::Dialect,
    error::SqlFailure,
    schema::{columns::State::Finished, section::Section},
};

impl Table {
    /// Returns the problems that `check` finds in the index of deliveries, the usage, the key
    /// counters, the generated columns and the uniqueness of event ids. The scans of the index and
    /// the counters stop after [`SCAN_TIMEOUT`].
    pub(crate) async fn derived_drift(&self) -> Result<Vec<Drift>> {
        let database = &self.database;
        let name = &self.name;
        let mut drift = self.index_drift().await?;

        if self.has_wrong_usage().await? {
            let message = format!(
                "{name}_usage differs from the size of the rows, so the size limit is wrong"
            );
            drift.push(Drift::repairable(DriftKind::Broken, message, name));
        }

        // A counter below the numbers of its rows would put new events before older ones.
        // `if_counters` yields `false` if there are no counters, or this user may not read them.
        let behind = database.has_counter_behind(name, Instant::now() + SCAN_TIMEOUT);
        if if_counters(behind.await)? {
            let counters = format!("{name}_keys");
            drift.push(Drift::counters_behind(DriftKind::Broken, &counters, name));
        }

        // A copy by `CREATE TABLE ... AS` turns generated columns into plain ones.
        if let Some(column) = self.find_plain_column().await? {
            let message =
                format!("column {column} is not generated, so new rows are never delivered");
            let remedy = "create a new outbox with `toa-outbox init`, and copy the rows into it";
            drift.push(Drift::new(DriftKind::Broken, message, remedy));
        }

        // PostgreSQL makes the unique index of a partitioned table include the partition key.
        if database.allows_duplicate_ids(name).await? {
            let message = "the partitioned table accepts several rows with one event_id; all are \
                           delivered, but consumers take them for duplicates";
            let remedy = "leave event_id to its default, or use ids that never repeat";
            drift.push(Drift::new(DriftKind::Unmanaged, message, remedy));
        }

        Ok(drift)
    }

    /// Reports the missing, wrong and stale entries in the index of deliveries. Each of the two
    /// scans stops after `SCAN_TIMEOUT`, and its count is then reported as a lower bound.
    async fn index_drift(&self) -> Result<Vec<Drift>> {
        let deliveries = self.deliveries();
        let mut drift = Vec::new();

        // Find the rows whose entries differ.
        let mut rows = self.indexed_rows(RowScope::All).await?;
        let mut count = 0;
        let started = Instant::now();
        while started.elapsed() < SCAN_TIMEOUT
            && let Some(unindexed) = self.next_unindexed(&mut rows).await?
        {
            count += unindexed.len();
        }
        if count > 0 {
            let rows = plural(at_least(count, started.elapsed() >= SCAN_TIMEOUT), "row");
            let message = format!(
                "{deliveries} has missing or wrong entries for {rows}, whose deliveries \
                 are neither sent nor counted"
            );
            drift.push(Drift::repairable(DriftKind::Broken, message, &self.name));
        }

        // Find the stale entries. `next_stale` advances the row id `after` by one page each time.
        let mut after = Some(i64::MIN);
        let mut count = 0;
        let started = Instant::now();
        while started.elapsed() < SCAN_TIMEOUT
            && let Some(stale) = self.next_stale(&mut after).await?
        {
            count += stale.len();
        }
        if count > 0 {
            let count = at_least(count, started.elapsed() >= SCAN_TIMEOUT);
            let rows = counted(count, "row that is", "rows that are");
            let message = format!("{deliveries} has entries for {rows} gone, which are ignored");
            drift.push(Drift::repairable(DriftKind::Stale, message, &self.name));
        }

        Ok(drift)
    }

    /// Deletes stale entries, repairs the others, recounts the usage and raises the key counters.
    pub(crate) async fn rebuild(&self) -> Result<()> {
        let database = &self.database;
        let name = &self.name;

        // Delete the stale entries, page by page: `next_stale` advances `after`. The statement
        // checks each entry again, but on MySQL it can still delete one that has just become live.
        // `reindex` then restores it.
        let mut after = Some(i64::MIN);
        while let Some(stale) = self.next_stale(&mut after).await? {
            let sql = format!(
                "{} WHERE row_id IN ({}) AND NOT ({})",
                self.dialect().delete_from(&self.deliveries()),
                list(&stale),
                self.is_live(),
            );
            if !stale.is_empty() {
                self.write_batch(|| database.update(OPERATION, name, &sql, NO_PARAMS))
                    .await?;
            }
        }

        let pause = Duration::ZERO;
        self.reindex(self.indexed_rows(RowScope::All).await?, pause)
            .await?;
        if self.has_wrong_usage().await? {
            // The DDL recounts the usage, and restores the triggers that maintain it.
            database.create(Section::Outbox, name).await?;
        }

        let raise = || async {
            let mut session = database.session("raising the key counters", name).await?;
            database.raise_counters(&mut session, name).await
        };
        // It is no error if there are no counters, or this user may not write them.
        if_counters(retry_conflicts(raise).await)
    }

    /// Reads the page of entries `after` a row id. Returns the row ids of those that are stale, or
    /// `None` after the last page.
    async fn next_stale(&self, after: &mut Option<i64>) -> Result<Option<BTreeSet<i64>>> {
        let Some(id) = *after else {
            return Ok(None);
        };

        let sql = format!(
            "SELECT row_id, CASE WHEN {} THEN 1 END FROM {} WHERE row_id > {id} \
             ORDER BY row_id LIMIT {BATCH_SIZE}",
            self.is_live(),
            self.dialect().by_primary_key(&self.deliveries()),
        );
        let records = self.fetch(OPERATION, &sql, NO_PARAMS).await?;

        *after = None;
        if let Some(last) = records.get(BATCH_SIZE as usize - 1) {
            *after = Some(last.int(0)?);
        }

        let mut stale = BTreeSet::new();
        for record in &records {
            if record.int_opt(1)?.is_none() {
                stale.insert(record.int(0)?);
            }
        }
        Ok(Some(stale))
    }

    async fn has_wrong_usage(&self) -> Result<bool> {
        if self.dialect() != Dialect::Sqlite {
            return Ok(false);
        }

        let sql = format!(
            "SELECT (SELECT bytes FROM {}_usage) \
             IS NOT coalesce(sum(size), 0) FROM {} \
             WHERE state < {Finished}",
            self.name,
            self.quoted(),
        );

        let differs = self
            .fetch_one("measuring the rows", &sql, NO_PARAMS)
            .await?;
        Ok(differs.flag(0)?)
    }

    /// Returns a column that has lost its expression, as in a copy by `CREATE TABLE ... AS`.
    async fn find_plain_column(&self) -> Result<Option<String>> {
        let name = &self.name;
        let columns = "('pending', 'size')";
        let sql = match self.dialect() {
            Dialect::Postgres => format!(
                "SELECT attname::text FROM pg_attribute WHERE attrelid = to_regclass('{name}') \
                 AND attname IN {columns} AND attgenerated = ''"
            ),
            Dialect::MySql => format!(
                "SELECT column_name FROM information_schema.columns WHERE table_schema = database() \
                 AND table_name = '{name}' AND column_name IN {columns} \
                 AND coalesce(generation_expression, '') = ''"
            ),
            Dialect::Sqlite => format!(
                "SELECT name FROM pragma_table_xinfo('{name}') WHERE name IN {columns} AND hidden = 0"
            ),
        };

        Ok(self.database.catalog(NO_PARAMS, &sql).await?.pop())
    }
}

/// Passes if the outbox has no counters, or this user may not use them, as only triggers need to.
fn if_counters<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(error) if error.is_unauthorized() || SqlFailure::MissingTable.caused(&error) => {
            Ok(T::default())
        }
        result => result,
    }
}
