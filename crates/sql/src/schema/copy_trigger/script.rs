//! The statements that install and remove a [copy trigger](toa_outbox_core::store::copy_trigger),
//! which `init` runs or prints.
//!
//! They come from one SQL template per dialect, whose placeholders are filled in here.

use toa_outbox_core::{
    error::{Error, Result},
    model::canonical,
    store::copy_trigger::{CopyTrigger, Identifier, SourceTable},
};

use super::{
    types::{check_not_before, postgres_types},
    values::{COLUMNS, Values, literal, postgres_fields},
};
use crate::{connection::driver::list, dialect::Dialect, names::META, schema::ddl::split};

/// The `kind` of the record in `outbox_meta` that says that a source should have a trigger. Its
/// `name` is the source, and its `body` the outbox.
pub(super) const SOURCE: &str = "source";

/// The `kind` of a second record, which says that the unsent rows were copied. Its `body` is a
/// digest of their condition.
const COPIED: &str = "source_copied";

/// In bytes. Leaves room for the prefix and suffix of a trigger's name.
const MAX_TABLE_LEN: usize = 40;

pub struct Script<'a> {
    pub dialect: Dialect,
    /// The schema of the outbox, or `None` for that of the connection.
    pub schema: Option<&'a str>,
    pub source: &'a SourceTable,
}

impl Script<'_> {
    /// Returns the statements that create the trigger and record the source in `outbox_meta`. They
    /// also copy the existing rows that match the SQL condition `trigger.unsent`, unless that was
    /// done before for the same condition.
    ///
    /// The template runs these steps, though not in the same order in every dialect:
    ///
    /// - If no enabled trigger exists, forget any earlier copy, because inserts may have been
    ///   missed since.
    /// - Create or replace the trigger, which inserts one outbox row for each new source row.
    /// - Copy the existing rows that match the condition, if that is still needed.
    /// - Write the records to `outbox_meta`.
    pub fn install(&self, trigger: &CopyTrigger, outbox: &str) -> Result<Vec<String>> {
        let dialect = self.dialect;
        // Fail if the column that schedules events cannot hold a time.
        check_not_before(trigger, dialect)?;
        // On MySQL, the trigger lives in the source's database, and would look for an unqualified
        // outbox there.
        if dialect == Dialect::MySql && self.schema.is_none() && self.source.schema.is_some() {
            let expected = "the trigger must know the database of the outbox too; pass --schema";
            return Err(self.invalid(expected));
        }

        // One row of `outbox_meta` links the source to the outbox. A second stores a digest of the
        // condition, so that repeating the command does not copy the rows again.
        let record = self.record_name();
        let is_copy_record = format!("kind = '{COPIED}' AND name = {record}");
        let mut records = format!("('{SOURCE}', {record}, '{outbox}')");
        let mut needs_copy = "false".to_owned();
        if let Some(condition) = &trigger.unsent {
            let meta = dialect.qualify(self.schema, META);
            let digest = short_digest(condition);
            records += &format!(", ('{COPIED}', {record}, '{digest}')");
            needs_copy = format!(
                "NOT EXISTS (SELECT 1 FROM {meta} WHERE {is_copy_record} AND body = '{digest}')"
            );
        }

        // The same expressions read the inserted row in the trigger, and existing rows in the copy.
        let new_row = Values {
            dialect,
            trigger,
            row: "NEW",
        };
        let source_row = Values {
            row: &self.quoted_source(),
            ..new_row
        };
        // Indents the values to match the template, because `init --print` shows the script.
        let separator = match dialect {
            Dialect::Postgres => ",\n                ",
            Dialect::MySql | Dialect::Sqlite => ",\n    ",
        };
        let order_by = match &trigger.order_by[..] {
            [] => String::new(),
            columns => {
                let quoted = columns.iter().map(|column| dialect.quote(column.as_str()));
                format!("ORDER BY {}", list(quoted))
            }
        };
        // In the trigger's body, an unqualified name means the source's schema. If the outbox is
        // there too, omit the schema, so that the trigger survives a restore under another name.
        let trigger_schema = self.schema.filter(|_| self.schema != self.source_schema());

        self.render(
            "install",
            &[
                // PostgreSQL only: an array of the column types of the key and the headers, from
                // which the relay later formats their text.
                ("{types}", &postgres_types(trigger)),
                // PostgreSQL only: the time for which the event is scheduled, or null.
                ("{due}", &new_row.postgres_due()),
                // The outbox as the script names it, and as the trigger's body does.
                ("{outbox}", &dialect.qualify(self.schema, outbox)),
                ("{trigger_outbox}", &dialect.qualify(trigger_schema, outbox)),
                // The outbox columns that each copied row fills.
                ("{columns}", COLUMNS),
                // PostgreSQL only: a select list that reads the source's columns as text.
                ("{fields}", &postgres_fields(trigger)),
                // The rows to write to `outbox_meta`.
                ("{records}", &records),
                // Three conditions: an enabled trigger exists already; a row of `outbox_meta` is
                // the record of an earlier copy; the existing rows must still be copied.
                ("{is_working}", &self.is_working()),
                ("{is_copy_record}", &is_copy_record),
                ("{needs_copy}", &needs_copy),
                // The order in which the existing rows are copied, and so get their ids.
                ("{order_by}", &order_by),
                // PostgreSQL only: a cast of the payload whose failure shows that it is not JSON.
                ("{parse}", &new_row.parse()),
                // The values for `{columns}`, from an inserted row and from an existing one.
                ("{new_values}", &new_row.list().join(separator)),
                ("{row_values}", &source_row.list().join(separator)),
                // The condition that selects the existing rows to copy.
                ("{unsent}", trigger.unsent.as_deref().unwrap_or("false")),
            ],
        )
    }

    pub fn remove(&self) -> Result<Vec<String>> {
        let name = self.record_name();
        let is_record = format!("kind IN ('{SOURCE}', '{COPIED}') AND name = {name}");
        self.render("remove", &[("{is_record}", &is_record)])
    }

    /// Names the trigger, and on PostgreSQL also its function. A source has only one.
    pub(super) fn trigger_name(&self) -> String {
        let table = self.source.table.as_str();
        let is_plain = |c: char| c.is_alphanumeric() || "_-. ".contains(c);
        if table.len() <= MAX_TABLE_LEN && table.chars().all(is_plain) {
            return format!("toa_outbox_from_{table}");
        }
        format!("toa_outbox_from_{}", short_digest(table))
    }

    /// Returns a condition that holds if the trigger exists and is enabled, on every partition.
    /// Inheritance children do not get it.
    pub(super) fn is_working(&self) -> String {
        let name = self.trigger_name();
        let table = literal(self.source.table.as_str());

        match self.dialect {
            // Unlike `to_regclass`, this needs no privilege on the schema.
            Dialect::Postgres => format!(
                "EXISTS (SELECT FROM pg_trigger own JOIN pg_class ON pg_class.oid = tgrelid \
                 JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE tgname = '{name}' \
                 AND relname = {table} AND {} AND NOT EXISTS (SELECT FROM pg_trigger \
                 WHERE tgfoid = own.tgfoid AND tgenabled NOT IN ('O', 'A')) AND (relkind = 'p' \
                 OR NOT EXISTS (SELECT FROM pg_inherits WHERE inhparent = tgrelid)))",
                self.source_schema().map_or_else(
                    || "pg_table_is_visible(tgrelid)".into(),
                    |schema| format!("nspname = {}", literal(schema))
                )
            ),
            Dialect::MySql => format!(
                "EXISTS (SELECT 1 FROM information_schema.triggers WHERE trigger_name = '{name}' \
                 AND event_object_schema = {} AND event_object_table = {table})",
                self.schema_expression(self.source_schema())
            ),
            Dialect::Sqlite => format!(
                "EXISTS (SELECT 1 FROM sqlite_master WHERE type = 'trigger' \
                 AND name = '{name}' COLLATE NOCASE AND tbl_name = {table} COLLATE NOCASE)"
            ),
        }
    }

    pub(super) fn source_schema(&self) -> Option<&str> {
        self.source
            .schema
            .as_ref()
            .map(Identifier::as_str)
            .or(self.schema)
    }

    pub(super) fn quoted_source(&self) -> String {
        self.dialect
            .qualify(self.source_schema(), self.source.table.as_str())
    }

    pub(super) fn quoted_trigger(&self) -> String {
        self.dialect
            .qualify(self.source_schema(), &self.trigger_name())
    }

    pub(super) fn schema_expression(&self, schema: Option<&str>) -> String {
        match (schema, self.dialect) {
            (Some(schema), _) => literal(schema),
            (None, Dialect::MySql) => "database()".into(),
            (None, _) => "current_schema()".into(),
        }
    }

    pub(super) fn check_schema(&self) -> Result<()> {
        if self.dialect == Dialect::Sqlite && self.source.schema.is_some() {
            return Err(self.invalid("SQLite has no schemas; use an unqualified table name"));
        }
        Ok(())
    }

    /// Returns an expression that is the same however the source is spelled.
    fn record_name(&self) -> String {
        let table = literal(&self.source.table.to_string());
        match (&self.source.schema, self.dialect) {
            (None, Dialect::Sqlite) => format!("lower({table})"),
            (None, _) => table,
            (Some(schema), _) => format!(
                "CASE WHEN {} = {} THEN {table} ELSE {} END",
                self.schema_expression(self.schema),
                literal(schema.as_str()),
                literal(&self.source.to_string()),
            ),
        }
    }

    fn invalid(&self, expected: &str) -> Error {
        Error::setting("--from", "argument", self.source.to_string(), expected)
    }

    /// Returns the statements of a `section` of the dialect's template, with `values` filled in.
    ///
    /// Splits the section into statements before it fills them in, because a value, such as the
    /// user's SQL condition, may contain text that looks like the end of a statement.
    fn render(&self, section: &str, values: &[(&str, &str)]) -> Result<Vec<String>> {
        self.check_schema()?;

        let template = match self.dialect {
            Dialect::Postgres => include_str!("postgres.sql"),
            Dialect::MySql => include_str!("mysql.sql"),
            Dialect::Sqlite => include_str!("sqlite.sql"),
        };
        let template = template
            .split("-- section: ")
            .find_map(|part| part.strip_prefix(section));

        let prefix = self.dialect.schema_prefix(self.source_schema());
        // The placeholders of all sections. Those in quotes become escaped string literals, so they
        // must be replaced before their unquoted forms.
        let common = [
            ("'{source}'", &*literal(&self.quoted_source())),
            ("'{function}'", &literal(&self.quoted_trigger())),
            ("{source}", &self.quoted_source()),
            ("{source_name}", &self.source.to_string()),
            ("{source_schema}", &prefix),
            ("{meta}", &self.dialect.qualify(self.schema, META)),
            ("{trigger}", &self.trigger_name()),
            ("{function}", &self.quoted_trigger()),
        ];
        let fill = |statement: String| {
            common
                .iter()
                .chain(values)
                .fold(statement, |text, (name, value)| text.replace(name, value))
        };

        let statements = split(template.unwrap_or_default());
        Ok(statements.into_iter().map(fill).collect())
    }
}

fn short_digest(text: &str) -> String {
    hex::encode(&canonical::digest(text.as_bytes())[..8])
}
