//! The [`Sink`] trait, and the outcomes that a sink reports for its messages.
//!
//! A sink speaks its protocol and classifies errors. Batching, concurrency, timeouts, retries and
//! circuit breaking are the job of the relay's driver.
//! Delivery state is keyed by sink name, so renaming a sink creates a new one.
//!
//! See the [glossary](crate::glossary) for *partition* and *probe*.

pub mod findings;
#[cfg(any(test, feature = "test-util"))]
pub mod fixtures;
pub mod options;

use std::{borrow::Cow, fmt::Display, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use tokio::sync::watch;

use crate::{
    error::BoxError,
    model::{failure::Reason, row::Row, sink::HealthIssue},
    routing::{format::Format, message::Message, selector::Selector},
    settings::Settings,
    util::panic::catch_panic,
};
use options::SinkOptions;

/// A destination for messages.
///
/// A sink sends a batch and reports what happened. The relay does the rest: it forms batches, runs
/// them concurrently within the sink's [`Limits`], and retries. Delivery is at least once, so
/// deduplicate by [`row_id`](Message::row_id) and [`label`](Message::label) together.
///
/// | Result | Effect |
/// | --- | --- |
/// | [`Delivered`](Outcome::Delivered) | The message is complete. |
/// | [`Unroutable`](Outcome::Unroutable) | The message [waits for a consumer](SinkOptions::mandatory). |
/// | [`Retry`](Outcome::Retry) | Counts an attempt. See [`RetryPolicy`](crate::model::retry::RetryPolicy). |
/// | [`Reject`](Outcome::Reject) | The message is dead-lettered. |
/// | [`Throttled`](Outcome::Throttled) | Delays the message without counting an attempt. |
/// | [`Pause`](Outcome::Pause) | All instances stop sending until the sink is resumed. |
/// | [`BatchError::Unavailable`] | Opens the circuit breaker without counting an attempt. |
/// | [`BatchError::Throttled`] | The same, for as long as the destination asks. |
/// | [`BatchError::Overloaded`] | Lowers the concurrency. Is `Failed` if only this message fails. |
/// | [`BatchError::Failed`] or a panic | Bisects the batch. A single message counts as `Retry`. |
/// | A timeout | `Overloaded` if the call may have queued behind others, else `Failed`. |
///
/// After a bisection the batch size stays low and grows back gradually.
///
/// # Concurrency
///
/// [`Limits::concurrency`] is a ceiling. The current limit starts at 4 calls, or 2 for a sink that
/// batches, and doubles with each round trip. It stays low enough to keep the latency well below
/// the timeout. After an overload it grows by at most one per round trip. A sink whose timeout is
/// [`Duration::MAX`] starts at the ceiling.
///
/// # Circuit breaker
///
/// Each [partition](Self::partition) has a circuit breaker, which opens if a batch fails with
/// `Unavailable` or `Throttled`. So has each event name within a partition. That one opens if the
/// sink is `Overloaded` with no other call in flight, or if at least 90% of the event's last 5 to
/// 20 messages failed their first attempt with `Retry`, or were `Throttled` without a delay. While
/// a breaker is open, its messages wait in the outbox and use no attempts, except for a probe that
/// fails with `Retry`.
///
/// The relay then sends one message as a probe, after the requested delay or after a backoff that
/// doubles from 100 ms up to the poll [interval](crate::settings::Settings::interval). The probe
/// varies, so a poison message cannot keep the breaker open. A delivered probe closes it, and the
/// number of messages in flight doubles with each round trip until it reaches the limits. While
/// nothing is delivered, the failing events take turns to send a probe.
///
/// # Panics
///
/// A panic in `send` or [`partition`](Self::partition) fails only the message that causes it. One
/// in [`health`](Self::health) becomes an issue of the sink, and one in `abort` or `reload` is
/// logged. The other methods run before the relay starts, so their panics reach the caller.
///
/// # Cancel safety
///
/// The `send` future is dropped on timeout, rebalance and shutdown, and its messages then count as
/// undelivered. It must not block the thread.
///
/// ```
/// use toa_outbox::{BatchError, Message, Outcome, Sink};
///
/// struct Printer;
///
/// impl Sink for Printer {
///     async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
///         batch.iter().for_each(|message| println!("{} {}", message.label(), message.row_id()));
///         Ok(vec![Outcome::Delivered; batch.len()])
///     }
/// }
/// ```
pub trait Sink: Send + Sync + 'static {
    /// Delivers a non-empty batch and returns one outcome per message, in order. The messages
    /// belong to one partition, unless the sink [mixes them](Limits::mixes_partitions).
    ///
    /// # Errors
    ///
    /// Return an error if the messages have no individual outcomes.
    fn send(
        &self,
        batch: &[Message],
    ) -> impl Future<Output = Result<Vec<Outcome>, BatchError>> + Send;

    /// Returns the limits for calls to [`send`](Self::send). Called once, at startup.
    fn limits(&self) -> Limits {
        Limits::default()
    }

    /// Returns how messages are addressed and encoded for this sink. Called only at startup.
    ///
    /// By default they are JSON, and have no destination.
    fn format(&self) -> Format {
        Format::default()
    }

    /// Returns the kind of destination that `status` and the console show. Defaults to `custom`.
    fn kind(&self) -> &'static str {
        "custom"
    }

    /// Returns the options that `Builder::sink` uses for this sink. Their
    /// retry policy also applies to other options that [set none](SinkOptions::retry).
    fn default_options(&self) -> SinkOptions {
        SinkOptions::for_kind(self.kind())
    }

    /// Returns the part of the destination that `message` goes to, such as an exchange or a topic.
    ///
    /// Partitions fail independently: each has its own batches, concurrency and circuit breaker.
    /// Defaults to [`Message::destination`]. The empty string denotes the whole sink. If a sink
    /// uses it beside other partitions, all share one concurrency limit, of which the others get at
    /// most half. Called once for each rendered message.
    fn partition<'a>(&self, message: &'a Message) -> Cow<'a, str> {
        message.destination().into()
    }

    /// Returns a channel that tells whether the sink can send, if it maintains a connection of its
    /// own. Called once, at startup. The default, `None`, means always.
    ///
    /// While the value is `false`, the relay sends nothing. If that lasts for two lease periods,
    /// the sink's lanes move to an instance that can send.
    fn readiness(&self) -> Option<watch::Receiver<bool>> {
        None
    }

    /// Returns current problems that the results of `send` do not show. Called every few seconds.
    fn health(&self) -> Vec<HealthIssue> {
        Vec::new()
    }

    /// Discards data that dropped `send` futures have left in buffers. Called when another instance
    /// is about to take over the messages. Later sends must still work.
    fn abort(&self) {}

    /// Reads credential and certificate files again. The sidecar calls this on `SIGHUP`.
    fn reload(&self) {}
}

/// Limits for calls to [`Sink::send`]. A zero counts as one.
///
/// ```
/// use toa_outbox::Limits;
///
/// let mut limits = Limits::default();
/// limits.batch_size = 1;
/// limits.concurrency = 32;
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum messages per batch. Defaults to 100. The relay waits for a batch to fill only under
    /// load, for up to 10 ms, and only while its named partition has another batch in flight.
    pub batch_size: usize,
    /// Maximum total size of the bodies in a batch, in bytes. Defaults to 4 MiB. A larger message
    /// is sent alone.
    pub batch_bytes: usize,
    /// Maximum concurrent calls per partition. Defaults to 1. The relay
    /// [makes fewer](Sink#concurrency) if the destination cannot keep up.
    pub concurrency: usize,
    /// Timeout for one call. The default, `None`, uses
    /// [`Settings::sink_timeout`].
    pub timeout: Option<Duration>,
    /// Whether a batch in commit order may span partitions, rather than end at each change of the
    /// partition. Defaults to `false`. The sink must keep the order within such a batch. If the
    /// batch fails, its messages are sent again one partition at a time.
    pub mixes_partitions: bool,
    /// Whether the destination accepts a message only if it has accepted the earlier ones of its
    /// [key](Message::key) in the batch. Defaults to `false`. With key order, such a sink gets up
    /// to a [batch of one key](SinkOptions::max_in_flight_per_key) at once. Any other gets a key's
    /// next message once it has accepted the previous one.
    pub keeps_order: bool,
    /// Whether the sink ever returns [`Outcome::Unroutable`]. Defaults to `true`, which makes the
    /// relay look for messages that wait for a consumer, and store which partitions have had one.
    pub reports_unroutable: bool,
    /// Whether a partition may have a consumer for only some messages of an event, depending on
    /// their content. Defaults to `false`. Such a sink must set [`SinkOptions::mandatory`], and
    /// each message that this keeps is retried on its own, which counts an attempt.
    pub routes_by_content: bool,
    /// The most concurrent calls to all partitions, if each belongs to another customer. There may
    /// then be thousands, and failing ones are normal.
    #[doc(hidden)]
    pub total_concurrency: Option<usize>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            batch_size: 100,
            batch_bytes: 4 * 1024 * 1024,
            concurrency: 1,
            timeout: None,
            mixes_partitions: false,
            keeps_order: false,
            reports_unroutable: true,
            routes_by_content: false,
            total_concurrency: None,
        }
    }
}

/// The error for a sink that [routes by content](Limits::routes_by_content) without `mandatory`.
pub const MANDATORY_REQUIRED: &str = "the sink routes by content, so it cannot tell which \
    messages should have a consumer; set `mandatory` to true to keep unroutable messages, or to \
    false to skip them";

/// The error for a RabbitMQ sink that has an order, but not `mandatory`.
const ORDER_NEEDS_MANDATORY: &str = "the sink keeps an order, so it cannot both keep a message \
    that no queue is bound for and go on; set `mandatory` to true to hold back the later messages \
    until one is bound, or to false to skip it";

/// The result of sending one message. See [`Sink`] for how the relay handles each variant.
///
/// Reasons are logged and stored in the row, so they must not contain secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The destination acknowledged the message, or already had it.
    Delivered,
    /// The destination accepted the message but has no recipient for it.
    /// It waits for one, unless [`SinkOptions::mandatory`] says otherwise.
    Unroutable,
    /// The message failed for the given reason and should be retried.
    Retry(Reason),
    /// The message failed permanently, for the given reason.
    Reject(Reason),
    /// The destination is temporarily refusing the message. No attempt is counted, so return
    /// [`Retry`](Self::Retry) instead if the message itself may be the cause.
    #[non_exhaustive]
    Throttled {
        /// A one-line explanation.
        reason: Reason,
        /// Minimum delay before a retry, clamped to between 100 ms and 24 hours. It applies only to
        /// this message; [`BatchError::Throttled`] delays the others too. If `None`, the message
        /// waits up to one poll interval.
        retry_after: Option<Duration>,
    },
    /// Pauses the sink until an operator resumes it.
    #[non_exhaustive]
    Pause {
        /// A one-line explanation.
        reason: Reason,
        /// Identifies this pause when resuming: 1 to 128 letters, digits, `_` or `-`. An id is
        /// generated if this is `None` or invalid.
        circuit: Option<String>,
        /// Suggested time until resuming. It is only shown to the operator.
        retry_after: Option<Duration>,
    },
}

impl Outcome {
    /// Returns [`Throttled`](Self::Throttled).
    pub fn throttled(reason: impl Into<Reason>, retry_after: Option<Duration>) -> Self {
        Self::Throttled {
            reason: reason.into(),
            retry_after,
        }
    }

    /// Returns [`Pause`](Self::Pause).
    pub fn pause(
        reason: impl Into<Reason>,
        circuit: Option<String>,
        retry_after: Option<Duration>,
    ) -> Self {
        Self::Pause {
            reason: reason.into(),
            circuit,
            retry_after,
        }
    }

    /// Returns the outcome of a message whose filter, template or encoding has failed.
    #[doc(hidden)]
    pub fn unrenderable(row: &Row, reason: String) -> Self {
        let reason = Reason::unbuildable(reason);
        match row.event.payload().content_type() {
            // A rule that reads fields can never succeed on opaque bytes.
            Some(_) => Self::Reject(reason),
            None => Self::Retry(reason),
        }
    }

    /// Returns the outcome of a message whose address or headers the protocol does not allow.
    #[doc(hidden)]
    pub fn unsendable(reason: String) -> Self {
        Self::Reject(Reason::unbuildable(reason))
    }

    /// Returns the failure reason, or `None` if the message was accepted.
    #[doc(hidden)]
    pub fn error(&self) -> Option<&Reason> {
        match self {
            Self::Delivered | Self::Unroutable => None,
            Self::Retry(reason)
            | Self::Reject(reason)
            | Self::Throttled { reason, .. }
            | Self::Pause { reason, .. } => Some(reason),
        }
    }
}

/// The failure of a whole batch. The text is logged, so it must not contain secrets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BatchError {
    /// The destination cannot be reached, whatever the messages are. No attempt is counted.
    ///
    /// A handler can return this too, if a dependency is down.
    #[error("{0}")]
    Unavailable(Reason),
    /// The destination asks to slow down, whatever the messages are. No attempt is counted.
    #[error("{reason}")]
    #[non_exhaustive]
    Throttled {
        /// A one-line explanation.
        reason: Reason,
        /// How long the partition waits, clamped to between 100 ms and 24 hours. If `None`, it
        /// backs off as for [`Unavailable`](Self::Unavailable).
        retry_after: Option<Duration>,
    },
    /// The destination is overloaded or down, or claims to be because of a message, as with HTTP
    /// 503. The relay sends fewer and smaller batches.
    ///
    /// No attempt is counted, unless one message keeps failing while others are delivered.
    #[error("{0}")]
    Overloaded(Reason),
    /// One of the messages may be the cause, so the batch is bisected.
    #[error("{0}")]
    Failed(Reason),
}

impl BatchError {
    /// Returns [`Unavailable`](Self::Unavailable) with the text of `error`.
    pub fn unavailable(error: impl Display) -> Self {
        Self::Unavailable(error.to_string().into())
    }

    /// Returns [`Throttled`](Self::Throttled).
    pub fn throttled(reason: impl Into<Reason>, retry_after: Option<Duration>) -> Self {
        Self::Throttled {
            reason: reason.into(),
            retry_after,
        }
    }

    /// Returns [`Failed`](Self::Failed) with the text of `error`.
    pub fn failed(error: impl Display) -> Self {
        Self::Failed(error.to_string().into())
    }
}

/// A dyn-compatible version of [`Sink`], through which the relay makes every call. It catches the
/// panics of the methods that run in the relay's tasks.
pub trait DynSink: Send + Sync {
    fn send<'a>(&'a self, batch: &'a [Message]) -> BoxFuture<'a, Result<Vec<Outcome>, BatchError>>;
    fn limits(&self) -> Limits;
    fn format(&self) -> Format;
    fn kind(&self) -> &'static str;
    fn partition<'a>(&self, message: &'a Message) -> Result<Cow<'a, str>, BoxError>;
    fn readiness(&self) -> Option<watch::Receiver<bool>>;
    fn health(&self) -> Vec<HealthIssue>;
    fn abort(&self) -> Result<(), BoxError>;
    fn reload(&self) -> Result<(), BoxError>;
}

impl<S: Sink> DynSink for S {
    fn send<'a>(&'a self, batch: &'a [Message]) -> BoxFuture<'a, Result<Vec<Outcome>, BatchError>> {
        // Call `send` inside the future, where the driver catches panics.
        async move { Sink::send(self, batch).await }.boxed()
    }

    fn limits(&self) -> Limits {
        Sink::limits(self)
    }

    fn format(&self) -> Format {
        Sink::format(self)
    }

    fn kind(&self) -> &'static str {
        Sink::kind(self)
    }

    fn partition<'a>(&self, message: &'a Message) -> Result<Cow<'a, str>, BoxError> {
        guard("partition", || Sink::partition(self, message))
    }

    fn readiness(&self) -> Option<watch::Receiver<bool>> {
        Sink::readiness(self)
    }

    fn health(&self) -> Vec<HealthIssue> {
        let issues = guard("health", || Sink::health(self));
        issues.unwrap_or_else(|error| vec![HealthIssue::new(error.to_string())])
    }

    fn abort(&self) -> Result<(), BoxError> {
        guard("abort", || Sink::abort(self))
    }

    fn reload(&self) -> Result<(), BoxError> {
        guard("reload", || Sink::reload(self))
    }
}

fn guard<T>(method: &str, call: impl FnOnce() -> T) -> Result<T, BoxError> {
    catch_panic(|| Ok(call())).map_err(|error| format!("the sink's `{method}` {error}").into())
}

/// The name of the default sink, which the top-level `amqp` setting adds. The library's builder and
/// the sidecar's configuration expand it into an ordinary sink.
pub const DEFAULT_SINK: &str = "amqp";

/// Returns the events of the default sink, unless it is given patterns.
pub fn default_selector(settings: &Settings) -> Selector {
    Selector::Labels(settings.events.clone().into_iter().collect())
}

/// Returns why `name` is not a valid sink name. Names appear in rows, routes and CLI arguments.
pub fn name_error(name: &str) -> Option<&'static str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-@".contains(c);
    match name {
        DEFAULT_SINK => Some("this name is reserved for the AMQP sink"),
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
