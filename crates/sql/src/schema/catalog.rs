//! Finds schemas, tables and columns in the database's catalog.

use std::collections::HashMap;

use toa_outbox_core::{error::Result, telemetry::command::cli_option};

use super::section::Section;
use crate::{
    connection::{
        driver::{NO_PARAMS, Params, list},
        handle::SqlHandle,
    },
    dialect::Dialect,
    error::SqlFailure,
    names::META,
};

impl SqlHandle {
    /// Returns the texts in the first column. Leaves out nulls, and names that are not UTF-8: those
    /// belong to the application's own objects, which must not fail our checks.
    pub(crate) async fn catalog(&self, params: &Params, sql: &str) -> Result<Vec<String>> {
        let records = self.query("reading the catalog", "*", sql, params).await?;
        if records.is_empty() {
            self.require_schema().await?;
        }

        Ok(records
            .iter()
            .filter_map(|record| Some(record.text(0).ok()?.to_owned()))
            .collect())
    }

    pub(crate) async fn table_names(&self) -> Result<Vec<String>> {
        let sql = match self.dialect {
            Dialect::Postgres => {
                // Unlike `pg_tables`, this does not scan the tables of all other schemas.
                "SELECT relname::text FROM pg_depend JOIN pg_class ON pg_class.oid = objid \
                 WHERE refclassid = 'pg_namespace'::regclass AND classid = 'pg_class'::regclass \
                 AND refobjid = (SELECT oid FROM pg_namespace WHERE nspname = current_schema()) \
                 AND relkind IN ('r', 'p')"
            }
            Dialect::MySql => {
                "SELECT table_name FROM information_schema.tables \
                 WHERE table_schema = database() AND table_type = 'BASE TABLE'"
            }
            Dialect::Sqlite => "SELECT name FROM sqlite_master WHERE type = 'table'",
        };
        self.catalog(NO_PARAMS, sql).await
    }

    /// Returns the columns of those `tables` that the catalog shows.
    pub(super) async fn columns(&self, tables: &[String]) -> Result<HashMap<String, Vec<String>>> {
        let mut params = Params::default();
        let names = list(
            tables
                .iter()
                .map(|table| format!("({})", params.bind(table))),
        );
        let sql = match self.dialect {
            Dialect::Postgres => format!(
                "SELECT column1, attname::text FROM (VALUES {names}) listed \
                 JOIN pg_attribute ON attrelid = to_regclass(column1)"
            ),
            Dialect::MySql => format!(
                "SELECT table_name, column_name FROM information_schema.columns \
                 WHERE table_schema = database() AND table_name IN ({names})"
            ),
            Dialect::Sqlite => {
                format!("SELECT column1, name FROM (VALUES {names}), pragma_table_xinfo(column1)")
            }
        };

        let mut columns = HashMap::<_, Vec<_>>::new();
        for record in self
            .query("reading the catalog", "*", &sql, &params)
            .await?
        {
            if let (Ok(table), Ok(column)) = (record.text(0), record.text(1)) {
                columns.entry(table.into()).or_default().push(column.into());
            }
        }
        Ok(columns)
    }

    /// Keeps the `outboxes` that have all their tables and columns. Sends at most one request.
    pub(crate) async fn retain_complete(&self, outboxes: &mut Vec<String>) -> Result<()> {
        if outboxes.is_empty() {
            return Ok(());
        }

        let parts = Section::Outbox.tables(self.dialect);
        let tables: Vec<_> = outboxes
            .iter()
            .flat_map(|outbox| {
                parts
                    .iter()
                    .map(move |(suffix, _)| format!("{outbox}{suffix}"))
            })
            .collect();
        let found = self.columns(&tables).await?;

        outboxes.retain(|outbox| {
            parts.iter().all(|(suffix, columns)| {
                let existing = found.get(&format!("{outbox}{suffix}"));
                existing.is_some_and(|existing| missing(columns, existing).is_empty())
            })
        });
        Ok(())
    }

    /// Returns those of `columns` that `table` lacks, or `None` if there is no such table. Both
    /// lists are separated by `, `.
    pub(crate) async fn missing_columns(
        &self,
        table: &str,
        columns: &str,
    ) -> Result<Option<String>> {
        let found = self.columns(&[table.to_owned()]).await?;
        let Some(existing) = found.values().next() else {
            // MySQL's catalog hides the tables that the user has no privilege on, so query the
            // table to tell a missing privilege from a missing table.
            let sql = format!("SELECT 1 FROM {} WHERE 1 = 0", self.dialect.quote(table));
            let result = self
                .query("checking the columns", table, &sql, NO_PARAMS)
                .await;
            return match result {
                Err(error) if !SqlFailure::MissingTable.caused(&error) => Err(error),
                _ => Ok(None),
            };
        };
        Ok(Some(missing(columns, existing)))
    }

    /// Returns the options that select the other schemas with outboxes. Best effort.
    pub(crate) async fn other_schemas(&self) -> Vec<String> {
        if self.dialect != Dialect::Postgres {
            return Vec::new();
        }

        let sql = format!(
            "SELECT schemaname::text FROM pg_tables WHERE tablename = '{META}' \
             AND schemaname <> current_schema()"
        );
        let schemas = self.catalog(NO_PARAMS, &sql).await.unwrap_or_default();
        schemas
            .iter()
            .map(|schema| cli_option("--schema", schema))
            .collect()
    }

    /// Returns a remedy for a missing table, to be appended to an error, or an empty string.
    pub(crate) async fn suggest_schema(&self) -> String {
        let options = self.other_schemas().await.join(" or ");
        if options.is_empty() {
            return String::new();
        }
        format!("; for the outboxes of another schema, pass {options}")
    }
}

/// Returns those of `columns` that are not `existing`. Both texts are lists, separated by `, `.
fn missing(columns: &str, existing: &[String]) -> String {
    let missing: Vec<_> = columns
        .split(", ")
        .filter(|column| existing.iter().all(|name| name != column))
        .collect();
    missing.join(", ")
}
