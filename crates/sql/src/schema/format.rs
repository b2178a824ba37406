//! Recognizes the tables of an earlier format.
//!
//! The columns decide, and not the manifest: it may be missing, or have been restored separately,
//! and two layouts have both recorded version 1.

use toa_outbox_core::{
    error::{Error, Result},
    store::migration::{MIGRATIONS, Migration},
    telemetry::command::CliCommand,
};

use super::{columns::OUTBOX_COLUMNS, migrations::Scripts};
use crate::{
    connection::{driver::Params, handle::SqlHandle},
    dialect::Dialect,
    error::SqlFailure,
};

/// The columns of `<outbox>_deliveries` in every format, which tell it from an application's table.
const COMMON_COLUMNS: [&str; 5] = ["row_id", "sink", "label", "due", "dead_at"];

impl SqlHandle {
    /// Fails if the tables of `outbox` have an earlier format. The error says how to upgrade them.
    pub(crate) async fn check_format(&self, outbox: &str) -> Result<()> {
        let Some(migration) = self.first_missing_migration(outbox).await? else {
            return Ok(());
        };

        Err(self.unsupported(format!(
            "table {outbox} has the format of an earlier release; upgrade it with `{}`, or add \
             `--print --migration {}` for a migration tool",
            self.init_command(outbox),
            migration.version
        )))
    }

    /// Returns the first migration whose column `outbox` lacks, or `None` if it lacks none or is
    /// not an outbox.
    ///
    /// Fails if the outbox is older than version 1, because no migration upgrades that.
    pub(crate) async fn first_missing_migration(&self, outbox: &str) -> Result<Option<Migration>> {
        let deliveries = format!("{outbox}_deliveries");
        let tables = self.columns(&[outbox.into(), deliveries.clone()]).await?;
        let has = |table: &str, column: &str| {
            let columns = tables.get(table);
            columns.is_some_and(|columns| columns.iter().any(|name| name == column))
        };
        if !COMMON_COLUMNS.iter().all(|column| has(&deliveries, column)) {
            return Ok(None);
        }

        let missing = MIGRATIONS.into_iter().find(|migration| {
            let column = Scripts::of(migration).late_column;
            column.is_some_and(|column| !has(&deliveries, column))
        });
        if missing.is_some() && self.requires_payload(outbox).await? {
            return Err(self.unsupported(format!(
                "table {outbox} is older than format version 1, and was left unchanged; move its \
                 rows to a new table, as the section \"Upgrading\" of CHANGELOG.md describes"
            )));
        }

        let is_outbox = OUTBOX_COLUMNS.split(", ").all(|column| has(outbox, column));
        Ok(missing.filter(|_| is_outbox))
    }

    /// Replaces the usual errors of a migration by ones that give the remedy.
    pub(super) fn explain_upgrade(&self, outbox: &str, error: Error) -> Error {
        let init = self.init_command(outbox);
        let problem = if error.is_unauthorized() {
            format!("this user may not alter its tables; run `{init}` as their owner")
        } else if SqlFailure::Conflict.caused(&error) {
            format!(
                "another transaction, such as a report or a dump, keeps its tables locked; run \
                 `{init}` again once that has ended"
            )
        } else {
            return error;
        };
        self.unsupported(format!("cannot upgrade {outbox}: {problem}"))
    }

    /// Without its schema, the command would create another outbox in the default one.
    fn init_command(&self, outbox: &str) -> CliCommand {
        let init = CliCommand::init(outbox);
        match &self.schema {
            Some(schema) => init.option("--schema", schema),
            None => init,
        }
    }

    /// Returns `true` if `payload` is `NOT NULL`, as it was before version 1.
    async fn requires_payload(&self, outbox: &str) -> Result<bool> {
        let mut params = Params::default();
        let table = params.bind(outbox);
        let sql = match self.dialect {
            Dialect::Postgres => format!(
                "SELECT attname::text FROM pg_attribute WHERE attrelid = to_regclass({table}) \
                 AND attname = 'payload' AND attnotnull"
            ),
            Dialect::MySql => format!(
                "SELECT column_name FROM information_schema.columns \
                 WHERE table_schema = database() AND table_name = {table} \
                 AND column_name = 'payload' AND is_nullable = 'NO'"
            ),
            Dialect::Sqlite => format!(
                "SELECT name FROM pragma_table_info({table}) WHERE name = 'payload' AND \"notnull\""
            ),
        };
        Ok(!self.catalog(&params, &sql).await?.is_empty())
    }
}
