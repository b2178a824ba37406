//! The outboxes of one schema.

use std::{
    collections::HashMap,
    path::PathBuf,
    ptr,
    sync::{self, Arc, Weak},
    time::Duration,
};

use async_trait::async_trait;
use tokio::{sync::Mutex, time::Instant};

use super::{
    Dialect, NO_PARAMS, Params, Record, StoreOptions, Table, TableName,
    connection::{
        driver,
        driver::{Driver, Host},
        file::DatabaseFile,
        pool::{Pool, Priority},
        renewal_log::RenewalLog,
        server::Connector,
    },
    schema::{META, Presence, Section},
};
use crate::{
    error::{ConnectionError, Error, Result, SqlFailure},
    model::{issue::IssueKind, row::now_millis},
    routing::naming::{DEFAULT_OUTBOX, Naming},
    settings::Settings,
    store::{
        Capabilities, ConnectError, ConnectOptions, Contents, Database, NameFilter, NewRows,
        RelayGuard, RelayRole, StoreRef,
        check::{ClockSkew, ServerReport, Wording},
        feed::{Collections, InsertFeed},
    },
    util::lock::lock,
};

/// The range of the delay between polls for new rows.
pub(super) const MIN_POLL_DELAY: Duration = Duration::from_millis(10);
pub(super) const MAX_POLL_DELAY: Duration = Duration::from_millis(100);

/// How long a stopping relay may hold its lock after the shutdown timeout, to leave its groups.
const LOCK_MARGIN: Duration = Duration::from_secs(2);

/// `check` warns about a PostgreSQL transaction that has been open for longer.
const OLD_SNAPSHOT_SECONDS: i64 = 60;

#[derive(Clone)]
pub(crate) struct SqlDatabase {
    pub(super) dialect: Dialect,
    pub(super) name: String,
    /// `None` for the connection's default schema.
    pub(super) schema: Option<String>,
    pub(super) pool: Arc<Pool>,
    pub(super) priority: Priority,
    pub(super) renewals: Arc<RenewalLog>,
    /// See [`Table::write_batch`].
    pub(super) next_batch_at: Arc<Mutex<Instant>>,
}

impl SqlDatabase {
    /// Connects with the options of `pool`, but outside of it, so that the application cannot
    /// starve a heartbeat. All handles beside one pool share the largest `max_connections`.
    pub(crate) fn beside<DB: Driver>(
        pool: &sqlx::Pool<DB>,
        schema: Option<&str>,
        max_connections: u32,
    ) -> Result<Self> {
        /// Keyed by the address of the caller's pool, which the value keeps alive.
        static POOLS: sync::Mutex<Vec<(usize, Weak<Pool>)>> = sync::Mutex::new(Vec::new());

        let (key, options) = (ptr::from_ref(pool.options()).addr(), pool.connect_options());
        let (name, path) = DB::locate(&options);
        let mut pools = lock(&POOLS);
        pools.retain(|(_, own)| own.strong_count() > 0);
        let mut matches = pools.iter().filter(|(other, _)| *other == key);
        let own = matches.find_map(|(_, own)| own.upgrade());
        let own = own.unwrap_or_else(|| {
            let pool = pool.clone();
            let host = driver::host::<DB>(move || Arc::unwrap_or_clone(pool.connect_options()));
            let own = Self::open_pool(DB::DIALECT, vec![host], path, max_connections);
            pools.push((key, Arc::downgrade(&own)));
            own
        });
        own.grow(max_connections);
        Self::new(own, name.as_deref(), schema)
    }

    pub(super) fn open_pool(
        dialect: Dialect,
        hosts: Vec<Host>,
        path: Option<PathBuf>,
        max_connections: u32,
    ) -> Arc<Pool> {
        let connector = Connector::new(dialect, hosts, path.map(DatabaseFile::new));
        Pool::new(connector, max_connections)
    }

    /// Sends no request. `name` is that of the database that `pool` connects to.
    pub(super) fn new(pool: Arc<Pool>, name: Option<&str>, schema: Option<&str>) -> Result<Self> {
        let dialect = pool.connector.dialect;
        schema
            .map(|name| TableName::check_schema(name, dialect))
            .transpose()?;
        // A schema of MySQL is a database.
        let name = schema.filter(|_| dialect == Dialect::MySql).or(name);
        let missing = || Error::setting("database", "not set", "", "name it in the URL");
        Ok(Self {
            dialect,
            name: name.ok_or_else(missing)?.to_owned(),
            schema: schema.map(str::to_owned),
            pool,
            priority: Priority::Normal,
            renewals: Arc::default(),
            next_batch_at: Arc::new(Mutex::new(Instant::now())),
        })
    }

    /// Returns a handle for requests that must not queue behind polls and updates.
    pub(super) fn prioritized(&self) -> Self {
        Self {
            priority: Priority::High,
            ..self.clone()
        }
    }

    /// Returns the schema of PostgreSQL that unqualified names refer to. Valid after a request.
    pub(super) fn current_schema(&self) -> Option<&str> {
        let default = self.pool.connector.default_schema.get();
        self.schema.as_ref().or(default).map(String::as_str)
    }

    /// Returns the name of `table` for messages. It omits the default schema of PostgreSQL.
    pub(super) fn qualify(&self, table: &str) -> String {
        match self.named_schema() {
            Some(schema) => format!("{}.{schema}.{table}", self.name),
            None => format!("{}.{table}", self.name),
        }
    }

    fn named_schema(&self) -> Option<&str> {
        let schema = self.current_schema();
        schema.filter(|name| self.dialect == Dialect::Postgres && *name != "public")
    }

    /// Returns the options that select the other schemas with outboxes. Best effort.
    async fn other_schemas(&self) -> Vec<String> {
        if self.dialect != Dialect::Postgres {
            return Vec::new();
        }
        let sql = format!(
            "SELECT '--schema ' || schemaname FROM pg_tables WHERE tablename = '{META}' \
             AND schemaname <> current_schema()"
        );
        self.catalog(NO_PARAMS, &sql).await.unwrap_or_default()
    }

    /// Returns a remedy for a missing table, to be appended to an error, or an empty string.
    pub(super) async fn suggest_schema(&self) -> String {
        match self.other_schemas().await.join(" or ") {
            options if options.is_empty() => options,
            options => format!("; for the outboxes of another schema, pass {options}"),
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
        drop(session);
        self.explain(result).await
    }

    /// Replaces the error for a missing table if its whole schema is missing.
    pub(super) async fn explain<T>(&self, result: Result<T>) -> Result<T> {
        if result.as_ref().is_err_and(Error::is_missing_table) {
            self.require_schema().await?;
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
        session.update(sql, params).await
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

    async fn outbox_names(&self) -> Result<Vec<String>> {
        let mut names = self.table_names().await?;
        names.retain(|name| name == DEFAULT_OUTBOX || name.ends_with("_outbox"));
        names.retain(|name| TableName::parse(name).is_ok_and(|it| it.schema.is_none()));
        Ok(names)
    }

    /// Fails unless discovery would find an outbox. Unlike a collection, a table does not appear
    /// with its first row, so there is no point in waiting for one.
    async fn require_outbox(&self) -> Result<()> {
        let problem = "there is no outbox table; create one with `toa-outbox init`";
        let mut error = self.unsupported(format!("{problem}{}", self.suggest_schema().await));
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
        let operation = "checking that the database accepts writes";
        if self.dialect != Dialect::Sqlite {
            let sql = format!("SELECT {}", self.dialect.is_read_only());
            let server = self.query(operation, META, &sql, NO_PARAMS).await?;
            return match server.first() {
                Some(server) if server.int(0) != 0 => Err(self.read_only_error(operation)),
                _ => Ok(()),
            };
        }
        // This takes the write lock, but commits nothing.
        let sql = format!("UPDATE {META} SET body = body WHERE 1 = 0");
        match self.update(operation, META, &sql, NO_PARAMS).await {
            Err(error) if !error.is_missing_table() && !error.is_sql(SqlFailure::Conflict) => {
                Err(error)
            }
            _ => Ok(()),
        }
    }

    /// Retires all connections, because new ones may reach the new primary.
    pub(super) fn read_only_error(&self, operation: &'static str) -> Error {
        self.pool.retire_all();
        Error::store(operation, &self.name, ConnectionError::ReadOnly)
    }
}

#[async_trait]
impl Database for SqlDatabase {
    fn name(&self) -> &str {
        &self.name
    }

    fn capabilities(&self) -> Capabilities<'_> {
        Capabilities {
            kind: self.dialect.name(),
            has_entities: false,
            is_sharded: false,
            can_limit_size: self.dialect == Dialect::Sqlite,
            new_rows: NewRows::Poll {
                min: MIN_POLL_DELAY,
                max: MAX_POLL_DELAY,
            },
            copy_triggers: Some(self),
            wording: Wording {
                check_connection: "`toa-outbox config` shows which URL is used",
                valid_outbox: "columns, indexes and rows are valid",
                fix_malformed: |_| "and fix or delete them".to_owned(),
            },
        }
    }

    async fn naming(&self) -> Result<Naming> {
        if self.dialect == Dialect::Postgres && self.current_schema().is_none() {
            self.now().await?;
        }
        let schema = self.named_schema();
        Ok(Naming {
            namespace: schema.unwrap_or(&self.name).to_owned(),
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

    async fn former_names(&self, _: &HashMap<&str, &str>) -> Result<Vec<(String, String)>> {
        self.renamed_tables().await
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
        if let Some(Err(error)) = self.file().map(|file| self.check_lock(file)) {
            failures.push((IssueKind::File, error));
        }
        failures
    }

    async fn claim(&self, settings: &Settings) -> Result<RelayGuard> {
        self.ensure(Section::Meta, META, settings.auto_migrate)
            .await?;
        self.pool.connector.require_primary();
        let Some(file) = self.file() else {
            return Ok(None);
        };
        let guard = self
            .lock(file, settings.shutdown_timeout + LOCK_MARGIN)
            .await?;
        self.enable_wal().await?;
        // Only a connection that was opened in WAL mode notices that the log was deleted.
        self.pool.retire_all();
        self.take_over(file).await?;
        Ok(Some(guard))
    }

    async fn probe(&self) -> Result<()> {
        self.prioritized().now().await.map(drop)
    }

    async fn reconnect(&self, url: &str, options: &ConnectOptions) -> Result<(), ConnectError> {
        let other = super::connection::url::open(url, options)?;
        let path = |database: &Self| database.file().map(|file| file.path.clone());
        if (other.dialect, &other.name, path(&other)) != (self.dialect, &self.name, path(self)) {
            return Err(ConnectError::other_database());
        }
        match other.probe().await {
            Err(error) if !error.is_outage() => return Err(ConnectError::Failed(error)),
            _ => self.pool.connector.adopt(&other.pool.connector),
        }
        self.pool.retire_all();
        Ok(())
    }

    async fn list_outboxes(&self, is_known: &NameFilter<'_>) -> Result<Vec<(String, bool)>> {
        let mut outboxes = Vec::new();
        for name in self.outbox_names().await? {
            // Sampling an unreadable table reports that.
            let has_schema =
                is_known(&name) || self.accepts_rows(&name, false).await.unwrap_or(false);
            outboxes.push((name, has_schema));
        }
        Ok(outboxes)
    }

    async fn other_databases(&self) -> Vec<String> {
        let options = self.other_schemas().await.into_iter();
        options
            .map(|option| format!("{} with {option}", self.name))
            .collect()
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
        super::feed::inserts::watch(tables).await
    }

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
}
