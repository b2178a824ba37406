//! Maintains `<table>_deliveries`, the index of the rows' outstanding, dead and unroutable
//! deliveries.
//!
//! The rows are the truth. The index differs from them after one of the tables was restored, moved
//! or truncated on its own:
//!
//! - A *stale* entry belongs to a row that is gone, or that should have no entries. Every query
//!   ignores it.
//! - A missing or wrong entry hides a delivery, so relays keep looking for those, and repair them.
//!
//! Each entry is for one delivery. That is *unroutable* if a partition has dropped its message. See
//! the [glossary](toa_outbox_core::glossary) for *delivery* and *partition*.

use std::{
    borrow::Cow,
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use toa_outbox_core::{
    error::Result,
    model::{
        failure::Reason,
        route::RouteId,
        row::RowRef,
        transition::{Attempt, apply::RowState},
    },
    store::id::stored_refs,
};

use super::{
    codec::{self, Projection, column},
    scan::{Rows, has_entries},
    table::Table,
};
use crate::{
    connection::{
        driver::{NO_PARAMS, Params, list, or_null},
        record::{Record, integers},
        session::Session,
    },
    schema::columns::{
        DELIVERY_COLUMNS,
        State::{Dead, Finished, Partial},
        UNSCHEDULED,
    },
    text,
};

pub(crate) const OPERATION: &str = "comparing the deliveries with the rows";

/// Entries per `INSERT`, to stay within the limits on the number of parameters.
const INSERT_SIZE: usize = 1000;

/// The columns after `row_id`, as they are [stored](text).
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Entry<'a> {
    sink: &'a str,
    matcher: &'a str,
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
    /// Returns the index entries that the row in `record` must have in the state `row`: one for
    /// each outstanding delivery, dead letter and message that a partition has dropped.
    fn derive(record: &'a Record, row: &'a RowState) -> Vec<Self> {
        let unfinished = |route: &'a RouteId, attempt: Attempt, error: Option<&'a Reason>| Self {
            sink: &route.sink,
            matcher: &route.matcher,
            dead_at: row
                .dead
                .iter()
                .find(|dead| dead.route == *route)
                .map(|dead| dead.at.0),
            replays: attempt.replays.into(),
            attempts: attempt.attempts.into(),
            error: error.map(|error| text::encode(error)),
            // Set if the failure arose in the relay, as in a template, and not at the destination.
            fault: error.and_then(Reason::fault_name),
            ..Self::default()
        };
        let mut entries = Vec::new();

        let outstanding = row.deliveries.as_deref().unwrap_or_default();
        for delivery in outstanding {
            let mut entry = unfinished(&delivery.route, delivery.attempt, delivery.error.as_ref());
            // A delivery without a time waits for its turn in commit order. It is stored as
            // `UNSCHEDULED`, which is negative, so real times must not be.
            entry.due = Some(delivery.next_attempt_at.map_or(UNSCHEDULED, |at| at.max(0)));

            // A sink with key order finds its deliveries by `key` and `seq`, the row's number
            // within its key. Deliveries that an operator has replayed, and rows scheduled with
            // `not_before`, are outside that order, so they get neither.
            if delivery.attempt.replays == 0
                && row.not_before.is_none()
                && let Ok(key) = record.text(column::KEY)
                && let Ok(seq) = record.int(column::SEQ)
            {
                entry.key = Some(key);
                entry.seq = Some(seq);
            }
            entries.push(entry);
        }

        for dead in &row.dead {
            // A route has one entry, even if it is both outstanding and dead. In that case, the
            // loop above has already added it, with its `dead_at`.
            if outstanding
                .iter()
                .all(|delivery| delivery.route != dead.route)
            {
                entries.push(unfinished(&dead.route, dead.attempt, Some(&dead.error)));
            }
        }

        for skip in &row.skipped {
            // `skipped` lists the routes that ended without a delivery. Only those whose message
            // was dropped have a partition, and are indexed. If such a route is outstanding or dead
            // again, it has its one entry already.
            if let Some(partition) = &skip.partition
                && !row.is_unfinished(&skip.route)
            {
                entries.push(Self {
                    sink: &skip.route.sink,
                    matcher: &skip.route.matcher,
                    unroutable: Some(text::encode_key(partition)),
                    ..Self::default()
                });
            }
        }

        entries
    }

    /// Reads the [`DELIVERY_COLUMNS`].
    fn read(record: &'a Record) -> Result<Self> {
        Ok(Self {
            sink: record.text(1)?,
            matcher: record.text(2)?,
            due: record.int_opt(3)?,
            dead_at: record.int_opt(4)?,
            replays: record.int(5)?,
            attempts: record.int(6)?,
            error: record.text_opt(7)?.map(Cow::from),
            key: record.text_opt(8)?,
            seq: record.int_opt(9)?,
            unroutable: record.text_opt(10)?.map(str::to_owned),
            fault: record.text_opt(11)?,
        })
    }

    fn to_sql(&self, row_id: i64, params: &mut Params) -> String {
        let columns = [
            row_id.to_string(),
            params.bind(self.sink),
            params.bind(self.matcher),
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

/// Which rows are searched for entries.
#[derive(Clone, Copy)]
pub(crate) enum RowScope {
    /// Omits scheduled and finished rows. Few of them have entries, and none is outstanding.
    Unfinished,
    All,
}

impl Table {
    /// Replaces the index entries of `rows` with those that each row's given state calls for. The
    /// transaction of `session` must have locked the rows.
    pub(super) async fn write_index(
        &self,
        session: &mut Session,
        rows: &[(&Record, RowState)],
    ) -> Result<()> {
        let mut ids = Vec::new();
        let mut params = Params::default();
        let mut values = Vec::new();
        for (record, row) in rows {
            let id = record.int(column::ID)?;
            ids.push(id);
            for entry in Entry::derive(record, row) {
                values.push(entry.to_sql(id, &mut params));
            }
        }

        let table = self.deliveries();
        let sql = format!(
            "{} WHERE row_id IN ({})",
            self.dialect().delete_from(&table),
            list(ids)
        );
        session.script(&sql).await?;

        // The chunks share `params`, but each statement sends only the values that it refers to.
        for values in values.chunks(INSERT_SIZE) {
            let sql = format!(
                "INSERT INTO {table} ({DELIVERY_COLUMNS}) VALUES {}",
                values.join(", ")
            );
            session.update(&sql, &params).await?;
        }

        Ok(())
    }

    /// Returns the rows that have entries.
    pub(crate) async fn indexed_rows(&self, scope: RowScope) -> Result<Rows> {
        let scans = match scope {
            RowScope::All => vec![
                self.scan_state(Partial),
                self.scan_state(Dead),
                self.scan_new().and("not_before IS NOT NULL"),
                self.scan_state(Finished),
            ],
            RowScope::Unfinished => vec![
                self.marked_state(Partial).await?,
                self.marked_state(Dead).await?,
            ],
        };

        Ok(self
            .read(scans, Projection::Summary)
            .matching(has_entries()))
    }

    /// Compares the next batch of `rows` with the index of deliveries. Returns the rows whose
    /// entries are missing or wrong, or `None` at the end.
    pub(super) async fn next_unindexed(&self, rows: &mut Rows) -> Result<Option<Vec<RowRef>>> {
        let Some(records) = rows.next().await? else {
            return Ok(None);
        };

        let ids = list(integers(&records, column::ID)?);
        let source = self.dialect().by_primary_key(&self.deliveries());
        let sql = format!("SELECT {DELIVERY_COLUMNS} FROM {source} WHERE row_id IN ({ids})");
        let entries = self.fetch(OPERATION, &sql, NO_PARAMS).await?;

        let mut stored = HashMap::<i64, BTreeSet<Entry<'_>>>::new();
        for record in &entries {
            // An unreadable entry counts as missing, so that it is repaired.
            if let Ok(entry) = Entry::read(record) {
                stored.entry(record.int(0)?).or_default().insert(entry);
            }
        }

        // The delivery state of each row that differs from its entries, by id.
        let mut suspects = HashMap::new();
        for record in &records {
            let id = record.int(column::ID)?;
            let row = codec::parse_state(record);
            let expected: BTreeSet<_> = Entry::derive(record, &row).into_iter().collect();
            // A row that calls for no entries may have an unreadable `delivery` column. Its entries
            // are then all that keeps it outstanding, so a repair must not delete them.
            if !expected.is_empty() && stored.get(&id) != Some(&expected) {
                suspects.insert(id, record.text(column::DELIVERY).ok());
            }
        }

        // The rows and the entries were read at different times, so an update in between also looks
        // like a difference. Read the suspects again, and report only the unchanged ones. Their
        // sizes are given as 0, because summaries are not limited in bytes.
        let mut current =
            self.read_entries(suspects.keys().map(|id| (*id, 0)), Projection::Summary);
        let mut unindexed = Vec::new();
        for record in current.next().await?.unwrap_or_default() {
            let delivery = record.text(column::DELIVERY).ok();
            if suspects.get(&record.int(column::ID)?) == Some(&delivery) {
                unindexed.extend(codec::read_ref(&record));
            }
        }

        Ok(Some(unindexed))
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
                    .map(|record| (record, codec::parse_state(record)))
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
