//! Applies a [`Transition`] to rows.
//!
//! A transition locks its rows, evaluates its pure definition and writes the result, all in one
//! transaction. The common case, [`Transition::Publish`], is a single statement.

use std::collections::HashMap;

use toa_outbox_core::{
    error::Result,
    model::{
        row::{Date, RowRef},
        transition::{RegisteredRoutes, Transition, UpdateGroup},
    },
    store::{Store, StoredId, id::stored_refs},
};

use super::{
    codec::{self, STAMP, column},
    table::{Table, is_one_of},
    transaction::OPERATION,
};
use crate::{
    connection::{
        driver::{NO_PARAMS, Params, list, or_null},
        record::Record,
        session::Session,
    },
    dialect::Dialect,
    error::{IgnoredUpdate, store_error},
    schema::columns::State::{self, Finished, New},
};

/// The most delivery state in one `UPDATE`, in bytes. MySQL limits the size of a statement.
const WRITE_BYTES: usize = 2 << 20;

/// A row's `id` and stamp. A table that is partitioned by time cannot enforce that `id` is unique.
type Key = (i64, i64);

/// The new values of a row's columns.
struct Change {
    key: Key,
    state: State,
    delivery: String,
    done_at: Option<i64>,
}

/// Returns an expression for the value of the current row. `values` is sorted by key and not empty.
///
/// Adjacent rows with equal values form a range, which needs only one branch.
fn select_value<T: Copy + PartialEq>(
    values: impl Iterator<Item = (Key, T)>,
    mut to_sql: impl FnMut(T) -> String,
) -> String {
    let mut ranges = Vec::new();
    let mut previous = None;
    for ((id, stamp), value) in values {
        let (last_id, last_value) = previous.replace((id, value)).unzip();
        if last_value == Some(value) {
            continue;
        }

        let is_earlier = if last_id == Some(id) {
            format!("id < {id} OR id = {id} AND {STAMP} < {stamp}")
        } else {
            format!("id < {id}")
        };
        ranges.push((is_earlier, to_sql(value)));
    }

    search(&ranges)
}

/// Returns a binary search among `ranges` of rows, each with the condition that a row precedes it
/// and its value. A flat `CASE` takes quadratic time, and the plan of a join depends on statistics.
fn search(ranges: &[(String, String)]) -> String {
    if let [(_, value)] = ranges {
        return value.clone();
    }

    let (earlier, later) = ranges.split_at(ranges.len() / 2);
    let (is_earlier, _) = &later[0];
    format!(
        "CASE WHEN {is_earlier} THEN {} ELSE {} END",
        search(earlier),
        search(later)
    )
}

impl Table {
    pub(crate) async fn transition(
        &self,
        rows: &[RowRef<StoredId>],
        transition: &Transition<'_>,
    ) -> Result<u64> {
        if let Transition::Publish { registry } = transition {
            return self.publish(rows, registry).await;
        }

        let mut session = self.begin().await?;
        let matched = self.transition_in(&mut session, rows, transition).await?;
        session.commit().await?;
        Ok(matched)
    }

    pub(crate) async fn complete_groups(
        &self,
        groups: &[UpdateGroup],
        registry: &RegisteredRoutes,
    ) -> Result<u64> {
        let mut rows = Vec::new();
        let mut transitions = HashMap::new();
        for group in groups {
            let transition = Transition::Complete {
                registry,
                updates: &group.updates,
            };
            for row in &group.rows {
                transitions.insert(row.id.to_string(), transition);
            }
            rows.extend(stored_refs(&group.rows));
        }
        let select = |record: &Record| {
            transitions
                .get(record.text(column::EVENT_ID).ok()?)
                .copied()
        };

        let mut session = self.begin().await?;
        let matched = self.rewrite(&mut session, &rows, select).await?;
        session.commit().await?;
        Ok(matched)
    }

    /// Returns an assignment without effect. PostgreSQL 18 parses the generated columns again for
    /// each row, unless one is affected.
    fn touch(&self) -> &'static str {
        match self.dialect() {
            Dialect::Postgres => ", created_at = created_at",
            Dialect::MySql | Dialect::Sqlite => "",
        }
    }

    /// Like every other transition, this locks rows in the order of the index on `event_id`.
    async fn publish(&self, rows: &[RowRef<StoredId>], registry: &RegisteredRoutes) -> Result<u64> {
        let mut params = Params::default();
        let now = self.dialect().now();
        let touch = self.touch();
        let sql = format!(
            "UPDATE {} SET state = {Finished}, done_at = {now}, delivery = {}{touch} \
             WHERE {} AND state + 0 = {New} AND delivery IS NULL \
             AND coalesce(not_before, 0) <= {now} AND {now} < {}",
            self.dialect().indexed(&self.name, "by_event"),
            params.bind(serde_json::json!({ "routed": registry.fingerprints() }).to_string()),
            is_one_of(rows, self.dialect(), &mut params),
            registry.expires_at,
        );

        let sql = self.resolve_hints(&sql).await?;
        let result = self
            .database
            .update(OPERATION, &self.name, &sql, &params)
            .await;
        result.inspect_err(|_| self.forget_hints())
    }

    /// Applies a transition in the open transaction of `session`.
    pub(crate) async fn transition_in(
        &self,
        session: &mut Session,
        rows: &[RowRef<StoredId>],
        transition: &Transition<'_>,
    ) -> Result<u64> {
        self.rewrite(session, rows, |_| Some(*transition)).await
    }

    /// Locks `rows` in the transaction of `session`, and applies to each the transition that
    /// `select` returns for it, if any. Writes the changed rows, and their entries in the table of
    /// deliveries.
    ///
    /// Returns the number of rows that met the precondition of their transition, changed or not.
    async fn rewrite<'a>(
        &self,
        session: &mut Session,
        rows: &[RowRef<StoredId>],
        select: impl Fn(&Record) -> Option<Transition<'a>>,
    ) -> Result<u64> {
        let records = self.lock_rows(session, rows).await?;
        // A transition decides that a row is complete from its copy of the list of registered
        // sinks. It refuses if that copy is too old at `now`, because a new sink would miss the
        // row. Read the time after the locks are held, so that the wait for them counts.
        let sql = format!("SELECT {}", self.dialect().now());
        let now = Date(Record::single(session.query(&sql, NO_PARAMS).await?).int(0)?);

        let mut matched = 0;
        let mut changes = Vec::new();
        let mut changed_rows = Vec::new();
        for record in &records {
            let before = codec::parse_state(record);
            let Some(after) = select(record).and_then(|transition| transition.apply(&before, now))
            else {
                continue;
            };
            matched += 1;
            if after == before {
                continue;
            }

            // The `delivery` column holds the state as JSON. Its old value is passed on, so that
            // any fields that a newer version of the relay has written are kept.
            let stored = record.text(column::DELIVERY).ok();
            let (state, delivery) = codec::encode_state(&after, &before, stored);
            changes.push(Change {
                key: (record.int(column::ID)?, record.int(column::STAMP)?),
                state,
                delivery,
                done_at: codec::encode_done_at(&after, state),
            });
            changed_rows.push((record, after));
        }

        if let Some(largest) = changes.iter().map(|change| change.delivery.len()).max() {
            // `write_rows` picks each row's values by a binary search in SQL, so the changes must
            // be sorted by id and stamp. The stamp tells apart rows that share an id.
            changes.sort_unstable_by_key(|change| change.key);
            // MySQL limits the size of a statement, so size the chunks by the largest change, to
            // keep each near `WRITE_BYTES`.
            for chunk in changes.chunks(WRITE_BYTES.div_ceil(largest.max(1))) {
                self.write_rows(session, chunk).await?;
            }
            self.write_index(session, &changed_rows).await?;
        }

        Ok(matched)
    }

    /// Updates `rows`, which are sorted by key.
    async fn write_rows(&self, session: &mut Session, rows: &[Change]) -> Result<()> {
        let mut params = Params::default();
        let states = rows.iter().map(|row| (row.key, row.state));
        let deliveries = rows.iter().map(|row| (row.key, &row.delivery));
        let done_at = rows.iter().map(|row| (row.key, row.done_at));
        let sql = format!(
            "UPDATE {} SET state = {}, delivery = {}, done_at = {}{} \
             WHERE id IN ({}) AND {STAMP} IN ({})",
            self.dialect().by_primary_key(&self.name),
            select_value(states, |state| state.to_string()),
            select_value(deliveries, |delivery| params.bind(delivery)),
            select_value(done_at, or_null),
            self.touch(),
            list(rows.iter().map(|row| row.key.0)),
            list(rows.iter().map(|row| row.key.1)),
        );

        // The rows are locked, so only a trigger or a rule can have left one out.
        if session.update(&sql, &params).await? < rows.len() as u64 {
            return Err(store_error(OPERATION, self.name(), IgnoredUpdate));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_merges_runs_and_compares_stamps_of_equal_ids() {
        let select =
            |values: &[(Key, i64)]| select_value(values.iter().copied(), |value| value.to_string());
        assert_eq!(select(&[((1, 10), 7), ((2, 20), 7)]), "7");

        assert_eq!(
            select(&[((1, 10), 7), ((2, 20), 7), ((2, 21), 8), ((3, 30), 9)]),
            format!(
                "CASE WHEN id < 2 OR id = 2 AND {STAMP} < 21 THEN 7 \
                 ELSE CASE WHEN id < 3 THEN 8 ELSE 9 END END"
            )
        );
    }
}
