//! Sends requests on a connection of the pool.
//!
//! On PostgreSQL, a request is one message of the simple query protocol: the
//! [settings](super::settings), then the statement with its values as literals. That is one
//! transaction and one round trip, and it leaves nothing behind in the session of a pooler.

use std::{panic::resume_unwind, time::Duration};

use toa_outbox_core::{
    error::{BoxError, Result},
    util::clock::format_duration,
};
use tokio::time::timeout;

use super::{
    connector::{REQUEST_TIMEOUT, timed_out},
    driver::{NO_PARAMS, Output, Params, Statement},
    handle::SqlHandle,
    pool::{Checkout, Share},
    record::Record,
    settings::postgres_prelude,
};
use crate::{
    dialect::Dialect,
    error::{SqlFailure, store_error},
};

/// A connection whose requests time out. Dropping it rolls back its transaction.
pub struct Session {
    /// `None` during a request, and after one was cancelled.
    checkout: Option<Checkout>,
    dialect: Dialect,
    /// What has to precede a request that is not in a transaction, if anything.
    prelude: Option<String>,
    timeout: Duration,
    is_in_transaction: bool,
    is_altered: bool,
    operation: &'static str,
    target: String,
}

impl SqlHandle {
    /// Checks out a connection for `operation` on `table`. Both appear in errors.
    ///
    /// The caller must not hold another session, unless this one is
    /// [prioritized](Self::prioritized). Otherwise, callers could deadlock on a full pool.
    pub async fn session(&self, operation: &'static str, table: &str) -> Result<Session> {
        let share = match &self.tenancy {
            Some(tenancy) => Share::Tenant(tenancy.tenant.clone()),
            None => Share::Table(self.qualify(table)),
        };
        let checkout = self.pool.checkout(self.priority, share).await;
        let mut checkout = checkout.map_err(|error| match self.file() {
            // Only SQLite has a file. If it never existed, the path is the likely mistake.
            Some(file) if !file.path.exists() && !file.was_opened() => self.unsupported(format!(
                "file {} does not exist; correct the path, or create it with `toa-outbox init` in a \
                 directory that exists",
                file.path.display()
            )),
            _ => store_error("opening a connection", &self.name, error),
        })?;

        // Handles for different schemas share the pool. PostgreSQL selects ours in the prelude, the
        // settings that precede each transaction. MySQL needs `USE`, which the connection keeps.
        let physical = checkout.physical();
        let prelude = (self.dialect == Dialect::Postgres)
            .then(|| postgres_prelude(self.current_schema(), physical.defaults));
        let needs_database =
            self.dialect == Dialect::MySql && physical.database.as_ref() != Some(&self.name);

        let mut session = Session {
            checkout: Some(checkout),
            dialect: self.dialect,
            prelude,
            timeout: REQUEST_TIMEOUT,
            is_in_transaction: false,
            is_altered: false,
            operation,
            target: self.qualify(table),
        };
        if needs_database {
            session.select_database(&self.name).await?;
        }

        Ok(session)
    }
}

impl Session {
    pub async fn query(&mut self, sql: &str, params: &Params) -> Result<Vec<Record>> {
        Ok(self.request(sql, params).await?.records())
    }

    /// Returns the number of matched rows.
    pub(crate) async fn update(&mut self, sql: &str, params: &Params) -> Result<u64> {
        Ok(self.request(sql, params).await?.count)
    }

    /// Runs any number of statements without parameters.
    pub async fn script(&mut self, sql: &str) -> Result<()> {
        self.request(sql, NO_PARAMS).await.map(drop)
    }

    /// Runs a statement that cannot be part of a transaction, for as long as it takes. Our settings
    /// do not apply to it, so its names must be qualified.
    pub(crate) async fn run_alone(mut self, sql: &str) -> Result<()> {
        self.prelude = None;
        self.timeout = Duration::MAX;
        self.script(sql).await
    }

    /// Runs `queries`, which have no parameters, in one round trip. Returns the rows of each.
    pub(super) async fn query_all(&mut self, queries: &[&str]) -> Result<Vec<Vec<Record>>> {
        let mut results = self.request(&queries.join("; "), NO_PARAMS).await?.results;
        // The others are those of the prelude.
        Ok(results.split_off(results.len().saturating_sub(queries.len())))
    }

    pub(crate) async fn begin(&mut self) -> Result<()> {
        self.is_in_transaction = true;
        let begin = self.dialect.begin();
        match &self.prelude {
            Some(prelude) => self.script(&format!("{begin}; {prelude}")).await,
            None => self.script(begin).await,
        }
    }

    pub(crate) async fn commit(mut self) -> Result<()> {
        self.script("COMMIT").await?;

        if let Some(checkout) = &mut self.checkout {
            checkout.is_reusable = !self.is_altered;
        }
        Ok(())
    }

    /// Keeps the connection from being reused. Call this before changing a session setting.
    pub fn mark_altered(&mut self) {
        self.is_altered = true;
    }

    async fn select_database(&mut self, name: &str) -> Result<()> {
        self.script(&format!("USE {}", self.dialect.quote(name)))
            .await?;
        if let Some(checkout) = &mut self.checkout {
            checkout.physical().database = Some(name.to_owned());
        }
        Ok(())
    }

    /// Sends `sql`, and decides from its outcome whether the connection may be reused.
    ///
    /// Runs in its own task, so that a cancelled request keeps its permit for as long as it keeps
    /// the server busy.
    async fn request(&mut self, sql: &str, params: &Params) -> Result<Output> {
        let to_error = |error: BoxError| store_error(self.operation, &self.target, error);
        let mut checkout = self
            .checkout
            .take()
            .ok_or_else(|| to_error("the previous request was cancelled".into()))?;

        // On PostgreSQL, the prelude with our settings and the statement are sent as one script,
        // which cannot have parameters. An open transaction has had its prelude already.
        let mut statement = match self.dialect {
            Dialect::Postgres => NO_PARAMS.prepare(&params.inline(sql, self.dialect), self.dialect),
            Dialect::MySql | Dialect::Sqlite => params.prepare(sql, self.dialect),
        };
        if let Some(prelude) = &self.prelude
            && !self.is_in_transaction
        {
            statement.sql = format!("{prelude}; {}", statement.sql);
        }

        // An open transaction or a changed session setting must not reach the next user.
        let is_clean = !self.is_in_transaction && !self.is_altered;
        let limit = self.timeout;
        let task = tokio::spawn(async move {
            // If the task is dropped mid-request, the state of the connection is unknown.
            checkout.is_reusable = false;
            let result = send(&mut checkout, statement, limit).await;

            let failure = result.as_ref().err().and_then(SqlFailure::of_any);
            let is_intact = result.is_ok() || failure.is_some_and(SqlFailure::keeps_connection);
            checkout.is_reusable = is_clean && is_intact;
            // The server may have failed over, so the other connections are suspect too.
            if let Some(SqlFailure::ReadOnly | SqlFailure::Unreachable) = failure {
                checkout.pool.retire_all();
            }

            (checkout, result)
        });

        let (checkout, result) = task.await.map_err(|error| match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            Err(cancelled) => to_error(cancelled.into()),
        })?;

        self.checkout = Some(checkout);
        result.map_err(to_error)
    }
}

async fn send(
    checkout: &mut Checkout,
    statement: Statement,
    limit: Duration,
) -> Result<Output, BoxError> {
    let physical = checkout.physical();
    if let Some(files) = &physical.files {
        files.verify()?;
    }

    let output = timeout(limit, physical.connection().send(statement))
        .await
        .map_err(|_| timed_out(format!("no response within {}", format_duration(limit))))??;
    Ok(output)
}
