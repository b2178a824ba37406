//! An event rendered for one sink.

use std::{
    borrow::Cow,
    sync::{Arc, OnceLock},
};

use bson::{Bson, Document, RawBson};
use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::{
    address::Address,
    encoding::{Encoding, to_text},
    tenant::{TENANT_HEADER, Tenant},
};
use crate::{
    error::BoxError,
    model::{
        entity_fields::EntityFields,
        event::Change,
        extended_json,
        payload::{Payload, is_sendable},
        row::{Date, Row},
    },
    util::clock::LeaseDeadline,
};

/// An event rendered for one sink.
///
/// [`row_id`](Self::row_id) and [`label`](Self::label) together identify it, for deduplication.
#[derive(Clone, Debug)]
pub struct Message {
    #[doc(hidden)]
    pub row_id: String,
    #[doc(hidden)]
    pub row: Arc<Row>,
    /// The label's custom payload, if it has one.
    pub(crate) payload: Option<Arc<RawBson>>,
    /// Shares the buffer of the row's payload, if that needed no conversion.
    #[doc(hidden)]
    pub body: Bytes,
    /// Whether the body is the whole event instead of the payload.
    pub(crate) is_full_event: bool,
    #[doc(hidden)]
    pub encoding: Encoding,
    /// Whether the body is wrapped in [Toa's envelope](crate::routing::envelope::Envelope::Toa).
    #[doc(hidden)]
    pub has_toa_envelope: bool,
    #[doc(hidden)]
    pub message_type: Arc<MessageType>,
    #[doc(hidden)]
    pub address: Address,
    /// The sink's [partition](crate::sink::Sink::partition), unless that is the destination.
    #[doc(hidden)]
    pub partition: Option<Box<str>>,
    pub(crate) entity: OnceLock<Box<Entity>>,
    #[doc(hidden)]
    pub attempt: u32,
    #[doc(hidden)]
    pub replays: u32,
    /// Whether the sink has commit order, so that the rest of the batch must not overtake this
    /// message. Set by the driver.
    #[doc(hidden)]
    pub is_ordered: bool,
    /// Whether the message is one of several of its key that are sent in order.
    #[doc(hidden)]
    pub is_in_run: bool,
    /// Whether the delivery has failed or was postponed before.
    #[doc(hidden)]
    pub is_waiting: bool,
    /// Whether a message of its partition is known to have been delivered. Set by the driver.
    #[doc(hidden)]
    pub has_had_consumer: bool,
    /// The name of the sink, for the commands that its errors suggest.
    #[doc(hidden)]
    pub sink: Arc<str>,
    #[doc(hidden)]
    pub position: Option<Arc<str>>,
    /// The lease deadline. Check it immediately before sending, after any wait.
    #[doc(hidden)]
    pub deadline: LeaseDeadline,
}

/// The identity of the entity that an event is about.
#[derive(Clone, Debug)]
pub(crate) struct Entity {
    id: Bson,
    text: Option<String>,
}

impl Message {
    /// Returns what an operator is shown besides the body, unless the sink has its own form.
    #[doc(hidden)]
    pub fn properties(&self) -> serde_json::Value {
        serde_json::json!({
            "content_type": self.content_type(),
            "key": self.routing_key().or(self.key()),
            "headers": extended_json::relaxed(Bson::Document(self.headers().clone())),
        })
    }

    /// Returns the id of the outbox row.
    pub fn row_id(&self) -> &str {
        &self.row_id
    }

    /// Returns the label of a change, or the name of a named event.
    pub fn label(&self) -> &str {
        let name = self.row.event.name();
        name.unwrap_or(&self.message_type.event_name)
    }

    /// Returns the component as `<namespace>.<name>`.
    pub fn component(&self) -> &str {
        &self.message_type.component
    }

    /// Returns the [tenant of the database](Self::database_tenant), or else the one that the event
    /// was emitted for, if that is a valid name.
    #[doc(hidden)]
    pub fn tenant(&self) -> Option<&str> {
        let own = self.database_tenant().map(Tenant::as_str);
        own.or_else(|| {
            let claimed = self.row.event.headers().get(TENANT_HEADER)?.as_str();
            claimed.filter(|name| Tenant::is_valid(name))
        })
    }

    /// Returns the tenant with which [`row_id`](Self::row_id) starts. Only a sidecar has one.
    #[doc(hidden)]
    pub fn database_tenant(&self) -> Option<&Tenant> {
        self.message_type.tenant.as_ref()
    }

    /// Returns the [key](Self::key) after the tenant, for a destination that orders or compacts the
    /// messages of all tenants by key.
    #[doc(hidden)]
    pub fn qualified_key(&self) -> Option<Cow<'_, str>> {
        let key = self.key()?;
        Some(match &self.message_type.tenant {
            Some(tenant) => tenant.qualify(key).into(),
            None => key.into(),
        })
    }

    /// Returns `<namespace>.<name>.<label>`.
    #[doc(hidden)]
    pub fn full_name(&self) -> String {
        [self.component(), self.label()].join(".")
    }

    /// Returns the [identity](EntityFields) of the changed entity, by default its `_id`, or the key
    /// of a named event. Returns null if it has none.
    pub fn entity_id(&self) -> &Bson {
        &self.entity().id
    }

    fn entity(&self) -> &Entity {
        self.entity.get_or_init(|| {
            let id = self.row.event.entity_id(&self.message_type.entity_fields);
            let text = match &id {
                Bson::Null | Bson::Undefined => None,
                // The conversion cannot fail, because the event was validated.
                id => to_text(id).ok(),
            };
            Box::new(Entity { id, text })
        })
    }

    /// Returns the event's key as text, or `None` if it has none.
    ///
    /// This is the key that the row is [numbered](Self::sequence) by, or else the
    /// [`entity_id`](Self::entity_id): a string without quotes, or any other value as plain JSON.
    pub fn key(&self) -> Option<&str> {
        match &self.row.sequence {
            Some(sequence) => Some(&sequence.key),
            None => self.entity_text(),
        }
    }

    pub(super) fn entity_text(&self) -> Option<&str> {
        let key = self
            .row
            .event
            .name()
            .and_then(|_| self.row.event.key().as_str());
        key.or_else(|| self.entity().text.as_deref())
    }

    /// Returns the key if no later message with the same result may overtake this one.
    #[doc(hidden)]
    pub fn run_key(&self) -> Option<&str> {
        if self.is_in_run { self.key() } else { None }
    }

    /// Returns the key and the sequence number of a numbered row.
    #[doc(hidden)]
    pub fn numbering(&self) -> Option<(&str, u64)> {
        Some((&self.row.sequence.as_ref()?.key, self.sequence()?))
    }

    /// Returns the sink's rendered [destination](crate::routing::format::Format::destination), such
    /// as an exchange or a topic. It is empty if the sink has no such template.
    pub fn destination(&self) -> &str {
        &self.address.destination
    }

    #[doc(hidden)]
    pub fn partition(&self) -> &str {
        self.partition.as_deref().unwrap_or(self.destination())
    }

    /// Returns the sink's rendered [routing key](crate::routing::format::Format::routing_key), or
    /// `None` if the sink has no such template or it evaluates to null.
    pub fn routing_key(&self) -> Option<&str> {
        self.address.routing_key.as_deref()
    }

    /// Like [`routing_key`](Self::routing_key), but a binary value is not encoded in base64.
    pub fn routing_key_bytes(&self) -> Option<&[u8]> {
        self.address
            .binary_key
            .as_deref()
            .or(self.routing_key().map(str::as_bytes))
    }

    /// Returns the row's number among the rows of its [key](Self::key), from 1 in commit order.
    ///
    /// All labels of a row share its number, and a sink sees gaps where rows are not routed to it.
    /// Numbers can repeat after a restore or failover, so do not deduplicate on them.
    ///
    /// Returns `None` for scheduled events, events without a key, and outboxes that are not
    /// [ordered](crate::routing::component::Component::ordered).
    pub fn sequence(&self) -> Option<u64> {
        u64::try_from(self.row.sequence.as_ref()?.number).ok()
    }

    /// Returns the row's creation time by the writer's clock, in Unix seconds, if known.
    pub fn timestamp(&self) -> Option<u64> {
        u64::try_from(self.row.created_at() / 1000).ok()
    }

    #[doc(hidden)]
    pub fn rfc3339_time(&self) -> Option<String> {
        let millis = self.row.created_at();
        if millis < 0 {
            return None;
        }
        Date(millis).to_rfc3339()
    }

    /// Returns the event's headers, merged with
    /// [those of the sink](crate::routing::format::Format::header).
    pub fn headers(&self) -> &Document {
        match &self.address.headers {
            Some(headers) => &headers.merged,
            None => self.row.event.headers(),
        }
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
            let event_name = self.label();
            let row = self.row_id();
            format!("failed to deserialize the payload of {event_name} in row {row}: {error}")
                .into()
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
    /// count towards
    /// [`Settings::max_in_flight_bytes`](crate::settings::Settings::max_in_flight_bytes).
    pub fn change(&self) -> Option<&Change> {
        self.row.event.change()
    }

    /// Returns the approximate memory use in bytes, including the row.
    #[doc(hidden)]
    pub fn size(&self) -> usize {
        let event = &self.row.event;
        let mut size = event.size() + self.address.size();

        let is_body = |bytes: &[u8]| std::ptr::eq(self.body(), bytes);
        if !is_body(event.json().map_or(event.payload().as_bytes(), |json| json)) {
            size += self.body.len();
        }
        // A custom payload is kept twice, raw and encoded.
        if self.payload.is_some() {
            size += self.body.len();
        }
        size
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
        self.replays > 0
    }

    /// Returns how often an operator has replayed this delivery.
    ///
    /// A destination that deduplicates must include it in its key, or it would drop the replays.
    pub fn replays(&self) -> u32 {
        self.replays
    }

    /// Returns the row's opaque position in
    /// [commit order](crate::sink::options::SinkOptions::commit_order).
    ///
    /// Returns `None` for unordered sinks, for replays, and for rows that predate the sink.
    pub fn position(&self) -> Option<&str> {
        self.position.as_deref()
    }

    /// Returns the content type of the [body](Self::body): that of a binary payload, or else that
    /// of the sink's [`Encoding`]. A column that `init --from` maps to `content-type` overrides it.
    pub fn content_type(&self) -> &str {
        self.copied_type()
            .filter(|copied| is_sendable(copied))
            .or(self.binary_type())
            .unwrap_or(self.encoding.content_type())
    }

    /// Returns the content type of the source's record, unless the body is no longer its payload.
    #[doc(hidden)]
    pub fn copied_type(&self) -> Option<&str> {
        let content_type = self.row.event.source()?.content_type.as_deref();
        let is_wrapped = self.is_full_event || self.has_toa_envelope;
        let is_unconverted = self.is_binary() || self.encoding.is_json();
        content_type.filter(|_| is_unconverted && !is_wrapped)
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

/// The properties that all messages of one route share.
#[derive(Clone, Debug, Default)]
pub struct MessageType {
    /// `<namespace>.<name>`.
    pub component: Arc<str>,
    /// In bytes. Both parts of the component may contain dots.
    pub(crate) namespace_len: usize,
    /// The label, or the matcher of a route for named events.
    pub event_name: Arc<str>,
    pub(crate) entity_fields: EntityFields,
    /// Whether the component was taken over from Toa.
    pub(crate) was_taken_over: bool,
    pub(crate) tenant: Option<Tenant>,
}

impl MessageType {
    pub(crate) fn namespace(&self) -> &str {
        &self.component[..self.namespace_len]
    }

    pub(crate) fn name(&self) -> &str {
        &self.component[self.namespace_len + 1..]
    }
}

#[cfg(test)]
mod tests {
    use bson::doc;

    use super::*;
    use crate::sink::fixtures::{event_message, keyed_message};

    #[test]
    fn unordered_event_has_a_key() {
        let message = |state| event_message(Change::created(state));
        assert_eq!(message(doc! { "_id": 7 }).key(), Some("7"));
        assert_eq!(message(doc! { "_id": "a b" }).key(), Some("a b"));
        assert_eq!(message(doc! { "_id": 7 }).numbering(), None);
        assert_eq!(message(doc! {}).key(), None);
        assert_eq!(keyed_message("k", 3).key(), Some("k"));
    }
}
