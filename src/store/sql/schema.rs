//! Table names, and the creation and verification of tables.
//!
//! A relay runs DDL only for what is missing, because even DDL without effect blocks inserts.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::{
    Dialect, NO_PARAMS, Params, SqlDatabase, indexes::without_indexes, numbering::Numbering,
    session::Session,
};
use crate::{
    error::{Error, Result, SqlFailure},
    model::settings::mask_uris,
    store::migration::{MIGRATIONS, Migration},
};

/// Holds the registry, the groups, statistics and the audit log of all outboxes in a schema.
pub(super) const META: &str = "outbox_meta";

/// The columns of format version 1, by which an outbox is recognized.
pub(super) const OUTBOX_COLUMNS: &str = "id, event_id, name, payload, headers, msg_key, \
    not_before, digest, seq, lane, created_at, pending, size, state, delivery, done_at";
/// The columns that migration 2 adds.
const BINARY_COLUMNS: &str = "content_type, payload_bytes";
pub(super) const DELIVERY_COLUMNS: &str =
    "row_id, sink, label, due, dead_at, replays, attempts, error, msg_key, seq, unroutable";

/// PostgreSQL's limit for identifiers.
const MAX_NAME_LEN: usize = 63;

/// Leaves room for the suffixes of the related tables and indexes.
const MAX_TABLE_LEN: usize = 40;

/// The key of the PostgreSQL advisory lock that serializes DDL.
const DDL_LOCK: i64 = i64::from_be_bytes(*b"toa-outb");

/// How long to wait for another process that runs the same DDL on MySQL.
const DDL_LOCK_SECONDS: u32 = 10;

/// The time between failed attempts of a relay to migrate an outbox on MySQL.
const MIGRATION_PAUSE: Duration = Duration::from_secs(20);

/// A validated table name. Only lowercase is allowed, because the databases fold case differently
/// and the registry must know a table under one name.
#[derive(Clone, Debug)]
pub(crate) struct TableName {
    pub(crate) schema: Option<String>,
    pub(crate) table: String,
}

impl TableName {
    pub(crate) fn parse(name: &str) -> Result<Self> {
        let (schema, table) = name
            .split_once('.')
            .map_or((None, name), |it| (Some(it.0), it.1));
        let is_valid_schema = schema.is_none_or(|it| is_identifier(it, MAX_NAME_LEN));
        if !is_valid_schema || !is_identifier(table, MAX_TABLE_LEN) || table == META {
            let expected = format!(
                "expected TABLE or SCHEMA.TABLE, of a-z, 0-9 and _ and not starting with a digit; \
                 a table name has at most {MAX_TABLE_LEN} characters and is not {META}"
            );
            return Err(Error::setting("table", "name", mask_uris(name), expected));
        }
        Ok(Self {
            schema: schema.map(str::to_owned),
            table: table.to_owned(),
        })
    }

    pub(in crate::store) fn check_schema(name: &str, dialect: Dialect) -> Result<()> {
        let expected = match dialect {
            Dialect::Sqlite => "SQLite has no schemas; use an unqualified table name",
            _ if is_identifier(name, MAX_NAME_LEN) => return Ok(()),
            _ => "expected up to 63 of a-z, 0-9 and _, not starting with a digit",
        };
        Err(Error::setting("schema", "name", mask_uris(name), expected))
    }
}

fn is_identifier(name: &str, max_len: usize) -> bool {
    (1..=max_len).contains(&name.len())
        && !name.starts_with(|first: char| first.is_ascii_digit())
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'))
}

/// A part of the DDL.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Section {
    Meta,
    Outbox,
    /// The counters and triggers that number the rows of each key.
    Keys,
    Inbox,
}

/// The statements of each migration for PostgreSQL, MySQL and SQLite.
const TEMPLATES: [[&str; 3]; MIGRATIONS.len()] = [
    [
        include_str!("migrations/001/postgres.sql"),
        include_str!("migrations/001/mysql.sql"),
        include_str!("migrations/001/sqlite.sql"),
    ],
    [
        include_str!("migrations/002/postgres.sql"),
        include_str!("migrations/002/mysql.sql"),
        include_str!("migrations/002/sqlite.sql"),
    ],
];

/// Returns the `payload` of a binary row: JSON that the column accepts and version 1 cannot parse.
pub(super) fn binary_marker(dialect: Dialect) -> &'static str {
    match dialect {
        // With `\u0000` in one row, PostgreSQL's JSON operators would fail on the whole table.
        Dialect::Postgres => r#"{"payload_bytes":1e999}"#,
        Dialect::MySql | Dialect::Sqlite => r#"{"\u0000":"payload_bytes"}"#,
    }
}

/// Accepts the marker of any dialect, because rows can be copied between databases.
pub(super) fn is_binary_marker(payload: &str) -> bool {
    [Dialect::Postgres, Dialect::MySql, Dialect::Sqlite]
        .map(binary_marker)
        .contains(&payload)
}

/// Returns the section `title` of a migration, if it has one.
pub(super) fn render(
    title: &str,
    migration: &Migration,
    dialect: Dialect,
    schema: Option<&str>,
    table: &str,
) -> Option<String> {
    let [postgres, mysql, sqlite] = TEMPLATES[migration.version as usize - 1];
    let template = match dialect {
        Dialect::Postgres => postgres,
        Dialect::MySql => mysql,
        Dialect::Sqlite => sqlite,
    };
    let mut sections = template.split("-- section: ");
    let section = sections.find_map(|it| it.strip_prefix(title))?.trim();
    let prefix = schema.map_or_else(String::new, |it| dialect.quote(it) + ".");
    let database = schema.map_or_else(|| "database()".into(), |it| format!("'{it}'"));
    let sql = section
        .replace("{schema}", &prefix)
        .replace("{database}", &database)
        .replace("{marker}", binary_marker(dialect))
        .replace("{table}", table);
    Some(sql.replace("{now}", dialect.now()))
}

impl Section {
    /// Returns `None` if `migration` does not change this section.
    pub(super) fn ddl(
        self,
        migration: &Migration,
        dialect: Dialect,
        schema: Option<&str>,
        table: &str,
    ) -> Option<String> {
        let title = match self {
            Self::Meta => "meta",
            Self::Outbox => "outbox",
            Self::Keys => "keys",
            Self::Inbox => "inbox",
        };
        render(title, migration, dialect, schema, table)
    }

    /// Returns the suffix and the columns of each table.
    fn tables(self, dialect: Dialect) -> &'static [(&'static str, &'static str)] {
        const OUTBOX: &[(&str, &str)] = &[
            ("", OUTBOX_COLUMNS),
            ("_deliveries", DELIVERY_COLUMNS),
            ("_usage", "bytes, max_bytes"),
        ];
        match self {
            Self::Meta => &[("", "kind, name, body, expires_at")],
            Self::Outbox if dialect == Dialect::Sqlite => OUTBOX,
            Self::Outbox => &OUTBOX[..2],
            Self::Keys => &[("_keys", "msg_key, seq, lane")],
            Self::Inbox => &[("", "message_key, handled_at")],
        }
    }
}

#[derive(PartialEq, Eq)]
pub(super) enum Presence {
    /// One of the section's tables does not exist.
    Missing,
    /// An index or a trigger is missing or does not work, as the text describes.
    Broken(String),
    /// The outbox lacks only a migration. Writers of JSON events can use it, but relays cannot.
    Outdated,
    Complete,
}

/// Describes [`Presence::Outdated`].
pub(super) const OUTDATED: &str = "it has format version 1, and needs a migration";

impl SqlDatabase {
    pub(super) async fn table_names(&self) -> Result<Vec<String>> {
        self.catalog(NO_PARAMS, match self.dialect {
            Dialect::Postgres => "SELECT tablename::text FROM pg_tables WHERE schemaname = current_schema()",
            Dialect::MySql => "SELECT table_name FROM information_schema.tables WHERE table_schema = database() AND table_type = 'BASE TABLE'",
            Dialect::Sqlite => "SELECT name FROM sqlite_master WHERE type = 'table'",
        }).await
    }

    /// Returns those of `columns` that `table` lacks, or `None` if there is no such table.
    pub(super) async fn missing_columns(
        &self,
        table: &str,
        columns: &str,
    ) -> Result<Option<String>> {
        let mut params = Params::default();
        let name = params.bind(table);
        let sql = match self.dialect {
            Dialect::Postgres => format!(
                "SELECT attname::text FROM pg_attribute WHERE attrelid = to_regclass({name})"
            ),
            Dialect::MySql => format!(
                "SELECT column_name FROM information_schema.columns \
                 WHERE table_schema = database() AND table_name = {name}"
            ),
            Dialect::Sqlite => format!("SELECT name FROM pragma_table_xinfo({name})"),
        };
        let existing = self.catalog(&params, &sql).await?;
        if existing.is_empty() {
            // MySQL's catalog hides the tables that the user has no privilege on.
            let sql = format!("SELECT 1 FROM {} WHERE 1 = 0", self.dialect.quote(table));
            return match self
                .query("checking the columns", table, &sql, NO_PARAMS)
                .await
            {
                Err(error) if !error.is_sql(SqlFailure::MissingTable) => Err(error),
                _ => Ok(None),
            };
        }
        let missing = columns
            .split(", ")
            .filter(|column| existing.iter().all(|it| it != column));
        Ok(Some(Vec::from_iter(missing).join(", ")))
    }

    /// Fails if the name of one of the section's tables is taken by a table that is not ours.
    pub(super) async fn presence(&self, section: Section, table: &str) -> Result<Presence> {
        let (mut is_missing, mut is_hidden) = (false, false);
        for (suffix, columns) in section.tables(self.dialect) {
            let name = format!("{table}{suffix}");
            match self.missing_columns(&name, columns).await {
                // Only the triggers need access to the counters.
                Err(error) if section == Section::Keys && error.is_unauthorized() => {
                    is_hidden = true
                }
                Err(error) => return Err(error),
                Ok(None) => is_missing = true,
                Ok(Some(missing)) if missing.is_empty() => {}
                Ok(Some(missing)) => {
                    return Err(self.unsupported(format!(
                        "table {name} does not have the schema of toa-outbox (missing columns: \
                         {missing}) and was left unchanged; choose another table name or schema"
                    )));
                }
            }
        }
        let is_outdated = section == Section::Outbox && self.is_outdated(table).await?;
        if is_missing {
            return Ok(Presence::Missing);
        }
        if section == Section::Keys {
            match self.numbering(table).await? {
                Numbering::Absent => {
                    return Ok(Presence::Broken("no trigger numbers its keys".into()));
                }
                Numbering::Broken(problem) => return Ok(Presence::Broken(problem)),
                _ if is_hidden => return Ok(Presence::Complete),
                Numbering::Unverified | Numbering::Working => {}
            }
        }
        // SQLite's triggers may still work, and `check` compares their results with the rows.
        if self.dialect != Dialect::Sqlite
            && let Some(stale_link) = self.find_stale_links(section, table).await?.pop()
        {
            return Ok(Presence::Broken(stale_link.problem));
        }
        Ok(match self.missing_index(section, table).await? {
            Some(problem) => Presence::Broken(problem),
            None if is_outdated => Presence::Outdated,
            None => Presence::Complete,
        })
    }

    /// Returns `true` if the outbox exists and lacks a migration.
    pub(super) async fn is_outdated(&self, table: &str) -> Result<bool> {
        let missing = self.missing_columns(table, BINARY_COLUMNS).await?;
        match missing.as_deref() {
            None | Some("") => Ok(false),
            // The migration adds this one first, so the other column is the user's.
            Some("content_type") => Err(self.unsupported(format!(
                "table {table} has a column payload_bytes, but format version 2 needs that name; \
                 rename the column, then run `toa-outbox init {table}`"
            ))),
            Some(_) => Ok(true),
        }
    }

    /// Fails if the configured schema is unusable, which PostgreSQL reports only as missing tables.
    pub(super) async fn require_schema(&self) -> Result<()> {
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

    pub(super) async fn catalog(&self, params: &Params, sql: &str) -> Result<Vec<String>> {
        let records = self.query("reading the catalog", "*", sql, params).await?;
        if records.is_empty() {
            self.require_schema().await?;
        }
        Ok(records
            .iter()
            .filter_map(|it| Some(it.text(0)?.to_owned()))
            .collect())
    }

    /// Creates or migrates the section if `may_create` is set. Fails unless it is complete.
    pub(super) async fn ensure(
        &self,
        section: Section,
        table: &str,
        may_create: bool,
    ) -> Result<()> {
        let mut presence = self.presence(section, table).await?;
        // Building an index of an existing outbox blocks its writers, so that is left to `init`.
        let is_cheap = !matches!(presence, Presence::Broken(_)) || section != Section::Outbox;
        if presence != Presence::Complete && may_create && is_cheap {
            if presence == Presence::Outdated {
                self.migrate(table).await?;
            } else {
                self.create(section, table).await?;
            }
            presence = self.presence(section, table).await?;
        }
        let problem = match presence {
            Presence::Complete => return Ok(()),
            Presence::Missing if section == Section::Meta => {
                format!("table {table} does not exist")
            }
            Presence::Missing => {
                format!("table {table}, or one that belongs to it, does not exist")
            }
            Presence::Broken(problem) => format!("table {table} is not usable: {problem}"),
            Presence::Outdated => format!("table {table} is not usable: {OUTDATED}"),
        };
        let arguments = match section {
            Section::Keys => format!(" --ordered {table}"),
            Section::Outbox => format!(" {table}"),
            Section::Meta | Section::Inbox => String::new(),
        };
        let restored = match section {
            Section::Meta => {
                " (for a moved outbox, with the `--name` and `--retention` that it had)"
            }
            _ => "",
        };
        let elsewhere = match section {
            Section::Meta => self.suggest_schema().await,
            _ => String::new(),
        };
        Err(self.unsupported(format!(
            "{problem}; run `toa-outbox init{arguments}`{restored}, or add `--print` to see the \
             DDL{elsewhere}"
        )))
    }

    /// Returns `true` if the outbox is ready for a writer, who may have no access to other tables.
    pub(crate) async fn accepts_rows(&self, table: &str, is_ordered: bool) -> Result<bool> {
        let missing = self.missing_columns(table, OUTBOX_COLUMNS).await?;
        Ok(missing.is_some_and(|missing| missing.is_empty())
            && (!is_ordered || self.presence(Section::Keys, table).await? == Presence::Complete))
    }

    /// Migrates an outbox without an operator, if the user is allowed to.
    async fn migrate(&self, table: &str) -> Result<()> {
        let result = if self.dialect == Dialect::MySql {
            // Each attempt that waits for an open transaction blocks inserts for a whole second.
            let mut next_at = self.next_migration_at.lock().await;
            sleep_until(*next_at).await;
            let result = self.try_create(Section::Outbox, table).await;
            result.inspect_err(|_| *next_at = Instant::now() + MIGRATION_PAUSE)
        } else {
            self.create(Section::Outbox, table).await
        };
        match result {
            // Only the owner may alter a table, so the remedy is `init` rather than a grant.
            Err(error) if error.is_unauthorized() => Ok(()),
            result => result,
        }
    }

    /// Returns `true` if a PostgreSQL outbox has lost the trigger that validates inserts.
    #[cfg(feature = "sidecar")]
    pub(super) async fn lacks_insert_trigger(&self, table: &str) -> Result<bool> {
        if self.dialect != Dialect::Postgres {
            return Ok(false);
        }
        let mut params = Params::default();
        let sql = format!(
            "SELECT tgname::text FROM pg_trigger WHERE tgrelid = to_regclass({}) \
             AND tgname = 'toa_outbox_check' AND tgenabled <> 'D'",
            params.bind(table)
        );
        Ok(self.catalog(&params, &sql).await?.is_empty())
    }

    /// Runs the section's DDL. Idempotent, and safe to run concurrently.
    pub(super) async fn create(&self, section: Section, table: &str) -> Result<()> {
        self.enable_wal().await?;
        super::update::retry_conflicts(|| self.try_create(section, table)).await
    }

    /// Starts a transaction for DDL.
    pub(super) async fn ddl_session(
        &self,
        operation: &'static str,
        table: &str,
    ) -> Result<Session> {
        let mut session = self.session(operation, table).await?;
        if self.dialect == Dialect::MySql {
            session.mark_altered();
        }
        session.begin().await?;
        // Inserts queue behind DDL that waits for an open transaction, so it must give up soon.
        match self.dialect {
            Dialect::Postgres => {
                let lock = format!(
                    "SET LOCAL lock_timeout = 0; SELECT pg_advisory_xact_lock({DDL_LOCK}); \
                     SET LOCAL lock_timeout = '200ms'"
                );
                session.script(&lock).await?;
            }
            Dialect::MySql => session.script("SET SESSION lock_wait_timeout = 1").await?,
            Dialect::Sqlite => {}
        }
        Ok(session)
    }

    async fn try_create(&self, section: Section, table: &str) -> Result<()> {
        // Asked first, because a pooler may have no second connection while the transaction is open.
        let has_numbers = section == Section::Keys && self.has_numbered_backlog(table).await?;
        let mut session = self.ddl_session("creating the schema", table).await?;
        let has_definer = (self.dialect, section) == (Dialect::MySql, Section::Keys);
        if self.dialect == Dialect::MySql && matches!(section, Section::Outbox | Section::Keys) {
            // These scripts check and change the schema in separate statements.
            let name = format!("sha2(concat(database(), '.{table}'), 256)");
            let lock = format!("DO get_lock({name}, {DDL_LOCK_SECONDS})");
            session.script(&lock).await?;
        }
        if has_definer {
            // The script replaces the triggers, so of concurrent callers only the first runs it.
            // Of the other connections, only the reserved one is sure to become free.
            let catalog = self.prioritized();
            if catalog.presence(section, table).await? == Presence::Complete {
                return Ok(());
            }
            catalog.require_trigger_names(table).await?;
            // MariaDB's triggers cannot use their definer's roles, so the script must not either.
            session.script("/*M! SET ROLE NONE */").await?;
        }
        // Migrations are idempotent, so this also repairs what an earlier one created.
        for migration in &MIGRATIONS {
            if let Some(ddl) = section.ddl(migration, self.dialect, None, table) {
                // The counters must continue from the rows before a trigger uses them.
                if has_numbers && let Some((create_table, _)) = ddl.split_once(";\n") {
                    session.script(create_table).await?;
                    self.raise_counters(&mut session, table).await?;
                }
                self.run_ddl(&mut session, section, table, &ddl).await?;
            }
        }
        session.commit().await?;
        if has_definer && let Some(definer) = self.definer(table).await? {
            tracing::info!(
                table,
                definer,
                "created triggers; inserts fail if their definer is dropped"
            );
        }
        Ok(())
    }

    /// Runs `ddl`, allowing for tables that were restored, copied or renamed.
    async fn run_ddl(
        &self,
        session: &mut Session,
        section: Section,
        table: &str,
        ddl: &str,
    ) -> Result<()> {
        self.remove_stale_links(session, section, table).await?;
        match section {
            Section::Outbox => {
                let ddl = self.without_added_columns(session, table, ddl).await?;
                session.script(&without_indexes(&ddl)).await?;
            }
            Section::Meta | Section::Keys | Section::Inbox => session.script(ddl).await?,
        }
        self.remove_stale_links(session, section, table).await?;
        self.create_indexes(session, section, table).await
    }

    /// Returns `ddl` without the lines that add an existing column, which SQLite cannot skip.
    async fn without_added_columns(
        &self,
        session: &mut Session,
        table: &str,
        ddl: &str,
    ) -> Result<String> {
        if self.dialect != Dialect::Sqlite {
            return Ok(ddl.to_owned());
        }
        let sql =
            format!("SELECT ' ADD COLUMN ' || name || ' ' FROM pragma_table_xinfo('{table}')");
        let clauses = session.query(&sql, NO_PARAMS).await?;
        let is_applied = |line: &str| {
            let mut clauses = clauses.iter().filter_map(|it| it.text(0));
            clauses.any(|clause| line.contains(clause))
        };
        let lines = ddl.split_inclusive('\n');
        Ok(lines.filter(|line| !is_applied(line)).collect())
    }

    /// Switches SQLite to its write-ahead log, without which polls would block writers.
    pub(super) async fn enable_wal(&self) -> Result<()> {
        if self.dialect != Dialect::Sqlite {
            return Ok(());
        }
        // This statement ignores the busy timeout.
        let request = || {
            self.query(
                "enabling WAL mode",
                "*",
                "PRAGMA journal_mode = WAL",
                NO_PARAMS,
            )
        };
        super::update::retry_conflicts(request).await.map(drop)
    }

    /// Fails unless the user may update `column` and delete from `table`, and insert into it if
    /// `inserts` is set. Changes nothing, and passes if the table does not exist.
    pub(super) async fn check_writes(
        &self,
        table: &str,
        column: &str,
        inserts: bool,
    ) -> Result<()> {
        let quoted = self.dialect.quote(table);
        let mut statements = vec![
            format!("EXPLAIN UPDATE {quoted} SET {column} = {column} WHERE 1 = 0"),
            format!("EXPLAIN DELETE FROM {quoted} WHERE 1 = 0"),
        ];
        statements.extend(
            inserts.then(|| {
                format!("EXPLAIN INSERT INTO {quoted} SELECT * FROM {quoted} WHERE 1 = 0")
            }),
        );
        let mut session = self.session("checking privileges", table).await?;
        match session.script(&statements.join("; ")).await {
            Err(error) if error.is_unauthorized() => Err(error),
            _ => Ok(()),
        }
    }
}
