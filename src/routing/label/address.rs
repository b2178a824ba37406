//! How a message is addressed on RabbitMQ.

use std::{fmt, time::Duration};

use bson::{Bson, Document};

/// The type of an exchange, which decides what its queues get.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, serde::Deserialize, serde::Serialize,
)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ExchangeType {
    /// Every queue gets every message. The default.
    #[default]
    Fanout,
    /// A queue gets what fits its pattern of routing keys.
    Topic,
    /// A queue gets what has its routing key.
    Direct,
    /// A queue gets what has its headers.
    Headers,
    /// Each message goes to one queue, the same for equal routing keys. The broker needs the plugin
    /// `rabbitmq_consistent_hash_exchange`.
    #[serde(rename = "x-consistent-hash")]
    ConsistentHash,
}

impl ExchangeType {
    /// As the protocol calls it, and the configuration file.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Direct => "direct",
            Self::Headers => "headers",
            Self::ConsistentHash => "x-consistent-hash",
        }
    }
}

impl fmt::Display for ExchangeType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The part of a message's address on RabbitMQ that depends on the message: routing key, headers, priority and expiration.
///
/// ```
/// use toa_outbox::{Address, Component, ExchangeType};
///
/// let orders = Component::new("shop", "orders")
///     .exchange("shop.events")
///     .exchange_type(ExchangeType::Topic)
///     .address(|message| {
///         let order: bson::Document = message.payload()?;
///         Ok(Address::key(format!("orders.{}.{}", order.get_str("country")?, message.label())))
///     });
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Address {
    pub(crate) key: String,
    pub(crate) headers: Document,
    pub(crate) priority: Option<u8>,
    pub(crate) expiration: Option<Duration>,
}

impl Address {
    /// With this routing key, of at most 255 bytes. An exchange of the type fanout takes no notice of it.
    pub fn key(key: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            ..Self::default()
        }
    }

    /// With a header besides those of the event and of the component, which it replaces. A null is left out.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bson>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    /// With a priority, for queues that were declared with `x-max-priority`.
    pub fn priority(mut self, priority: u8) -> Self {
        self.priority = Some(priority);
        self
    }

    /// Dropped by a queue in which it has waited for so long, in whole milliseconds.
    pub fn expires_after(mut self, ttl: Duration) -> Self {
        self.expiration = Some(ttl);
        self
    }
}
