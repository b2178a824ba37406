//! How messages are addressed in RabbitMQ.

use std::{
    borrow::Cow,
    fmt::{self, Display},
};

use bson::{Bson, Document};
use serde::{Deserialize, Serialize};
use toa_outbox_core::{
    error::BoxError,
    routing::{
        cloud_event::binary_headers,
        encoding::to_text,
        envelope::Envelope,
        format::{EVENT_NAME, Format},
        message::Message,
        template::Template,
        tenant::TENANT_HEADER,
    },
};

use crate::common::metadata::{KEY_HEADER, SEQUENCE_HEADER};

/// <https://github.com/knative-extensions/eventing-rabbitmq/blob/main/cloudevents-protocol-spec/spec.md>
const CLOUD_EVENTS_PREFIX: &str = "ce-";

/// Without this header, a Toa receiver takes the whole body for the payload.
const TOA_HEADER: &str = "toa.io/amqp";

/// Precedes the queue in the destination of a message to the default exchange, so that each queue
/// is a partition. `amq.default` is that exchange's name in permissions, and no other can have it.
pub(super) const QUEUE_PREFIX: &str = "amq.default/";

pub(super) const NO_QUEUE_NAME: &str =
    "the default exchange routes by queue name; set `routing_key` to the queue";

/// The type of a RabbitMQ exchange, which determines how it routes messages to queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ExchangeType {
    /// Routes every message to every bound queue.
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

impl fmt::Display for ExchangeType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[derive(Clone)]
pub(super) struct Addressing {
    /// Its destination is the exchange.
    pub(super) format: Format,
    /// The type that the user has set, if any.
    pub(super) exchange_type: Option<ExchangeType>,
    /// The destination if the exchange is the default one.
    pub(super) queue: Template,
    /// Whether the routing key may differ between events with one name.
    is_key_from_content: bool,
    pub(super) priority: Option<Template>,
    /// Evaluates to milliseconds.
    pub(super) expiration: Option<Template>,
    pub(super) correlation_id: Option<Template>,
    pub(super) cloud_events: bool,
}

impl Default for Addressing {
    fn default() -> Self {
        Self {
            format: Format {
                // Toa's convention: one exchange per event.
                destination: Some(Template::built_in(EVENT_NAME)),
                envelope: Envelope::Auto,
                ..Format::default()
            },
            exchange_type: None,
            queue: Template::from_fn(|_| Err::<Bson, _>(NO_QUEUE_NAME.into())),
            is_key_from_content: false,
            priority: None,
            expiration: None,
            correlation_id: None,
            cloud_events: false,
        }
    }
}

impl Addressing {
    pub(super) fn set_exchange(&mut self, template: Template) {
        self.format.destination = Some(template.named("exchange"));
    }

    /// Makes a null key an error. As an empty key it would match no binding, and be dropped.
    pub(super) fn set_routing_key(&mut self, template: Template) {
        let template = template.named("routing_key");
        self.is_key_from_content = !template.depends_only_on_name();
        self.queue = template.prefixed(QUEUE_PREFIX);
        self.format.routing_key = Some(Template::from_fn(move |message| template.render(message)));
    }

    /// Returns `true` only for a literal empty name. One that an event yields is an error.
    pub(super) fn is_default_exchange(&self) -> bool {
        let exchange = self.format.destination.as_ref();
        exchange.and_then(Template::as_literal) == Some("")
    }

    /// Returns the format in which the relay renders messages.
    pub(super) fn message_format(&self) -> Format {
        let mut format = self.format.clone();
        if self.is_default_exchange() {
            format.destination = Some(self.queue.clone());
        }
        format
    }

    /// Returns the name of the exchange that `message` is published to.
    pub(super) fn exchange<'a>(&self, message: &'a Message) -> &'a str {
        if self.is_default_exchange() {
            ""
        } else {
            message.destination()
        }
    }

    /// Returns the type for a missing exchange. A routing key leaves it open: a fanout would ignore
    /// the key, and any other guess could make the declaration of the exchange's owner fail.
    pub(super) fn assumed_type(&self) -> Option<ExchangeType> {
        if self.exchange_type.is_none() && self.format.routing_key.is_none() {
            return Some(ExchangeType::Fanout);
        }
        self.exchange_type
    }

    /// Returns `true` if an exchange may have a queue for some routing keys and none for others.
    fn routes_by_key(&self) -> bool {
        let may_match_keys = matches!(
            self.assumed_type(),
            None | Some(ExchangeType::Topic | ExchangeType::Direct)
        );
        may_match_keys && !self.is_default_exchange()
    }

    /// Returns `true` if a partition may route some messages of an event and return others.
    pub(super) fn routes_by_content(&self) -> bool {
        self.exchange_type == Some(ExchangeType::Headers)
            || (self.routes_by_key() && self.is_key_from_content)
    }

    /// Returns the exchange of `message`, followed by a slash and its routing key if that selects
    /// the queues and depends only on the event's name.
    pub(super) fn partition<'a>(&self, message: &'a Message) -> Cow<'a, str> {
        match message.routing_key() {
            Some(key) if self.routes_by_key() && !self.is_key_from_content => {
                [message.destination(), key].join("/").into()
            }
            _ => message.destination().into(),
        }
    }

    pub(super) fn priority(&self, message: &Message) -> Result<Option<u8>, BoxError> {
        eval_property(self.priority.as_ref(), message, |value| {
            to_integer(value, u8::MAX)
        })
    }

    /// Returns the TTL in milliseconds. RabbitMQ accepts up to 49 days.
    pub(super) fn expiration(&self, message: &Message) -> Result<Option<u32>, BoxError> {
        eval_property(self.expiration.as_ref(), message, |value| {
            to_integer(value, u32::MAX)
        })
    }

    pub(super) fn correlation_id(&self, message: &Message) -> Result<Option<String>, BoxError> {
        eval_property(self.correlation_id.as_ref(), message, to_text)
    }

    /// Returns the message's headers with those of CloudEvents and of its numbering. Only the row's
    /// sequence sets the latter.
    pub(super) fn headers(&self, message: &Message) -> Result<Document, BoxError> {
        let mut headers = if self.cloud_events {
            binary_headers(message, CLOUD_EVENTS_PREFIX)?
        } else {
            message.headers().clone()
        };

        headers.remove(KEY_HEADER);
        headers.remove(SEQUENCE_HEADER);
        if let Some(sequence) = &message.row.sequence {
            headers.insert(KEY_HEADER, &*sequence.key);
            headers.insert(SEQUENCE_HEADER, sequence.number);
        }

        if let Some(tenant) = message.tenant() {
            headers.insert(TENANT_HEADER, tenant);
        }

        if message.has_toa_envelope {
            headers.insert(TOA_HEADER, "0");
        } else {
            // An event may carry the headers of the message that caused it.
            headers.remove(TOA_HEADER);
        }
        Ok(headers)
    }
}

/// Returns the value of an optional property, or `None` if its template is unset or yields null.
fn eval_property<T>(
    template: Option<&Template>,
    message: &Message,
    convert: impl Fn(&Bson) -> Result<T, BoxError>,
) -> Result<Option<T>, BoxError> {
    let Some(template) = template else {
        return Ok(None);
    };

    match template.eval(message)? {
        Bson::Null => Ok(None),
        value => convert(&value)
            .map(Some)
            .map_err(|error| template.error(error)),
    }
}

/// Converts `value` to an unsigned integer whose type has the maximum `max`.
pub(super) fn to_integer<T: TryFrom<u64> + Display>(value: &Bson, max: T) -> Result<T, BoxError> {
    let number = match *value {
        Bson::Int32(number) => u64::try_from(number).ok(),
        Bson::Int64(number) => u64::try_from(number).ok(),
        Bson::Double(number) if number.fract() == 0.0 && number >= 0.0 => Some(number as u64),
        Bson::String(ref text) => text.parse().ok(),
        _ => None,
    };

    number
        .and_then(|number| T::try_from(number).ok())
        .ok_or_else(|| format!("expected an integer from 0 to {max}").into())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bson::doc;
    use toa_outbox_core::{
        model::event::Change,
        sink::fixtures::{keyed_message, message},
    };

    use super::*;

    fn headers(mut message: Message, cloud_events: bool, event_headers: Document) -> Document {
        let mut change = Change::created(doc! { "_id": 7 });
        change.headers = event_headers;
        Arc::make_mut(&mut message.row).event = change.into();

        let addressing = Addressing {
            cloud_events,
            ..Addressing::default()
        };
        addressing.headers(&message).unwrap()
    }

    #[test]
    fn only_the_row_sets_ordering_headers() {
        let forged = doc! { "toa-key": "forged", "toa-seq": 99, "toa.io/amqp": "0" };
        assert_eq!(headers(message("a", "{}"), false, forged.clone()), doc! {});
        let expected = doc! { "toa-key": "order 7", "toa-seq": 3_i64 };
        assert_eq!(
            headers(keyed_message("order 7", 3), false, forged),
            expected
        );
    }

    #[test]
    fn cloud_events_headers_follow_the_rabbitmq_binding() {
        let mut message = keyed_message("k", 3);
        Arc::make_mut(&mut message.row).pending += 120;
        let headers = headers(message, true, doc! { "CE-ID": "x", "sequence": "9" });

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
