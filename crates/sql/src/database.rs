//! Finds, checks and claims the outboxes of one schema.

use std::{collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use toa_outbox_core::{
    error::{Error, Result},
    model::{issue::IssueKind, row::now_millis, sink::endpoint::is_fanout},
    routing::naming::{DEFAULT_OUTBOX, Naming},
    settings::Settings,
    store::{
        ConnectError, ConnectOptions, Database, KnownSchema, NewRows, RelayGuard, RelayRole,
        SampledContents, StoreOptions, StoreRef,
        backlog::RowFilter,
        check::{ClockSkew, CommitStall, ServerReport, Wording},
        database::{Capabilities, NameFilter},
        feed::{InsertFeed, OutboxSet},
        tenants::Tenancy,
    },
};

use super::{
    connection::{connector::stalled_commits, driver::NO_PARAMS, handle::SqlHandle},
    dialect::Dialect,
    feed::{BUSY_POLL_DELAY, MAX_POLL_DELAY},
    names::{META, TableName},
    rows::table::Table,
    schema::{
        access::Writes,
        columns::OUTBOX_COLUMNS,
        install::{IfIncomplete, Presence},
        section::Section,
    },
};

/// How long a stopping relay may hold its lock after the shutdown timeout, to leave its groups.
const LOCK_MARGIN: Duration = Duration::from_secs(2);

/// `check` warns about a PostgreSQL transaction that has been open for longer.
const OLD_SNAPSHOT_SECONDS: i64 = 60;

fn is_named_like_outbox(table: &str) -> bool {
    table == DEFAULT_OUTBOX || table.ends_with("_outbox") || is_fanout(table)
}

impl SqlHandle {
    async fn outbox_names(&self) -> Result<Vec<String>> {
        let mut names = self.table_names().await?;
        names.retain(|name| is_named_like_outbox(name) && self.check_name(name).is_ok());
        Ok(names)
    }

    /// Fails unless discovery would find an outbox. Unlike a collection, a table does not appear
    /// with its first row, so there is no point in waiting for one.
    async fn require_outbox(&self) -> Result<()> {
        let problem = "there is no outbox table; run your migrations, or create one with \
                       `toa-outbox init --name NAMESPACE.NAME`";
        let mut error = self.unsupported(format!("{problem}{}", self.suggest_schema().await));

        for name in self.outbox_names().await? {
            match self.presence(Section::Outbox, &name).await {
                Ok(Presence::Missing) => {
                    let ensured = self
                        .ensure(Section::Outbox, &name, IfIncomplete::Fail)
                        .await;
                    error = ensured.err().unwrap_or(error);
                }
                Ok(_) => return Ok(()),
                Err(foreign) => error = foreign,
            }
        }

        Err(error)
    }
}

#[async_trait]
impl Database for SqlHandle {
    fn name(&self) -> &str {
        &self.name
    }

    fn capabilities(&self) -> Capabilities<'_> {
        Capabilities {
            kind: self.dialect.name(),
            has_entities: false,
            has_commit_hook: false,
            is_sharded: false,
            can_limit_size: self.dialect == Dialect::Sqlite,
            new_rows: NewRows::Poll {
                min: BUSY_POLL_DELAY,
                max: MAX_POLL_DELAY,
            },
            commit_log: None,
            copy_triggers: Some(self),
            tenants: (self.dialect == Dialect::Postgres).then_some(self),
            wording: Wording {
                check_connection: "`toa-outbox config` shows which URL is used",
                valid_outbox: "columns, indexes and rows are valid",
                fix_malformed: |_| "and fix or delete them".to_owned(),
            },
        }
    }

    fn tenancy(&self) -> Option<&Tenancy> {
        self.tenancy.as_ref()
    }

    async fn naming(&self) -> Result<Naming> {
        if self.dialect == Dialect::Postgres && self.current_schema().is_none() {
            self.now().await?;
        }

        Ok(Naming {
            namespace: self.named_schema().unwrap_or(&self.name).to_owned(),
            default_outbox: Some(DEFAULT_OUTBOX),
        })
    }

    /// On PostgreSQL, this is `DATABASE.SCHEMA` unless the schema is `public`. The server supplies
    /// the first part, because the URL may have the alias of a pooler.
    async fn identity(&self) -> Result<String> {
        let reported = &self.pool.connector.database;
        if self.dialect == Dialect::Postgres && reported.get().is_none() {
            self.now().await?;
        }

        let database = reported.get().unwrap_or(&self.name);
        Ok(match self.named_schema() {
            Some(schema) => format!("{database}.{schema}"),
            None => database.clone(),
        })
    }

    fn check_name(&self, name: &str) -> Result<()> {
        if TableName::parse(name)?.schema.is_some() {
            let expected = "expected no schema; set `outbox` to choose one";
            return Err(Error::setting("table", "name", name, expected));
        }
        Ok(())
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

        if let Err(error) = self
            .check_writes(META, "body", Writes::InsertUpdateDelete)
            .await
        {
            failures.push((IssueKind::Privileges, error));
        } else if let Err(error) = self.require_writable().await {
            failures.push((IssueKind::Database, error));
        }

        if let Some(file) = self.file()
            && let Err(error) = self.check_lock(file)
        {
            failures.push((IssueKind::File, error));
        }

        failures
    }

    async fn claim(&self, settings: &Settings) -> Result<RelayGuard> {
        self.ensure(
            Section::Meta,
            META,
            IfIncomplete::create_if(settings.auto_migrate),
        )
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
        let other = super::connection::open::open(url, options)?;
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
        let names = self.outbox_names().await?;
        let mut complete = names.clone();
        complete.retain(|name| !is_known(name));
        self.retain_complete(&mut complete).await?;

        let with_schema = |name| {
            let has_schema = complete.contains(&name);
            (name, has_schema)
        };
        Ok(names.into_iter().map(with_schema).collect())
    }

    /// Reads only tables that the catalog shows to be complete outboxes.
    async fn list_undiscoverable(&self, is_known: &NameFilter<'_>) -> Result<Vec<String>> {
        let tables = self.table_names().await?;
        let mut candidates: Vec<_> = tables
            .iter()
            .filter_map(|table| table.strip_suffix("_deliveries"))
            .filter(|name| !is_named_like_outbox(name) && !is_known(name))
            .filter(|name| self.check_name(name).is_ok())
            .map(str::to_owned)
            .collect();
        self.retain_complete(&mut candidates).await?;

        let mut found = Vec::new();
        for name in candidates {
            let store = self.store(&name, StoreOptions::default());
            match store.stats(RowFilter::New, 1).await {
                Ok(stats) if stats.rows > 0 => found.push(name),
                Err(error) if !error.is_unauthorized() => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(found)
    }

    async fn other_databases(&self) -> Vec<String> {
        self.other_schemas()
            .await
            .into_iter()
            .map(|option| format!("{} with {option}", self.name))
            .collect()
    }

    async fn sample_contents(&self, name: &str, schema: KnownSchema) -> Result<SampledContents> {
        if schema == KnownSchema::Unknown {
            match self.missing_columns(name, OUTBOX_COLUMNS).await? {
                None => return Ok(SampledContents::Empty),
                Some(missing) if !missing.is_empty() => {
                    self.check_format(name).await?;
                    return Ok(SampledContents::Foreign(missing));
                }
                Some(_) => {}
            }

            if self.presence(Section::Outbox, name).await? == Presence::Missing {
                let problem =
                    format!("a table that belongs to it, such as {name}_deliveries, is missing");
                return Ok(SampledContents::Incomplete(problem));
            }
        }

        // Discovery waits for a first row in case a service relays the outbox itself. The default
        // table is meant for the sidecar.
        let store = self.store(name, StoreOptions::default());
        Ok(if name == DEFAULT_OUTBOX || store.has_rows().await? {
            SampledContents::Rows
        } else {
            SampledContents::Empty
        })
    }

    async fn tail(&self, outboxes: &OutboxSet, _: bool) -> Result<Box<dyn InsertFeed>> {
        let names = match outboxes {
            OutboxSet::Only(names) => names.clone(),
            OutboxSet::All => self.outbox_names().await?,
        };

        let mut tables = Vec::new();
        for name in names {
            let contents = self.sample_contents(&name, KnownSchema::Unknown).await?;
            if !matches!(contents, SampledContents::Foreign(_)) {
                tables.push(Table::new(self, &name, StoreOptions::default()));
            }
        }

        super::feed::inserts::watch(tables).await
    }

    async fn check_server(&self) -> Result<ServerReport> {
        // Every other check needs this table. This also connects before the clock is timed.
        self.ensure(Section::Meta, META, IfIncomplete::Fail).await?;
        let skew = ClockSkew::estimate(now_millis(), self.now().await?, now_millis());

        let mut old_snapshots = Vec::new();
        if self.dialect == Dialect::Postgres {
            let sql = format!(
                "SELECT pid, extract(epoch FROM now() - xact_start)::bigint FROM pg_stat_activity \
                 WHERE datname = current_database() AND backend_type = 'client backend' \
                 AND coalesce(backend_xmin, backend_xid) IS NOT NULL \
                 AND xact_start < now() - interval '{OLD_SNAPSHOT_SECONDS} s'"
            );
            for session in self
                .query("listing snapshots", "pg_stat_activity", &sql, NO_PARAMS)
                .await?
            {
                old_snapshots.push((session.int(0)?, session.int(1)?));
            }
        }

        Ok(ServerReport {
            missing_operators: Vec::new(),
            description: "connected",
            skew,
            old_snapshots,
        })
    }

    async fn find_commit_stall(&self) -> Option<CommitStall> {
        if self.dialect == Dialect::Sqlite {
            return None;
        }

        let sql = stalled_commits(self.dialect);
        let stalled = self.query("listing stalled commits", META, &sql, NO_PARAMS);
        stalled.await.ok()?.first().map(|_| CommitStall {
            cause: "commits are stalled, probably waiting for a synchronous replica".into(),
            remedy: "restore the replica, or remove it from the server's configuration",
        })
    }
}
