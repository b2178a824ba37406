//! An event rendered for one sink.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use bson::{Bson, Document, RawBson};
use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::label::{
    Encoding,
    address::{Address, AddressRule, ExchangeType},
    catch_panic,
};
#[cfg(feature = "amqp")]
use super::{cloud_event::attributes, label::to_text};
use crate::{
    error::BoxError,
    model::{
        clock::LeaseDeadline,
        entity_fields::EntityFields,
        payload::Payload,
        row::{Change, Date, Row},
        sink::ConsumerState,
    },
};

/// An event rendered for one sink.
///
/// [`row_id`](Self::row_id) and [`label`](Self::label) together identify it, for deduplication.
#[derive(Clone, Debug)]
pub struct Message {
    pub(crate) row_id: String,
    pub(crate) row: Arc<Row>,
    /// The label's custom payload, if it has one.
    pub(crate) payload: Option<Arc<RawBson>>,
    /// Shares the buffer of the row's payload, if that needed no conversion.
    pub(crate) body: Bytes,
    /// Whether the body is the whole event instead of the payload.
    pub(crate) is_full_event: bool,
    pub(crate) message_type: Arc<MessageType>,
    /// Decoded on first use.
    pub(crate) entity_id: OnceLock<Box<Bson>>,
    pub(crate) attempt: u32,
    pub(crate) is_replay: bool,
    /// The sink's [`mandatory`](crate::SinkOptions::mandatory) setting. Set by the driver.
    pub(crate) mandatory: Option<bool>,
    /// The consumers of the message's partition. Set by the driver.
    pub(crate) consumers: ConsumerState,
    pub(crate) position: Option<Arc<str>>,
    /// The lease deadline. Check it immediately before sending, after any wait.
    pub(crate) deadline: LeaseDeadline,
}

impl Message {
    /// Returns the id of the outbox row.
    pub fn row_id(&self) -> &str {
        &self.row_id
    }

    /// Returns the label of a change, or the name of a named event.
    pub fn label(&self) -> &str {
        &self.message_type.label
    }

    /// Returns the component as `<namespace>.<name>`.
    pub fn component(&self) -> &str {
        &self.message_type.component
    }

    /// Returns the [identity](EntityFields) of the changed entity, by default its `_id`, or the key
    /// of a named event. Returns null if it has none.
    pub fn entity_id(&self) -> &Bson {
        let fields = &self.message_type.entity_fields;
        self.entity_id
            .get_or_init(|| Box::new(self.row.event.entity_id(fields)))
    }

    /// Returns the ordering key, or `None` if the row has no [sequence number](Self::sequence).
    pub fn key(&self) -> Option<&str> {
        self.row.sequence.as_ref().map(|sequence| &*sequence.key)
    }

    /// Returns the row's number among the rows of its [key](Self::key), from 1 in commit order.
    ///
    /// All labels of a row share its number, and a sink sees gaps where rows are not routed to it.
    /// Numbers can repeat after a restore or failover, so do not deduplicate on them.
    ///
    /// Returns `None` for scheduled events, events without a key, and outboxes that are not
    /// [ordered](crate::Component::ordered).
    pub fn sequence(&self) -> Option<u64> {
        u64::try_from(self.row.sequence.as_ref()?.number).ok()
    }

    /// Returns the row's creation time by the writer's clock, in Unix seconds, if known.
    pub fn timestamp(&self) -> Option<u64> {
        u64::try_from(self.row.created_at() / 1000).ok()
    }

    pub(crate) fn rfc3339_time(&self) -> Option<String> {
        let millis = Some(self.row.created_at()).filter(|&millis| millis >= 0)?;
        Date(millis).to_rfc3339()
    }

    /// Returns the event's headers, without those that the component adds for RabbitMQ.
    pub fn headers(&self) -> &Document {
        self.row.event.headers()
    }

    /// Deserializes the payload, which for a change defaults to the entity's new state.
    ///
    /// Reads the payload as it was stored, whatever the [`Encoding`]: as BSON on MongoDB, where
    /// dates, ids and decimals keep their types, and as JSON on SQL.
    ///
    /// # Errors
    ///
    /// Fails if the payload does not match `T`, or is binary. [`body`](Self::body) has its bytes.
    pub fn payload<T: DeserializeOwned>(&self) -> Result<T, BoxError> {
        self.deserialize().map_err(|error| {
            let (label, row) = (self.label(), self.row_id());
            format!("failed to deserialize the payload of {label} in row {row}: {error}").into()
        })
    }

    fn deserialize<T: DeserializeOwned>(&self) -> Result<T, BoxError> {
        let value = match (&self.payload, self.row.event.payload()) {
            (Some(custom), _) => Bson::try_from(custom.as_raw_bson_ref())?,
            (None, Payload::Bson(_)) => self.row.event.payload_value(),
            (None, Payload::Json(json)) => return Ok(serde_json::from_slice(json)?),
            (None, Payload::Binary { content_type, .. }) => {
                return Err(format!(
                    "it is binary ({content_type}) and has no fields; decode `Message::body` instead"
                ).into());
            }
        };
        Ok(bson::deserialize_from_bson(value)?)
    }

    /// Returns the entity change, or `None` for a named event.
    ///
    /// The first call decodes the change, which then stays in memory with the row and does not
    /// count towards [`Settings::max_in_flight_bytes`](crate::Settings::max_in_flight_bytes).
    pub fn change(&self) -> Option<&Change> {
        self.row.event.change()
    }

    /// Returns the approximate memory use in bytes, including the row.
    pub(crate) fn size(&self) -> usize {
        let is_shared = std::ptr::eq(self.body(), self.row.event.payload().as_bytes());
        // A custom payload is kept twice, raw and encoded.
        let copies = usize::from(!is_shared) + usize::from(self.payload.is_some());
        self.row.event.size() + self.body.len() * copies
    }

    /// Evaluates the address function, if there is one. A panic is returned as an error.
    #[cfg_attr(not(feature = "amqp"), expect(dead_code))]
    pub(crate) fn address(&self) -> Result<Address, BoxError> {
        match &self.message_type.address {
            Some(AddressRule(address)) => catch_panic(|| address(self)),
            None => Ok(Address::default()),
        }
    }

    /// Merges the event, component, address and CloudEvents headers. Later ones take precedence.
    ///
    /// Only the row's sequence sets the ordering headers, and an event cannot set CloudEvents
    /// headers directly.
    #[cfg(feature = "amqp")]
    pub(crate) fn amqp_headers(&self, address: &Address) -> Result<Document, BoxError> {
        let is_attribute = |name: &str| {
            // The SDKs ignore the case of header names.
            self.message_type.cloud_events
                && name.to_ascii_lowercase().starts_with(CLOUD_EVENTS_PREFIX)
        };
        let event_headers = self.headers().clone().into_iter();
        let mut headers: Document = event_headers
            .filter(|(name, _)| !is_attribute(name))
            .collect();
        let component_headers = self.message_type.headers.iter();
        headers.extend(component_headers.map(|(name, value)| (name.clone(), value.into())));
        let address_headers = address.headers.iter();
        headers.extend(address_headers.map(|(name, value)| (name.clone(), value.clone())));
        if self.message_type.cloud_events {
            for (name, value) in attributes(self)? {
                let name = format!("{CLOUD_EVENTS_PREFIX}{name}");
                // The binding carries every attribute as a string.
                headers.insert(name, to_text(&Bson::try_from(value)?)?);
            }
        }
        headers.remove(KEY_HEADER);
        headers.remove(SEQUENCE_HEADER);
        if let Some(sequence) = &self.row.sequence {
            headers.insert(KEY_HEADER, &*sequence.key);
            headers.insert(SEQUENCE_HEADER, sequence.number);
        }
        Ok(headers)
    }

    /// Returns the encoded payload, or the bytes of a binary payload.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Returns the attempt number, starting at 1. Outages and failed batches are not counted.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns `true` if an operator requested this delivery with a replay.
    pub fn is_replay(&self) -> bool {
        self.is_replay
    }

    /// Returns the row's opaque position in [commit order](crate::SinkOptions::commit_order).
    ///
    /// Returns `None` for unordered sinks, for replays, and for rows that predate the sink.
    pub fn position(&self) -> Option<&str> {
        self.position.as_deref()
    }

    /// Returns the content type of the [body](Self::body): that of a binary payload, or else that
    /// of the component's [`Encoding`].
    pub fn content_type(&self) -> &str {
        let encoding = self.message_type.encoding;
        self.binary_type().unwrap_or(encoding.content_type())
    }

    /// Returns `true` if the [body](Self::body) is a binary payload. The relay does not check that
    /// it matches its [content type](Self::content_type), even if that is `application/json`.
    pub fn is_binary(&self) -> bool {
        self.binary_type().is_some()
    }

    fn binary_type(&self) -> Option<&str> {
        let content_type = self.row.event.payload().content_type();
        content_type.filter(|_| !self.is_full_event)
    }
}

/// Prefix of the AMQP headers that carry CloudEvents attributes.
/// <https://github.com/knative-extensions/eventing-rabbitmq/blob/main/cloudevents-protocol-spec/spec.md>
#[cfg(feature = "amqp")]
const CLOUD_EVENTS_PREFIX: &str = "ce-";

#[cfg(any(feature = "amqp", feature = "http"))]
pub(crate) const KEY_HEADER: &str = "toa-key";
#[cfg(any(feature = "amqp", feature = "http"))]
pub(crate) const SEQUENCE_HEADER: &str = "toa-seq";

pub(crate) const LABEL_PLACEHOLDER: &str = "{label}";

/// The properties that all messages of one label share.
#[derive(Clone, Debug, Default)]
pub(crate) struct MessageType {
    /// `<namespace>.<name>`.
    pub(crate) component: String,
    pub(crate) label: String,
    /// AMQP only. For named events, it contains [`LABEL_PLACEHOLDER`] until rendering.
    pub(crate) exchange: String,
    pub(crate) exchange_type: ExchangeType,
    pub(crate) encoding: Encoding,
    /// AMQP only. Evaluated when the message is published.
    pub(crate) address: Option<AddressRule>,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) cloud_events: bool,
    pub(crate) entity_fields: EntityFields,
}

impl MessageType {
    pub(crate) fn with_label(&self, name: &str) -> Self {
        Self {
            label: name.to_owned(),
            exchange: self.exchange.replace(LABEL_PLACEHOLDER, name),
            ..self.clone()
        }
    }
}

#[cfg(feature = "amqp")]
#[cfg(test)]
mod tests {
    use bson::doc;

    use super::*;
    use crate::sink::fixtures::{keyed_message, message};

    fn amqp_headers(mut message: Message, event_headers: Document) -> Document {
        let mut change = Change::created(doc! { "_id": 7 });
        change.headers = event_headers;
        Arc::make_mut(&mut message.row).event = change.into();
        message.amqp_headers(&Address::default()).unwrap()
    }

    #[test]
    fn only_the_row_sets_ordering_headers() {
        let forged = doc! { "toa-key": "forged", "toa-seq": 99 };
        assert_eq!(amqp_headers(message("a", "{}"), forged.clone()), doc! {});
        let expected = doc! { "toa-key": "order 7", "toa-seq": 3_i64 };
        assert_eq!(amqp_headers(keyed_message("order 7", 3), forged), expected);
    }

    #[test]
    fn cloud_events_headers_follow_the_rabbitmq_binding() {
        let mut message = keyed_message("k", 3);
        Arc::make_mut(&mut message.message_type).cloud_events = true;
        Arc::make_mut(&mut message.row).pending += 120;
        let headers = amqp_headers(message, doc! { "CE-ID": "x", "sequence": "9" });
        let expected = doc! {
            "sequence": "9", "ce-specversion": "1.0", "ce-id": "a.created", "ce-source": "tea.pots",
            "ce-type": "tea.pots.created", "ce-subject": "7", "ce-time": "2026-01-02T03:04:05.120Z",
            "ce-partitionkey": "k", "ce-sequence": "00000000000000000003", "ce-toarow": "a",
            "ce-toalabel": "created", "ce-toaattempt": "1", "ce-toadelivery": "live", "ce-ceid": "x",
            "toa-key": "k", "toa-seq": 3_i64,
        };
        assert_eq!(headers, expected);
    }
}
