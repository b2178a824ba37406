//! Classification of SQL errors.

use super::Error;

/// The text with which SQLite's size limit aborts an insert.
const FULL_MESSAGE: &str = "the outbox is full";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SqlFailure {
    Unreachable,
    Authentication,
    Unauthorized,
    MissingDatabase,
    /// A table, or on MySQL also a trigger, does not exist.
    MissingTable,
    MissingColumn,
    Duplicate,
    /// A deadlock, a serialization failure or a lock timeout.
    Conflict,
    Full,
    /// A value that its column or a constraint does not allow.
    InvalidData,
    Other,
}

impl Error {
    pub(super) fn sql_failure(&self) -> Option<SqlFailure> {
        match self {
            Self::Store { source, .. } => source.downcast_ref().map(SqlFailure::of),
            _ => None,
        }
    }

    pub(crate) fn is_sql(&self, failure: SqlFailure) -> bool {
        self.sql_failure() == Some(failure)
    }
}

impl SqlFailure {
    pub(crate) fn of(error: &sqlx::Error) -> Self {
        let error = match error {
            sqlx::Error::Database(error) => error,
            sqlx::Error::Io(_) | sqlx::Error::Tls(_) | sqlx::Error::PoolTimedOut => {
                return Self::Unreachable;
            }
            _ => return Self::Other,
        };
        #[cfg(feature = "mysql")]
        if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
            // These have no SQLSTATE of their own.
            match error.number() {
                1044 | 1142 | 1143 | 1227 | 1419 => return Self::Unauthorized,
                1048 => return Self::InvalidData,
                1049 => return Self::MissingDatabase,
                1205 => return Self::Conflict,
                1360 => return Self::MissingTable,
                _ => {}
            }
        }
        // A SQLSTATE, or else a result code of SQLite.
        match (&*error.code().unwrap_or_default(), error.message()) {
            _ if error.is_unique_violation() => Self::Duplicate,
            _ if error.is_check_violation() => Self::InvalidData,
            (code, _) if code.len() == 5 && code.starts_with("22") => Self::InvalidData,
            ("57P01" | "57P02" | "57P03" | "08S01", _) => Self::Unreachable,
            ("28000" | "28P01", _) => Self::Authentication,
            ("42501" | "8", _) => Self::Unauthorized,
            ("3D000", _) => Self::MissingDatabase,
            ("42P01" | "42S02", _) => Self::MissingTable,
            ("42703" | "42S22", _) => Self::MissingColumn,
            ("40001" | "40P01" | "55P03" | "5" | "517", _) => Self::Conflict,
            ("1", message) if message.starts_with("no such table") => Self::MissingTable,
            ("1", message) if message.starts_with("no such column") => Self::MissingColumn,
            (_, FULL_MESSAGE) => Self::Full,
            _ => Self::Other,
        }
    }

    pub(super) fn is_permanent(self) -> bool {
        !matches!(
            self,
            Self::Unreachable | Self::Conflict | Self::Full | Self::Other
        )
    }
}

/// Describes `error`, with a remedy if one is known.
pub(super) fn describe(error: &sqlx::Error) -> String {
    let remedy = match SqlFailure::of(error) {
        SqlFailure::Unreachable => connection_remedy(error).unwrap_or(
            "; check the host, port and TLS options in the URL, and that the database is running",
        ),
        SqlFailure::Authentication => "; check the user and password in the URL",
        SqlFailure::Unauthorized => "; grant this user the privileges that docs/sql.md lists",
        SqlFailure::MissingDatabase => "; correct the name, or create the database",
        SqlFailure::MissingTable => "; create it with `toa-outbox init`",
        _ => "",
    };
    match error {
        sqlx::Error::Database(error) => format!("{}{remedy}", error.message()),
        error => format!("{error}{remedy}"),
    }
}

fn connection_remedy(error: &sqlx::Error) -> Option<&'static str> {
    use rustls::{CertificateError, Error::InvalidCertificate};
    let sqlx::Error::Io(error) = error else {
        return None;
    };
    if error.kind() == std::io::ErrorKind::NotFound {
        return Some("; check the paths of the certificates, the key or the socket in the URL");
    }
    match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        InvalidCertificate(CertificateError::NotValidForNameContext { .. }) => {
            Some("; verification includes the host name, so use one that the certificate lists")
        }
        InvalidCertificate(CertificateError::UnknownIssuer) => {
            Some("; give the server's CA as a PEM file in `sslrootcert` (`ssl-ca` on MySQL)")
        }
        _ => None,
    }
}
