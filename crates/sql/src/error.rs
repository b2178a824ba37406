//! Classification of SQL errors.

mod codes;

use std::path::PathBuf;

use toa_outbox_core::error::{
    BoxError, DECRYPT_KEY, Error, StoreErrorKind, old_certificate_remedy,
};

use codes::{sqlite, sqlstate};

/// The text with which SQLite's size limit aborts an insert.
const FULL_MESSAGE: &str = "the outbox is full";

const READ_ONLY_REMEDY: &str = "; connect to the primary, or list every host in the URL";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SqlFailure {
    Unreachable,
    TooManyConnections,
    /// The server has cancelled a statement that took too long.
    Timeout,
    ReadOnly,
    /// The TLS settings or the version of the server rule out a connection.
    Incompatible,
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
    /// A value that its column, a constraint or a trigger does not allow.
    InvalidData,
    /// A PostgreSQL publication cannot identify the rows of the table, so it forbids changing them.
    ReplicaIdentity,
    Other,
}

/// Why we do not use a database, although its driver reports no error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("{product} {actual} is too old; upgrade it to {minimum} or later")]
    Version {
        product: &'static str,
        actual: String,
        minimum: &'static str,
    },
    #[error("the server is read-only{READ_ONLY_REMEDY}")]
    ReadOnly,
    /// Holds the failure of each host.
    #[error("no host in the URL is available as a primary: {0}")]
    NoPrimary(String),
    #[error(
        "commits are stalled, probably waiting for a synchronous replica, so no connection is \
         added; restore the replica, or remove it from the server's configuration"
    )]
    Stalled,
    #[error(
        "all connections stayed busy; look for slow or blocked statements, or raise `max_connections`"
    )]
    Busy,
    #[error(
        "file {} was replaced or deleted while it was open; stop everything that uses it, make sure \
         that no -wal or -shm file of the old database remains, and restart",
        .0.display()
    )]
    Replaced(PathBuf),
}

/// An `UPDATE` of locked rows did not affect all of them.
#[derive(Debug, thiserror::Error)]
#[error("the database ignores the update without an error")]
pub(crate) struct IgnoredUpdate;

impl ConnectionError {
    /// Combines the failures of several hosts, by index, unless one shows a mistake in the URL.
    pub(crate) fn for_hosts(mut failures: Vec<(usize, BoxError)>) -> BoxError {
        failures.sort_by_key(|(index, _)| *index);

        let mut causes = Vec::new();
        for (index, error) in failures {
            let cause = match (SqlFailure::of_any(&error), error.downcast_ref()) {
                (Some(failure), _) if failure.kind().is_permanent() => return error,
                (Some(SqlFailure::ReadOnly), _) => "read-only".to_owned(),
                (_, Some(error)) => explain(error),
                (_, None) => error.to_string(),
            };
            causes.push(format!("host {}: {cause}", index + 1));
        }

        Self::NoPrimary(causes.join("; ")).into()
    }
}

/// Classifies and describes an error of sqlx or of this module.
pub fn store_error(
    operation: &'static str,
    table: impl Into<String>,
    error: impl Into<BoxError>,
) -> Error {
    let source = error.into();
    let kind = SqlFailure::of_any(&source).map_or(StoreErrorKind::Other, SqlFailure::kind);
    let message = source
        .downcast_ref()
        .map_or_else(|| source.to_string(), describe);
    Error::classified(operation, table, source, kind, message)
}

impl SqlFailure {
    /// Returns `true` if `error` is an [`Error::Store`] with this failure.
    pub fn caused(self, error: &Error) -> bool {
        matches!(error, Error::Store { source, .. } if Self::of_any(source) == Some(self))
    }

    /// Returns `None` unless `error` comes from sqlx or this module.
    pub(crate) fn of_any(error: &BoxError) -> Option<Self> {
        if error.is::<IgnoredUpdate>() {
            return Some(Self::InvalidData);
        }

        let Some(refusal) = error.downcast_ref() else {
            return error.downcast_ref().map(Self::of);
        };

        Some(match refusal {
            ConnectionError::Version { .. } | ConnectionError::Replaced(_) => Self::Incompatible,
            ConnectionError::ReadOnly => Self::ReadOnly,
            ConnectionError::NoPrimary(_) | ConnectionError::Stalled | ConnectionError::Busy => {
                Self::Unreachable
            }
        })
    }

    pub(crate) fn of(error: &sqlx::Error) -> Self {
        match error {
            sqlx::Error::Database(error) => Self::of_database(&**error),
            sqlx::Error::Tls(_) => Self::Incompatible,
            sqlx::Error::Io(io)
                if io
                    .get_ref()
                    .is_some_and(|cause| cause.is::<rustls::Error>()) =>
            {
                Self::Incompatible
            }
            sqlx::Error::Io(_) | sqlx::Error::PoolTimedOut => Self::Unreachable,
            _ => Self::Other,
        }
    }

    /// Classifies an error that the database has reported, by the most specific code that it has.
    fn of_database(error: &dyn sqlx::error::DatabaseError) -> Self {
        #[cfg(feature = "mysql")]
        if let Some(failure) = error.try_downcast_ref().and_then(Self::of_mysql) {
            return failure;
        }

        // The SQLSTATEs of this check are generic, and its messages are translated.
        #[cfg(feature = "postgres")]
        if let Some(error) = error.try_downcast_ref::<sqlx::postgres::PgDatabaseError>()
            && error.routine() == Some("CheckCmdReplicaIdentity")
        {
            return Self::ReplicaIdentity;
        }

        if error.is_unique_violation() {
            Self::Duplicate
        } else if error.is_check_violation() {
            Self::InvalidData
        } else {
            Self::of_code(&error.code().unwrap_or_default(), error.message())
        }
    }

    /// Classifies the errors of MySQL that have no SQLSTATE of their own.
    #[cfg(feature = "mysql")]
    fn of_mysql(error: &sqlx::mysql::MySqlDatabaseError) -> Option<Self> {
        use codes::mysql::*;

        Some(match error.number() {
            DBACCESS_DENIED
            | TABLEACCESS_DENIED
            | COLUMNACCESS_DENIED
            | SPECIFIC_ACCESS_DENIED
            | BINLOG_CREATE_ROUTINE_NEED_SUPER => Self::Unauthorized,
            CON_COUNT | TOO_MANY_USER_CONNECTIONS | USER_LIMIT_REACHED => Self::TooManyConnections,
            OPTION_PREVENTS_STATEMENT | CANT_EXECUTE_IN_READ_ONLY_TRANSACTION | READ_ONLY_MODE => {
                Self::ReadOnly
            }
            STATEMENT_TIMEOUT | QUERY_TIMEOUT => Self::Timeout,
            BAD_NULL => Self::InvalidData,
            BAD_DB => Self::MissingDatabase,
            LOCK_WAIT_TIMEOUT => Self::Conflict,
            TRG_DOES_NOT_EXIST => Self::MissingTable,
            _ => return None,
        })
    }

    /// Classifies a SQLSTATE, or a result code of SQLite.
    fn of_code(code: &str, message: &str) -> Self {
        use sqlstate::*;

        // A SQLSTATE has five characters, and the first two are its class. The length check keeps a
        // shorter SQLite code with the same digits from matching.
        if code.len() == LEN && code.starts_with(DATA_EXCEPTION_CLASS) {
            return Self::InvalidData;
        }

        match code {
            ADMIN_SHUTDOWN | CRASH_SHUTDOWN | CANNOT_CONNECT_NOW | COMMUNICATION_LINK_FAILURE => {
                Self::Unreachable
            }
            TOO_MANY_CONNECTIONS => Self::TooManyConnections,
            QUERY_CANCELED => Self::Timeout,
            READ_ONLY_SQL_TRANSACTION => Self::ReadOnly,
            // PgBouncer uses this code for all of its own errors, so only the message tells them
            // apart.
            PROTOCOL_VIOLATION => Self::of_pooler(message),
            INVALID_AUTHORIZATION | INVALID_PASSWORD => Self::Authentication,
            INSUFFICIENT_PRIVILEGE | sqlite::READONLY => Self::Unauthorized,
            INVALID_CATALOG_NAME => Self::MissingDatabase,
            UNDEFINED_TABLE | TABLE_NOT_FOUND => Self::MissingTable,
            UNDEFINED_COLUMN | COLUMN_NOT_FOUND => Self::MissingColumn,
            SERIALIZATION_FAILURE
            | DEADLOCK_DETECTED
            | LOCK_NOT_AVAILABLE
            | sqlite::BUSY
            | sqlite::BUSY_SNAPSHOT => Self::Conflict,
            // SQLite has only its generic code for these.
            sqlite::ERROR if message.starts_with("no such table") => Self::MissingTable,
            sqlite::ERROR if message.starts_with("no such column") => Self::MissingColumn,
            sqlite::ERROR if message.contains(" has no column named ") => Self::MissingColumn,
            // Our size limit on SQLite aborts an insert with this message.
            _ if message == FULL_MESSAGE => Self::Full,
            _ => Self::Other,
        }
    }

    /// PgBouncer has one SQLSTATE for all of its own errors.
    fn of_pooler(message: &str) -> Self {
        let has = |text| message.contains(text);
        if has("authentication failed") || has("no such user") {
            Self::Authentication
        } else if has("no such database") {
            Self::MissingDatabase
        } else if has("no more connections") {
            Self::TooManyConnections
        } else if has("unsupported startup parameter") || has("SSL required") {
            Self::Incompatible
        } else {
            Self::Unreachable
        }
    }

    fn kind(self) -> StoreErrorKind {
        match self {
            Self::Unreachable | Self::TooManyConnections | Self::Timeout | Self::Conflict => {
                StoreErrorKind::Outage
            }
            Self::Unauthorized => StoreErrorKind::Unauthorized,
            Self::MissingTable => StoreErrorKind::MissingTable,
            Self::InvalidData => StoreErrorKind::InvalidRow,
            Self::Incompatible
            | Self::Authentication
            | Self::MissingDatabase
            | Self::MissingColumn
            | Self::Duplicate
            | Self::ReplicaIdentity => StoreErrorKind::Permanent,
            Self::ReadOnly | Self::Full | Self::Other => StoreErrorKind::Other,
        }
    }

    /// Returns `true` if only the statement has failed, and the connection is known to be intact.
    pub(crate) fn keeps_connection(self) -> bool {
        use SqlFailure::*;
        matches!(
            self,
            Timeout
                | Unauthorized
                | MissingTable
                | MissingColumn
                | Duplicate
                | Conflict
                | InvalidData
                | ReplicaIdentity
        )
    }
}

/// Describes `error`, with a remedy if one is known.
fn describe(error: &sqlx::Error) -> String {
    // "no keys found" is how the driver reports a TLS client key that is encrypted or not PEM.
    if let sqlx::Error::Configuration(cause) = error
        && cause.to_string().contains("no keys found")
    {
        return format!("the key file has no unencrypted PEM key; {}", DECRYPT_KEY);
    }

    if let Some(remedy) = old_certificate_remedy(error) {
        return format!("{error}; {remedy}");
    }

    let remedy = match SqlFailure::of(error) {
        SqlFailure::TooManyConnections => {
            "; raise the limit of the server or of this user, or lower `max_connections`"
        }
        SqlFailure::ReadOnly => READ_ONLY_REMEDY,
        SqlFailure::Unreachable | SqlFailure::Incompatible => connection_remedy(error).unwrap_or(
            "; check the host, port and TLS options in the URL, and that the database is running",
        ),
        SqlFailure::Authentication => "; check the user and password in the URL",
        SqlFailure::Unauthorized => {
            "; grant this user the privileges that docs/stores/sql.md lists"
        }
        SqlFailure::MissingDatabase => "; correct the name, or create the database",
        SqlFailure::MissingTable => "; create it with `toa-outbox init`",
        SqlFailure::ReplicaIdentity => {
            "; give the table REPLICA IDENTITY DEFAULT, or remove it from the publication"
        }
        _ => "",
    };

    explain(error) + remedy
}

/// Returns the server's message, with its detail and its hint.
fn explain(error: &sqlx::Error) -> String {
    let sqlx::Error::Database(error) = error else {
        return error.to_string();
    };

    #[cfg(feature = "postgres")]
    if let Some(error) = error.try_downcast_ref::<sqlx::postgres::PgDatabaseError>() {
        // The details of data exceptions, constraint violations and triggers may quote a row.
        let has_data = [
            sqlstate::DATA_EXCEPTION_CLASS,
            sqlstate::CONSTRAINT_VIOLATION_CLASS,
            sqlstate::PLPGSQL_ERROR_CLASS,
        ]
        .iter()
        .any(|class| error.code().starts_with(class));
        let detail = error.detail().filter(|_| !has_data);

        let mut text = error.message().to_owned();
        for note in [detail, error.hint()].into_iter().flatten() {
            text += &format!(" ({})", note.replace('\n', " "));
        }
        return text;
    }

    error.message().to_owned()
}

/// Returns a remedy for a failed connection, if the error shows more than that it has failed.
fn connection_remedy(error: &sqlx::Error) -> Option<&'static str> {
    use rustls::{CertificateError, Error::InvalidCertificate};

    const POOLER: &str = "; check the host and port in the URL and, behind a pooler, the name of \
                          the database and the pooler's log";

    // A connection pooler, such as PgBouncer, rejects unknown startup parameters, and reports
    // "server login" if it cannot reach the database. It may also just keep the client waiting.
    let error = match error {
        sqlx::Error::Database(error) if error.message().contains("startup parameter") => {
            return Some(
                "; the pooler refuses it, so remove it, and use `schema` for a search path",
            );
        }
        sqlx::Error::Database(error) if error.message().contains("server login") => {
            return Some(POOLER);
        }
        sqlx::Error::Io(error) if error.kind() == std::io::ErrorKind::TimedOut => {
            return Some(POOLER);
        }
        sqlx::Error::Io(error) => error,
        _ => return None,
    };

    if error.kind() == std::io::ErrorKind::NotFound {
        return Some("; check the paths of the certificates, the key or the socket in the URL");
    }

    // A TLS error arrives wrapped in an I/O error.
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
