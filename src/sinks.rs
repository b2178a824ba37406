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
mod batched;
mod connect;
mod consumer;
pub(crate) mod file;
mod halt;
#[cfg(feature = "http")]
pub(crate) mod http;
mod identity;
mod json;
mod places;
mod policy;
pub(crate) mod safety;
#[cfg(test)]
pub(crate) mod samples;
pub(crate) mod stdout;
mod tls;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bson::{Bson, Document};
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    clock::Term,
    label::{
        BoxError, Encoding,
        address::{Address, ExchangeType},
    },
    row::{Change, Content, Row},
};

pub(crate) use {
    attempt::Fault,
    batched::{Batched, Erased, LEAST_REST, LONGEST_REST},
    consumer::{Consumer, Handler},
    halt::Pause,
    places::{Place, Places},
    policy::{Next, Order},
};

pub use policy::{Policy, SinkOptions};

use identity::attributes;
use safety::Safety;

/// The name of the broker among the sinks.
pub(crate) const AMQP: &str = "amqp";

/// How a sink of the application's own is registered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    /// It stays owed until it is removed.
    #[default]
    Sink,
    /// A handler in the service: what it is owed is abandoned when nobody has had it for the grace.
    Consumer,
}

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
    fn deliver(
        &self,
        batch: &[Message],
    ) -> impl Future<Output = Result<Vec<Verdict>, BoxError>> + Send;

    /// How many of these messages, from the first on, go into one delivery; the rest go into others, in their order. At least one
    /// does, whatever it says. Asked right before, and for fewer again where a delivery failed, so it is to be quick. All of them, unless it is said here.
    fn at_once(&self, batch: &[Message]) -> usize {
        batch.len()
    }

    /// How much it is given at a time of what is not [new](Message::is_live), where its [options](SinkOptions::safety) do not say so. There is
    /// no limit, unless it is said here.
    fn safety(&self) -> Option<Safety> {
        None
    }
}

/// A sink's answer for one message; see [`Sink`] for what becomes of it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// The destination has it, and has taken responsibility for it.
    Accepted,
    /// The destination had it already.
    Duplicate,
    /// The destination will never take it, for this reason.
    Rejected(String),
    /// This message failed, for this reason. It is sent again later, and the attempt is counted, unless all of several messages in a batch failed.
    Failed(String),
    /// The destination takes nothing at the moment. That is no message's fault, so no attempt is counted. If it took other messages of the batch, only
    /// this one waits: an interval, if it does not say for how long.
    Busy {
        /// Why, in one line.
        reason: String,
        /// When it wants to be asked again, at the earliest; none: it does not say.
        after: Option<Duration>,
    },
    /// The destination asks for nothing more, until an operator resumes the sink.
    Paused {
        /// Why, in one line.
        reason: String,
        /// By which it is resumed, 1 to 128 letters, digits or `_ -`; none, or another: one is made up.
        circuit: Option<String>,
        /// When the destination thinks that it may be resumed; for the operator, nothing waits for it.
        after: Option<Duration>,
    },
}

/// The error of a [delivery](Sink::deliver) that nobody received: the destination was not there. No message is to blame, so
/// none is tried alone, and no attempt is counted.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unreachable(String);

impl Unreachable {
    /// Why, in one line.
    pub fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }
}

/// What a label makes of a change for one sink, or what a service sent by name. Its identity is [`row`](Self::row) and
/// [`label`](Self::label) together.
#[derive(Clone, Debug)]
pub struct Message {
    /// The id of its row, as text.
    pub(crate) id: String,
    pub(crate) row: Arc<Row>,
    /// Where the label makes a payload of its own.
    pub(crate) payload: Option<Bson>,
    /// The payload, encoded.
    pub(crate) body: Vec<u8>,
    pub(crate) route: Arc<MessageType>,
    /// What of its address depends on the message itself; of no meaning to other sinks than RabbitMQ.
    pub(crate) address: Option<Box<Address>>,
    /// Which attempt this is, the first is 1.
    pub(crate) attempt: u32,
    /// Whether someone asked for it to be sent again.
    pub(crate) is_replay: bool,
    /// Whether it is on its way for the first time, as its row was written.
    pub(crate) is_live: bool,
    /// Where it is in the order of all commits; none where no order is kept.
    pub(crate) position: Option<Arc<str>>,
    /// Within which it may be handed over. To be asked right before, whatever was waited for until then.
    pub(crate) term: Term,
}

impl Message {
    /// The id of the row, as text.
    pub fn row(&self) -> &str {
        &self.id
    }

    /// The name of the label, or that by which a service sent the message.
    pub fn label(&self) -> &str {
        &self.route.label
    }

    /// The component, `<namespace>.<name>`.
    pub fn component(&self) -> &str {
        &self.route.component
    }

    /// The `_id` of the entity it is about, null where nobody knows.
    pub fn entity(&self) -> &Bson {
        self.row.event.entity()
    }

    /// When the row was made, in seconds since the epoch by its writer's clock; none if nobody knows.
    pub fn time(&self) -> Option<u64> {
        u64::try_from(self.row.made() / 1000).ok()
    }

    /// The headers of its event; those that a component adds for RabbitMQ are not among them.
    pub fn headers(&self) -> &Document {
        self.row.event.headers()
    }

    /// What it carries, as a type of the service's own: the record after the change, unless the [label](crate::Label::payload) says otherwise, or
    /// what was sent by name. Dates, ids and decimals are what they were in MongoDB, whatever the encoding.
    ///
    /// # Errors
    ///
    /// What of the payload does not fit the type.
    pub fn payload<T: DeserializeOwned>(&self) -> Result<T, BoxError> {
        let own = self.payload.clone();
        let payload = own.unwrap_or_else(|| self.row.event.payload());
        bson::deserialize_from_bson(payload).map_err(|error| {
            let (label, row) = (self.label(), self.row());
            format!("the payload of {label} of row {row} is another than expected: {error}").into()
        })
    }

    /// The change that it tells of; none if it was sent by name.
    pub fn change(&self) -> Option<&Change> {
        match &self.row.event {
            Content::Change(change) => Some(change),
            Content::Named(_) => None,
        }
    }

    /// All that it has on RabbitMQ: those of the event, of the component and of its address, of which a later one takes the place of
    /// one before; and what it says of itself as a CloudEvent, where that is wanted.
    pub(crate) fn amqp_headers(&self) -> Result<Document, BoxError> {
        let mut headers = self.headers().clone();
        let of_component = self.route.headers.iter();
        headers.extend(of_component.map(|(name, value)| (name.clone(), value.into())));
        let of_address = self.address.iter().flat_map(|address| &address.headers);
        headers.extend(of_address.map(|(name, value)| (name.clone(), value.clone())));
        if self.route.is_cloud {
            for (name, value) in attributes(self)? {
                headers.insert(format!("{CLOUD}{name}"), Bson::try_from(value)?);
            }
        }
        Ok(headers)
    }

    /// The payload, encoded.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Which attempt to deliver it this is, as far as this is remembered: the first is 1. Counted are those that failed for the message
    /// alone.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Whether an operator asked for it to be sent again after it was given up.
    pub fn is_replay(&self) -> bool {
        self.is_replay
    }

    /// Whether it is new: sent as its row was written, or as the change stream told of it, where order is kept within a minute of the commit.
    /// Not if it comes from a backlog, or is tried again, or was asked for again.
    pub fn is_live(&self) -> bool {
        self.is_live
    }

    /// Where its row is in the order of all commits, as text without a meaning of its own, for sinks to which
    /// [order](SinkOptions::ordered) is kept; what was committed before their beginning, and what is replayed, has none.
    pub fn position(&self) -> Option<&str> {
        self.position.as_deref()
    }

    /// How it is encoded, exactly: `application/json`, `application/msgpack` or `application/bson`.
    pub fn content_type(&self) -> &'static str {
        self.route.encoding.content_type()
    }
}

/// Before the names of a CloudEvent's attributes among the headers of AMQP.
/// <https://github.com/cloudevents/spec/blob/main/cloudevents/bindings/amqp-protocol-binding.md>
const CLOUD: &str = "cloudEvents:";

/// Stands in the name of an exchange for the label of each message.
pub(crate) const LABEL: &str = "{label}";

/// What the messages of one label have in common.
#[derive(Clone, Debug, Default)]
pub(crate) struct MessageType {
    /// `<namespace>.<name>`.
    pub(crate) component: String,
    /// The label.
    pub(crate) label: String,
    /// The name of the exchange; of no meaning to other sinks, as its type and the two below. With [`LABEL`] in it where it is that of
    /// messages by name.
    pub(crate) exchange: String,
    pub(crate) exchange_type: ExchangeType,
    /// How payloads are encoded.
    pub(crate) encoding: Encoding,
    /// Whether a message no queue takes counts as not sent.
    pub(crate) mandatory: bool,
    /// Headers of the user's own.
    pub(crate) headers: BTreeMap<String, String>,
    /// Whether it is a CloudEvent, in the binary mode.
    pub(crate) is_cloud: bool,
}

impl MessageType {
    /// That of messages that are sent by this name.
    pub(crate) fn named(&self, name: &str) -> Self {
        Self {
            label: name.to_owned(),
            exchange: self.exchange.replace(LABEL, name),
            ..self.clone()
        }
    }
}

/// What a destination says of one message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// It has the message.
    Accepted,
    /// This message failed, for itself. Why, in one line, as the following.
    Failed(String),
    /// It will never take this message.
    Rejected(String),
    /// It takes nothing at the moment, or was not there: no message is to blame. It may have this one all the same.
    Busy {
        reason: String,
        /// For how long messages of this kind need not be tried, where others may be; none: that is true of all of them, and the
        /// destination [says](Destination::open) when it takes messages again.
        rest: Option<Duration>,
    },
}

impl Answer {
    /// The destination, and with it every message.
    pub(crate) fn busy(reason: impl Into<String>) -> Self {
        Self::Busy {
            reason: reason.into(),
            rest: None,
        }
    }

    /// Why it does not have the message; nothing if it has.
    pub(crate) fn reason(&self) -> &str {
        match self {
            Self::Accepted => "",
            Self::Failed(reason) | Self::Rejected(reason) | Self::Busy { reason, .. } => reason,
        }
    }

    /// Messages of this kind.
    pub(crate) fn resting(rest: Duration, reason: impl Into<String>) -> Self {
        Self::Busy {
            reason: reason.into(),
            rest: Some(rest),
        }
    }
}

/// The part of a sink that a health issue affects.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum IssueScope {
    /// The whole sink.
    Sink,
    /// One exchange, whose messages stay outstanding.
    Exchange(String),
    /// One exchange, whose messages the broker drops because no queue is bound.
    Dropping(String),
}

/// Where the messages of one sink go. Its [worker](crate::deliver::worker) gives it one at a time, and has many under way.
pub(crate) trait Destination: Send + Sync + 'static {
    /// Delivers one message, and answers once its fate is known. Dropped, the message may still leave.
    fn deliver(&self, message: Message) -> BoxFuture<'_, Answer>;

    /// What it takes at the moment, told when that changes.
    fn open(&self) -> watch::Receiver<Open>;

    /// What is wrong with parts of it, a line each, where others may take messages.
    fn troubles(&self) -> Vec<(IssueScope, String)> {
        Vec::new()
    }

    /// Cancelled when its loop has ended, which it does by a defect alone while somebody has it.
    fn ended(&self) -> &CancellationToken;

    /// Ends what is under way, so that nothing given to it can leave any more. What is given to it later may.
    fn cut(&self);
}

/// What a destination takes at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Open {
    /// It is away, rests, or is paused.
    Nothing,
    /// There is no room for a backlog.
    New,
    All,
}

/// Why this cannot be the name of a sink. Names are kept in rows, in routes and on command lines.
pub(crate) fn unusable_name(name: &str) -> Option<&'static str> {
    let is_known = |c: char| c.is_ascii_alphanumeric() || "._-@".contains(c);
    match name {
        AMQP => Some("that is the broker's"),
        name if (1..=100).contains(&name.len()) && name.chars().all(is_known) => None,
        _ => Some("expected 1 to 100 letters, digits or . _ - @"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_a_plain_word() {
        let long = "x".repeat(100);
        for name in ["billing", "a", "A.b_c-d@1", &long] {
            assert_eq!(unusable_name(name), None, "{name}");
        }
        let longer = "x".repeat(101);
        for name in ["", "amqp", "a b", "a/b", "ü", "a$", &longer] {
            assert!(unusable_name(name).is_some(), "{name}");
        }
    }
}
