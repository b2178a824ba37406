//! A message in the form that Kafka takes.

use rdkafka::message::{Header, OwnedHeaders};
use toa_outbox_core::routing::message::Message;

use super::{is_plain, settings::KafkaConfig};
use crate::common::broker;

pub(super) const CLOUD_EVENTS_PREFIX: &str = "ce_";
pub(super) const EXPECTED_TOPIC: &str = "expected 1 to 249 letters, digits or . _ -";

pub(super) struct Record<'a> {
    /// The position in the batch.
    pub(super) index: usize,
    pub(super) message: &'a Message,
    /// The Kafka partition, unless librdkafka chooses it.
    pub(super) partition: Option<i32>,
    /// `None` for a tombstone.
    pub(super) value: Option<&'a [u8]>,
    headers: Vec<broker::Header<'a>>,
    /// In bytes, without framing.
    pub(super) size: usize,
}

impl<'a> Record<'a> {
    /// Fails if the topic's name is illegal, or a header cannot be encoded.
    pub(super) fn new(
        index: usize,
        message: &'a Message,
        config: &KafkaConfig,
    ) -> Result<Self, String> {
        let topic = message.destination();
        if !is_topic(topic) {
            return Err(format!("illegal topic name {topic:?}: {EXPECTED_TOPIC}"));
        }

        let prefix = config.cloud_events.then_some(CLOUD_EVENTS_PREFIX);
        let headers = broker::headers(message, prefix)
            .map_err(|error| format!("cannot encode the headers: {error}"))?;

        let header_bytes: usize = headers
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        let key = message.routing_key_bytes().unwrap_or_default();
        let is_tombstone = config.tombstones && is_null(message);
        Ok(Self {
            index,
            message,
            partition: None,
            value: (!is_tombstone).then(|| message.body()),
            headers,
            size: message.body().len() + key.len() + header_bytes,
        })
    }

    /// Returns all headers for librdkafka, starting with those that have no value.
    pub(super) fn kafka_headers(&self) -> OwnedHeaders {
        let mut headers = OwnedHeaders::new_with_capacity(self.headers.len());
        for key in self.null_headers() {
            headers = headers.insert::<[u8]>(Header { key, value: None });
        }
        for (key, value) in &self.headers {
            let value = Some(value.as_bytes());
            headers = headers.insert(Header { key, value });
        }
        headers
    }

    /// Returns the names of the headers that are sent without a value, as Debezium sends them.
    fn null_headers(&self) -> impl Iterator<Item = &str> {
        let source = self.message.row.event.source();
        let headers = self.message.headers();
        source
            .into_iter()
            .flat_map(|source| &source.null_headers)
            .filter(|name| headers.get(name) == Some(&bson::Bson::Null))
            .map(String::as_str)
    }
}

/// Returns `true` if the body is the null of JSON or MessagePack.
/// No encoding gives another value the same bytes.
fn is_null(message: &Message) -> bool {
    !message.is_binary() && matches!(message.body(), b"null" | b"\xc0")
}

pub(super) fn is_topic(name: &str) -> bool {
    (1..=249).contains(&name.len()) && is_plain(name) && !matches!(name, "." | "..")
}
