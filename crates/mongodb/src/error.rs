//! Creates errors from those of the driver, and reads the driver's error back from them.

use mongodb::error::{Error as DriverError, TRANSIENT_TRANSACTION_ERROR};
use toa_outbox_core::error::{
    Error,
    mongo::{
        classify, code,
        codes::{DUPLICATE_KEY, HISTORY_LOST_CODES, MAX_TIME_EXPIRED},
        describe, write_code,
    },
};

pub fn store_error(
    operation: &'static str,
    collection: impl Into<String>,
    error: DriverError,
) -> Error {
    let kind = classify(&error);
    let message = describe(&error);
    Error::classified(operation, collection, error.into(), kind, message)
}

/// Reports a feature that needs a replica set. `reason` continues "a standalone server ...".
pub fn standalone_error(database: &mongodb::Database, reason: &str) -> Error {
    let problem = format!(
        "a standalone server {reason}; run MongoDB as a replica set (one member is enough): \
         mongod --replSet rs0, then rs.initiate()"
    );
    Error::unsupported(database.name(), problem)
}

/// Returns `true` if the whole transaction can be retried.
pub fn is_transient(error: &Error) -> bool {
    let source = match error {
        Error::Driver(source) => Some(&**source),
        _ => error.mongo_source(),
    };
    source.is_some_and(|source| source.contains_label(TRANSIENT_TRANSACTION_ERROR))
}

/// The distinctions that only this store makes between errors.
pub(crate) trait MongoErrorExt {
    /// Returns the source of an [`Error::Store`] that comes from MongoDB.
    fn mongo_source(&self) -> Option<&DriverError>;

    fn has_code(&self, expected: i32) -> bool {
        self.mongo_source().and_then(code) == Some(expected)
    }

    /// Returns `true` if the server cancelled a query that exceeded its time limit.
    fn is_timeout(&self) -> bool {
        self.has_code(MAX_TIME_EXPIRED)
    }

    fn is_duplicate(&self) -> bool {
        self.mongo_source()
            .is_some_and(|source| write_code(source).or(code(source)) == Some(DUPLICATE_KEY))
    }

    /// Returns `true` if a change stream cannot resume from its position.
    fn is_history_lost(&self) -> bool {
        self.mongo_source()
            .and_then(code)
            .is_some_and(|code| HISTORY_LOST_CODES.contains(&code))
    }
}

impl MongoErrorExt for Error {
    fn mongo_source(&self) -> Option<&DriverError> {
        match self {
            Self::Store { source, .. } => source.downcast_ref(),
            _ => None,
        }
    }
}
