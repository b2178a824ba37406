//! Parses the URL of a SQL database.
//!
//! A CA file or `verify-ca` turns on full verification. sqlx trusts the system roots in addition to
//! that file, so without a check of the host name it would accept any publicly issued certificate.

#[cfg(feature = "mysql")]
mod mysql;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "sqlite")]
mod sqlite;

use std::{path::PathBuf, str::FromStr};

use toa_outbox_core::{error::Result, settings::query::Query, store::ConnectError};

use crate::dialect::Dialect;

const INVALID_URL: &str = "expected a URL such as postgres://user:password@host/database, \
    mysql://… or sqlite:PATH, with user and password percent-encoded";

const AMBIGUOUS_PATH: &str = "drivers disagree on what a path after `+driver://` means; write \
    sqlite:relative/path.db or sqlite:/absolute/path.db";

/// A parsed URL, with the options for each of its hosts.
pub enum Target {
    #[cfg(feature = "postgres")]
    Postgres {
        hosts: Vec<sqlx::postgres::PgConnectOptions>,
        schema: Option<String>,
        files: TlsFiles,
    },
    #[cfg(feature = "mysql")]
    MySql {
        hosts: Vec<sqlx::mysql::MySqlConnectOptions>,
        files: TlsFiles,
    },
    #[cfg(feature = "sqlite")]
    Sqlite {
        options: Box<sqlx::sqlite::SqliteConnectOptions>,
        has_mode: bool,
    },
}

/// The paths of the PEM files that a URL or the environment names.
#[cfg(any(feature = "postgres", feature = "mysql"))]
#[derive(Default)]
pub struct TlsFiles {
    ca: Option<String>,
    cert: Option<String>,
    key: Option<String>,
}

#[cfg(any(feature = "postgres", feature = "mysql"))]
impl TlsFiles {
    /// Passes the text of each file that sqlx would misread to its setter, in the order of the
    /// fields.
    fn reencode<T>(&self, mut options: T, setters: [fn(T, Vec<u8>) -> T; 3]) -> T {
        for (path, set) in [&self.ca, &self.cert, &self.key].into_iter().zip(setters) {
            if let Some(text) = path
                .as_ref()
                .and_then(toa_outbox_core::util::text_file::reencoded_pem)
            {
                options = set(options, text.into_bytes());
            }
        }
        options
    }

    fn into_paths(self) -> Vec<PathBuf> {
        let paths = [self.ca, self.cert, self.key].into_iter().flatten();
        paths.map(PathBuf::from).collect()
    }
}

pub fn dialect(url: &str) -> Option<Dialect> {
    Some(split_scheme(url)?.0)
}

/// Whether a scheme names a driver, as `sqlite+aiosqlite:` does.
enum Scheme {
    Plain,
    WithDriver,
}

/// Returns the dialect, the form of the scheme, and what follows it.
fn split_scheme(url: &str) -> Option<(Dialect, Scheme, &str)> {
    let (scheme, rest) = url.strip_prefix("jdbc:").unwrap_or(url).split_once(':')?;
    // Prisma resolves a relative path against its schema file, which we do not know.
    if scheme == "file" && rest.starts_with('/') {
        return Some((Dialect::Sqlite, Scheme::Plain, rest));
    }

    let (product, driver) = scheme.split_once('+').unwrap_or((scheme, ""));
    // `srv` changes the meaning of the host.
    let dialect = Dialect::from_name(product).filter(|_| driver != "srv")?;
    let form = if driver.is_empty() {
        Scheme::Plain
    } else {
        Scheme::WithDriver
    };
    Some((dialect, form, rest))
}

/// Returns one URL for each of the comma-separated hosts in `rest`, which follows the scheme.
#[cfg(any(feature = "postgres", feature = "mysql"))]
fn split_hosts(scheme: &str, rest: &str) -> Result<Vec<String>, &'static str> {
    let rest = rest.strip_prefix("//").ok_or(INVALID_URL)?;

    // After a path, an `@` belongs to a parameter, as in Azure's `?user=me@server`.
    let address = match rest.split_once('?') {
        Some((address, _)) if address.contains('/') => address,
        _ => rest,
    };
    let (userinfo, rest) = rest.split_at(address.rfind('@').map_or(0, |at| at + 1));
    let (hosts, tail) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));

    // With an unescaped `/`, `?` or `#`, part of a password would pass for the database name. So
    // would a parameter that lacks its `?`.
    let (path, _) = tail.split_once('?').unwrap_or((tail, ""));
    let has_gap = hosts.contains(',') && hosts.split(',').any(str::is_empty);
    if userinfo.contains(['/', '?', '#']) || path.contains('=') || has_gap {
        return Err(INVALID_URL);
    }

    let to_url = |host| format!("{scheme}://{userinfo}{host}{tail}");
    Ok(hosts.split(',').map(to_url).collect())
}

impl Target {
    pub fn parse(url: &str) -> Result<Self, ConnectError> {
        Self::try_parse(url).map_err(ConnectError::InvalidUrl)
    }

    /// Parses `url` by the rules of its dialect. The error never quotes the URL.
    fn try_parse(url: &str) -> Result<Self, String> {
        match split_scheme(url) {
            // Drivers disagree on whether `///path` is relative, so only `////path` is unambiguous.
            Some((Dialect::Sqlite, Scheme::WithDriver, rest)) if !rest.starts_with("////") => {
                Err(AMBIGUOUS_PATH.into())
            }
            #[cfg(feature = "sqlite")]
            Some((Dialect::Sqlite, _, rest)) => {
                let (options, has_mode) = sqlite::parse(&format!("sqlite:{rest}"))?;
                let options = Box::new(options);
                Ok(Self::Sqlite { options, has_mode })
            }
            #[cfg(feature = "postgres")]
            Some((Dialect::Postgres, _, rest)) => {
                let mut hosts = Vec::new();
                let mut schema = None;
                let mut files = TlsFiles::default();
                for url in split_hosts("postgres", rest)? {
                    let options;
                    (options, schema, files) = postgres::parse(&url)?;
                    hosts.push(options);
                }
                Ok(Self::Postgres {
                    hosts,
                    schema,
                    files,
                })
            }
            #[cfg(feature = "mysql")]
            Some((Dialect::MySql, _, rest)) => {
                // MariaDB's JDBC driver gives `useSSL` a stricter meaning.
                let is_mariadb = url.starts_with("jdbc:mariadb:");
                let mut hosts = Vec::new();
                let mut files = TlsFiles::default();
                for url in split_hosts("mysql", rest)? {
                    let options;
                    (options, files) = mysql::parse(&url, is_mariadb)?;
                    hosts.push(options);
                }
                Ok(Self::MySql { hosts, files })
            }
            _ => Err("this build lacks the Cargo feature for that database".into()),
        }
    }

    /// Returns the paths of the CA file, and of the client's certificate and key, if it has them.
    pub fn tls_files(self) -> Vec<PathBuf> {
        match self {
            #[cfg(feature = "postgres")]
            Self::Postgres { files, .. } => files.into_paths(),
            #[cfg(feature = "mysql")]
            Self::MySql { files, .. } => files.into_paths(),
            #[cfg(feature = "sqlite")]
            Self::Sqlite { .. } => Vec::new(),
        }
    }

    /// Returns the schema that the URL names.
    pub fn schema(&self) -> Option<&str> {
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
}

/// Discards the parser's error, which may quote the password.
fn parse_options<T: FromStr>(query: &Query<'_>) -> Result<T, &'static str> {
    // sqlx logs the parameters that it does not know, and malformed lines of the password file.
    let _quiet = tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::new());
    query.to_url().parse().map_err(|_| INVALID_URL)
}
