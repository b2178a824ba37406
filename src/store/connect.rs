//! Opens the database that a URL names.

use super::{DatabaseRef, mongo};
use crate::error::{Error, Result};

pub(crate) struct ConnectOptions<'a> {
    /// Overrides the database in the URL.
    pub(crate) database: Option<&'a str>,
    pub(crate) purpose: Purpose,
}

/// What a connection pool is for, which determines its size and timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Requests wait long enough to survive a failover.
    General,
    /// Requests fail within seconds if no server responds.
    FailFast,
    /// Like `General`, for a relay that has sinks with commit or audit order.
    OrderedRelay,
}

/// Never quotes the URL, which may contain a password.
pub(crate) enum ConnectError {
    InvalidUrl { expected: &'static str },
    NoDatabase { remedy: &'static str },
    Failed(Error),
}

/// Creates a connection pool, without checking that a server responds.
pub(crate) async fn connect(
    url: &str,
    options: ConnectOptions<'_>,
) -> Result<DatabaseRef, ConnectError> {
    mongo::connect::connect(url, options).await
}

/// Checks the syntax of `url` without any I/O.
pub(crate) fn validate_url(url: &str) -> Result<(), ConnectError> {
    mongo::connect::validate_url(url)
}

/// Returns the [kind](super::Database::kind) of the database that a valid URL names.
pub(crate) fn url_kind(_url: &str) -> &'static str {
    mongo::KIND
}

/// Formats `error`, adding a remedy for common driver errors.
pub(crate) fn describe_error(error: &Error) -> String {
    mongo::connect::describe_error(error).unwrap_or_else(|| error.to_string())
}
