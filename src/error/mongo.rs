//! Classifies and describes the errors of the MongoDB driver.

use mongodb::error::Error as DriverError;

use super::Error;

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

pub(super) fn is_permanent(error: &DriverError) -> bool {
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

/// Describes a driver error without the raw server reply, which its `Display` includes.
pub(super) fn describe(error: &DriverError) -> String {
    use mongodb::error::{ErrorKind::Write, WriteFailure::WriteError};
    // The details of a failed validation are long, and quote the document.
    if let Write(WriteError(failure)) = error.kind.as_ref()
        && is_bad_document(error)
    {
        return format!("{} (code {})", failure.message, failure.code);
    }
    let custom = error.get_custom::<String>().cloned();
    custom.unwrap_or_else(|| error.kind.to_string()) + privilege_hint(error)
}

/// Returns the fix for an `Unauthorized` error, whose own text names the refused command.
fn privilege_hint(error: &DriverError) -> &'static str {
    if code(error) != Some(UNAUTHORIZED) {
        return "";
    }
    "; check that the connection string has credentials, and grant that user the privileges for \
     this operation with db.grantPrivilegesToRole (see examples/deploy/role.js)"
}
