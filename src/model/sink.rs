//! Sink metadata that the relay and the registry share.

/// The name of the broker among the sinks.
pub(crate) const AMQP: &str = "amqp";

/// How a sink of the application's own is registered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SinkKind {
    /// It stays owed until it is removed.
    #[default]
    Sink,
    /// A handler in the service: what it is owed is abandoned when nobody has had it for the grace.
    Consumer,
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
