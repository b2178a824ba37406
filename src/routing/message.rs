//! An event rendered for one sink.

use std::{collections::BTreeMap, sync::Arc};

use bson::{Bson, Document};
use serde::de::DeserializeOwned;

use super::{
    cloud_event::attributes,
    label::{
        Encoding,
        address::{Address, ExchangeType},
    },
};
use crate::{
    error::BoxError,
    model::{
        clock::LeaseDeadline,
        row::{Change, EventData, Row},
    },
};

/// What a label makes of a change for one sink, or what a service sent by name. Its identity is [`row`](Self::row) and
/// [`label`](Self::label) together.
#[derive(Clone, Debug)]
pub struct Message {
    /// The id of its row, as text.
    pub(crate) row_id: String,
    pub(crate) row: Arc<Row>,
    /// Where the label makes a payload of its own.
    pub(crate) payload: Option<Bson>,
    /// The payload, encoded.
    pub(crate) body: Vec<u8>,
    pub(crate) message_type: Arc<MessageType>,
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
    pub(crate) deadline: LeaseDeadline,
}

impl Message {
    /// The id of the row, as text.
    pub fn row_id(&self) -> &str {
        &self.row_id
    }

    /// The name of the label, or that by which a service sent the message.
    pub fn label(&self) -> &str {
        &self.message_type.label
    }

    /// The component, `<namespace>.<name>`.
    pub fn component(&self) -> &str {
        &self.message_type.component
    }

    /// The `_id` of the entity it is about, null where nobody knows.
    pub fn entity_id(&self) -> &Bson {
        self.row.event.entity_id()
    }

    /// When the row was made, in seconds since the epoch by its writer's clock; none if nobody knows.
    pub fn timestamp(&self) -> Option<u64> {
        u64::try_from(self.row.created_at() / 1000).ok()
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
        let custom = self.payload.clone();
        let payload = custom.unwrap_or_else(|| self.row.event.payload());
        bson::deserialize_from_bson(payload).map_err(|error| {
            let (label, row) = (self.label(), self.row_id());
            format!("the payload of {label} of row {row} is another than expected: {error}").into()
        })
    }

    /// The change that it tells of; none if it was sent by name.
    pub fn change(&self) -> Option<&Change> {
        match &self.row.event {
            EventData::Change(change) => Some(change),
            EventData::Named(_) => None,
        }
    }

    /// All that it has on RabbitMQ: those of the event, of the component and of its address, of which a later one takes the place of
    /// one before; and what it says of itself as a CloudEvent, where that is wanted.
    pub(crate) fn amqp_headers(&self) -> Result<Document, BoxError> {
        let mut headers = self.headers().clone();
        let component_headers = self.message_type.headers.iter();
        headers.extend(component_headers.map(|(name, value)| (name.clone(), value.into())));
        let address_headers = self.address.iter().flat_map(|address| &address.headers);
        headers.extend(address_headers.map(|(name, value)| (name.clone(), value.clone())));
        if self.message_type.cloud_events {
            for (name, value) in attributes(self)? {
                headers.insert(
                    format!("{CLOUD_EVENTS_PREFIX}{name}"),
                    Bson::try_from(value)?,
                );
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
        self.message_type.encoding.content_type()
    }
}

/// Before the names of a CloudEvent's attributes among the headers of AMQP.
/// <https://github.com/cloudevents/spec/blob/main/cloudevents/bindings/amqp-protocol-binding.md>
const CLOUD_EVENTS_PREFIX: &str = "cloudEvents:";

/// Stands in the name of an exchange for the label of each message.
pub(crate) const LABEL_PLACEHOLDER: &str = "{label}";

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
    pub(crate) cloud_events: bool,
}

impl MessageType {
    /// That of messages that are sent by this name.
    pub(crate) fn with_label(&self, name: &str) -> Self {
        Self {
            label: name.to_owned(),
            exchange: self.exchange.replace(LABEL_PLACEHOLDER, name),
            ..self.clone()
        }
    }
}
