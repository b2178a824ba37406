//! The crate's error type, and classification of database errors as transient or permanent.

#[cfg(feature = "sql")]
mod sql;

use std::{borrow::Cow, error::Error as StdError, ops::Deref, path::PathBuf};

#[cfg(feature = "sql")]
pub(crate) use sql::{SqlFailure, SqlRefusal};

/// A boxed error returned by handlers and sinks.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A `Result` whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The errors returned by this crate. Their messages never contain credentials.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting or argument is invalid.
    #[error("invalid {}`{name}` ({origin}): {expected}", value_prefix(value))]
    Setting {
        /// The environment variable, flag, configuration key or struct field.
        name: String,
        /// Where it was set, such as `environment`, `command line`, `builder`, or a file and line.
        origin: Cow<'static, str>,
        /// The rejected value, or `…` if it may be a secret.
        value: String,
        /// A description of the valid values.
        expected: String,
    },

    /// An [`Inbox`](crate::Inbox) cannot build a deduplication key, so the handler was not run.
    #[error("consumer {consumer:?} cannot deduplicate the message: {missing}")]
    MissingMessageId {
        /// The consumer's name.
        consumer: String,
        /// The missing or invalid part of the key. Message properties have their AMQP names.
        missing: &'static str,
    },

    /// A [`Component`](crate::Component) definition is invalid.
    #[error("component {component}: {problem}")]
    Component {
        /// The component, as `<namespace>.<name>`.
        component: String,
        /// The problem and how to fix it.
        problem: String,
    },

    /// A database operation failed, or the server is unreachable.
    #[error("{operation} on {collection}: {}", describe(source))]
    Store {
        /// The operation, such as `starting a session`.
        operation: &'static str,
        /// The collection, as `<database>.<collection>`.
        collection: String,
        /// The driver error. With MongoDB, it downcasts to [`mongodb::error::Error`].
        source: BoxError,
    },

    /// The session's state, or the server's topology, contents or privileges, rule out the call.
    #[error("database {database}: {problem}")]
    Unsupported {
        /// The database name.
        database: String,
        /// The problem and how to fix it.
        problem: String,
    },

    /// A temporary file cannot be opened.
    #[error("cannot open {}: {source}{}", path.display(), open_hint(source))]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },

    /// A driver operation in the transaction body failed.
    #[error("transaction body failed: {}", .0.kind)]
    Driver(#[source] Box<mongodb::error::Error>),

    /// The transaction body aborted with an application error. See [`Error::abort`].
    #[error("transaction aborted: {0}")]
    Aborted(BoxError),

    /// The commit was not acknowledged before the timeout. If it succeeded, its rows are delivered.
    #[error(
        "commit on {collection}: outcome unknown after {seconds} s: {}; read the entity to check whether it committed",
        .source.kind
    )]
    OutcomeUnknown {
        /// The outbox or inbox collection, as `<database>.<collection>`.
        collection: String,
        /// The transaction timeout, in seconds.
        seconds: u64,
        /// The last driver error.
        source: Box<mongodb::error::Error>,
    },

    /// The row exceeds the size limit, which is 16 KiB below MongoDB's 16 MiB.
    #[error(
        "row of {component} is too large: {size} bytes exceeds the limit of {limit}; reduce its payload, state, origin or input"
    )]
    TooLarge {
        /// The component, as `<namespace>.<name>`.
        component: String,
        /// The encoded size of the row, in bytes.
        size: usize,
        /// The limit, in bytes.
        limit: usize,
    },

    /// The [backlog limit](crate::Settings::backlog_limit) is reached. The row was not written.
    #[error(
        "backlog limit of {limit} reached, row not written; retry after the backlog drains, or raise TOA_OUTBOX_BACKLOG_LIMIT (on SQLite, also `init --max-size`)"
    )]
    BacklogFull {
        /// The configured limit with its unit, such as `1000 rows`.
        limit: String,
    },

    /// A value cannot be stored or redacted, or an event's name, id, content type or ordering key is
    /// invalid.
    #[error("cannot encode {field} of {component} as {format}: {reason}")]
    Unencodable {
        /// The part that failed, such as `the state`.
        field: &'static str,
        /// The component, as `<namespace>.<name>`.
        component: String,
        /// `BSON` or `a SQL row`.
        format: &'static str,
        /// The encoder's error message.
        reason: String,
    },

    /// An entity helper such as [`transit`](crate::Outbox::transit) conflicted on every attempt.
    #[error(
        "entity {entity} of {component} was modified concurrently on all {attempts} attempts; retry later"
    )]
    Conflict {
        /// The `_id` or the filter of the entity.
        entity: String,
        /// The component, as `<namespace>.<name>`.
        component: String,
        /// The number of attempts made.
        attempts: u32,
    },

    /// The id given to [`Event::id`](crate::Event::id) belongs to a different event.
    #[error(
        "row {id} already exists in {collection} with a different event; use a unique id for each event"
    )]
    IdTaken {
        /// The row id.
        id: String,
        /// The outbox collection, `<database>.<collection>`.
        collection: String,
    },

    /// The entity does not exist.
    #[error("entity {entity} of {component} does not exist")]
    NotFound {
        /// The `_id` or the filter of the entity.
        entity: String,
        /// The component, as `<namespace>.<name>`.
        component: String,
    },

    /// Inline publishing on a standalone server failed. The state change is not rolled back.
    #[error(
        "event of {component} was not published within {seconds} s: {reason}; the state change was saved, but a standalone server stores no row to retry"
    )]
    NotPublished {
        /// The component, as `<namespace>.<name>`.
        component: String,
        /// The publish timeout, in seconds.
        seconds: u64,
        /// The sink's last error.
        reason: String,
    },
}

impl Error {
    /// Creates an [`Error::Aborted`], which aborts the transaction when its body returns it.
    ///
    /// The body is not retried, unless `reason` or one of its sources is a transient driver error.
    pub fn abort(reason: impl Into<BoxError>) -> Self {
        Self::Aborted(reason.into())
    }

    pub(crate) fn setting(
        name: impl Into<String>,
        origin: impl Into<Cow<'static, str>>,
        value: impl Into<String>,
        expected: impl Into<String>,
    ) -> Self {
        Self::Setting {
            name: name.into(),
            origin: origin.into(),
            value: value.into(),
            expected: expected.into(),
        }
    }

    /// Creates the error that a setting's `FromStr` implementation returns.
    pub(crate) fn parse(setting: &str, input: &str, expected: &str) -> Self {
        Self::setting(setting, "text", input, format!("expected {expected}"))
    }

    /// Reports a feature that needs a replica set. `reason` continues "a standalone server ...".
    pub(crate) fn standalone(database: &mongodb::Database, reason: &str) -> Self {
        Self::Unsupported {
            database: database.name().to_owned(),
            problem: format!(
                "a standalone server {reason}; run MongoDB as a replica set (one member is enough): \
                 mongod --replSet rs0, then rs.initiate()"
            ),
        }
    }

    /// Returns `true` if retrying the same call later may succeed. A retry after
    /// [`OutcomeUnknown`](Self::OutcomeUnknown) may apply the change twice.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Setting { .. }
            | Self::MissingMessageId { .. }
            | Self::Component { .. }
            | Self::Unsupported { .. }
            | Self::File { .. }
            | Self::Aborted(_)
            | Self::TooLarge { .. }
            | Self::Unencodable { .. }
            | Self::IdTaken { .. }
            | Self::NotFound { .. } => false,
            Self::Conflict { .. }
            | Self::OutcomeUnknown { .. }
            | Self::BacklogFull { .. }
            | Self::NotPublished { .. } => true,
            #[cfg(feature = "sql")]
            Self::Store { .. } if self.sql_failure().is_some_and(SqlFailure::is_permanent) => false,
            Self::Store { .. } => !self.mongo_source().is_some_and(is_permanent),
            Self::Driver(source) => !is_permanent(source),
        }
    }

    pub(crate) fn store(
        operation: &'static str,
        collection: impl Into<String>,
        source: impl Into<BoxError>,
    ) -> Self {
        Self::Store {
            operation,
            collection: collection.into(),
            source: source.into(),
        }
    }

    pub(crate) fn unsupported(database: impl Into<String>, problem: impl Into<String>) -> Self {
        Self::Unsupported {
            database: database.into(),
            problem: problem.into(),
        }
    }

    /// Returns the source of an [`Error::Store`] that comes from MongoDB.
    pub(crate) fn mongo_source(&self) -> Option<&mongodb::error::Error> {
        match self {
            Self::Store { source, .. } => source.downcast_ref(),
            _ => None,
        }
    }

    /// Returns `true` if the database is unreachable or overloaded, as opposed to misconfigured.
    #[cfg(any(feature = "sidecar", feature = "sql"))]
    pub(crate) fn is_outage(&self) -> bool {
        #[cfg(feature = "sql")]
        if let Some(failure) = self.sql_failure() {
            return failure.is_outage();
        }
        self.mongo_source().is_some_and(|source| {
            let is_misconfigured = matches!(
                *source.kind,
                mongodb::error::ErrorKind::InvalidTlsConfig { .. }
            );
            !is_permanent(source) && !is_misconfigured
        })
    }

    pub(crate) fn is_missing_table(&self) -> bool {
        #[cfg(feature = "sql")]
        return self.is_sql(SqlFailure::MissingTable);
        #[cfg(not(feature = "sql"))]
        false
    }

    /// Returns `true` if the user lacks a privilege.
    pub(crate) fn is_unauthorized(&self) -> bool {
        #[cfg(feature = "sql")]
        if self.is_sql(SqlFailure::Unauthorized) {
            return true;
        }
        self.has_code(UNAUTHORIZED)
    }

    /// Returns `true` if the server cancelled a query that exceeded its time limit.
    pub(crate) fn is_timeout(&self) -> bool {
        self.has_code(MAX_TIME_EXPIRED)
    }

    /// Returns `true` if a write failed permanently because a document is too large or invalid.
    pub(crate) fn is_rejected_write(&self) -> bool {
        #[cfg(feature = "sql")]
        if self.is_sql(SqlFailure::InvalidData) {
            return true;
        }
        self.mongo_source().is_some_and(|source| {
            write_code(source).is_some_and(|code| BAD_DOCUMENT_CODES.contains(&code))
        })
    }

    /// Returns `true` if an update would make a MongoDB document exceed the size limit.
    #[cfg(feature = "sidecar")]
    pub(crate) fn is_too_large(&self) -> bool {
        let code = self.mongo_source().and_then(write_code);
        code.is_some_and(|code| code != VALIDATION_FAILURE && BAD_DOCUMENT_CODES.contains(&code))
    }

    pub(crate) fn is_duplicate(&self) -> bool {
        self.mongo_source()
            .is_some_and(|source| write_code(source).or(code(source)) == Some(DUPLICATE_KEY))
    }

    /// Returns `true` if a change stream cannot resume from its position.
    pub(crate) fn is_history_lost(&self) -> bool {
        self.mongo_source().is_some_and(|source| {
            code(source).is_some_and(|code| HISTORY_LOST_CODES.contains(&code))
        })
    }

    pub(crate) fn has_code(&self, expected: i32) -> bool {
        self.mongo_source()
            .is_some_and(|source| code(source) == Some(expected))
    }

    /// Returns `true` if the whole transaction can be retried.
    pub(crate) fn is_transient(&self) -> bool {
        use mongodb::error::TRANSIENT_TRANSACTION_ERROR as LABEL;
        match self {
            Self::Driver(source) => source.contains_label(LABEL),
            _ => self
                .mongo_source()
                .is_some_and(|it| it.contains_label(LABEL)),
        }
    }
}

impl From<mongodb::error::Error> for Error {
    fn from(source: mongodb::error::Error) -> Self {
        Self::Driver(Box::new(source))
    }
}

/// An error that a transaction body can return: any [`std::error::Error`], a boxed one, or a type
/// that dereferences to one, such as `anyhow::Error`.
///
/// The compiler infers `Marker`, which only keeps the implementations from overlapping.
pub trait AsStdError<Marker> {
    /// Returns the first error of the source chain.
    fn as_std_error(&self) -> &(dyn StdError + 'static);
}

mod marker {
    pub enum Concrete {}
    pub enum Boxed {}
    pub enum Deref {}
}

impl<E: StdError + 'static> AsStdError<marker::Concrete> for E {
    fn as_std_error(&self) -> &(dyn StdError + 'static) {
        self
    }
}

impl AsStdError<marker::Boxed> for Box<dyn StdError> {
    fn as_std_error(&self) -> &(dyn StdError + 'static) {
        &**self
    }
}

impl<E: Deref<Target = dyn StdError + Send + Sync>> AsStdError<marker::Deref> for E {
    fn as_std_error(&self) -> &(dyn StdError + 'static) {
        &**self
    }
}

// MongoDB error codes.
pub(crate) const UNAUTHORIZED: i32 = 13;
pub(crate) const NAMESPACE_NOT_FOUND: i32 = 26;
pub(crate) const DUPLICATE_KEY: i32 = 11000;
pub(crate) const MAX_TIME_EXPIRED: i32 = 50;

/// `ChangeStreamHistoryLost`, `OplogQueryMinTsMissing`, `ChangeStreamFatalError`,
/// `InvalidResumeToken`, `FailedToParse`, two resume token decoding errors, `BSONObjectTooLarge`.
const HISTORY_LOST_CODES: [i32; 8] = [286, 326, 280, 260, 9, 40649, 50811, 10334];

const VALIDATION_FAILURE: i32 = 121;

/// `DocumentValidationFailure`, and three codes for an oversized document.
const BAD_DOCUMENT_CODES: [i32; 4] = [VALIDATION_FAILURE, 10334, 17419, 17420];

/// `BadValue`, `FailedToParse`, `TypeMismatch`, `PathNotViable`, `ConflictingUpdateOperators`,
/// `DollarPrefixedFieldName`, `ImmutableField`, `DuplicateKey`.
const BAD_UPDATE_CODES: [i32; 8] = [2, 9, 14, 28, 40, 52, 66, DUPLICATE_KEY];

/// Returns the code of a command error.
pub(crate) fn code(error: &mongodb::error::Error) -> Option<i32> {
    match error.kind.as_ref() {
        mongodb::error::ErrorKind::Command(failure) => Some(failure.code),
        _ => None,
    }
}

/// Returns the code of a per-document write error, which does not fail the command itself.
fn write_code(error: &mongodb::error::Error) -> Option<i32> {
    use mongodb::error::{ErrorKind::Write, WriteFailure::WriteError};
    match error.kind.as_ref() {
        Write(WriteError(failure)) => Some(failure.code),
        _ => None,
    }
}

fn is_permanent(error: &mongodb::error::Error) -> bool {
    use mongodb::error::ErrorKind::{Authentication, Bson, InvalidArgument};
    match error.kind.as_ref() {
        Authentication { .. } | Bson(_) | InvalidArgument { .. } => true,
        // `findAndModify` reports write errors as command errors.
        _ => {
            write_code(error).is_some()
                || code(error).is_some_and(|code| {
                    code == UNAUTHORIZED
                        || BAD_UPDATE_CODES.contains(&code)
                        || BAD_DOCUMENT_CODES.contains(&code)
                })
        }
    }
}

fn describe(source: &BoxError) -> String {
    #[cfg(feature = "sql")]
    if let Some(error) = source.downcast_ref() {
        return sql::describe(error);
    }
    match source.downcast_ref() {
        Some(error) => format!("{}{}", cause(error), privilege_hint(error)),
        None => source.to_string(),
    }
}

/// Describes a driver error without the raw server reply, which its `Display` includes.
fn cause(error: &mongodb::error::Error) -> String {
    let custom = error.get_custom::<String>().cloned();
    custom.unwrap_or_else(|| error.kind.to_string())
}

/// Returns the fix for an `Unauthorized` error, whose own text names the refused command.
fn privilege_hint(error: &mongodb::error::Error) -> &'static str {
    if code(error) != Some(UNAUTHORIZED) {
        return "";
    }
    "; check that the connection string has credentials, and grant that user the privileges for \
     this operation with db.grantPrivilegesToRole (see examples/deploy/role.js)"
}

/// Shows the rejected value of a setting, unless it is empty or withheld.
fn value_prefix(value: &str) -> String {
    match value {
        "" | "…" => String::new(),
        _ => format!("value {value:?} for "),
    }
}

fn open_hint(error: &std::io::Error) -> &'static str {
    match error.kind() {
        std::io::ErrorKind::NotFound => "; create its directory or correct the path",
        std::io::ErrorKind::PermissionDenied => "; grant write access to it and its directory",
        _ => "",
    }
}
