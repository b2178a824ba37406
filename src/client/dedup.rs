//! The keys by which inboxes recognize a redelivered message.

mod aws;
#[cfg(any(feature = "kafka", feature = "nats"))]
mod headers;

use std::borrow::Cow;

use percent_encoding::percent_decode_str;
use toa_outbox_core::{
    error::{Error, Result},
    routing::message::Message,
};

pub use aws::LambdaRecord;

const MISSING_ROW_ID: &str = "it has no row id (`message_id` in RabbitMQ, `toa-row` in Kafka and \
    NATS, `toa-meta` in SQS, which must be asked for its attributes); check that toa-outbox sent \
    it, or pass a message of Toa as a `ToaMessage`";
const MISSING_LABEL: &str = "it has no label (`type` in RabbitMQ, `toa-label` in Kafka and NATS); \
    check that toa-outbox sent it";

/// A received message, identified by its component, row id and label.
///
/// An event has the same identity whichever sink delivered it. Kafka and NATS messages carry it in
/// percent-encoded headers, which are decoded. The last of a repeated header wins. SQS and SNS
/// messages carry it in the attribute `toa-meta`; see also [`LambdaRecord`].
pub trait InboxMessage {
    /// Returns the sending component (AMQP `app_id`, header `toa-component`), if known.
    fn component(&self) -> Option<Cow<'_, str>>;
    /// Returns the row id (AMQP `message_id`, header `toa-row`), which deduplication requires.
    fn row_id(&self) -> Option<Cow<'_, str>>;
    /// Returns the label (AMQP `type`, header `toa-label`), which deduplication requires.
    fn label(&self) -> Option<Cow<'_, str>>;
}

impl InboxMessage for Message {
    fn component(&self) -> Option<Cow<'_, str>> {
        Some(self.component().into())
    }

    fn row_id(&self) -> Option<Cow<'_, str>> {
        Some(self.row_id().into())
    }

    fn label(&self) -> Option<Cow<'_, str>> {
        Some(self.label().into())
    }
}

#[cfg(feature = "amqp")]
impl InboxMessage for lapin::BasicProperties {
    fn component(&self) -> Option<Cow<'_, str>> {
        self.app_id()
            .as_ref()
            .map(|component| component.as_str().into())
    }

    fn row_id(&self) -> Option<Cow<'_, str>> {
        self.message_id().as_ref().map(|id| id.as_str().into())
    }

    fn label(&self) -> Option<Cow<'_, str>> {
        self.kind().as_ref().map(|name| name.as_str().into())
    }
}

/// The body of a message in [Toa's envelope](crate::Envelope::Toa), from Toa or from a relay.
///
/// Toa sets no AMQP properties that identify a message, so an inbox recognizes it by its `id`.
///
/// ```
/// use toa_outbox::ToaMessage;
///
/// let body = br#"{ "id": "5d1c6b2f3e0a5c7d9b8e4f6a1c2d3e4f", "payload": { "hot": true } }"#;
/// let message: ToaMessage<serde_json::Value> = serde_json::from_slice(body).unwrap();
/// assert_eq!(message.payload["hot"], true);
/// ```
#[derive(Clone, Debug, serde::Deserialize)]
#[non_exhaustive]
pub struct ToaMessage<T> {
    /// The same for every copy of the message: 32 hexadecimal digits.
    pub id: String,
    /// The event's payload.
    pub payload: T,
}

/// The id covers the component and the event, so the label is always `toa`.
impl<T> InboxMessage for ToaMessage<T> {
    fn component(&self) -> Option<Cow<'_, str>> {
        None
    }

    fn row_id(&self) -> Option<Cow<'_, str>> {
        Some(self.id.as_str().into())
    }

    fn label(&self) -> Option<Cow<'_, str>> {
        Some("toa".into())
    }
}

/// The `webhook-id` header of a request with a single message.
///
/// Deduplicate webhooks by this, because their signature does not cover the `toa-*` headers. For a
/// batch, pass each element's `(component, row, label)` instead.
///
/// ```
/// use toa_outbox::{InboxMessage, WebhookId};
///
/// let id = WebhookId("shop.orders/placed/order%207");
/// assert_eq!(id.row_id().as_deref(), Some("order 7"));
/// ```
#[derive(Clone, Copy, Debug)]
#[expect(
    clippy::exhaustive_structs,
    reason = "it wraps the value of one header"
)]
pub struct WebhookId<'a>(pub &'a str);

impl WebhookId<'_> {
    fn part(&self, index: usize) -> Option<Cow<'_, str>> {
        let part = self.0.splitn(3, '/').nth(index)?;
        percent_decode_str(part).decode_utf8().ok()
    }
}

impl InboxMessage for WebhookId<'_> {
    fn component(&self) -> Option<Cow<'_, str>> {
        self.part(0)
    }

    fn row_id(&self) -> Option<Cow<'_, str>> {
        self.part(2)
    }

    fn label(&self) -> Option<Cow<'_, str>> {
        self.part(1)
    }
}

/// A `(component, row_id, label)` tuple.
impl InboxMessage for (&str, &str, &str) {
    fn component(&self) -> Option<Cow<'_, str>> {
        Some(self.0.into())
    }

    fn row_id(&self) -> Option<Cow<'_, str>> {
        Some(self.1.into())
    }

    fn label(&self) -> Option<Cow<'_, str>> {
        Some(self.2.into())
    }
}

/// Returns `<consumer>/<component>/<event name>/<row id>`. The first three parts contain no slash,
/// and an unknown component is empty.
pub(super) fn dedup_key(consumer: &str, message: &impl InboxMessage) -> Result<String> {
    let invalid = |missing| Error::missing_message_id(consumer.to_owned(), missing);
    if consumer.is_empty() || consumer.contains('/') {
        return Err(invalid(
            "the consumer name must not be empty or contain a slash",
        ));
    }

    let row_id = message
        .row_id()
        .filter(|id| !id.is_empty())
        .ok_or_else(|| invalid(MISSING_ROW_ID))?;
    let event_name = message
        .label()
        .filter(|name| !name.is_empty())
        .ok_or_else(|| invalid(MISSING_LABEL))?;
    let component = message.component().unwrap_or_default();
    Ok(format!("{consumer}/{component}/{event_name}/{row_id}"))
}
