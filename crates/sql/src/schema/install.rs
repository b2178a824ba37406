//! Verifies the tables of a [section](super::section::Section), and creates what they lack.
//!
//! See [`renamed`](super::renamed) for the stale links that tie them to a renamed outbox.
//!
//! A relay runs DDL only for what is missing, because even DDL without effect blocks inserts.

use toa_outbox_core::{
    error::Result,
    store::migration::{MIGRATIONS, Migration},
    telemetry::command::CliCommand,
};

use super::{
    columns::OUTBOX_COLUMNS, indexes::without_indexes, key_triggers::Numbering,
    migrations::Scripts, section::Section,
};
use crate::{
    connection::{
        driver::{NO_PARAMS, Params},
        handle::SqlHandle,
        request::retry_conflicts,
        session::Session,
    },
    dialect::Dialect,
    names::META,
};

/// What [`SqlHandle::ensure`] does with an incomplete section.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfIncomplete {
    /// Creates or repairs it.
    Create,
    Fail,
}

impl IfIncomplete {
    pub(crate) fn create_if(may_create: bool) -> Self {
        if may_create { Self::Create } else { Self::Fail }
    }
}

/// The key of the PostgreSQL advisory lock that serializes DDL.
const DDL_LOCK: i64 = i64::from_be_bytes(*b"toa-outb");

/// How long to wait for another process that runs the same DDL on MySQL.
const DDL_LOCK_SECONDS: u32 = 10;

#[derive(PartialEq, Eq)]
pub(crate) enum Presence {
    /// One of the section's tables does not exist.
    Missing,
    /// An index or a trigger is missing or does not work, as the text describes.
    Broken(String),
    Complete,
}

impl SqlHandle {
    /// Returns whether the section's tables, triggers and indexes exist, or the first problem.
    ///
    /// Fails if the name of one of the section's tables is taken by a table that is not ours, or
    /// by one of an earlier format.
    pub(crate) async fn presence(&self, section: Section, table: &str) -> Result<Presence> {
        let mut is_missing = false;
        let mut is_hidden = false;
        for (suffix, columns) in section.tables(self.dialect) {
            let name = format!("{table}{suffix}");
            match self.missing_columns(&name, columns).await {
                // Only the triggers need access to the counters, so this user may lack it.
                Err(error) if section == Section::Keys && error.is_unauthorized() => {
                    is_hidden = true
                }
                Err(error) => return Err(error),
                Ok(None) => is_missing = true,
                Ok(Some(missing)) if missing.is_empty() => {}
                Ok(Some(missing)) => {
                    if section == Section::Outbox {
                        self.check_format(table).await?;
                    }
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
                // `Unverified` triggers exist, but this user lacks the privilege to test them.
                Numbering::Unverified | Numbering::Working => {}
            }
        }
        // A user without access to the counters cannot see their index either, so assume it exists.
        if is_hidden {
            return Ok(Presence::Complete);
        }

        // On SQLite, a stale link is a trigger that may still work, so it is not reported here.
        // `check` compares the results of those triggers with the rows instead.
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

    /// Checks that the section is complete, or else fails with an error that names the `init`
    /// command to run.
    pub(crate) async fn ensure(
        &self,
        section: Section,
        table: &str,
        if_incomplete: IfIncomplete,
    ) -> Result<()> {
        let may_create = if_incomplete == IfIncomplete::Create;
        let mut presence = self.presence(section, table).await?;
        // Building an index of an existing outbox blocks its writers, so that is left to `init`.
        let is_broken_outbox =
            section == Section::Outbox && matches!(presence, Presence::Broken(_));
        if presence != Presence::Complete && may_create && !is_broken_outbox {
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

        let init = match section {
            Section::Keys => CliCommand::new("init --ordered").arg(table),
            Section::Outbox => CliCommand::init(table),
            Section::Meta | Section::Inbox | Section::Endpoints => CliCommand::new("init"),
        };
        // `outbox_meta` stores each outbox's name and retention. It may be missing because an
        // outbox was moved without it, or because the connection uses the wrong schema.
        let (restored, elsewhere) = if section == Section::Meta {
            let restored = " (for a moved outbox, with the `--name` and `--retention` that it had)";
            (restored, self.suggest_schema().await)
        } else {
            ("", String::new())
        };
        Err(self.unsupported(format!(
            "{problem}; run `{init}`{restored}, or add `--print` to see the DDL{elsewhere}"
        )))
    }

    /// Checks the tables of an outbox, and creates those that are missing.
    pub async fn ensure_outbox(&self, table: &str, is_ordered: bool) -> Result<()> {
        self.ensure(Section::Outbox, table, IfIncomplete::Create)
            .await?;
        if is_ordered {
            self.ensure(Section::Keys, table, IfIncomplete::Create)
                .await?;
        }
        self.ensure(Section::Meta, META, IfIncomplete::Create).await
    }

    pub async fn ensure_inbox(&self, table: &str) -> Result<()> {
        self.ensure(Section::Inbox, table, IfIncomplete::Create)
            .await
    }

    /// Returns `true` if the outbox is ready for a writer, who may have no access to other tables.
    pub async fn accepts_rows(&self, table: &str, is_ordered: bool) -> Result<bool> {
        let missing = self.missing_columns(table, OUTBOX_COLUMNS).await?;
        if missing.as_deref() != Some("") {
            return Ok(false);
        }
        Ok(!is_ordered || self.presence(Section::Keys, table).await? == Presence::Complete)
    }

    /// Returns `true` if a PostgreSQL outbox has lost the trigger that validates inserts.
    pub(crate) async fn lacks_insert_trigger(&self, table: &str) -> Result<bool> {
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
    pub(crate) async fn create(&self, section: Section, table: &str) -> Result<()> {
        // Migrations are idempotent, so this also repairs what an earlier one created.
        self.migrate(section, table, &MIGRATIONS).await
    }

    /// Runs the statements that `migrations` have for the section, unless they would only add a
    /// column that exists.
    pub(crate) async fn migrate(
        &self,
        section: Section,
        table: &str,
        migrations: &[Migration],
    ) -> Result<()> {
        self.enable_wal().await?;
        for migration in migrations {
            let Some(ddl) = section.ddl(migration, self.dialect, None, table) else {
                continue;
            };
            if Scripts::of(migration).late_column.is_some() {
                let missing = self.first_missing_migration(table).await?;
                if missing.is_none_or(|missing| missing.version > migration.version) {
                    continue;
                }
            }

            let is_first_migration = migration.version == 1;
            let result = retry_conflicts(|| self.run_ddl(section, table, &ddl, is_first_migration));
            match result.await {
                Err(error) if !is_first_migration => return Err(self.explain_upgrade(table, error)),
                result => result?,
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

    /// Runs the `ddl` of one migration in a transaction, and creates the section's indexes. Also
    /// repairs the counters, triggers and foreign keys of tables that were restored or renamed.
    async fn run_ddl(
        &self,
        section: Section,
        table: &str,
        ddl: &str,
        is_first_migration: bool,
    ) -> Result<()> {
        // Whether the counters are about to be created for an outbox that already has numbered,
        // unfinished rows, as after a partial restore. Only the first migration creates them. Ask
        // before the transaction starts, because a pooler may have no second connection then.
        let has_numbers = is_first_migration
            && section == Section::Keys
            && self.has_numbered_backlog(table).await?;

        let mut session = self.ddl_session("creating the schema", table).await?;
        if self.dialect == Dialect::MySql && matches!(section, Section::Outbox | Section::Keys) {
            // MySQL's DDL is not transactional, and these scripts check and change the schema in
            // separate statements. A named lock serializes them, and the hash keeps its name short.
            let name = format!("sha2(concat(database(), '.{table}'), 256)");
            let lock = format!("DO get_lock({name}, {DDL_LOCK_SECONDS})");
            session.script(&lock).await?;
        }

        // MySQL's triggers run with the privileges of their definer, the user who creates them.
        let has_definer = self.dialect == Dialect::MySql && section == Section::Keys;
        if has_definer {
            // The script replaces the triggers, and so their definer. Skip it if a concurrent
            // caller has installed them meanwhile. The check uses a prioritized connection, because
            // callers that wait for the lock may hold all the others.
            let catalog = self.prioritized();
            if is_first_migration && catalog.presence(section, table).await? == Presence::Complete {
                return Ok(());
            }
            catalog.require_trigger_names(table).await?;
            // On MariaDB, triggers run without their definer's roles. Drop them here too, so that a
            // missing privilege fails the script and not the application's inserts.
            session.script("/*M! SET ROLE NONE */").await?;
        }

        let created = self.missing_objects(&mut session, section, table).await?;

        // The script's first statement creates the table of counters. Run it early, and raise the
        // counters to the rows' numbers before a trigger uses them.
        if has_numbers && let Some((create_table, _)) = ddl.split_once(";\n") {
            session.script(create_table).await?;
            self.raise_counters(&mut session, table).await?;
        }

        // Stale links are removed twice: before the script, because they may hold names that it
        // needs, and after it, because some are found only once its tables exist.
        self.remove_stale_links(&mut session, section, table)
            .await?;
        match section {
            // The script recognizes indexes by name, which a rename or copy defeats.
            // `create_indexes` below recognizes them by definition.
            Section::Outbox => session.script(&without_indexes(ddl)).await?,
            Section::Meta | Section::Keys | Section::Inbox | Section::Endpoints => {
                session.script(ddl).await?
            }
        }
        self.remove_stale_links(&mut session, section, table)
            .await?;

        self.create_indexes(&mut session, section, table).await?;
        if let Some(revoke) = created.revoke_statement() {
            session.script(&revoke).await?;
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

    /// Switches SQLite to its write-ahead log, without which polls would block writers.
    pub(crate) async fn enable_wal(&self) -> Result<()> {
        if self.dialect != Dialect::Sqlite {
            return Ok(());
        }

        // This statement ignores the busy timeout.
        let sql = "PRAGMA journal_mode = WAL";
        let request = || self.query("enabling WAL mode", "*", sql, NO_PARAMS);
        retry_conflicts(request).await.map(drop)
    }
}
