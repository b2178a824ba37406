//! The envelope in which [Toa](https://github.com/toa-io/toa) sends a payload.

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use bytes::Bytes;
use uuid::{Builder, Uuid, uuid};

use super::message::Message;
use crate::{error::BoxError, model::payload::to_shared};

/// The UUID namespace of Toa's message ids.
const NAMESPACE: Uuid = uuid!("26bd9bc6-675c-4465-9b42-9e008b20befe");

/// What a RabbitMQ sink wraps a payload in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Envelope {
    /// Nothing: the body is the payload.
    #[default]
    None,
    /// The message of the [Toa](https://github.com/toa-io/toa) framework.
    ///
    /// It has the header `toa.io/amqp: "0"` and the JSON body `{ payload, id, trail, telemetry }`:
    ///
    /// - `id` is the one that Toa derives from the row id and the event's full name, as 32
    ///   hexadecimal digits. Receivers deduplicate by it.
    /// - `trail` is copied from a row that Toa wrote, if it has one.
    /// - `telemetry` is the event's `traceparent` header, if it has one.
    ///
    /// Rendering fails for a binary payload, and for an
    /// [`Encoding`](crate::routing::encoding::Encoding) that is not JSON.
    Toa,
    /// [`Toa`](Self::Toa) for a row that Toa manages, and for a component that was
    /// [taken over from Toa](crate::routing::component::Component::take_over_from_toa). Otherwise
    /// [`None`](Self::None).
    Auto,
}

impl Envelope {
    /// Returns `true` if an event gets Toa's envelope, given whether it `is_from_toa`.
    pub(crate) fn is_toa(self, is_from_toa: bool) -> bool {
        self == Self::Toa || (self == Self::Auto && is_from_toa)
    }
}

/// Returns the body of `message` in Toa's envelope.
pub(super) fn wrap(message: &Message) -> Result<Bytes, BoxError> {
    if message.is_binary() || !message.encoding.is_json() {
        let content_type = message.content_type();
        return Err(format!(
            "Toa's envelope needs a JSON payload, but this one is {content_type}; send the event \
             through a sink with `envelope = \"none\"`"
        )
        .into());
    }

    let id = message_id(message.row_id(), &message.full_name());
    let mut body = format!(r#"{{"id":"{}","payload":"#, id.simple()).into_bytes();
    body.extend_from_slice(message.body());
    if !message.row.trail.is_empty() {
        body.extend_from_slice(br#","trail":"#);
        serde_json::to_writer(&mut body, &message.row.trail)?;
    }
    if let Ok(context) = message.headers().get_str("traceparent") {
        body.extend_from_slice(br#","telemetry":"#);
        serde_json::to_writer(&mut body, context)?;
    }

    body.push(b'}');
    Ok(to_shared(body))
}

/// Returns the UUIDv5 of both parts, each after its length as JavaScript counts it.
fn message_id(row: &str, event: &str) -> Uuid {
    let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    hash.update(NAMESPACE.as_bytes());
    for part in [row, event] {
        hash.update(format!("{}:{part}", part.encode_utf16().count()).as_bytes());
    }

    let mut bytes = [0; 16];
    bytes.copy_from_slice(&hash.finish().as_ref()[..16]);
    Builder::from_sha1_bytes(bytes).into_uuid()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from Python's `uuid.uuid5`.
    #[test]
    fn id_is_a_uuid_v5_of_the_row_and_the_event() {
        let id = |row, event| message_id(row, event).simple().to_string();
        assert_eq!(
            id("a1", "tea.pots.created"),
            "2c5dc1e1687d5c138331013938a17569"
        );
        assert_eq!(
            id("é🫖", "tea.pots.sync"),
            "76dce8d00b405a80bc28b2d0afc90cdb"
        );
    }
}
