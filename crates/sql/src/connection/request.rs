//! Single requests, each on a session of its own, and their retries.

use backon::Retryable;
use toa_outbox_core::{
    error::{Error, Result},
    util::backoff::retry_delays,
};

use super::{
    driver::{NO_PARAMS, Params},
    handle::SqlHandle,
    record::Record,
};
use crate::{dialect::Dialect, error::SqlFailure, names::META};

pub(crate) const MAX_RETRIES: usize = 4;

/// Repeats a request that the database aborted because of a deadlock or a lock timeout.
pub(crate) async fn retry_conflicts<T, F: Future<Output = Result<T>>>(
    request: impl FnMut() -> F,
) -> Result<T> {
    request
        .retry(retry_delays().take(MAX_RETRIES))
        .when(|error| SqlFailure::Conflict.caused(error))
        .await
}

impl SqlHandle {
    pub(crate) async fn query(
        &self,
        operation: &'static str,
        table: &str,
        sql: &str,
        params: &Params,
    ) -> Result<Vec<Record>> {
        let mut session = self.session(operation, table).await?;
        let result = session.query(sql, params).await;
        drop(session);

        self.explain(result).await
    }

    pub(crate) async fn update(
        &self,
        operation: &'static str,
        table: &str,
        sql: &str,
        params: &Params,
    ) -> Result<u64> {
        let mut session = self.session(operation, table).await?;
        session.update(sql, params).await
    }

    /// Replaces the error for a missing table if its whole schema is missing.
    pub(crate) async fn explain<T>(&self, result: Result<T>) -> Result<T> {
        if result.as_ref().is_err_and(Error::is_missing_table) {
            self.require_schema().await?;
        }
        result
    }

    /// Returns the server's time in Unix milliseconds.
    pub(crate) async fn now(&self) -> Result<i64> {
        let sql = format!("SELECT {}", self.dialect.now());
        let records = self
            .query("reading the time", META, &sql, NO_PARAMS)
            .await?;
        Ok(Record::single(records).int(0)?)
    }

    /// Fails if the configured schema is unusable, which PostgreSQL reports only as missing tables.
    pub(crate) async fn require_schema(&self) -> Result<()> {
        let (Dialect::Postgres, Some(schema)) = (self.dialect, &self.schema) else {
            return Ok(());
        };

        let mut session = self.session("finding the schema", schema).await?;
        let sql = "SELECT 1::bigint WHERE current_schema() IS NOT NULL";
        if session.query(sql, NO_PARAMS).await?.is_empty() {
            return Err(self.unsupported(format!(
                "schema {schema} does not exist, or this user lacks USAGE on it"
            )));
        }

        Ok(())
    }
}
