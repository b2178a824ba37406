//! Creates the variants of [`Error`], which other crates cannot do because they are non-exhaustive.

use std::{borrow::Cow, path::PathBuf};

use super::{BoxError, Error, StoreErrorKind};

#[doc(hidden)]
impl Error {
    pub fn setting(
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

    /// Creates an [`Error::Store`] that no driver has reported.
    pub fn store(
        operation: &'static str,
        collection: impl Into<String>,
        problem: impl Into<String>,
    ) -> Self {
        let message = problem.into();
        let source = message.as_str().into();
        Self::classified(
            operation,
            collection,
            source,
            StoreErrorKind::Other,
            message,
        )
    }

    /// Creates an [`Error::Store`] from a driver's error, which its store has classified and
    /// described.
    pub fn classified(
        operation: &'static str,
        collection: impl Into<String>,
        source: BoxError,
        kind: StoreErrorKind,
        message: String,
    ) -> Self {
        Self::Store {
            operation,
            collection: collection.into(),
            source,
            kind,
            message,
        }
    }

    pub fn unsupported(database: impl Into<String>, problem: impl Into<String>) -> Self {
        Self::Unsupported {
            database: database.into(),
            problem: problem.into(),
        }
    }

    pub fn action_failed(problem: impl Into<String>) -> Self {
        Self::ActionFailed {
            problem: problem.into(),
        }
    }

    pub fn component(component: String, problem: String) -> Self {
        Self::Component { component, problem }
    }

    pub fn file(path: PathBuf, source: std::io::Error) -> Self {
        Self::File { path, source }
    }

    pub fn backlog_full(limit: String) -> Self {
        Self::BacklogFull { limit }
    }

    pub fn missing_message_id(consumer: String, missing: &'static str) -> Self {
        Self::MissingMessageId { consumer, missing }
    }

    pub fn id_taken(id: String, outbox: String) -> Self {
        Self::IdTaken { id, outbox }
    }

    pub fn too_large(component: String, size: usize, limit: usize) -> Self {
        Self::TooLarge {
            component,
            size,
            limit,
        }
    }

    pub fn unencodable(
        field: &'static str,
        component: String,
        format: &'static str,
        reason: String,
    ) -> Self {
        Self::Unencodable {
            field,
            component,
            format,
            reason,
        }
    }

    pub fn not_found(entity: String, component: String) -> Self {
        Self::NotFound { entity, component }
    }

    pub fn conflict(entity: String, component: String, attempts: u32) -> Self {
        Self::Conflict {
            entity,
            component,
            attempts,
        }
    }

    pub fn not_published(component: String, seconds: u64, reason: String) -> Self {
        Self::NotPublished {
            component,
            seconds,
            reason,
        }
    }

    #[cfg(feature = "mongodb")]
    pub fn outcome_unknown(
        collection: String,
        seconds: u64,
        source: Box<mongodb::error::Error>,
    ) -> Self {
        Self::OutcomeUnknown {
            collection,
            seconds,
            source,
        }
    }
}
