//! Classifies and describes the errors of the MongoDB driver.
//!
//! This belongs to the MongoDB store, but cannot be there. A transaction body uses `?` on the
//! driver's errors, and Rust allows that `From` only in the crate that defines [`Error`]. The
//! resulting [`Error::Driver`] must then print no secret, and know whether it is retryable.

pub mod codes;
pub mod selection;

use mongodb::error::{
    Error as DriverError, ErrorKind, TRANSIENT_TRANSACTION_ERROR, WriteFailure::WriteError,
};

use super::{Error, StoreErrorKind};
use codes::*;

/// Amazon DocumentDB reports disabled change streams with the code of a transient error.
const STREAMS_DISABLED: &str = "modifyChangeStreams has not been run";

impl From<DriverError> for Error {
    fn from(source: DriverError) -> Self {
        Self::Driver(Box::new(source))
    }
}

/// Returns the code of a command error.
pub fn code(error: &DriverError) -> Option<i32> {
    match error.kind.as_ref() {
        ErrorKind::Command(failure) => Some(failure.code),
        _ => None,
    }
}

/// Returns the code of a per-document write error, which does not fail the command itself.
pub fn write_code(error: &DriverError) -> Option<i32> {
    match error.kind.as_ref() {
        ErrorKind::Write(WriteError(failure)) => Some(failure.code),
        _ => None,
    }
}

fn message(error: &DriverError) -> &str {
    match error.kind.as_ref() {
        ErrorKind::Command(failure) => &failure.message,
        _ => "",
    }
}

pub fn is_unauthorized(error: &DriverError) -> bool {
    match code(error) {
        Some(ATLAS_ERROR) => message(error).contains("not allowed to do action"),
        code => code == Some(UNAUTHORIZED),
    }
}

/// Returns `true` if the server does not permit or does not support a command. That is never an
/// outage: an optional step is skipped, and any other fails.
pub fn is_refused(error: &DriverError) -> bool {
    code(error).is_some_and(|code| REFUSAL_CODES.contains(&code))
        || message(error).contains(STREAMS_DISABLED)
}

/// Returns `true` if the same request would fail again.
pub(crate) fn is_permanent(error: &DriverError) -> bool {
    let is_invalid = matches!(
        *error.kind,
        ErrorKind::Authentication { .. } | ErrorKind::Bson(_) | ErrorKind::InvalidArgument { .. }
    );
    // `findAndModify` reports write errors as command errors. A view is no outbox, so its code is
    // not a refusal to work around.
    let is_rejected = code(error).is_some_and(|code| {
        code == COMMAND_NOT_SUPPORTED_ON_VIEW
            || BAD_UPDATE_CODES.contains(&code)
            || BAD_DOCUMENT_CODES.contains(&code)
    });

    is_invalid || is_rejected || write_code(error).is_some() || is_refused(error)
}

fn is_bad_document(error: &DriverError) -> bool {
    write_code(error).is_some_and(|code| BAD_DOCUMENT_CODES.contains(&code))
}

pub fn classify(error: &DriverError) -> StoreErrorKind {
    if is_unauthorized(error) {
        StoreErrorKind::Unauthorized
    } else if is_refused(error) {
        StoreErrorKind::Unsupported
    } else if write_code(error) == Some(DOCUMENT_VALIDATION_FAILURE) {
        StoreErrorKind::InvalidRow
    } else if is_bad_document(error) {
        StoreErrorKind::RowTooLarge
    } else if is_permanent(error) {
        StoreErrorKind::Permanent
    } else if error.contains_label(TRANSIENT_TRANSACTION_ERROR) {
        StoreErrorKind::TransactionAborted
    } else if matches!(*error.kind, ErrorKind::InvalidTlsConfig { .. }) {
        StoreErrorKind::Other
    } else {
        StoreErrorKind::Outage
    }
}

/// Describes a driver error without the raw server reply, which its `Display` includes, and without
/// the arguments of the command, which can hold rows or a validator.
pub fn describe(error: &DriverError) -> String {
    if let ErrorKind::ServerSelection { message, .. } = error.kind.as_ref() {
        return selection::describe(message, None);
    }

    // The details of a failed validation are long, and quote the document.
    if let ErrorKind::Write(WriteError(failure)) = error.kind.as_ref()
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

    fn kind(code: i32, message: &str) -> StoreErrorKind {
        let reply = bson::doc! { "code": code, "errmsg": message };
        let kind = ErrorKind::Command(bson::deserialize_from_document(reply).unwrap());
        classify(&kind.into())
    }

    /// A fail point cannot imitate these, because it does not set the message.
    #[test]
    fn hosted_services_are_classified_by_message() {
        use StoreErrorKind::{Outage, Unauthorized, Unsupported};

        let disabled = "modifyChangeStreams has not been run for this collection";
        assert_eq!(kind(136, disabled), Unsupported);
        assert_eq!(kind(136, "CollectionScan died"), Outage);

        let denied = "user is not allowed to do action [collMod] on [shop.a]";
        assert_eq!(kind(8000, denied), Unauthorized);
        assert_eq!(kind(8000, "over your space quota"), Unsupported);
    }
}
