//! Sink metadata that the relay and the registry share.

pub(crate) const AMQP: &str = "amqp";

/// Determines when a sink's registration ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SinkKind {
    /// Stays registered until it is removed.
    #[default]
    Sink,
    /// An in-process handler. Expires if no instance serves it for `consumer_grace`.
    Consumer,
}

/// The part of a sink that a health issue affects.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum IssueScope {
    Sink,
    /// One exchange, whose messages stay outstanding.
    Exchange(String),
    /// One exchange, whose messages the broker drops because no queue is bound.
    Dropping(String),
    /// The order of delivery, which fell back from commit order to id order.
    Order,
}
