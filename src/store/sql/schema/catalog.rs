//! Finds schemas, tables and columns in the database's catalog.

use crate::{
    error::{Result, SqlFailure},
    store::sql::{
        connection::{
            driver::{NO_PARAMS, Params},
            handle::SqlHandle,
        },
        dialect::Dialect,
        names::META,
    },
    telemetry::command::cli_option,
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
                "SELECT tablename::text FROM pg_tables WHERE schemaname = current_schema()"
            }
            Dialect::MySql => {
                "SELECT table_name FROM information_schema.tables \
                 WHERE table_schema = database() AND table_type = 'BASE TABLE'"
            }
            Dialect::Sqlite => "SELECT name FROM sqlite_master WHERE type = 'table'",
        };
        self.catalog(NO_PARAMS, sql).await
    }

    /// Returns those of `columns` that `table` lacks, or `None` if there is no such table. Both
    /// lists are separated by `, `.
    pub(crate) async fn missing_columns(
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
            // MySQL's catalog hides the tables that the user has no privilege on, so query the
            // table to tell a missing privilege from a missing table.
            let sql = format!("SELECT 1 FROM {} WHERE 1 = 0", self.dialect.quote(table));
            let result = self
                .query("checking the columns", table, &sql, NO_PARAMS)
                .await;
            return match result {
                Err(error) if !error.is_sql(SqlFailure::MissingTable) => Err(error),
                _ => Ok(None),
            };
        }

        let missing: Vec<_> = columns
            .split(", ")
            .filter(|column| existing.iter().all(|name| name != column))
            .collect();
        Ok(Some(missing.join(", ")))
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
