//! Classifies and describes the errors of the MongoDB driver.

pub(crate) mod topology;

use mongodb::error::Error as DriverError;

use super::Error;

const UNAUTHORIZED: i32 = 13;
pub(crate) const NAMESPACE_NOT_FOUND: i32 = 26;
pub(crate) const NAMESPACE_EXISTS: i32 = 48;
pub(crate) const DUPLICATE_KEY: i32 = 11000;
pub(crate) const MAX_TIME_EXPIRED: i32 = 50;

/// `ChangeStreamHistoryLost`, `OplogQueryMinTsMissing`, `ChangeStreamFatalError`,
/// `InvalidResumeToken`, `FailedToParse`, two resume token decoding errors, `BSONObjectTooLarge`.
const HISTORY_LOST_CODES: [i32; 8] = [286, 326, 280, 260, 9, 40649, 50811, 10334];

/// Atlas uses this code for whatever its proxy refuses, including a missing privilege.
const ATLAS_ERROR: i32 = 8000;

/// The codes by which a server refuses a request until it is set up differently.
const REFUSAL_CODES: [i32; 17] = [
    UNAUTHORIZED,
    ATLAS_ERROR,
    59,    // CommandNotFound
    67,    // CannotCreateIndex
    72,    // InvalidOptions
    85,    // IndexOptionsConflict
    86,    // IndexKeySpecsConflict
    115,   // CommandNotSupported
    168,   // InvalidPipelineOperator
    197,   // InvalidIndexSpecificationOption
    238,   // NotImplemented
    291,   // NoQueryExecutionPlans, as with `notablescan`
    303,   // Amazon DocumentDB's "feature not supported"
    322,   // APIVersionError
    323,   // APIStrictError
    40324, // An unknown pipeline stage
    40573, // A change stream without a replica set
];

/// Amazon DocumentDB reports disabled change streams with the code of a transient error.
const STREAMS_DISABLED: &str = "modifyChangeStreams has not been run";

/// `CommandNotSupportedOnView`. A view is no outbox, so this is not a refusal to work around.
const IS_VIEW: i32 = 166;

const VALIDATION_FAILURE: i32 = 121;

/// `DocumentValidationFailure`, and three codes for an oversized document.
const BAD_DOCUMENT_CODES: [i32; 4] = [VALIDATION_FAILURE, 10334, 17419, 17420];

/// `BadValue`, `FailedToParse`, `TypeMismatch`, `PathNotViable`, `ConflictingUpdateOperators`,
/// `DollarPrefixedFieldName`, `ImmutableField`, `DuplicateKey`.
const BAD_UPDATE_CODES: [i32; 8] = [2, 9, 14, 28, 40, 52, 66, DUPLICATE_KEY];

impl Error {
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

    /// Returns the source of an [`Error::Store`] that comes from MongoDB.
    pub(crate) fn mongo_source(&self) -> Option<&DriverError> {
        match self {
            Self::Store { source, .. } => source.downcast_ref(),
            _ => None,
        }
    }

    /// Returns `true` if the server cancelled a query that exceeded its time limit.
    pub(crate) fn is_timeout(&self) -> bool {
        self.has_code(MAX_TIME_EXPIRED)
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

impl From<DriverError> for Error {
    fn from(source: DriverError) -> Self {
        Self::Driver(Box::new(source))
    }
}

/// Returns the code of a command error.
pub(crate) fn code(error: &DriverError) -> Option<i32> {
    match error.kind.as_ref() {
        mongodb::error::ErrorKind::Command(failure) => Some(failure.code),
        _ => None,
    }
}

/// Returns the code of a per-document write error, which does not fail the command itself.
fn write_code(error: &DriverError) -> Option<i32> {
    use mongodb::error::{ErrorKind::Write, WriteFailure::WriteError};
    match error.kind.as_ref() {
        Write(WriteError(failure)) => Some(failure.code),
        _ => None,
    }
}

fn message(error: &DriverError) -> &str {
    match error.kind.as_ref() {
        mongodb::error::ErrorKind::Command(failure) => &failure.message,
        _ => "",
    }
}

pub(crate) fn is_unauthorized(error: &DriverError) -> bool {
    match code(error) {
        Some(ATLAS_ERROR) => message(error).contains("not allowed to do action"),
        code => code == Some(UNAUTHORIZED),
    }
}

/// Returns `true` if the server does not permit or does not support a command. That is never an
/// outage: an optional step is skipped, and any other fails.
pub(crate) fn is_refused(error: &DriverError) -> bool {
    code(error).is_some_and(|code| REFUSAL_CODES.contains(&code))
        || message(error).contains(STREAMS_DISABLED)
}

pub(super) fn is_permanent(error: &DriverError) -> bool {
    use mongodb::error::ErrorKind::{Authentication, Bson, InvalidArgument};
    match error.kind.as_ref() {
        Authentication { .. } | Bson(_) | InvalidArgument { .. } => true,
        // `findAndModify` reports write errors as command errors.
        _ => {
            write_code(error).is_some()
                || is_refused(error)
                || code(error).is_some_and(|code| {
                    code == IS_VIEW
                        || BAD_UPDATE_CODES.contains(&code)
                        || BAD_DOCUMENT_CODES.contains(&code)
                })
        }
    }
}

pub(super) fn is_outage(error: &DriverError) -> bool {
    use mongodb::error::ErrorKind::InvalidTlsConfig;
    !is_permanent(error) && !matches!(*error.kind, InvalidTlsConfig { .. })
}

pub(super) fn is_bad_document(error: &DriverError) -> bool {
    write_code(error).is_some_and(|code| BAD_DOCUMENT_CODES.contains(&code))
}

pub(super) fn is_too_large(error: &DriverError) -> bool {
    is_bad_document(error) && write_code(error) != Some(VALIDATION_FAILURE)
}

/// Describes a driver error without the raw server reply, which its `Display` includes, and without
/// the arguments of the command, which can hold rows or a validator.
pub(crate) fn describe(error: &DriverError) -> String {
    use mongodb::error::{
        ErrorKind::{ServerSelection, Write},
        WriteFailure::WriteError,
    };
    if let ServerSelection { message, .. } = error.kind.as_ref() {
        return topology::diagnose(message).unwrap_or_else(|| topology::summarize(message));
    }

    // The details of a failed validation are long, and quote the document.
    if let Write(WriteError(failure)) = error.kind.as_ref()
        && is_bad_document(error)
    {
        return format!("{} (code {})", failure.message, failure.code);
    }

    let custom = error.get_custom::<String>().cloned();
    let mut text = custom.unwrap_or_else(|| omit_arguments(error.kind.to_string()));
    if is_unauthorized(error) {
        text += "; check that the connection string has credentials, and grant that user the \
                 privileges for this operation with db.grantPrivilegesToRole (see \
                 examples/deploy/role.js)";
    }
    text
}

/// Shortens the two messages in which the server quotes a request.
fn omit_arguments(text: String) -> String {
    if let Some((denial, command)) = text.split_once(" to execute command { ") {
        let name = command.split(':').next().unwrap_or_default();
        return format!("{denial} to execute command {name}");
    }

    if let Some((prefix, query)) = text.split_once("error processing query")
        && let Some((_, cause)) = query.rsplit_once(":: caused by :: ")
    {
        return format!("{prefix}{cause}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(code: i32, message: &str) -> Error {
        let reply = bson::doc! { "code": code, "errmsg": message };
        let kind =
            mongodb::error::ErrorKind::Command(bson::deserialize_from_document(reply).unwrap());
        Error::store("watching", "shop", DriverError::from(kind))
    }

    /// A fail point cannot imitate these, because it does not set the message.
    #[test]
    fn hosted_services_are_classified_by_message() {
        let disabled = failure(
            136,
            "modifyChangeStreams has not been run for this collection",
        );
        assert!(disabled.is_refused() && !disabled.is_outage());
        assert!(failure(136, "CollectionScan died").is_outage());

        let denied = failure(
            8000,
            "user is not allowed to do action [collMod] on [shop.a]",
        );
        assert!(denied.is_unauthorized() && !denied.is_outage());
        assert!(!failure(8000, "over your space quota").is_unauthorized());
    }
}
