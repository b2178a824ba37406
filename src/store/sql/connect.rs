//! Opens a SQL database by URL.
//!
//! A CA file or `verify-ca` turns on full verification. sqlx trusts the system roots in addition to
//! that file, so without a check of the host name it would accept any publicly issued certificate.

#[cfg(feature = "mysql")]
mod mysql;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "sqlite")]
mod sqlite;

use std::{str::FromStr, time::Duration};

use serde_json::json;

use super::{
    Dialect, SqlDatabase, TableName,
    database::{DEFAULT_OUTBOX, REQUEST_TIMEOUT},
    metadata::record_name,
    schema::{META, Section, render},
};
use crate::{
    error::Result,
    model::settings::query::Query,
    store::{
        ConnectError, ConnectOptions, DdlOptions, Purpose, migration::Migration,
        registry::outbox_id,
    },
};

const FAIL_FAST_TIMEOUT: Duration = Duration::from_secs(3);

const INVALID_URL: &str = "expected a URL such as postgres://user:password@host/database, \
    mysql://… or sqlite:PATH, with user and password percent-encoded";

/// Parameters that tune the pools of other clients. The relay has its own sizes and timeouts.
const POOL_PARAMS: &str = "connection_limit pool pool_size pool_timeout pool_recycle max_overflow \
    conn_max_age max_connection_lifetime max_idle_connection_lifetime connect_timeout \
    socket_timeout idle_timeout tcpKeepAlive";

/// A parsed URL.
pub(in crate::store) enum Target {
    #[cfg(feature = "postgres")]
    Postgres {
        options: sqlx::postgres::PgConnectOptions,
        schema: Option<String>,
    },
    #[cfg(feature = "mysql")]
    MySql(sqlx::mysql::MySqlConnectOptions),
    #[cfg(feature = "sqlite")]
    Sqlite {
        options: sqlx::sqlite::SqliteConnectOptions,
        has_mode: bool,
    },
}

pub(in crate::store) fn dialect(url: &str) -> Option<Dialect> {
    match url.split_once(':')?.0 {
        "postgres" | "postgresql" => Some(Dialect::Postgres),
        "mysql" | "mariadb" => Some(Dialect::MySql),
        "sqlite" => Some(Dialect::Sqlite),
        _ => None,
    }
}

impl Target {
    pub(in crate::store) fn parse(url: &str) -> Result<Self, ConnectError> {
        // With an unescaped `/`, `?` or `#`, part of a password would pass for the database name.
        let userinfo = url
            .split_once("://")
            .and_then(|(_, rest)| rest.rsplit_once('@'));
        let is_ambiguous = userinfo.is_some_and(|(it, _)| it.contains(['/', '?', '#']));
        // So would a parameter that lacks its `?`.
        let path = url
            .split('?')
            .next()
            .and_then(|it| it.splitn(4, '/').nth(3));
        let is_ambiguous = is_ambiguous || path.is_some_and(|path| path.contains('='));
        let target = match dialect(url) {
            #[cfg(feature = "sqlite")]
            Some(Dialect::Sqlite) => {
                sqlite::parse(url).map(|(options, has_mode)| Self::Sqlite { options, has_mode })
            }
            _ if is_ambiguous => Err(INVALID_URL.into()),
            #[cfg(feature = "postgres")]
            Some(Dialect::Postgres) => {
                postgres::parse(url).map(|(options, schema)| Self::Postgres { options, schema })
            }
            #[cfg(feature = "mysql")]
            Some(Dialect::MySql) => mysql::parse(url).map(Self::MySql),
            _ => Err("this build lacks the Cargo feature for that database".into()),
        };
        target.map_err(ConnectError::InvalidUrl)
    }

    /// Returns the schema that the URL names.
    pub(in crate::store) fn schema(&self) -> Option<&str> {
        #[cfg(feature = "postgres")]
        if let Self::Postgres {
            schema: Some(schema),
            ..
        } = self
        {
            return Some(schema);
        }
        None
    }

    pub(in crate::store) fn open(self, options: &ConnectOptions<'_>) -> Result<SqlDatabase> {
        let timeout = match options.purpose {
            Purpose::FailFast => FAIL_FAST_TIMEOUT,
            Purpose::General | Purpose::OrderedRelay => REQUEST_TIMEOUT,
        };
        match self {
            #[cfg(feature = "postgres")]
            Self::Postgres {
                options: mut target,
                ..
            } => {
                if let Some(name) = options.database {
                    target = target.database(name);
                }
                if target.get_application_name().is_none() {
                    target = target.application_name("toa-outbox");
                }
                SqlDatabase::new::<sqlx::Postgres>(target, options.schema, timeout)
            }
            #[cfg(feature = "mysql")]
            Self::MySql(mut target) => {
                if let Some(name) = options.database {
                    target = target.database(name);
                }
                SqlDatabase::new::<sqlx::MySql>(target, options.schema, timeout)
            }
            #[cfg(feature = "sqlite")]
            Self::Sqlite {
                options: mut target,
                has_mode,
            } => {
                if !has_mode {
                    target = target.create_if_missing(options.may_create);
                }
                SqlDatabase::new::<sqlx::Sqlite>(target, options.schema, timeout)
            }
        }
    }
}

/// Discards the parser's error, which may quote the password.
fn parse_options<T: FromStr>(query: &Query<'_>) -> Result<T, &'static str> {
    // sqlx logs `schema`, which it does not know, and malformed lines of the password file.
    let _quiet = tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::new());
    query.to_url().parse().map_err(|_| INVALID_URL)
}

/// Returns the DDL that `init` runs for `tables`, or for the default outbox if there are none.
pub(in crate::store) fn ddl(
    dialect: Dialect,
    schema: Option<&str>,
    tables: &[String],
    options: &DdlOptions<'_>,
) -> Result<String> {
    schema
        .map(|name| TableName::check_schema(name, dialect))
        .transpose()?;
    let names = tables.iter().map(String::as_str);
    let tables: Vec<_> = names
        .chain(tables.is_empty().then_some(DEFAULT_OUTBOX))
        .collect();
    let mut parts = Vec::new();
    for migration in options.migrations {
        let ddl = |section: Section, table| section.ddl(migration, dialect, schema, table);
        parts.push(format!(
            "-- toa-outbox migration {}: {}",
            migration.version, migration.summary
        ));
        parts.extend(ddl(Section::Meta, META));
        for table in &tables {
            parts.extend(ddl(Section::Outbox, table));
            parts.extend(ddl(Section::Keys, table).filter(|_| options.ordered));
            let manifest = render("manifest", migration, dialect, schema, table);
            parts.extend(manifest.map(|sql| fill_manifest(&sql, migration, table, options)));
        }
    }
    Ok(parts.join("\n\n"))
}

/// Fills in the statement that merges a manifest's `{defaults}` and `{overrides}` into the record.
fn fill_manifest(
    sql: &str,
    migration: &Migration,
    table: &str,
    options: &DdlOptions<'_>,
) -> String {
    let mut defaults = json!({
        "_id": { "outbox": table },
        "version": migration.version,
        "minVersion": migration.min_version,
    });
    if let Some(name) = options.name {
        defaults["name"] = name.into();
    }
    let overrides = match options.retention {
        Some(retention) => json!({ "adopted": true, "retention": retention.to_string() }),
        None => json!({}),
    };
    sql.replace("{record}", &record_name(&outbox_id(table)))
        .replace("{defaults}", &defaults.to_string())
        .replace("{overrides}", &overrides.to_string())
}
