//! The parts of a migration, and the tables that each creates.

use toa_outbox_core::{model::event::NOT_IN_NAME, store::migration::Migration};

use super::{
    columns::{DELIVERY_COLUMNS, OUTBOX_COLUMNS},
    migrations::Scripts,
};
use crate::{connection::driver::list, dialect::Dialect};

/// A part of the DDL.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section {
    /// The table that all outboxes share.
    Meta,
    /// The rows and their deliveries.
    Outbox,
    /// The optional counters and triggers that number the rows of each key.
    Keys,
    /// A consumer's table.
    Inbox,
    /// The application's webhooks. No relay writes to it, so it is no part of an outbox's format.
    Endpoints,
}

impl Section {
    /// Returns `None` if `migration` does not change this section.
    pub(crate) fn ddl(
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
            Self::Endpoints => {
                let script = endpoints_script(dialect);
                return (migration.version == 1).then(|| fill(script, dialect, schema, table));
            }
        };
        render(title, migration, dialect, schema, table)
    }

    /// Returns the suffix and the columns of each table.
    pub(super) fn tables(self, dialect: Dialect) -> &'static [(&'static str, &'static str)] {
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
            Self::Endpoints => &[("", "id, tenant, url, secrets, events, enabled, revision")],
        }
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
    let script = Scripts::of(migration)
        .template(dialect)
        .split("-- section: ")
        .find_map(|section| section.strip_prefix(title))?;
    Some(fill(script, dialect, schema, table))
}

fn endpoints_script(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Postgres => include_str!("endpoints/postgres.sql"),
        Dialect::MySql => include_str!("endpoints/mysql.sql"),
        Dialect::Sqlite => include_str!("endpoints/sqlite.sql"),
    }
}

fn fill(script: &str, dialect: Dialect, schema: Option<&str>, table: &str) -> String {
    script
        .trim()
        .replace("{schema}", &dialect.schema_prefix(schema))
        .replace("{database}", &mysql_database(schema))
        .replace("{not_in_name}", &not_in_name(dialect))
        .replace("{table}", table)
        .replace("{now}", dialect.now())
}

/// Returns an expression for the name of the MySQL database that has the tables.
fn mysql_database(schema: Option<&str>) -> String {
    schema.map_or_else(|| "database()".into(), |name| format!("'{name}'"))
}

/// Returns an expression for the characters that an event name must not contain: on SQLite a text
/// of them, and otherwise a regular expression.
pub(super) fn not_in_name(dialect: Dialect) -> String {
    let codes = NOT_IN_NAME.chars().map(u32::from);
    match dialect {
        // Its `[:space:]` depends on the locale. `SQL_ASCII` takes each byte for a character.
        Dialect::Postgres => {
            let class = |limit| -> String {
                codes
                    .clone()
                    .filter(|code| *code < limit)
                    .map(|code| format!(r"\\u{code:04x}"))
                    .collect()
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
