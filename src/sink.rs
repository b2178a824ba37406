//! Sinks: named destinations that receive messages and report an outcome for each.
//!
//! Delivery state is keyed by sink name, so renaming a sink creates a new one. Each sink has its
//! own in-flight limit and retry state. The relay sends single messages through a [`Transport`],
//! and [`SinkDriver`] adapts a batch-oriented [`Sink`] to it.

#[cfg(feature = "amqp")]
pub(crate) mod amqp;
mod attempt;
#[cfg(any(feature = "amqp", feature = "http"))]
mod connect;
mod driver;
pub(crate) mod file;
#[cfg(test)]
pub(crate) mod fixtures;
mod handler;
#[cfg(feature = "http")]
pub(crate) mod http;
mod json;
mod limit;
pub(crate) mod stdout;
#[cfg(any(feature = "amqp", feature = "http"))]
mod tls;

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    error::BoxError,
    model::{
        rate_limit::RateLimit,
        sink::{AMQP, IssueScope},
    },
    routing::message::Message,
};

pub(crate) use attempt::BatchError;
pub(crate) use driver::{DynSink, MAX_RETRY_AFTER, MIN_BACKOFF, SinkDriver};
pub(crate) use handler::{Consumer, Handler};
pub(crate) use limit::{InFlightLimit, Permit};

/// A custom destination for messages.
///
/// A sink receives one batch at a time and returns an [`Outcome`] per message. Delivery is at least
/// once, so deduplicate by [`row_id`](Message::row_id) and [`label`](Message::label) together.
///
/// | Result | Effect |
/// | --- | --- |
/// | [`Delivered`](Outcome::Delivered), [`Duplicate`](Outcome::Duplicate) | The message is complete. |
/// | [`Reject`](Outcome::Reject) | The message is dead-lettered. A fully rejected batch is bisected first. |
/// | [`Retry`](Outcome::Retry) | Counts an attempt and schedules a retry. |
/// | [`Throttled`](Outcome::Throttled) | Delays the message without counting an attempt. |
/// | `Retry` or `Throttled` for the whole batch | The sink backs off. No attempt counts, except for `Retry` in a batch of one. |
/// | `Throttled` without a delay for the whole batch | Also halves the next batch. A single message is retried after the others. |
/// | [`Pause`](Outcome::Pause) | All instances stop sending until the sink is resumed. |
/// | An [`Unavailable`] error | The sink backs off without counting an attempt. |
/// | Another error, a panic or a [timeout](crate::Settings::sink_timeout) | The batch is bisected, and the failing message is treated as `Retry`. |
///
/// Unless the sink requests a delay, backoff starts at 100 ms and doubles until a delivery
/// succeeds, up to the poll [interval](crate::Settings::interval).
/// [`RetryPolicy`](crate::RetryPolicy) controls per-message retries and dead-lettering. With
/// [`SinkOptions::commit_order`](crate::SinkOptions::commit_order), a failed message blocks later
/// ones.
///
/// # Cancel safety
///
/// The `send` future is dropped on timeout, rebalance and shutdown, and its messages then count as
/// undelivered. It must not block the thread.
///
/// ```
/// use toa_outbox::{BoxError, Message, Outcome, Sink};
///
/// struct Printer;
///
/// impl Sink for Printer {
///     async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BoxError> {
///         batch.iter().for_each(|message| println!("{} {}", message.label(), message.row_id()));
///         Ok(vec![Outcome::Delivered; batch.len()])
///     }
/// }
/// ```
pub trait Sink: Send + Sync + 'static {
    /// Delivers a non-empty batch and returns one outcome per message, in order.
    ///
    /// A batch has at most 100 messages, except in the `commit` and `audit` ordering modes, where
    /// [`SinkOptions`](crate::SinkOptions) sets the number of rows.
    ///
    /// # Errors
    ///
    /// Return an error if the whole batch failed. Its text is logged.
    fn send(
        &self,
        batch: &[Message],
    ) -> impl Future<Output = Result<Vec<Outcome>, BoxError>> + Send;

    /// Returns how many leading messages fit in one [`send`](Self::send). Defaults to all.
    ///
    /// The result is raised to at least 1. This is called before every send, so keep it cheap.
    fn batch_len(&self, batch: &[Message]) -> usize {
        batch.len()
    }

    /// Returns the default rate limit for backlog messages, or `None` (the default) for no limit.
    ///
    /// [`SinkOptions::rate_limit`](crate::SinkOptions::rate_limit) overrides it.
    fn rate_limit(&self) -> Option<RateLimit> {
        None
    }
}

/// The result of sending one message. See [`Sink`] for how the relay handles each variant.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The destination acknowledged the message.
    Delivered,
    /// The destination had already received the message.
    Duplicate,
    /// The message failed permanently, for the given reason.
    Reject(String),
    /// The message failed for the given reason and should be retried.
    Retry(String),
    /// The destination is temporarily refusing messages. No attempt is counted.
    Throttled {
        /// A one-line explanation.
        reason: String,
        /// Minimum delay before a retry, clamped to between 100 ms and 24 hours. If `None` and the
        /// rest of the batch succeeded, the message waits one poll interval.
        retry_after: Option<Duration>,
    },
    /// Pauses the sink until an operator resumes it.
    Pause {
        /// A one-line explanation.
        reason: String,
        /// Identifies this pause when resuming: 1 to 128 letters, digits, `_` or `-`. An id is
        /// generated if this is `None` or invalid.
        circuit: Option<String>,
        /// Suggested time until resuming. It is only shown to the operator.
        retry_after: Option<Duration>,
    },
}

/// An error for [`Sink::send`] to return when the destination is unreachable.
///
/// The sink backs off without bisecting the batch or counting an attempt.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unavailable(String);

impl Unavailable {
    /// Creates the error from a one-line explanation.
    pub fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }
}

/// The result of sending one message through a [`Transport`]. Reasons are single lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SendResult {
    Delivered,
    /// The broker accepted the message, but no queue received it. It is not retried.
    #[cfg_attr(
        not(feature = "amqp"),
        expect(dead_code, reason = "only the broker returns messages")
    )]
    Unroutable,
    Retry(String),
    Reject(String),
    /// A temporary failure that counts no attempt. The message may still have been delivered.
    Throttled {
        reason: String,
        /// The delay for this message. If `None`, the whole sink is affected, and
        /// [`Transport::availability`] signals its recovery.
        retry_after: Option<Duration>,
    },
}

impl SendResult {
    pub(crate) fn unavailable(reason: impl Into<String>) -> Self {
        Self::Throttled {
            reason: reason.into(),
            retry_after: None,
        }
    }

    /// Returns the failure reason, or an empty string on success.
    pub(crate) fn reason(&self) -> &str {
        match self {
            Self::Delivered => "",
            Self::Unroutable => "no queue is bound",
            Self::Retry(reason) | Self::Reject(reason) | Self::Throttled { reason, .. } => reason,
        }
    }

    pub(crate) fn throttled(retry_after: Duration, reason: impl Into<String>) -> Self {
        Self::Throttled {
            reason: reason.into(),
            retry_after: Some(retry_after),
        }
    }
}

/// Sends individual messages for a [worker](crate::relay::worker), many of them concurrently.
pub(crate) trait Transport: Send + Sync + 'static {
    /// Sends a message and waits for its result. Dropping the future may not stop the send.
    fn deliver(&self, message: Message) -> BoxFuture<'_, SendResult>;

    /// Subscribes to changes in availability.
    fn availability(&self) -> watch::Receiver<Availability>;

    /// Returns a one-line description of each current health issue.
    fn health_issues(&self) -> Vec<(IssueScope, String)> {
        Vec::new()
    }

    /// Cancelled when the background task exits, which is a bug while a handle exists.
    fn stopped(&self) -> &CancellationToken;

    /// Aborts all in-flight sends. Later sends are unaffected.
    fn abort(&self);
}

/// Which messages a sink currently accepts. `FreshOnly` means that the backlog is rate limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Availability {
    /// Disconnected, backing off or paused.
    Closed,
    FreshOnly,
    Open,
}

/// Returns why `name` is not a valid sink name. Names appear in rows, routes and CLI arguments.
pub(crate) fn name_error(name: &str) -> Option<&'static str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-@".contains(c);
    match name {
        AMQP => Some("this name is reserved for the AMQP sink"),
        name if (1..=100).contains(&name.len()) && name.chars().all(is_allowed) => None,
        _ => Some("expected 1 to 100 letters, digits or . _ - @"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sink_name_is_validated() {
        let max_len = "x".repeat(100);
        for name in ["billing", "a", "A.b_c-d@1", &max_len] {
            assert_eq!(name_error(name), None, "{name}");
        }
        let too_long = "x".repeat(101);
        for name in ["", "amqp", "a b", "a/b", "ü", "a$", &too_long] {
            assert!(name_error(name).is_some(), "{name}");
        }
    }
}
