//! Maintains `<table>_deliveries`, the index of the rows' outstanding, dead and unroutable
//! deliveries.
//!
//! The rows are the truth. The index differs from them after one of the tables was restored, moved
//! or truncated on its own:
//!
//! - A *stale* entry belongs to a row that is gone, or has no entries. Every query ignores it.
//! - A missing or wrong entry hides a delivery, so relays keep looking for those, and repair them.

use std::{
    borrow::Cow,
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use super::{
    codec::{self, Projection, column},
    scan::{HAS_ENTRIES, Rows},
    table::Table,
};
use crate::{
    error::Result,
    model::{
        failure::Reason,
        route::RouteId,
        row::RowRef,
        transition::{Attempt, apply::RowState},
    },
    store::{
        id::stored_refs,
        sql::{
            connection::{
                driver::{NO_PARAMS, Params, Record, list, or_null},
                session::Session,
            },
            schema::columns::{DEAD, DELIVERY_COLUMNS, FINISHED, PARTIAL, UNSCHEDULED},
            text,
        },
    },
};

pub(crate) const OPERATION: &str = "comparing the deliveries with the rows";

/// Entries per `INSERT`, to stay within the limits on the number of parameters.
const INSERT_SIZE: usize = 1000;

/// The columns after `row_id`, as they are [stored](text).
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Entry<'a> {
    sink: &'a str,
    label: &'a str,
    due: Option<i64>,
    dead_at: Option<i64>,
    replays: i64,
    attempts: i64,
    error: Option<Cow<'a, str>>,
    key: Option<&'a str>,
    seq: Option<i64>,
    unroutable: Option<String>,
    fault: Option<&'a str>,
}

impl<'a> Entry<'a> {
    /// Returns the entries of the row in `record`, if its state is `row`.
    fn derive(record: &'a Record, row: &'a RowState) -> Vec<Self> {
        let entry =
            |route: &'a RouteId, attempt: Attempt, error: Option<&'a Reason>, due: Option<i64>| {
                let is_in_sequence =
                    due.is_some() && attempt.replays == 0 && row.not_before.is_none();
                let sequence = record.text(column::KEY).zip(record.int_opt(column::SEQ));
                let (key, seq) = sequence.filter(|_| is_in_sequence).unzip();
                let dead = row.dead.iter().find(|dead| dead.route == *route);
                Self {
                    sink: &route.sink,
                    label: &route.label,
                    due,
                    dead_at: dead.map(|it| it.at.0),
                    replays: attempt.replays.into(),
                    attempts: attempt.attempts.into(),
                    error: error.map(|error| text::encode(error)),
                    key,
                    seq,
                    unroutable: None,
                    fault: error.and_then(Reason::fault_name),
                }
            };
        let outstanding = row.deliveries.as_deref().unwrap_or_default();
        // A route is both outstanding and dead if it was orphaned while the row was scheduled.
        let dead = row
            .dead
            .iter()
            .filter(|dead| outstanding.iter().all(|it| it.route != dead.route));
        let outstanding = outstanding.iter().map(|it| {
            let due = it.next_attempt_at.map_or(UNSCHEDULED, |at| at.max(0));
            entry(&it.route, it.attempt, it.error.as_ref(), Some(due))
        });
        let dead = dead.map(|it| entry(&it.route, it.attempt, Some(&it.error), None));
        let skipped = row
            .skipped
            .iter()
            .filter(|it| !row.is_unfinished(&it.route));
        let unroutable = skipped.filter(|it| it.partition.is_some()).map(|it| Self {
            sink: &it.route.sink,
            label: &it.route.label,
            unroutable: it.partition.as_deref().map(text::encode_key),
            ..Self::default()
        });
        outstanding.chain(dead).chain(unroutable).collect()
    }

    /// Reads the [`DELIVERY_COLUMNS`].
    fn read(record: &'a Record) -> Self {
        Self {
            sink: record.text(1).unwrap_or_default(),
            label: record.text(2).unwrap_or_default(),
            due: record.int_opt(3),
            dead_at: record.int_opt(4),
            replays: record.int(5),
            attempts: record.int(6),
            error: record.text(7).map(Cow::from),
            key: record.text(8),
            seq: record.int_opt(9),
            unroutable: record.text(10).map(str::to_owned),
            fault: record.text(11),
        }
    }

    fn to_sql(&self, row_id: i64, params: &mut Params) -> String {
        let columns = [
            row_id.to_string(),
            params.bind(self.sink),
            params.bind(self.label),
            or_null(self.due),
            or_null(self.dead_at),
            self.replays.to_string(),
            self.attempts.to_string(),
            params.bind_opt(self.error.as_deref()),
            params.bind_opt(self.key),
            or_null(self.seq),
            params.bind_opt(self.unroutable.as_deref()),
            params.bind_opt(self.fault),
        ];
        format!("({})", columns.join(", "))
    }
}

impl Table {
    /// Replaces the entries of `rows`, which `session` has locked.
    pub(super) async fn write_index(
        &self,
        session: &mut Session,
        rows: &[(&Record, RowState)],
    ) -> Result<()> {
        let table = self.deliveries();
        let sql = format!(
            "{} WHERE row_id IN ({})",
            self.dialect().delete_from(&table),
            list(rows.iter().map(|(record, _)| record.int(column::ID)))
        );
        session.script(&sql).await?;

        let mut params = Params::default();
        let mut values = Vec::new();
        for (record, row) in rows {
            let entries = Entry::derive(record, row).into_iter();
            values.extend(entries.map(|it| it.to_sql(record.int(column::ID), &mut params)));
        }

        for values in values.chunks(INSERT_SIZE) {
            let sql = format!(
                "INSERT INTO {table} ({DELIVERY_COLUMNS}) VALUES {}",
                values.join(", ")
            );
            session.update(&sql, &params).await?;
        }

        Ok(())
    }

    /// Returns the rows that have entries. Few scheduled or finished rows do, and none of those
    /// entries is outstanding, so they are searched only if `is_thorough`.
    pub(crate) async fn indexed_rows(&self, is_thorough: bool) -> Result<Rows> {
        let scans = if is_thorough {
            let [partial, dead, finished] = [PARTIAL, DEAD, FINISHED].map(|it| self.scan_state(it));
            let scheduled = self.scan_new().and("not_before IS NOT NULL");
            vec![partial, dead, scheduled, finished]
        } else {
            vec![
                self.marked_state(PARTIAL).await?,
                self.marked_state(DEAD).await?,
            ]
        };

        let rows = self.read(scans, Projection::Summary);
        Ok(rows.matching(HAS_ENTRIES.into()))
    }

    /// Returns those of the next rows whose entries are missing or wrong, or `None` at the end.
    pub(super) async fn next_unindexed(&self, rows: &mut Rows) -> Result<Option<Vec<RowRef>>> {
        let Some(records) = rows.next().await? else {
            return Ok(None);
        };

        let ids = list(records.iter().map(|it| it.int(column::ID)));
        let source = self.dialect().by_primary_key(&self.deliveries());
        let sql = format!("SELECT {DELIVERY_COLUMNS} FROM {source} WHERE row_id IN ({ids})");
        let entries = self.fetch(OPERATION, &sql, NO_PARAMS).await?;
        let mut stored = HashMap::<i64, BTreeSet<Entry<'_>>>::new();
        for entry in &entries {
            stored
                .entry(entry.int(0))
                .or_default()
                .insert(Entry::read(entry));
        }
        let mut suspects = HashMap::new();
        for record in &records {
            let id = record.int(column::ID);
            let row = codec::parse_state(record);
            let expected = BTreeSet::from_iter(Entry::derive(record, &row));
            // If the state is unreadable, only its entries keep the row outstanding.
            if !expected.is_empty() && stored.get(&id) != Some(&expected) {
                suspects.insert(id, record.text(column::DELIVERY));
            }
        }
        // Leave out the rows that changed between the two queries.
        let entries: Vec<_> = suspects.keys().map(|id| (*id, 0)).collect();
        let current = self
            .read_entries(entries, Projection::Summary)
            .next()
            .await?;
        let unchanged = current.iter().flatten().filter(|record| {
            suspects.get(&record.int(column::ID)) == Some(&record.text(column::DELIVERY))
        });
        let unindexed = unchanged.filter_map(codec::read_ref);
        Ok(Some(unindexed.collect()))
    }

    /// Repairs the entries of `rows`, and returns the number of rows that needed it. Waits for
    /// `pause` after each page that did not. Safe while relays and writers run.
    pub(crate) async fn reindex(&self, mut rows: Rows, pause: Duration) -> Result<usize> {
        let mut count = 0;
        while let Some(unindexed) = self.next_unindexed(&mut rows).await? {
            if unindexed.is_empty() {
                tokio::time::sleep(pause).await;
                continue;
            }

            let unindexed = stored_refs(&unindexed);
            let repair = || async {
                let mut session = self.begin().await?;
                let records = self.lock_rows(&mut session, &unindexed).await?;
                let rows: Vec<_> = records
                    .iter()
                    .map(|it| (it, codec::parse_state(it)))
                    .collect();
                self.write_index(&mut session, &rows).await?;
                session.commit().await
            };
            self.write_batch(repair).await?;

            count += unindexed.len();
        }

        Ok(count)
    }
}
