//! Installs, removes and verifies the [copy triggers](toa_outbox_core::store::copy_trigger) of
//! `init --from`.
//!
//! `--unsent` is an SQL condition for the source's existing rows that are copied once, at
//! installation.

mod script;
mod types;
mod values;

use std::collections::BTreeSet;

use async_trait::async_trait;
use toa_outbox_core::{
    error::{Error, Result},
    store::copy_trigger::{CopyTrigger, CopyTriggers, Identifier, Installed, SourceTable},
};

use crate::{
    connection::{
        driver::{NO_PARAMS, Params, list},
        handle::SqlHandle,
        record::Record,
        request::retry_conflicts,
    },
    dialect::Dialect,
    error::SqlFailure,
    names::META,
};
use script::SOURCE;
use types::POSTGRES_TYPE;
use values::literal;

pub use self::script::Script;

#[async_trait]
impl CopyTriggers for SqlHandle {
    /// Fails unless the source has every column that `trigger` names, with a usable type, and the
    /// condition of `--unsent` is valid.
    async fn check_source(&self, trigger: &CopyTrigger) -> Result<()> {
        let source = &trigger.source;
        let script = self.script(source)?;
        let existing = self.source_columns(&script).await?;
        if existing.is_empty() {
            return Err(self.unsupported(format!(
                "there is no table {source} that this user can see; check its case, write \
                 SCHEMA.TABLE unless it is in the schema of the outbox, and quote a name that has \
                 a dot, as in --from '\"cap.published\"'"
            )));
        }

        let find = |column: &Identifier| self.find_column(&existing, column);
        let names = list(existing.iter().map(|(name, _)| name));
        let missing: BTreeSet<_> = trigger
            .columns()
            .into_iter()
            .filter(|column| find(column).is_none())
            .collect();
        if !missing.is_empty() {
            return Err(self.unsupported(format!(
                "table {source} lacks the columns {}; it has {names}; map each field with --column, \
                 such as `--column type=event_type`, or `--column aggregatetype=none` to omit it",
                list(missing.iter().map(|column| column.as_str())),
            )));
        }
        // `columns` has only those that the trigger copies, so the sort columns are checked here.
        if let Some(column) = trigger
            .order_by
            .iter()
            .find(|column| find(column).is_none())
        {
            return Err(self.unsupported(format!(
                "table {source} lacks the column {column} of --order-by; it has {names}"
            )));
        }

        // PostgreSQL's type `oid` holds only a reference to the data.
        if find(&trigger.payload) == Some("oid") {
            return Err(self.unsupported(format!(
                "column {} of {source} refers to large objects, which the trigger cannot copy; \
                 store the payload as text, json or bytea",
                trigger.payload
            )));
        }
        // The column that schedules events must have a type that can hold a time.
        types::check_not_before(&self.with_types(trigger, &existing), self.dialect)?;

        // Have the server check the condition without reading a row. Without a condition, this
        // still checks that the user may read the table.
        let condition = trigger.unsent.as_deref().unwrap_or("false");
        let table = script.quoted_source();
        let sql = format!("SELECT 1 FROM {table} WHERE ({condition}) LIMIT 0");
        let operation = match trigger.unsent {
            Some(_) => "checking the condition of --unsent",
            None => "reading the table of --from",
        };
        let result = self.query(operation, source.table.as_str(), &sql, NO_PARAMS);
        match result.await {
            Err(error) if SqlFailure::MissingColumn.caused(&error) => Err(self.unsupported(format!(
                "the condition of --unsent names a column that table {source} lacks; it has {names}"
            ))),
            result => result.map(drop),
        }
    }

    async fn install(&self, trigger: &CopyTrigger, outbox: &str) -> Result<Installed> {
        let script = self.script(&trigger.source)?;
        let trigger = &self.with_types(trigger, &self.source_columns(&script).await?);
        let statements = script.install(trigger, outbox)?;
        self.run("installing the trigger", &script, &statements)
            .await?;

        let mut definer = None;
        if self.dialect == Dialect::MySql {
            let sql = "SELECT CAST(current_user() AS binary)";
            definer = self.catalog(NO_PARAMS, sql).await?.pop();
        }

        let mut warnings = types::warnings(trigger, self.dialect);
        let defaults = self.nullable_defaults(&script).await?;
        warnings.extend(types::default_warnings(trigger, &defaults));
        warnings.extend(self.partition_warning(&script).await?);

        Ok(Installed {
            trigger: script.trigger_name(),
            definer,
            warnings,
        })
    }

    async fn remove(&self, source: &SourceTable) -> Result<bool> {
        let script = self.script(source)?;
        let was_working = self.has_copy_trigger(&script).await?;
        self.run("removing the trigger", &script, &script.remove()?)
            .await?;
        Ok(was_working)
    }
}

impl SqlHandle {
    /// Returns the sources of `outbox` that have lost their trigger.
    pub(crate) async fn detached_sources(&self, outbox: &str) -> Result<Vec<String>> {
        let mut params = Params::default();
        let outbox = params.bind(outbox);
        let sql = format!("SELECT name FROM {META} WHERE kind = '{SOURCE}' AND body = {outbox}");
        let records = match self.query("listing the sources", META, &sql, &params).await {
            Err(error) if error.is_missing_table() => return Ok(Vec::new()),
            result => result?,
        };

        let sources: Vec<_> = records
            .iter()
            .filter_map(|record| record.text(0).ok()?.parse().ok())
            .collect();

        let mut detached = Vec::new();
        for source in &sources {
            if !self.has_copy_trigger(&self.script(source)?).await? {
                detached.push(source.to_string());
            }
        }
        Ok(detached)
    }

    fn script<'a>(&'a self, source: &'a SourceTable) -> Result<Script<'a>> {
        let mut schema = self.schema.as_deref();
        if self.dialect == Dialect::MySql && source.schema.is_some() {
            Identifier::new(&self.name)
                .map_err(|expected| Error::setting("database", "name", &self.name, expected))?;
            schema = Some(&self.name);
        }

        let script = Script {
            dialect: self.dialect,
            schema,
            source,
        };
        script.check_schema()?;
        Ok(script)
    }

    /// Returns the type of `column`, given the result of [`source_columns`](Self::source_columns).
    fn find_column<'a>(
        &self,
        existing: &'a [(String, String)],
        column: &Identifier,
    ) -> Option<&'a str> {
        let found = existing.iter().find(|(name, _)| match self.dialect {
            Dialect::Postgres => name == column.as_str(),
            _ => name.to_lowercase() == column.as_str().to_lowercase(),
        });
        found.map(|(_, kind)| &**kind)
    }

    /// Replaces the types that the user has declared with the actual ones.
    fn with_types(&self, trigger: &CopyTrigger, existing: &[(String, String)]) -> CopyTrigger {
        let types = trigger.columns().into_iter().filter_map(|column| {
            Some((column.clone(), self.find_column(existing, column)?.into()))
        });
        CopyTrigger {
            types: types.collect(),
            ..trigger.clone()
        }
    }

    /// Returns the source's columns that have a default, and may be null.
    async fn nullable_defaults(&self, script: &Script<'_>) -> Result<Vec<String>> {
        let sql = match self.dialect {
            Dialect::Postgres => format!(
                "SELECT attname::text FROM pg_attribute WHERE attrelid = to_regclass({}) \
                 AND atthasdef AND NOT attnotnull AND attgenerated = ''",
                literal(&script.quoted_source())
            ),
            // MariaDB spells a missing default as NULL.
            Dialect::MySql => format!(
                "SELECT CAST(column_name AS binary) FROM information_schema.columns \
                 WHERE table_schema = {} AND table_name = {} AND is_nullable = 'YES' \
                 AND column_default <> 'NULL'",
                script.schema_expression(script.source_schema()),
                literal(script.source.table.as_str())
            ),
            Dialect::Sqlite => return Ok(Vec::new()),
        };

        self.catalog(NO_PARAMS, &sql).await
    }

    /// Warns about a partitioned source, because PostgreSQL fires insert triggers for a moved row.
    async fn partition_warning(&self, script: &Script<'_>) -> Result<Option<String>> {
        if self.dialect != Dialect::Postgres {
            return Ok(None);
        }

        let sql = format!(
            "SELECT DISTINCT pg_get_partkeydef(relid) FROM pg_partition_tree(to_regclass({})) \
             WHERE NOT isleaf",
            literal(&script.quoted_source())
        );

        let keys = self.catalog(NO_PARAMS, &sql).await?.join(" and ");
        Ok((!keys.is_empty()).then(|| {
            format!(
                "table {} is partitioned by {keys}; an update that moves a row to another \
                 partition copies it again as a new event, so do not update those columns",
                script.source
            )
        }))
    }

    /// Returns the name and type of each column of the source. The result is empty if the source is
    /// missing or is not a table, such as a view.
    async fn source_columns(&self, script: &Script<'_>) -> Result<Vec<(String, String)>> {
        let table = script.source.table.as_str();
        let schema = script.schema_expression(script.source_schema());
        let name = literal(table);
        let sql = match self.dialect {
            // Ordinary and partitioned tables (`r`, `p`), without system and dropped columns.
            Dialect::Postgres => format!(
                "SELECT attname::text, {POSTGRES_TYPE} FROM pg_attribute \
                 JOIN pg_class ON oid = attrelid WHERE oid = to_regclass({}) \
                 AND relkind IN ('r', 'p') AND attnum > 0 AND NOT attisdropped ORDER BY attnum",
                literal(&script.quoted_source())
            ),
            // Only `column_type` has the length that tells `bit(1)`, a boolean, from other bit
            // fields.
            Dialect::MySql => format!(
                "SELECT column_name, CAST(IF(data_type = 'bit', column_type, data_type) AS binary) \
                 FROM information_schema.columns \
                 WHERE table_schema = {schema} AND table_name = {name} AND NOT EXISTS \
                 (SELECT 1 FROM information_schema.views \
                 WHERE table_schema = {schema} AND table_name = {name}) ORDER BY ordinal_position"
            ),
            // SQLite's values have their own types, so that of the column is left empty.
            Dialect::Sqlite => format!(
                "SELECT name, '' FROM pragma_table_xinfo({name}) WHERE EXISTS (SELECT 1 \
                 FROM sqlite_master WHERE type = 'table' AND name = {name} COLLATE NOCASE)"
            ),
        };

        let records = self
            .query("reading the catalog", table, &sql, NO_PARAMS)
            .await?;
        // A column whose name or type is not UTF-8 is left out.
        let read = |record: &Record| {
            Some((
                record.text(0).ok()?.to_owned(),
                record.text(1).ok()?.to_owned(),
            ))
        };
        Ok(records.iter().filter_map(read).collect())
    }

    async fn has_copy_trigger(&self, script: &Script<'_>) -> Result<bool> {
        let sql = format!(
            "SELECT 'found' FROM (SELECT 1) one WHERE {}",
            script.is_working()
        );
        let is_listed = !self.catalog(NO_PARAMS, &sql).await?.is_empty();
        if is_listed || self.dialect != Dialect::MySql {
            return Ok(is_listed);
        }

        // MySQL's catalog hides triggers from a user without `TRIGGER`, but its errors do not.
        let sql = format!("SHOW CREATE TRIGGER {}", script.quoted_trigger());
        let table = script.source.table.as_str();
        let result = self
            .query("finding the trigger", table, &sql, NO_PARAMS)
            .await;
        match result {
            // It belongs to another table.
            Ok(_) => Ok(false),
            Err(error) if error.is_unauthorized() => Ok(true),
            Err(error) if error.is_missing_table() => Ok(false),
            Err(error) if SqlFailure::MissingDatabase.caused(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Runs `statements` in one DDL transaction, and explains a lock conflict or a timeout.
    async fn run(
        &self,
        operation: &'static str,
        script: &Script<'_>,
        statements: &[String],
    ) -> Result<()> {
        let source = script.source;

        let attempt = || async {
            let mut session = self.ddl_session(operation, source.table.as_str()).await?;
            if self.dialect == Dialect::MySql {
                // The trigger will run as this user, but on MariaDB without the user's roles. Drop
                // them here too, so that a missing privilege fails now and not in the application's
                // inserts. Only MariaDB executes a `/*M! */` comment.
                session.script("/*M! SET ROLE NONE */").await?;
                // Undo our session's time zone, so that times in the condition of `--unsent` mean
                // what they do in the user's own client.
                session.script("SET time_zone = DEFAULT").await?;
            }

            for statement in statements {
                session.script(statement).await?;
            }
            session.commit().await
        };

        let remedy = match retry_conflicts(attempt).await {
            Err(error) if SqlFailure::Conflict.caused(&error) => {
                "an open transaction holds a lock on it; try again when that has ended"
            }
            Err(error) if SqlFailure::Timeout.caused(&error) => {
                // Copying the unsent rows is the slow part. The old relay is whatever has been
                // publishing the source so far.
                "it took too long; let the old relay send most of the unsent rows first"
            }
            result => return result,
        };

        Err(self.unsupported(format!("{operation} of table {source} failed: {remedy}")))
    }
}
