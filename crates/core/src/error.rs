//! The error type of all crates.

mod constructors;
mod kind;
#[cfg(feature = "mongodb")]
pub mod mongo;

use std::{borrow::Cow, error::Error as StdError, ops::Deref, path::PathBuf};

pub use kind::StoreErrorKind;

/// The remedy for an encrypted private key.
pub const DECRYPT_KEY: &str = "decrypt the key with `openssl pkey -in OLD -out NEW`, copy any certificates from OLD to NEW, \
     and use that without a password";

/// Returns the remedy if rustls has refused a certificate for its version. Most libraries pass on
/// only the text of its error.
pub fn old_certificate_remedy(error: &impl ToString) -> Option<&'static str> {
    error
        .to_string()
        .contains("UnsupportedCertVersion")
        .then_some(
            "the certificate has X.509 version 1; issue it again as version 3, by giving it a \
         subjectAltName",
        )
}

/// A boxed error returned by handlers and sinks.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A `Result` whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The errors returned by this crate. Their messages never contain credentials.
///
/// A later release may add variants, and fields to those with named fields, so
/// match them with `..`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting or argument is invalid.
    #[error("invalid {}`{name}` ({origin}): {expected}", value_prefix(value))]
    #[non_exhaustive]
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

    /// An `Inbox` cannot build a deduplication key, so the handler was not run.
    #[error("consumer {consumer:?} cannot deduplicate the message: {missing}")]
    #[non_exhaustive]
    MissingMessageId {
        /// The consumer's name.
        consumer: String,
        /// The missing or invalid part of the key.
        missing: &'static str,
    },

    /// A [`Component`](crate::routing::component::Component) definition is invalid.
    #[error("component {component}: {problem}")]
    #[non_exhaustive]
    Component {
        /// The component, as `<namespace>.<name>`.
        component: String,
        /// The problem and how to fix it.
        problem: String,
    },

    /// A database operation failed, or the server is unreachable.
    #[error("{operation} on {collection}: {message}")]
    #[non_exhaustive]
    Store {
        /// The operation, such as `starting a session`.
        operation: &'static str,
        /// The table or collection, as `<database>.<name>`.
        collection: String,
        /// The driver error. With MongoDB, it downcasts to `mongodb::error::Error`.
        source: BoxError,
        #[doc(hidden)]
        kind: StoreErrorKind,
        /// Describes `source` without secrets or the contents of rows, and gives a remedy.
        #[doc(hidden)]
        message: String,
    },

    /// The state of the session or the relay, or the server's topology, contents or privileges,
    /// rule out the call.
    #[error("database {database}: {problem}")]
    #[non_exhaustive]
    Unsupported {
        /// The database name.
        database: String,
        /// The problem and how to fix it.
        problem: String,
    },

    /// A file that the relay keeps next to a SQLite database, such as its lock, cannot be opened.
    #[error("cannot open {}: {source}{}", path.display(), open_hint(source))]
    #[non_exhaustive]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },

    /// A driver operation in the transaction body failed.
    #[cfg(feature = "mongodb")]
    #[error("transaction body failed: {}", mongo::describe(.0))]
    Driver(#[source] Box<mongodb::error::Error>),

    /// The transaction body aborted with an application error. See [`Error::abort`].
    #[error("transaction aborted: {0}")]
    Aborted(BoxError),

    /// The commit was not acknowledged before the timeout. If it succeeded, its rows are delivered.
    #[cfg(feature = "mongodb")]
    #[error(
        "commit on {collection}: outcome unknown after {seconds}s: {}; read the entity to check whether it committed",
        mongo::describe(.source)
    )]
    #[non_exhaustive]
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
    #[non_exhaustive]
    TooLarge {
        /// The component, as `<namespace>.<name>`.
        component: String,
        /// The encoded size of the row, in bytes.
        size: usize,
        /// The limit, in bytes.
        limit: usize,
    },

    /// The [backlog limit](crate::settings::Settings::backlog_limit) is reached. The row was not
    /// written.
    #[error(
        "backlog limit of {limit} reached, row not written; retry after the backlog drains, or raise TOA_OUTBOX_BACKLOG_LIMIT (on SQLite, also `init --max-size`)"
    )]
    #[non_exhaustive]
    BacklogFull {
        /// The configured limit with its unit, such as `1000 rows`.
        limit: String,
    },

    /// A value cannot be stored or redacted, or an event's name, id, content type or ordering key
    /// is invalid.
    #[error("cannot encode {field} of {component} as {format}: {reason}")]
    #[non_exhaustive]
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

    /// An entity helper such as `transit` conflicted on every attempt.
    #[error(
        "entity {entity} of {component} was modified concurrently on all {attempts} attempts; retry later"
    )]
    #[non_exhaustive]
    Conflict {
        /// The `_id` or the filter of the entity.
        entity: String,
        /// The component, as `<namespace>.<name>`.
        component: String,
        /// The number of attempts made.
        attempts: u32,
    },

    /// The id given to `Event::id` belongs to a different event.
    #[error(
        "row {id} already exists in {outbox} with a different event; use a unique id for each event"
    )]
    #[non_exhaustive]
    IdTaken {
        /// The row id.
        id: String,
        /// The name of the outbox, such as `shop.orders`.
        outbox: String,
    },

    /// The entity does not exist.
    #[error("entity {entity} of {component} does not exist")]
    #[non_exhaustive]
    NotFound {
        /// The `_id` or the filter of the entity.
        entity: String,
        /// The component, as `<namespace>.<name>`.
        component: String,
    },

    /// Inline publishing on a standalone server failed. The state change is not rolled back.
    #[error(
        "event of {component} was not published within {seconds}s: {reason}; the state change was saved, but a standalone server stores no row to retry"
    )]
    #[non_exhaustive]
    NotPublished {
        /// The component, as `<namespace>.<name>`.
        component: String,
        /// The publish timeout, in seconds.
        seconds: u64,
        /// The sink's last error.
        reason: String,
    },

    /// An operator action did not reach its goal, for example because its canary
    /// was not delivered.
    #[error("{problem}")]
    #[non_exhaustive]
    ActionFailed {
        /// What went wrong, and what was changed.
        problem: String,
    },
}

impl Error {
    /// Creates an [`Error::Aborted`], which aborts the transaction when its body returns it.
    ///
    /// The body is not retried, unless `reason` or one of its sources is a transient driver error.
    pub fn abort(reason: impl Into<BoxError>) -> Self {
        Self::Aborted(reason.into())
    }

    /// Returns `true` if retrying the same call later may succeed. That excludes
    /// [`NotPublished`](Self::NotPublished) and [`OutcomeUnknown`](Self::OutcomeUnknown), after
    /// which a retry may apply the change twice.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Setting { .. }
            | Self::MissingMessageId { .. }
            | Self::Component { .. }
            | Self::Unsupported { .. }
            | Self::File { .. }
            | Self::Aborted(_)
            | Self::ActionFailed { .. }
            | Self::TooLarge { .. }
            | Self::Unencodable { .. }
            | Self::IdTaken { .. }
            | Self::NotPublished { .. }
            | Self::NotFound { .. } => false,
            Self::Conflict { .. } | Self::BacklogFull { .. } => true,
            Self::Store { kind, .. } => !kind.is_permanent(),
            #[cfg(feature = "mongodb")]
            Self::OutcomeUnknown { .. } => false,
            #[cfg(feature = "mongodb")]
            Self::Driver(source) => !mongo::is_permanent(source),
        }
    }

    /// Returns the kind of an [`Error::Store`].
    #[doc(hidden)]
    pub fn store_kind(&self) -> Option<StoreErrorKind> {
        match self {
            Self::Store { kind, .. } => Some(*kind),
            _ => None,
        }
    }

    /// Returns `true` if the database is unreachable or overloaded, as opposed to misconfigured.
    #[doc(hidden)]
    pub fn is_outage(&self) -> bool {
        use StoreErrorKind::{Outage, TransactionAborted};
        matches!(self.store_kind(), Some(Outage | TransactionAborted))
    }

    #[doc(hidden)]
    pub fn is_missing_table(&self) -> bool {
        self.store_kind() == Some(StoreErrorKind::MissingTable)
    }

    /// Returns `true` if the user lacks a privilege.
    #[doc(hidden)]
    pub fn is_unauthorized(&self) -> bool {
        self.store_kind() == Some(StoreErrorKind::Unauthorized)
    }

    /// Returns `true` if the server does not permit or does not support the request.
    #[doc(hidden)]
    pub fn is_refused(&self) -> bool {
        self.is_unauthorized() || self.store_kind() == Some(StoreErrorKind::Unsupported)
    }

    /// Returns `true` if a write failed permanently because a row is too large or invalid.
    #[doc(hidden)]
    pub fn is_rejected_write(&self) -> bool {
        self.is_too_large() || self.store_kind() == Some(StoreErrorKind::InvalidRow)
    }

    /// Returns `true` if an update would make a row exceed the size limit of the database.
    #[doc(hidden)]
    pub fn is_too_large(&self) -> bool {
        self.store_kind() == Some(StoreErrorKind::RowTooLarge)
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
    #[derive(Debug)]
    pub enum Concrete {}
    #[derive(Debug)]
    pub enum Boxed {}
    #[derive(Debug)]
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
