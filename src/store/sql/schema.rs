//! Table names, and the creation and verification of tables.
//!
//! A relay runs DDL only for what is missing, because even DDL without effect blocks inserts.

pub(crate) mod access;
pub(crate) mod copy_trigger;
pub(crate) mod ddl;
pub(crate) mod duplicates;
pub(crate) mod hazards;
pub(crate) mod indexes;
pub(crate) mod key_counters;
pub(crate) mod key_triggers;
pub(crate) mod publication;
pub(crate) mod renamed;

use super::{
    Dialect, NO_PARAMS, Params, SqlDatabase, connection::session::Session, list,
    rows::update::retry_conflicts,
};
use crate::{
    error::{Error, Result, SqlFailure},
    model::row::NOT_IN_NAME,
    settings::mask_uris,
    store::migration::{MIGRATIONS, Migration},
};
use indexes::without_indexes;
use key_triggers::Numbering;

/// Holds the registry, the groups, statistics and the audit log of all outboxes in a schema.
pub(super) const META: &str = "outbox_meta";

/// The columns by which an outbox is recognized.
pub(super) const OUTBOX_COLUMNS: &str = "id, event_id, name, payload, content_type, \
    payload_bytes, headers, msg_key, not_before, digest, seq, lane, created_at, pending, size, \
    state, delivery, done_at";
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

    pub(crate) fn check_schema(name: &str, dialect: Dialect) -> Result<()> {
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

/// Returns an expression for the characters that an event name must not contain: on SQLite a text
/// of them, and otherwise a regular expression.
pub(super) fn not_in_name(dialect: Dialect) -> String {
    let codes = NOT_IN_NAME.chars().map(u32::from);
    match dialect {
        // Its `[:space:]` depends on the locale. `SQL_ASCII` takes each byte for a character.
        Dialect::Postgres => {
            let class = |limit| {
                let codes = codes.clone().filter(|code| *code < limit);
                String::from_iter(codes.map(|code| format!(r"\\u{code:04x}")))
            };
            format!(
                "(CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN E'[{}]' ELSE E'[{}]' END)",
                class(0x80),
                class(u32::MAX)
            )
        }
        Dialect::MySql => "'[[:space:]/*]'".into(),
        Dialect::Sqlite => format!("char({})", list(codes)),
    }
}

/// Returns the section `title` of a migration, if it has one.
pub(super) fn render(
    title: &str,
    migration: &Migration,
    dialect: Dialect,
    schema: Option<&str>,
    table: &str,
) -> Option<String> {
    let [postgres, mysql, sqlite] = migration.scripts;
    let template = match dialect {
        Dialect::Postgres => postgres,
        Dialect::MySql => mysql,
        Dialect::Sqlite => sqlite,
    };
    let mut sections = template.split("-- section: ");
    let section = sections.find_map(|it| it.strip_prefix(title))?.trim();
    let prefix = schema.map_or_else(String::new, |it| dialect.quote(it) + ".");
    let sql = section
        .replace("{schema}", &prefix)
        .replace("{not_in_name}", &not_in_name(dialect))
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
    Complete,
}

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
            None => Presence::Complete,
        })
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

    /// Creates the section if `may_create` is set. Fails unless it is complete.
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
            self.create(section, table).await?;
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

    /// Returns `true` if a PostgreSQL outbox has lost the trigger that validates inserts.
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
        // Migrations are idempotent, so this also repairs what an earlier one created.
        self.migrate(section, table, &MIGRATIONS).await
    }

    /// Runs the statements that `migrations` have for the section, if any.
    pub(super) async fn migrate(
        &self,
        section: Section,
        table: &str,
        migrations: &[Migration],
    ) -> Result<()> {
        self.enable_wal().await?;
        for migration in migrations {
            if let Some(ddl) = section.ddl(migration, self.dialect, None, table) {
                let creates = migration.version == 1;
                retry_conflicts(|| self.run_ddl(section, table, &ddl, creates)).await?;
            }
        }
        Ok(())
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

    /// Runs `ddl`, allowing for tables that were restored, copied or renamed. `creates` is `true`
    /// for the first migration.
    async fn run_ddl(&self, section: Section, table: &str, ddl: &str, creates: bool) -> Result<()> {
        // Asked first, because a pooler may have no second connection while the transaction is open.
        let has_numbers =
            creates && section == Section::Keys && self.has_numbered_backlog(table).await?;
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
            if creates && catalog.presence(section, table).await? == Presence::Complete {
                return Ok(());
            }
            catalog.require_trigger_names(table).await?;
            // MariaDB's triggers cannot use their definer's roles, so the script must not either.
            session.script("/*M! SET ROLE NONE */").await?;
        }
        // The counters must continue from the rows before a trigger uses them.
        if has_numbers && let Some((create_table, _)) = ddl.split_once(";\n") {
            session.script(create_table).await?;
            self.raise_counters(&mut session, table).await?;
        }
        self.remove_stale_links(&mut session, section, table)
            .await?;
        match section {
            Section::Outbox => session.script(&without_indexes(ddl)).await?,
            Section::Meta | Section::Keys | Section::Inbox => session.script(ddl).await?,
        }
        self.remove_stale_links(&mut session, section, table)
            .await?;
        self.create_indexes(&mut session, section, table).await?;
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
        retry_conflicts(request).await.map(drop)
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
