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

use super::{
    Dialect, SqlDatabase, TableName,
    database::{DEFAULT_OUTBOX, REQUEST_TIMEOUT},
    schema::{META, Section},
};
use crate::{
    error::Result,
    model::settings::query::Query,
    store::{ConnectError, ConnectOptions, InitOptions, Purpose},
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
    options: InitOptions,
) -> Result<String> {
    schema
        .map(|name| TableName::check_schema(name, dialect))
        .transpose()?;
    let mut sections = vec![Section::Meta.ddl(dialect, schema, META)];
    let tables = tables
        .iter()
        .map(String::as_str)
        .chain(tables.is_empty().then_some(DEFAULT_OUTBOX));
    for table in tables {
        sections.push(Section::Outbox.ddl(dialect, schema, table));
        sections.extend(
            options
                .ordered
                .then(|| Section::Keys.ddl(dialect, schema, table)),
        );
    }
    Ok(sections.join("\n\n"))
}
