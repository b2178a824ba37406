//! What several kinds of sinks share.

#[cfg(feature = "broker")]
pub(super) mod broker;
#[cfg(feature = "amqp")]
pub(super) mod connect;
pub(super) mod json;
#[cfg(any(feature = "amqp", feature = "http", feature = "nats"))]
pub(super) mod tls;
