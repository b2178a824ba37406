//! Starts the transactions that change rows, and takes their locks.

use std::time::Duration;

use toa_outbox_core::{error::Result, model::row::RowRef, store::StoredId};
use tokio::time::{Instant, sleep_until};

use super::{codec::Projection, table::Table};
use crate::{
    connection::{record::Record, request::retry_conflicts, session::Session},
    dialect::Dialect,
};

pub(super) const OPERATION: &str = "updating delivery state";

/// Longer than the interval at which the busy handler of SQLite tries again.
const MAX_PAUSE: Duration = Duration::from_millis(150);

impl Table {
    /// Runs a write to many rows. On SQLite, such writes take turns and pause in between, because
    /// other writers only poll for the lock and would starve.
    pub(crate) async fn write_batch<T, F: Future<Output = Result<T>>>(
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

    pub(crate) async fn begin(&self) -> Result<Session> {
        // This takes a connection of its own, so do not wait for one in the transaction.
        self.load_hints().await?;

        let mut session = self.database.session(OPERATION, &self.name).await?;
        session.begin().await?;
        Ok(session)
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
}
