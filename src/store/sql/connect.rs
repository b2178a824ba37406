//! Opens a SQL database by URL.

use std::time::Duration;

use super::{
    Dialect, SqlDatabase, TableName,
    database::{DEFAULT_OUTBOX, REQUEST_TIMEOUT},
    schema::{META, Section},
};
use crate::{
    error::Result,
    store::{ConnectError, ConnectOptions, InitOptions, Purpose},
};

const FAIL_FAST_TIMEOUT: Duration = Duration::from_secs(3);

const INVALID_URL: ConnectError = ConnectError::InvalidUrl {
    expected: "expected a URL such as postgres://user:password@host/database, mysql://… or \
               sqlite:PATH, with user and password percent-encoded",
};

/// A parsed URL.
pub(in crate::store) enum Target {
    #[cfg(feature = "postgres")]
    Postgres(sqlx::postgres::PgConnectOptions),
    #[cfg(feature = "mysql")]
    MySql(sqlx::mysql::MySqlConnectOptions),
    #[cfg(feature = "sqlite")]
    Sqlite(sqlx::sqlite::SqliteConnectOptions),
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
        // sqlx logs unknown parameters with their values.
        let _quiet = tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::new());
        let target = match dialect(url) {
            #[cfg(feature = "sqlite")]
            Some(Dialect::Sqlite) => url.parse().map(Self::Sqlite),
            _ if is_ambiguous => return Err(INVALID_URL),
            #[cfg(feature = "postgres")]
            Some(Dialect::Postgres) => url.parse().map(Self::Postgres),
            #[cfg(feature = "mysql")]
            Some(Dialect::MySql) => url.parse().map(Self::MySql),
            _ => {
                let expected = "this build lacks the Cargo feature for that database";
                return Err(ConnectError::InvalidUrl { expected });
            }
        };
        target.map_err(|_| INVALID_URL)
    }

    pub(in crate::store) fn open(self, options: &ConnectOptions<'_>) -> Result<SqlDatabase> {
        let timeout = match options.purpose {
            Purpose::FailFast => FAIL_FAST_TIMEOUT,
            Purpose::General | Purpose::OrderedRelay => REQUEST_TIMEOUT,
        };
        match self {
            #[cfg(feature = "postgres")]
            Self::Postgres(mut target) => {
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
            Self::Sqlite(target) => {
                let target = target.create_if_missing(options.may_create);
                SqlDatabase::new::<sqlx::Sqlite>(target, options.schema, timeout)
            }
        }
    }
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
