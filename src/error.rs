//! What can go wrong, and for each: again or never?

use std::{borrow::Cow, error::Error as StdError, ops::Deref, path::PathBuf};

/// What a user's closure may fail with.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A specialised result of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Everything this crate refuses or fails with. Every text says what was attempted, on what, why it
/// failed and, where someone can do something about it, what. No text carries a credential.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting that cannot be used. The value of a secret is never repeated.
    #[error("{name} ({origin}): {value:?} cannot be used: {expected}")]
    Setting {
        /// The setting, by the name the user gave it.
        name: String,
        /// Where the value came from, in words: such as `environment`, `command line`, the file and its line, or `builder`.
        origin: Cow<'static, str>,
        /// The value, or `…` for a secret.
        value: String,
        /// What would have been accepted.
        expected: String,
    },

    /// A message that is not handled, since its copies could not be recognised.
    #[error(
        "the consumer {consumer:?} did not handle a message, since its copies could not be recognised: {missing}"
    )]
    MissingMessageId {
        /// Who was to handle it.
        consumer: String,
        /// What is missing, with its name in AMQP.
        missing: &'static str,
    },

    /// A component that contradicts itself, found before anything is connected.
    #[error("component {component}: {problem}")]
    Component {
        /// `<namespace>.<name>`.
        component: String,
        /// What is wrong, and what to do.
        problem: String,
    },

    /// MongoDB refused or could not be reached.
    // Without what the driver adds, the raw reply above all.
    #[error("{operation} on {collection}: {}{}", .source.kind, privilege_hint(source))]
    Store {
        /// What was being done, as a phrase.
        operation: &'static str,
        /// The collection it was done on, `<database>.<collection>`.
        collection: String,
        /// What the driver said.
        source: Box<mongodb::error::Error>,
    },

    /// The database is of a kind, or the user has too few rights, for what was asked.
    #[error("database {database}: {problem}")]
    Unsupported {
        /// The database.
        database: String,
        /// What is missing, and what to do.
        problem: String,
    },

    /// A file that messages go to cannot be opened.
    #[error("opening {}: {source}{}", path.display(), open_hint(source))]
    File {
        /// Its path.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },

    /// An operation of the caller's own, run inside the transaction, failed in the driver.
    #[error("in the body of the transaction: {}", .0.kind)]
    Driver(#[source] Box<mongodb::error::Error>),

    /// The body of the transaction gave up for a reason of its own; see [`Error::refused`].
    #[error("refused by the body of the transaction: {0}")]
    Aborted(Box<dyn StdError + Send + Sync>),

    /// The commit was sent and its outcome never became known within the deadline. The change and
    /// its row may both be there; if they are, the row is delivered.
    #[error(
        "commit on {collection}: outcome unknown after {seconds} s: {}; read the entity to find out",
        .source.kind
    )]
    OutcomeUnknown {
        /// The outbox collection of the component.
        collection: String,
        /// How long the commit was repeated, in seconds.
        seconds: u64,
        /// What the driver said last.
        source: Box<mongodb::error::Error>,
    },

    /// The row would not fit into a BSON document.
    #[error(
        "row of {component}: {size} bytes, over the {limit} that a row may have; shrink state, origin or input"
    )]
    TooLarge {
        /// `<namespace>.<name>`.
        component: String,
        /// The size the row would have, in bytes.
        size: usize,
        /// The limit, in bytes.
        limit: usize,
    },

    /// The outbox holds as much as it may; see [`Settings::backlog_limit`](crate::Settings::backlog_limit). Nothing was written.
    #[error(
        "writing a row: the outbox holds {limit} and no more, nothing was written; try again once some of it is published, or raise TOA_OUTBOX_BACKLOG_LIMIT"
    )]
    BacklogFull {
        /// The configured limit with its unit, such as `1000 rows`.
        limit: String,
    },

    /// A value that BSON cannot hold.
    #[error("{field} of {component} cannot be written as BSON: {reason}")]
    Unencodable {
        /// Which part of the event.
        field: &'static str,
        /// `<namespace>.<name>`.
        component: String,
        /// What the encoder said.
        reason: String,
    },

    /// The entity kept changing under a [`transit`](crate::Outbox::transit) or an assignment.
    #[error(
        "entity {entity} of {component} was changed by others {attempts} times in a row; try again later"
    )]
    Conflict {
        /// The `_id` or the filter of the entity.
        entity: String,
        /// `<namespace>.<name>`.
        component: String,
        /// How often the change was attempted.
        attempts: u32,
    },

    /// Under the id that was given for a row there is another event.
    #[error(
        "row {id} of {collection} is there and holds another event, nothing was written; give each event an id of its own"
    )]
    IdTaken {
        /// The id.
        id: String,
        /// The outbox collection, `<database>.<collection>`.
        collection: String,
    },

    /// There is no such entity.
    #[error("entity {entity} of {component} does not exist")]
    NotFound {
        /// The `_id` or the filter of the entity.
        entity: String,
        /// `<namespace>.<name>`.
        component: String,
    },

    /// On a standalone server, where publication is part of the operation: the state was changed
    /// and the event could not be published.
    #[error(
        "event of {component} was not published within {seconds} s: {reason}; the state is changed, and a standalone server keeps no row"
    )]
    NotPublished {
        /// `<namespace>.<name>`.
        component: String,
        /// How long publication was attempted, in seconds.
        seconds: u64,
        /// What the sink said last.
        reason: String,
    },
}

impl Error {
    /// Creates an [`Error::Refused`], which aborts the transaction when its body returns it.
    ///
    /// The body is not retried, unless `reason` or one of its sources is a transient driver error.
    pub fn abort(reason: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self::Aborted(reason.into())
    }

    /// A setting that cannot be used.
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

    /// A text that is no value of a setting.
    pub(crate) fn parse(setting: &str, parse: &str, expected: &str) -> Self {
        Self::setting(setting, "text", parse, format!("expected {expected}"))
    }

    /// Of what a standalone server cannot do. `why` is said after "a standalone server".
    pub(crate) fn standalone(database: &mongodb::Database, reason: &str) -> Self {
        Self::Unsupported {
            database: database.name().to_owned(),
            problem: format!(
                "a standalone server {reason}; run MongoDB as a replica set, one member is enough"
            ),
        }
    }

    /// Whether the same call may succeed later without anyone changing anything. After [`OutcomeUnknown`](Self::OutcomeUnknown) it may also do the same a
    /// second time: the first call may have committed.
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
            Self::Store { source, .. } | Self::Driver(source) => !is_permanent(source),
        }
    }

    pub(crate) fn store(
        operation: &'static str,
        collection: impl Into<String>,
        source: mongodb::error::Error,
    ) -> Self {
        Self::Store {
            operation,
            collection: collection.into(),
            source: Box::new(source),
        }
    }

    /// Whether the server will never write one of the documents as it would become: too large, or refused
    /// by a validator. Anything else it may say of a write may pass.
    pub(crate) fn is_rejected_write(&self) -> bool {
        matches!(self, Self::Store { source, .. } if write_code(source).is_some_and(|code| BAD_DOCUMENT_CODES.contains(&code)))
    }

    /// Whether what was to be inserted is there already.
    pub(crate) fn is_duplicate(&self) -> bool {
        matches!(self, Self::Store { source, .. } if write_code(source).or(code(source)) == Some(DUPLICATE_KEY))
    }

    /// Whether a change stream cannot go on from a place: it is too old or none, or what comes next is too large for it.
    pub(crate) fn is_history_lost(&self) -> bool {
        matches!(self, Self::Store { source, .. } if code(source).is_some_and(|code| HISTORY_LOST_CODES.contains(&code)))
    }

    /// Whether the server gave this code for what went wrong.
    pub(crate) fn has_code(&self, expected: i32) -> bool {
        matches!(self, Self::Store { source, .. } if code(source) == Some(expected))
    }

    /// Whether the driver says that the whole transaction may be run again.
    pub(crate) fn is_transient(&self) -> bool {
        use mongodb::error::TRANSIENT_TRANSACTION_ERROR as LABEL;
        match self {
            Self::Store { source, .. } | Self::Driver(source) => source.contains_label(LABEL),
            _ => false,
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

/// The server's code for "not authorized".
pub(crate) const UNAUTHORIZED: i32 = 13;

/// The server's code for a collection that is not there.
pub(crate) const NAMESPACE_NOT_FOUND: i32 = 26;

/// The server's code for a key that is there already.
pub(crate) const DUPLICATE_KEY: i32 = 11000;

/// The server's code for a question that took longer than it was given.
pub(crate) const MAX_TIME_EXPIRED: i32 = 50;

/// The server's codes for a place in the history that is gone, and one that is none: `ChangeStreamHistoryLost`,
/// `OplogQueryMinTsMissing`, `ChangeStreamFatalError`, `InvalidResumeToken`, `FailedToParse` and those of the token's reader; and for an
/// event that is too large.
const HISTORY_LOST_CODES: [i32; 8] = [286, 326, 280, 260, 9, 40649, 50811, 10334];

/// The server's codes for a document that fails validation, and for one that is too large.
const BAD_DOCUMENT_CODES: [i32; 4] = [121, 10334, 17419, 17420];

/// The server's codes for an update that it will never make: `BadValue`, `FailedToParse`, `TypeMismatch`, `PathNotViable`,
/// `ConflictingUpdateOperators`, `DollarPrefixedFieldName`, `ImmutableField`, and a key that is there already.
const BAD_UPDATE_CODES: [i32; 8] = [2, 9, 14, 28, 40, 52, 66, DUPLICATE_KEY];

/// The code of a command the server answered with an error, if it did.
pub(crate) fn code(error: &mongodb::error::Error) -> Option<i32> {
    match error.kind.as_ref() {
        mongodb::error::ErrorKind::Command(failure) => Some(failure.code),
        _ => None,
    }
}

/// The code of a document that the server refused to write, if it did: the command as a whole succeeds then.
fn write_code(error: &mongodb::error::Error) -> Option<i32> {
    use mongodb::error::{ErrorKind::Write, WriteFailure::WriteError};
    match error.kind.as_ref() {
        Write(WriteError(failure)) => Some(failure.code),
        _ => None,
    }
}

/// Whether the command cannot be sent at all, or the server understood it and will never accept it.
fn is_permanent(error: &mongodb::error::Error) -> bool {
    use mongodb::error::ErrorKind::{Authentication, Bson, InvalidArgument};
    match error.kind.as_ref() {
        Authentication { .. } | Bson(_) | InvalidArgument { .. } => true,
        // If a write returns the document, as `findAndModify` does, its refusal is an error of the whole command.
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

/// Returns the fix for an `Unauthorized` error, whose own text names the refused command.
fn privilege_hint(error: &mongodb::error::Error) -> &'static str {
    if code(error) != Some(UNAUTHORIZED) {
        return "";
    }
    "; check that the connection string has credentials, and grant that user the privileges for \
     this operation with db.grantPrivilegesToRole (see examples/deploy/role.js)"
}

/// How a file can be opened after all, where the system does not say.
fn open_hint(error: &std::io::Error) -> &'static str {
    match error.kind() {
        std::io::ErrorKind::NotFound => "; make its directory, or correct the path",
        std::io::ErrorKind::PermissionDenied => "; let this user write it, and to its directory",
        _ => "",
    }
}
