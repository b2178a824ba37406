//! Classifies and describes the errors of the MongoDB driver.

mod codes;
pub(crate) mod topology;

use mongodb::error::{
    Error as DriverError, ErrorKind, TRANSIENT_TRANSACTION_ERROR, WriteFailure::WriteError,
};

use super::Error;
pub(crate) use codes::*;

/// Amazon DocumentDB reports disabled change streams with the code of a transient error.
const STREAMS_DISABLED: &str = "modifyChangeStreams has not been run";

impl Error {
    /// Reports a feature that needs a replica set. `reason` continues "a standalone server ...".
    pub(crate) fn standalone(database: &mongodb::Database, reason: &str) -> Self {
        let problem = format!(
            "a standalone server {reason}; run MongoDB as a replica set (one member is enough): \
             mongod --replSet rs0, then rs.initiate()"
        );
        Self::unsupported(database.name(), problem)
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
        self.mongo_source()
            .and_then(code)
            .is_some_and(|code| HISTORY_LOST_CODES.contains(&code))
    }

    pub(crate) fn has_code(&self, expected: i32) -> bool {
        self.mongo_source().and_then(code) == Some(expected)
    }

    /// Returns `true` if the whole transaction can be retried.
    pub(crate) fn is_transient(&self) -> bool {
        let source = match self {
            Self::Driver(source) => Some(&**source),
            _ => self.mongo_source(),
        };
        source.is_some_and(|source| source.contains_label(TRANSIENT_TRANSACTION_ERROR))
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
        ErrorKind::Command(failure) => Some(failure.code),
        _ => None,
    }
}

/// Returns the code of a per-document write error, which does not fail the command itself.
fn write_code(error: &DriverError) -> Option<i32> {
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

/// Returns `true` if the same request would fail again.
pub(super) fn is_permanent(error: &DriverError) -> bool {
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

pub(super) fn is_outage(error: &DriverError) -> bool {
    !is_permanent(error) && !matches!(*error.kind, ErrorKind::InvalidTlsConfig { .. })
}

pub(super) fn is_bad_document(error: &DriverError) -> bool {
    write_code(error).is_some_and(|code| BAD_DOCUMENT_CODES.contains(&code))
}

pub(super) fn is_too_large(error: &DriverError) -> bool {
    is_bad_document(error) && write_code(error) != Some(DOCUMENT_VALIDATION_FAILURE)
}

/// Describes a driver error without the raw server reply, which its `Display` includes, and without
/// the arguments of the command, which can hold rows or a validator.
pub(crate) fn describe(error: &DriverError) -> String {
    if let ErrorKind::ServerSelection { message, .. } = error.kind.as_ref() {
        return topology::diagnose(message).unwrap_or_else(|| topology::summarize(message));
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

    fn failure(code: i32, message: &str) -> Error {
        let reply = bson::doc! { "code": code, "errmsg": message };
        let kind = ErrorKind::Command(bson::deserialize_from_document(reply).unwrap());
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
