//! Verifies the triggers that number the rows of each key.
//!
//! On PostgreSQL and MySQL they run with the privileges of their definer instead of the writer's,
//! so the application's inserts depend on an account that it does not control.
//!
//! For key order, the trigger `<table>_number` gives each inserted row the next number of its key,
//! from the counters in `<table>_keys`.

use toa_outbox_core::error::Result;

use super::section::Section;
use crate::{
    connection::{
        driver::{NO_PARAMS, Params},
        handle::SqlHandle,
    },
    dialect::Dialect,
    error::SqlFailure,
};

pub(crate) enum Numbering {
    /// The outbox has none of the triggers.
    Absent,
    /// Inserts fail or are misnumbered, for this reason.
    Broken(String),
    /// The triggers exist, but this user cannot test them.
    Unverified,
    Working,
}

impl SqlHandle {
    /// Finds out whether the triggers that number the rows of `table` work.
    ///
    /// Needs no privilege on the counters, changes nothing and blocks no writer.
    pub(crate) async fn numbering(&self, table: &str) -> Result<Numbering> {
        let has_number = self.has_trigger(table, "number").await?;

        // MySQL has a second trigger, `count`, which increments the counter. A third, `guard`,
        // rejects inserts during the installation, and remains only if that was interrupted.
        if self.dialect == Dialect::MySql {
            let has_count = self.has_trigger(table, "count").await?;
            let has_guard = self.has_trigger(table, "guard").await?;
            if has_guard || has_count != has_number {
                let problem = "only some of the triggers that number keys are installed";
                return Ok(Numbering::Broken(problem.into()));
            }
            if !has_number {
                return Ok(Numbering::Absent);
            }
            // Test the triggers with an insert that is never committed.
            return self.try_triggers(table).await;
        }

        // After a table is renamed, its trigger keeps the old name and its function refuses to
        // work. Check for that first, because `has_number` is false then too.
        if self.dialect == Dialect::Postgres
            && let Some(stale_link) = self.find_stale_links(Section::Keys, table).await?.pop()
        {
            return Ok(Numbering::Broken(stale_link.problem));
        }
        if !has_number {
            return Ok(Numbering::Absent);
        }

        let counters = format!("{table}_keys");
        // `None` means that the table does not exist.
        if self.missing_columns(&counters, "seq").await?.is_none() {
            return Ok(Numbering::Broken(format!(
                "the trigger that numbers keys needs the missing table {counters}"
            )));
        }

        // PostgreSQL's trigger can also be disabled or altered, or its definer can lack privileges.
        if self.dialect == Dialect::Postgres {
            return self.inspect_function(table).await;
        }
        Ok(Numbering::Working)
    }

    /// Returns `true` if `table` has the trigger `<table>_<suffix>`.
    async fn has_trigger(&self, table: &str, suffix: &str) -> Result<bool> {
        let name = format!("{table}_{suffix}");
        let sql = match self.dialect {
            Dialect::Postgres => {
                format!(
                    "SELECT tgname::text FROM pg_trigger WHERE tgrelid = to_regclass('{table}')"
                )
            }
            Dialect::MySql => format!(
                "SELECT CAST(trigger_name AS binary) FROM information_schema.triggers \
                 WHERE event_object_schema = database() AND event_object_table = '{table}'"
            ),
            Dialect::Sqlite => format!(
                "SELECT name FROM sqlite_master WHERE type = 'trigger' AND tbl_name = '{table}'"
            ),
        };

        let is_listed = self.catalog(NO_PARAMS, &sql).await?.contains(&name);
        if is_listed || self.dialect != Dialect::MySql {
            return Ok(is_listed);
        }

        // MySQL's catalog hides triggers from a user without the `TRIGGER` privilege. But `SHOW`
        // fails differently for a missing trigger than for one that the user may not see.
        let mut session = self.session("finding the triggers", table).await?;
        match session.script(&format!("SHOW CREATE TRIGGER {name}")).await {
            // The user may see the trigger, yet it was not listed, so it is on another table.
            Ok(()) => Ok(false),
            // A missing trigger is classified like a missing table.
            Err(error) if SqlFailure::MissingTable.caused(&error) => Ok(false),
            Err(error) if error.is_unauthorized() => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Runs MySQL's triggers, because only an administrator may look up their definer's account.
    ///
    /// The server checks the definer and all its privileges even for a row without a key, which
    /// touches no counter. It then rejects the null name, before it assigns an id.
    async fn try_triggers(&self, table: &str) -> Result<Numbering> {
        let insert = format!("INSERT INTO {} (name)", self.dialect.quote(table));
        // Never committed.
        let mut session = self.session("testing the triggers", table).await?;
        session.begin().await?;

        // This runs no trigger, so it tells the user's privileges from those of the definer.
        let no_rows = format!("{insert} SELECT '' LIMIT 0");
        let result = session.script(&no_rows).await;
        if result.is_err_and(|error| error.is_unauthorized()) {
            return Ok(Numbering::Unverified);
        }

        let Err(error) = session.script(&format!("{insert} VALUES (NULL)")).await else {
            return Ok(Numbering::Working);
        };
        if SqlFailure::InvalidData.caused(&error) {
            Ok(Numbering::Working)
        } else if error.is_outage() || SqlFailure::ReadOnly.caused(&error) {
            Err(error)
        } else {
            Ok(Numbering::Broken(format!(
                "the triggers that number keys reject every insert: {error}"
            )))
        }
    }

    /// Checks the trigger, its function and its definer in PostgreSQL's catalog, which is open to
    /// every user.
    async fn inspect_function(&self, table: &str) -> Result<Numbering> {
        let mut params = Params::default();
        let outbox = params.bind(table);
        let trigger = params.bind(format!("{table}_number"));
        let counters = params.bind(format!("{table}_keys"));

        let sql = format!(
            "SELECT CASE \
             WHEN tgenabled NOT IN ('O', 'A') THEN format('trigger %s is disabled', tgname) \
             WHEN NOT prosecdef THEN format('function %s is not SECURITY DEFINER', proname) \
             WHEN ('search_path=pg_catalog, pg_temp' = ANY (proconfig)) IS NOT TRUE \
             OR strpos(prosrc, format('%s.%I', relnamespace::regnamespace, relname)) = 0 \
             THEN format('function %s was altered, or its schema renamed', proname) \
             WHEN NOT has_schema_privilege(proowner, relnamespace, 'USAGE') \
             THEN format('the trigger''s definer %s lacks USAGE on the schema', proowner::regrole) \
             WHEN NOT (SELECT bool_and(has_table_privilege(proowner, counters.oid, privilege)) \
             FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE']) privilege) \
             THEN format('the trigger''s definer %s lacks SELECT, INSERT or UPDATE on %s', \
             proowner::regrole, relname) END \
             FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid, pg_class counters \
             WHERE tgrelid = to_regclass({outbox}) AND tgname = {trigger} \
             AND counters.oid = to_regclass({counters})"
        );

        let problem = self.catalog(&params, &sql).await?.pop();
        Ok(problem.map_or(Numbering::Working, Numbering::Broken))
    }

    /// Returns the MySQL account that the triggers run as, if this user may see it.
    ///
    /// PostgreSQL's definer needs no attention, because a role cannot be dropped while it owns
    /// a function.
    pub(crate) async fn definer(&self, table: &str) -> Result<Option<String>> {
        if self.dialect != Dialect::MySql {
            return Ok(None);
        }

        let sql = format!(
            "SELECT CAST(definer AS binary) FROM information_schema.triggers \
             WHERE trigger_schema = database() AND trigger_name = '{table}_number'"
        );
        Ok(self.catalog(NO_PARAMS, &sql).await?.pop())
    }

    /// Fails if one of MySQL's trigger names is in use on another table, such as a renamed outbox.
    pub(super) async fn require_trigger_names(&self, table: &str) -> Result<()> {
        let sql = format!(
            "SELECT CAST(event_object_table AS binary) FROM information_schema.triggers \
             WHERE trigger_schema = database() AND event_object_table <> '{table}' \
             AND trigger_name IN ('{table}_count', '{table}_number', '{table}_guard')"
        );
        match self.catalog(NO_PARAMS, &sql).await?.pop() {
            None => Ok(()),
            Some(other) => Err(self.unsupported(format!(
                "table {other} has the trigger {table}_count, {table}_number or {table}_guard, \
                 whose names the outbox {table} needs; drop those triggers first"
            ))),
        }
    }
}
