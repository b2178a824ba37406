//! Applies transitions, and deletes expired rows.
//!
//! A transition locks its rows, evaluates its pure definition and writes the result, all in one
//! transaction. The common case, [`Transition::Publish`], is a single statement.

use std::time::Duration;

use backon::Retryable;
use tokio::time::{Instant, sleep_until};

use super::{
    BATCH_SIZE, Dialect, NO_PARAMS, Params, Record, Table,
    driver::or_null,
    list,
    row::{self, FINISHED, NEW, Projection, STAMP, column},
    session::Session,
    table::is_one_of,
};
use crate::{
    error::{Result, SqlFailure},
    model::{
        clock::millis,
        row::{Date, RowRef},
        transition::{REGISTRY_MAX_AGE, RegisteredRoutes, Transition, reference::RowState},
    },
    store::{StoredId, retry_delays},
};

const OPERATION: &str = "updating delivery state";

/// Rows per `UPDATE`. The cost of its `CASE` expressions grows quadratically.
const WRITE_SIZE: usize = 100;

/// Longer than the interval at which the busy handler of SQLite tries again.
const MAX_PAUSE: Duration = Duration::from_millis(150);

pub(super) const MAX_RETRIES: usize = 4;

/// Repeats a request that the database aborted because of a deadlock or a lock timeout.
pub(super) async fn retry_conflicts<T, F: Future<Output = Result<T>>>(
    request: impl FnMut() -> F,
) -> Result<T> {
    let retry = request.retry(retry_delays().take(MAX_RETRIES));
    retry.when(|error| error.is_sql(SqlFailure::Conflict)).await
}

impl Table {
    /// Runs a write to many rows. On SQLite, such writes take turns and pause in between, because
    /// other writers only poll for the lock and would starve.
    pub(super) async fn write_batch<T, F: Future<Output = Result<T>>>(
        &self,
        request: impl FnMut() -> F,
    ) -> Result<T> {
        if self.dialect() != Dialect::Sqlite {
            return retry_conflicts(request).await;
        }
        let mut next_batch_at = self.database.next_batch_at.lock().await;
        sleep_until(*next_batch_at).await;
        let started = Instant::now();
        let result = retry_conflicts(request).await;
        *next_batch_at = Instant::now() + started.elapsed().min(MAX_PAUSE);
        result
    }

    pub(super) async fn transition(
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

    pub(super) async fn begin(&self) -> Result<Session> {
        // This takes a connection of its own, so do not wait for one in the transaction.
        self.load_hints().await?;
        let mut session = self.database.session(OPERATION, &self.name).await?;
        session.begin().await?;
        Ok(session)
    }

    /// Like every other transition, this locks rows in the order of the index on `event_id`.
    async fn publish(&self, rows: &[RowRef<StoredId>], registry: &RegisteredRoutes) -> Result<u64> {
        let (mut params, now) = (Params::default(), self.dialect().now());
        // PostgreSQL 18 parses the generated columns again for each row, unless one is affected.
        let touch = match self.dialect() {
            Dialect::Postgres => ", created_at = created_at",
            Dialect::MySql | Dialect::Sqlite => "",
        };
        let sql = format!(
            "UPDATE {} SET state = {FINISHED}, done_at = {now}, delivery = {}{touch} \
             WHERE {} AND state + 0 = {NEW} AND delivery IS NULL \
             AND coalesce(not_before, 0) <= {now} AND {now} < {}",
            self.dialect().indexed(&self.name, "by_event"),
            params.bind(serde_json::json!({ "routed": registry.fingerprints() }).to_string()),
            is_one_of(rows, self.dialect(), &mut params),
            registry.read_at.saturating_add(millis(REGISTRY_MAX_AGE)),
        );
        let sql = self.resolve_hints(&sql).await?;
        let result = self
            .database
            .update(OPERATION, &self.name, &sql, &params)
            .await;
        result.inspect_err(|_| self.forget_hints())
    }

    /// Locks `rows` in the open transaction of `session`, and returns their summaries.
    pub(super) async fn lock_rows(
        &self,
        session: &mut Session,
        rows: &[RowRef<StoredId>],
    ) -> Result<Vec<Record>> {
        let (sql, params) = self.select_rows(rows, Projection::Summary);
        let sql = self.apply_hints(&sql);
        let sql = format!("{sql} ORDER BY event_id {}", self.dialect().for_update());
        let result = session.query(&sql, &params).await;
        result.inspect_err(|_| self.forget_hints())
    }

    /// Applies a transition in the open transaction of `session`.
    pub(super) async fn transition_in(
        &self,
        session: &mut Session,
        rows: &[RowRef<StoredId>],
        transition: &Transition<'_>,
    ) -> Result<u64> {
        let records = self.lock_rows(session, rows).await?;
        // Read after the locks are held, so that a long wait makes the registry snapshot stale.
        let now = session
            .query(&format!("SELECT {}", self.dialect().now()), NO_PARAMS)
            .await?;
        let now = Date(now.first().map_or(0, |record| record.int(0)));
        let (mut matched, mut changed) = (0, Vec::new());
        for record in &records {
            let before = row::parse_state(record);
            if let Some(after) = transition.apply(&before, now) {
                matched += 1;
                changed.extend((after != before).then_some((record, after)));
            }
        }
        for rows in changed.chunks(WRITE_SIZE) {
            self.write_rows(session, rows).await?;
        }
        if !changed.is_empty() {
            self.write_index(session, &changed).await?;
        }
        Ok(matched)
    }

    async fn write_rows(&self, session: &mut Session, rows: &[(&Record, RowState)]) -> Result<()> {
        let (mut params, mut cases) = (Params::default(), <[String; 3]>::default());
        for (record, row) in rows {
            let before = row::parse_state(record);
            let (state, delivery) = row::encode_state(row, &before, record.text(column::DELIVERY));
            let values = [
                state.to_string(),
                params.bind(delivery),
                or_null(row.published_at.map(|at| at.0)),
            ];
            // A table that is partitioned by time cannot enforce that `id` is unique.
            let (id, stamp) = (record.int(column::ID), record.int(column::STAMP));
            for (case, value) in cases.iter_mut().zip(values) {
                *case += &format!(" WHEN id = {id} AND {STAMP} = {stamp} THEN {value}");
            }
        }
        let [state, delivery, done_at] = cases;
        let sql = format!(
            "UPDATE {} SET state = CASE{state} ELSE state END, \
             delivery = CASE{delivery} ELSE delivery END, \
             done_at = CASE{done_at} ELSE done_at END WHERE id IN ({})",
            self.dialect().by_primary_key(&self.name),
            list(rows.iter().map(|(record, _)| record.int(column::ID))),
        );
        session.update(&sql, &params).await.map(drop)
    }

    /// Returns up to `limit` rows that finished more than `retention` ago.
    pub(super) async fn find_expired(
        &self,
        retention: Duration,
        limit: i64,
    ) -> Result<Vec<Record>> {
        let scan = self.scan_state(FINISHED);
        let scan = scan.and(format!("done_at < {}", self.cutoff(retention)));
        self.poll("finding expired rows", &scan.select("id", limit), NO_PARAMS)
            .await
    }

    fn cutoff(&self, retention: Duration) -> String {
        format!("{} - {}", self.dialect().now(), millis(retention))
    }

    /// Deletes a batch of finished rows whose retention is over. Returns `true` if it was full.
    pub(super) async fn expire(&self, retention: Duration) -> Result<bool> {
        let operation = "deleting expired rows";
        let expired = self.find_expired(retention, BATCH_SIZE).await?;
        let cutoff = self.cutoff(retention);
        if expired.is_empty() || self.is_backfilling().await? {
            return Ok(false);
        }
        // A row may have been replayed since it was listed.
        let sql = format!(
            "{} WHERE id IN ({}) AND state + 0 = {FINISHED} AND done_at + 0 < {cutoff}",
            self.dialect().delete_from(&self.name),
            list(expired.iter().map(|record| record.int(0))),
        );
        let deleted = self
            .write_batch(|| self.database.update(operation, &self.name, &sql, NO_PARAMS))
            .await?;

        Ok(deleted == BATCH_SIZE.unsigned_abs())
    }
}
