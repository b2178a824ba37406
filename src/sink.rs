//! What a sink is: a named destination that takes messages and answers for each of them.
//!
//! Sinks know messages, never MongoDB. Each has its own name, and everything that is remembered of what a row owes goes
//! by it: under another name it is another sink. None waits for another: what is in flight, what is remembered and when
//! it is tried again is kept for each by itself.
//!
//! Each is a [`Destination`]: it is given one message at a time, and many at once. A sink of the application's own ([`Sink`]) is
//! given batches, one after the other; [`batched`] makes the one of the other. One to which the order of the commits is kept
//! ([`Order`]) is given its batches past the queue, by who keeps that order.

#[cfg(feature = "amqp")]
pub(crate) mod amqp;
mod attempt;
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

/// A destination of the application's own.
///
/// It is given messages in batches, one batch at a time, and answers for each of them, in their order. A row may come
/// again: a process may die between a delivery and its mark. So whoever must not do a thing twice remembers what it
/// has done, by [`row`](Message::row) and [`label`](Message::label) together.
///
/// What becomes of an answer:
///
/// | answer | |
/// | --- | --- |
/// | [`Accepted`](Verdict::Accepted), [`Duplicate`](Verdict::Duplicate) | the message is done |
/// | [`Rejected`](Verdict::Rejected) | it is given up at once; those behind it go on |
/// | [`Failed`](Verdict::Failed) | an attempt is counted, and it is tried again at a time of its own; said of all of several messages, it is said of the destination, and none is counted |
/// | [`Busy`](Verdict::Busy) | nothing is counted |
/// | one of these two for every message of a batch | the sink rests; if there is another answer among them, only the messages of which it is said have to wait |
/// | [`Paused`](Verdict::Paused) | no replica gives it anything more, until it is resumed |
/// | an error, a panic, no answer in [time](crate::Settings::sink_timeout) | the batch is halved until what fails is alone, and that is as [`Failed`](Verdict::Failed) |
/// | an error that is [`Unreachable`] | nothing is counted, and the sink rests |
/// | `Busy` without a time for all of a batch | nothing is counted, and the next batch is half as large, since one message may be to blame; a message that was alone comes again after the others |
/// | a batch all of which is rejected | is halved too: perhaps it was for the company |
///
/// A sink rests for as long as it asked for, else a tenth of a second at first, doubling with each failure until it accepts
/// something, and at most one [interval](crate::Settings::interval). What is tried again when, and what is given up, is its
/// [`Policy`].
///
/// Where the order of the commits is kept, nothing goes on past what is not taken, and [`SinkOptions::ordered`] says what becomes of it.
///
/// A delivery that is dropped before it has answered counts as not delivered: after the time-out, when lanes are
/// handed to another replica, and when the outbox shuts down. It must not block its thread.
///
/// ```
/// use toa_outbox::{BoxError, Message, Sink, Verdict};
///
/// struct Printer;
///
/// impl Sink for Printer {
///     async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
///         batch.iter().for_each(|message| println!("{} {}", message.label(), message.row()));
///         Ok(vec![Verdict::Accepted; batch.len()])
///     }
/// }
/// ```
pub trait Sink: Send + Sync + 'static {
    /// Takes these messages, at least one, and answers for each, in the same order: at most 100, or those of as many
    /// rows as [`SinkOptions::ordered`] and [`SinkOptions::audit`] say.
    ///
    /// # Errors
    ///
    /// What keeps all of them from being delivered. Its text is logged.
    fn send(
        &self,
        batch: &[Message],
    ) -> impl Future<Output = Result<Vec<Outcome>, BoxError>> + Send;

    /// How many of these messages, from the first on, go into one delivery; the rest go into others, in their order. At least one
    /// does, whatever it says. Asked right before, and for fewer again where a delivery failed, so it is to be quick. All of them, unless it is said here.
    fn batch_len(&self, batch: &[Message]) -> usize {
        batch.len()
    }

    /// How much it is given at a time of what is not [new](Message::is_live), where its [options](SinkOptions::safety) do not say so. There is
    /// no limit, unless it is said here.
    fn rate_limit(&self) -> Option<RateLimit> {
        None
    }
}

/// A sink's answer for one message; see [`Sink`] for what becomes of it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The destination has it, and has taken responsibility for it.
    Delivered,
    /// The destination had it already.
    Duplicate,
    /// The destination will never take it, for this reason.
    Reject(String),
    /// This message failed, for this reason. It is sent again later, and the attempt is counted, unless all of several messages in a batch failed.
    Retry(String),
    /// The destination takes nothing at the moment. That is no message's fault, so no attempt is counted. If it took other messages of the batch, only
    /// this one waits: an interval, if it does not say for how long.
    Throttled {
        /// Why, in one line.
        reason: String,
        /// When it wants to be asked again, at the earliest; none: it does not say.
        retry_after: Option<Duration>,
    },
    /// The destination asks for nothing more, until an operator resumes the sink.
    Pause {
        /// Why, in one line.
        reason: String,
        /// By which it is resumed, 1 to 128 letters, digits or `_ -`; none, or another: one is made up.
        circuit: Option<String>,
        /// When the destination thinks that it may be resumed; for the operator, nothing waits for it.
        retry_after: Option<Duration>,
    },
}

/// The error of a [delivery](Sink::deliver) that nobody received: the destination was not there. No message is to blame, so
/// none is tried alone, and no attempt is counted.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unavailable(String);

impl Unavailable {
    /// Why, in one line.
    pub fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }
}

/// What a destination says of one message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SendResult {
    /// It has the message.
    Delivered,
    /// This message failed, for itself. Why, in one line, as the following.
    Retry(String),
    /// It will never take this message.
    Reject(String),
    /// It takes nothing at the moment, or was not there: no message is to blame. It may have this one all the same.
    Throttled {
        reason: String,
        /// For how long messages of this kind need not be tried, where others may be; none: that is true of all of them, and the
        /// destination [says](Destination::open) when it takes messages again.
        retry_after: Option<Duration>,
    },
}

impl SendResult {
    /// The destination, and with it every message.
    pub(crate) fn unavailable(reason: impl Into<String>) -> Self {
        Self::Throttled {
            reason: reason.into(),
            retry_after: None,
        }
    }

    /// Why it does not have the message; nothing if it has.
    pub(crate) fn reason(&self) -> &str {
        match self {
            Self::Delivered => "",
            Self::Retry(reason) | Self::Reject(reason) | Self::Throttled { reason, .. } => reason,
        }
    }

    /// Messages of this kind.
    pub(crate) fn throttled(retry_after: Duration, reason: impl Into<String>) -> Self {
        Self::Throttled {
            reason: reason.into(),
            retry_after: Some(retry_after),
        }
    }
}

/// Where the messages of one sink go. Its [worker](crate::relay::worker) gives it one at a time, and has many under way.
pub(crate) trait Transport: Send + Sync + 'static {
    /// Delivers one message, and answers once its fate is known. Dropped, the message may still leave.
    fn deliver(&self, message: Message) -> BoxFuture<'_, SendResult>;

    /// What it takes at the moment, told when that changes.
    fn availability(&self) -> watch::Receiver<Availability>;

    /// What is wrong with parts of it, a line each, where others may take messages.
    fn health_issues(&self) -> Vec<(IssueScope, String)> {
        Vec::new()
    }

    /// Cancelled when its loop has ended, which it does by a defect alone while somebody has it.
    fn stopped(&self) -> &CancellationToken;

    /// Ends what is under way, so that nothing given to it can leave any more. What is given to it later may.
    fn abort(&self);
}

/// What a destination takes at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Availability {
    /// It is away, rests, or is paused.
    Closed,
    /// There is no room for a backlog.
    FreshOnly,
    Open,
}

/// Why this cannot be the name of a sink. Names are kept in rows, in routes and on command lines.
pub(crate) fn name_error(name: &str) -> Option<&'static str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-@".contains(c);
    match name {
        AMQP => Some("that is the broker's"),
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
