//! RabbitMQ exchange types and message addresses.

use std::{fmt, sync::Arc, time::Duration};

use bson::{Bson, Document};

use super::AddressFn;

/// The type of a RabbitMQ exchange, which determines how it routes messages to queues.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, serde::Deserialize, serde::Serialize,
)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ExchangeType {
    /// Routes every message to every bound queue. The default.
    #[default]
    Fanout,
    /// Routes by routing key pattern.
    Topic,
    /// Routes by exact routing key.
    Direct,
    /// Routes by message headers.
    Headers,
    /// Routes to one queue by routing key hash. Requires `rabbitmq_consistent_hash_exchange`.
    #[serde(rename = "x-consistent-hash")]
    ConsistentHash,
}

impl ExchangeType {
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

/// The routing key, headers, priority and expiration of one RabbitMQ message.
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
    /// Creates an address with a routing key of at most 255 bytes. Fanout exchanges ignore the key.
    pub fn key(key: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            ..Self::default()
        }
    }

    /// Sets a header, overriding the event's and the component's. Null values are omitted.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bson>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    /// Sets the priority, which applies to queues declared with `x-max-priority`.
    pub fn priority(mut self, priority: u8) -> Self {
        self.priority = Some(priority);
        self
    }

    /// Sets the TTL after which a queue drops the message, truncated to milliseconds.
    pub fn expires_after(mut self, ttl: Duration) -> Self {
        self.expiration = Some(ttl);
        self
    }
}

/// The function that computes the addresses of a route's messages.
#[derive(Clone)]
pub(crate) struct AddressRule(pub(crate) Arc<AddressFn>);

impl fmt::Debug for AddressRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AddressRule")
    }
}
