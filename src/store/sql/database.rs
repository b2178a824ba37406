//! The outboxes of one schema.

use std::{
    fs::{OpenOptions, TryLockError},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use tokio::{
    sync::{Mutex, OnceCell},
    time::{Instant, sleep},
};

use super::{
    Dialect, NO_PARAMS, Params, Record, StoreOptions, Table, TableName,
    driver::{self, Checkout, Driver, Options, Pool},
    schema::{META, Presence, Section},
};
use crate::{
    error::{Error, Result, SqlFailure},
    model::{file_lock::FileLock, issue::IssueKind, settings::Settings},
    routing::naming::Naming,
    store::{Database, NewRows, RelayGuard, RelayRole, StoreRef, discover::Contents},
};
#[cfg(feature = "sidecar")]
use crate::{
    model::row::now_millis,
    store::{
        check::{ClockSkew, ServerReport, Wording},
        feed::{Collections, InsertFeed},
    },
};

pub(super) const DEFAULT_OUTBOX: &str = "outbox";

/// The range of the delay between polls for new rows.
pub(super) const MIN_POLL_DELAY: Duration = Duration::from_millis(10);
pub(super) const MAX_POLL_DELAY: Duration = Duration::from_millis(100);

/// The time allowed for getting a connection, and again for using it.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a stopping relay may hold its lock after the shutdown timeout, to leave its groups.
const LOCK_MARGIN: Duration = Duration::from_secs(2);

/// `check` warns about a PostgreSQL transaction that has been open for longer.
#[cfg(feature = "sidecar")]
const OLD_SNAPSHOT_SECONDS: i64 = 60;

#[derive(Clone)]
pub(crate) struct SqlDatabase {
    pub(super) dialect: Dialect,
    pub(super) name: String,
    /// `None` for the connection's default schema.
    pub(super) schema: Option<String>,
    /// The schema of PostgreSQL that unqualified names refer to.
    current_schema: Arc<OnceCell<String>>,
    pool: Arc<dyn Pool>,
    /// Reserved for membership requests, so that polls and updates cannot delay a heartbeat.
    lease_pool: Arc<dyn Pool>,
    /// The file of a SQLite database.
    path: Option<PathBuf>,
    /// See [`Table::write_batch`].
    pub(super) next_batch_at: Arc<Mutex<Instant>>,
}

impl SqlDatabase {
    /// Opens a separate pool to the server of `pool`, because the relay changes session settings.
    pub(crate) fn beside<DB: Driver>(pool: &sqlx::Pool<DB>, schema: Option<&str>) -> Result<Self> {
        let options = Arc::unwrap_or_clone(pool.connect_options());
        Self::new::<DB>(options, schema, REQUEST_TIMEOUT)
    }

    /// Sends no request. `timeout` limits the wait for a connection.
    pub(super) fn new<DB: Driver>(
        options: Options<DB>,
        schema: Option<&str>,
        timeout: Duration,
    ) -> Result<Self> {
        schema
            .map(|name| TableName::check_schema(name, DB::DIALECT))
            .transpose()?;
        let (name, path) = DB::locate(&options);
        // A schema of MySQL is a database.
        let name = schema
            .filter(|_| DB::DIALECT == Dialect::MySql)
            .or(name.as_deref());
        let missing = || Error::setting("database", "not set", "", "name it in the URL");
        Ok(Self {
            dialect: DB::DIALECT,
            name: name.ok_or_else(missing)?.to_owned(),
            schema: schema.map(str::to_owned),
            current_schema: Arc::new(OnceCell::new_with(schema.map(str::to_owned))),
            path,
            next_batch_at: Arc::new(Mutex::new(Instant::now())),
            lease_pool: Arc::new(driver::pool::<DB>(options.clone(), schema, timeout)),
            pool: Arc::new(driver::pool::<DB>(options, schema, timeout)),
        })
    }

    pub(super) fn for_leases(&self) -> Self {
        Self {
            pool: self.lease_pool.clone(),
            ..self.clone()
        }
    }

    /// Checks out a connection for `operation` on `table`. Both appear in errors.
    pub(super) async fn session(&self, operation: &'static str, table: &str) -> Result<Session> {
        let target = format!("{}.{table}", self.name);
        match self.pool.checkout().await {
            Ok(checkout) => Ok(Session {
                checkout,
                operation,
                target,
            }),
            Err(error) => Err(match &self.path {
                Some(path) if !path.exists() => self.unsupported(format!(
                    "file {} does not exist; correct the path, or create it with `toa-outbox init`",
                    path.display()
                )),
                _ => Error::store("opening a connection", &self.name, error),
            }),
        }
    }

    pub(super) async fn query(
        &self,
        operation: &'static str,
        table: &str,
        sql: &str,
        params: &Params,
    ) -> Result<Vec<Record>> {
        let mut session = self.session(operation, table).await?;
        let result = session.query(sql, params).await;
        match &result {
            Ok(_) => session.release(),
            Err(error) if error.is_sql(SqlFailure::MissingTable) => {
                drop(session);
                self.require_schema().await?;
            }
            Err(_) => {}
        }
        result
    }

    pub(super) async fn update(
        &self,
        operation: &'static str,
        table: &str,
        sql: &str,
        params: &Params,
    ) -> Result<u64> {
        let mut session = self.session(operation, table).await?;
        let count = session.update(sql, params).await?;
        session.release();
        Ok(count)
    }

    /// Returns the server's time in Unix milliseconds.
    pub(super) async fn now(&self) -> Result<i64> {
        let sql = format!("SELECT {}", self.dialect.now());
        let records = self
            .query("reading the time", META, &sql, NO_PARAMS)
            .await?;
        Ok(records.first().map_or(0, |record| record.int(0)))
    }

    pub(super) fn unsupported(&self, problem: impl Into<String>) -> Error {
        Error::unsupported(&self.name, problem)
    }

    /// Fails unless discovery would find an outbox. Unlike a collection, a table does not appear
    /// with its first row, so there is no point in waiting for one.
    async fn require_outbox(&self) -> Result<()> {
        let mut error =
            self.unsupported("there is no outbox table; create one with `toa-outbox init`");
        for name in self.outbox_names().await? {
            match self.presence(Section::Outbox, &name).await {
                Ok(Presence::Missing) => {
                    let ensured = self.ensure(Section::Outbox, &name, false).await;
                    error = ensured.err().unwrap_or(error);
                }
                Ok(_) => return Ok(()),
                Err(foreign) => error = foreign,
            }
        }
        Err(error)
    }

    /// Fails on a replica, and in any other database that is read-only.
    async fn require_writable(&self) -> Result<()> {
        let sql = format!("UPDATE {META} SET body = body WHERE 1 = 0");
        let operation = "checking that the database accepts writes";
        match self.update(operation, META, &sql, NO_PARAMS).await {
            Err(error)
                if !error.is_sql(SqlFailure::MissingTable)
                    && !error.is_sql(SqlFailure::Conflict) =>
            {
                Err(error)
            }
            _ => Ok(()),
        }
    }

    fn lock_path(&self, database: &Path) -> Result<PathBuf> {
        let not_a_file = |_| self.unsupported("an outbox needs a file, not an in-memory database");
        let mut path = database.canonicalize().map_err(not_a_file)?;
        path.as_mut_os_string().push("-relay.lock");
        Ok(path)
    }

    /// Fails if the lock file of a SQLite database exists but cannot be opened.
    fn check_lock(&self, database: &Path) -> Result<()> {
        let path = self.lock_path(database)?;
        match OpenOptions::new().write(true).open(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                Err(Error::File { path, source })
            }
            _ => Ok(()),
        }
    }

    /// Excludes other relays from a SQLite database. Locks a separate file, because closing any
    /// descriptor of the database would release the locks of SQLite itself.
    ///
    /// Waits up to `timeout`, because the previous relay may still be shutting down.
    async fn lock(&self, database: &Path, timeout: Duration) -> Result<FileLock> {
        let path = self.lock_path(database)?;
        let (started, mut result) = (Instant::now(), FileLock::try_acquire(&path));
        if matches!(result, Err(TryLockError::WouldBlock)) {
            tracing::info!(lock = %path.display(), ?timeout, "waiting for another relay to stop");
        }
        while matches!(result, Err(TryLockError::WouldBlock)) && started.elapsed() < timeout {
            sleep(MAX_POLL_DELAY).await;
            result = FileLock::try_acquire(&path);
        }
        match result {
            Ok(lock) => Ok(lock),
            Err(TryLockError::Error(source)) => Err(Error::File { path, source }),
            Err(TryLockError::WouldBlock) => Err(self.unsupported(format!(
                "another relay holds {}; a SQLite file has one relay, so stop the other first",
                path.display()
            ))),
        }
    }
}

/// A connection whose requests time out. Dropping it rolls back its transaction.
pub(super) struct Session {
    checkout: Box<dyn Checkout>,
    operation: &'static str,
    target: String,
}

impl Session {
    pub(super) async fn query(&mut self, sql: &str, params: &Params) -> Result<Vec<Record>> {
        let request = self.checkout.connection().query(sql, params);
        timed(self.operation, &self.target, request).await
    }

    pub(super) async fn update(&mut self, sql: &str, params: &Params) -> Result<u64> {
        let request = self.checkout.connection().update(sql, params);
        timed(self.operation, &self.target, request).await
    }

    pub(super) async fn script(&mut self, sql: &str) -> Result<()> {
        let request = self.checkout.connection().script(sql);
        timed(self.operation, &self.target, request).await
    }

    pub(super) async fn commit(mut self) -> Result<()> {
        self.script("COMMIT").await?;
        self.release();
        Ok(())
    }

    /// Returns the connection to the pool. It must have no open transaction.
    pub(super) fn release(self) {
        self.checkout.release();
    }
}

async fn timed<T>(
    operation: &'static str,
    target: &str,
    request: impl Future<Output = sqlx::Result<T>>,
) -> Result<T> {
    let result = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    let result = result.unwrap_or_else(|elapsed| Err(io::Error::from(elapsed).into()));
    result.map_err(|error| Error::store(operation, target, error))
}

#[async_trait]
impl Database for SqlDatabase {
    fn name(&self) -> &str {
        &self.name
    }

    async fn naming(&self) -> Result<Naming> {
        let mut schema = None;
        if self.dialect == Dialect::Postgres {
            let read = async || {
                let names = self
                    .catalog(NO_PARAMS, "SELECT current_schema()::text")
                    .await?;
                Ok::<_, Error>(names.concat())
            };
            schema = Some(self.current_schema.get_or_try_init(read).await?);
        }
        let schema = schema.filter(|name| *name != "public" && !name.is_empty());
        Ok(Naming {
            namespace: schema.unwrap_or(&self.name).clone(),
            is_schema: schema.is_some(),
            default_outbox: Some(DEFAULT_OUTBOX),
        })
    }

    fn check_name(&self, name: &str) -> Result<()> {
        let parsed = TableName::parse(name)?;
        let expected = "expected no schema; set `outbox` to choose one";
        parsed.schema.map_or(Ok(()), |_| {
            Err(Error::setting("table", "name", name, expected))
        })
    }

    fn store(&self, name: &str, options: StoreOptions) -> StoreRef {
        Arc::new(Table::new(self, name, options))
    }

    async fn outbox_names(&self) -> Result<Vec<String>> {
        let mut names = self.table_names().await?;
        names.retain(|name| name == DEFAULT_OUTBOX || name.ends_with("_outbox"));
        names.retain(|name| TableName::parse(name).is_ok_and(|it| it.schema.is_none()));
        Ok(names)
    }

    async fn check_relay(&self, _: &Settings, role: RelayRole) -> Vec<(IssueKind, Error)> {
        let mut failures = Vec::new();
        if role == RelayRole::Discovering
            && let Err(error) = self.require_outbox().await
        {
            failures.push((IssueKind::NoOutbox, error));
        }
        if let Err(error) = self.check_writes(META, "body", true).await {
            failures.push((IssueKind::Privileges, error));
        } else if let Err(error) = self.require_writable().await {
            failures.push((IssueKind::Database, error));
        }
        if let Some(Err(error)) = self.path.as_ref().map(|path| self.check_lock(path)) {
            failures.push((IssueKind::File, error));
        }
        failures
    }

    async fn claim(&self, settings: &Settings) -> Result<RelayGuard> {
        self.ensure(Section::Meta, META, settings.auto_migrate)
            .await?;
        let Some(path) = &self.path else {
            return Ok(None);
        };
        let guard = self
            .lock(path, settings.shutdown_timeout + LOCK_MARGIN)
            .await?;
        self.enable_wal().await?;
        self.delete_groups().await?;
        Ok(Some(guard))
    }

    fn new_rows(&self) -> NewRows {
        NewRows::Poll {
            min: MIN_POLL_DELAY,
            max: MAX_POLL_DELAY,
        }
    }

    #[cfg(feature = "sidecar")]
    fn can_limit_size(&self) -> bool {
        self.dialect == Dialect::Sqlite
    }

    #[cfg(feature = "sidecar")]
    fn kind(&self) -> &'static str {
        self.dialect.name()
    }

    #[cfg(feature = "sidecar")]
    async fn probe(&self) -> Result<()> {
        self.now().await.map(drop)
    }

    #[cfg(feature = "sidecar")]
    async fn list_outboxes(&self) -> Result<Vec<(String, bool)>> {
        let mut outboxes = Vec::new();
        for name in self.outbox_names().await? {
            let missing = self
                .missing_columns(&name, super::schema::OUTBOX_COLUMNS)
                .await?;
            outboxes.push((name, missing.is_some_and(|missing| missing.is_empty())));
        }
        Ok(outboxes)
    }

    async fn sample_contents(&self, name: &str) -> Result<Contents> {
        match self
            .missing_columns(name, super::schema::OUTBOX_COLUMNS)
            .await?
        {
            None => return Ok(Contents::Empty),
            Some(missing) if !missing.is_empty() => return Ok(Contents::Foreign(missing)),
            Some(_) => {}
        }
        if self.presence(Section::Outbox, name).await? == Presence::Missing {
            let problem =
                format!("a table that belongs to it, such as {name}_deliveries, is missing");
            return Ok(Contents::Incomplete(problem));
        }
        // Discovery waits for a first row in case a service relays the outbox itself. The default
        // table is meant for the sidecar.
        let store = self.store(name, StoreOptions::default());
        Ok(if name == DEFAULT_OUTBOX || store.has_rows().await? {
            Contents::Rows
        } else {
            Contents::Empty
        })
    }

    #[cfg(feature = "sidecar")]
    async fn tail(&self, collections: &Collections, _: bool) -> Result<Box<dyn InsertFeed>> {
        let mut tables = Vec::new();
        let names = match collections {
            Collections::Only(names) => names.clone(),
            Collections::All => self.outbox_names().await?,
        };
        for name in names {
            if !matches!(self.sample_contents(&name).await?, Contents::Foreign(_)) {
                tables.push(Table::new(self, &name, StoreOptions::default()));
            }
        }
        super::tail::watch(tables).await
    }

    #[cfg(feature = "sidecar")]
    async fn check_server(&self) -> Result<ServerReport> {
        // Every other check needs this table. This also connects before the clock is timed.
        self.ensure(Section::Meta, META, false).await?;
        let skew = ClockSkew::estimate(now_millis(), self.now().await?, now_millis());
        let mut old_snapshots = Vec::new();
        if self.dialect == Dialect::Postgres {
            let sql = format!(
                "SELECT pid, extract(epoch FROM now() - xact_start)::bigint FROM pg_stat_activity \
                 WHERE datname = current_database() AND backend_type = 'client backend' \
                 AND coalesce(backend_xmin, backend_xid) IS NOT NULL \
                 AND xact_start < now() - interval '{OLD_SNAPSHOT_SECONDS} s'"
            );
            let old = self.query("listing snapshots", "pg_stat_activity", &sql, NO_PARAMS);
            old_snapshots.extend(old.await?.iter().map(|old| (old.int(0), old.int(1))));
        }
        Ok(ServerReport {
            description: "connected",
            skew,
            old_snapshots,
        })
    }

    #[cfg(feature = "sidecar")]
    fn wording(&self) -> Wording {
        Wording {
            check_connection: "`toa-outbox config` shows which URL is used",
            valid_outbox: "columns, indexes and rows are valid",
            fix_malformed: |_| "and fix or delete them".to_owned(),
        }
    }
}
