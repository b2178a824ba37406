//! Converts messages to their AMQP representation.

use bson::{Bson, Document};
use lapin::{
    BasicProperties,
    types::{AMQPValue, FieldTable, ShortString},
};
use toa_outbox_core::{
    error::BoxError,
    routing::{encoding::to_text, message::Message},
    sink::Outcome,
};

use super::addressing::Addressing;

/// What is published with the body of a message.
pub(super) struct PublishArgs {
    pub(super) key: ShortString,
    pub(super) properties: BasicProperties,
}

/// RabbitMQ reads these as lists of routing keys, and closes the channel on any other value.
const ROUTING_HEADERS: [&str; 2] = ["CC", "BCC"];

/// When writing to a stream, RabbitMQ decodes headers with this prefix as binary AMQP 1.0
/// sections, and closes the connection if that fails.
const AMQP_1_0_PREFIX: &str = "x-amqp-1.0-";

/// RabbitMQ closes the connection if a stream receives anything but a string in this header. It
/// treats a string as binary if it contains NUL or is longer than [`MAX_STREAM_FILTER_BYTES`].
const STREAM_FILTER: &str = "x-stream-filter-value";
const MAX_STREAM_FILTER_BYTES: usize = 4096;

/// Frame bytes reserved for properties other than headers: six short strings and a few numbers.
const FRAME_OVERHEAD: usize = 2048;

/// Frame bytes for the type tag and the length prefixes of a header.
const HEADER_OVERHEAD: usize = 6;

/// The delivery mode of a message that survives a restart of the broker.
pub(super) const PERSISTENT: u8 = 2;

impl PublishArgs {
    /// The error is the outcome of a message that cannot be sent.
    pub(super) fn new(
        addressing: &Addressing,
        message: &Message,
        frame_max: usize,
    ) -> Result<Self, Outcome> {
        let failed = |error: BoxError| Outcome::unrenderable(&message.row, error.to_string());
        let priority = addressing.priority(message).map_err(failed)?;
        let expiration = addressing.expiration(message).map_err(failed)?;
        let correlation_id = addressing.correlation_id(message).map_err(failed)?;

        let mut args = Self::encode(addressing, message, frame_max).map_err(Outcome::unsendable)?;
        if let Some(priority) = priority {
            args.properties = args.properties.with_priority(priority);
        }
        if let Some(millis) = expiration {
            args.properties = args.properties.with_expiration(millis.to_string().into());
        }
        if let Some(id) = correlation_id {
            let id = short("the correlation id", &id).map_err(Outcome::unsendable)?;
            args.properties = args.properties.with_correlation_id(id);
        }
        Ok(args)
    }

    /// Fails if the name exceeds 255 bytes or contains NUL.
    pub(super) fn exchange(
        addressing: &Addressing,
        message: &Message,
    ) -> Result<ShortString, String> {
        short("the exchange", addressing.exchange(message))
    }

    /// Fails if a name is invalid, or the headers are invalid or do not fit in one frame.
    /// Oversized headers would make the broker close the connection.
    fn encode(
        addressing: &Addressing,
        message: &Message,
        frame_max: usize,
    ) -> Result<Self, String> {
        let headers = addressing
            .headers(message)
            .map_err(|error| error.to_string())?;
        let headers = encode_headers(&headers, frame_max - FRAME_OVERHEAD)?;

        let mut properties = BasicProperties::default()
            .with_message_id(short("the row id", message.row_id())?)
            .with_type(short("the label", message.label())?)
            .with_app_id(short("the component", message.component())?)
            .with_content_type(short("the content type", message.content_type())?)
            .with_delivery_mode(PERSISTENT)
            .with_headers(headers);
        if let Some(time) = message.timestamp() {
            properties = properties.with_timestamp(time);
        }

        Ok(Self {
            key: short("the routing key", message.routing_key().unwrap_or_default())?,
            properties,
        })
    }
}

/// Omits the headers that RabbitMQ would act on. Fails if the others exceed `max_size` bytes.
fn encode_headers(headers: &Document, max_size: usize) -> Result<FieldTable, String> {
    let mut table = FieldTable::default();
    let mut size = 0;
    for (name, value) in headers {
        if ROUTING_HEADERS.contains(&name.as_str()) || name.starts_with(AMQP_1_0_PREFIX) {
            continue;
        }
        if let Some((value, length)) = encode_header(name, value)? {
            size += name.len() + length + HEADER_OVERHEAD;
            table.insert(short("a header name", name)?, value);
        }
    }

    if size > max_size {
        return Err(format!(
            "headers are {size} bytes, but the connection's frame size allows at most {max_size}"
        ));
    }
    Ok(table)
}

fn short(field: &str, text: &str) -> Result<ShortString, String> {
    if text.contains('\0') {
        return Err(format!(
            "{field} contains a null character, which AMQP does not allow; remove it, or delete \
             the row"
        ));
    }

    ShortString::try_new(text).map_err(|_| {
        format!(
            "{field} is {} bytes long, but AMQP allows at most 255; shorten it, or delete the row",
            text.len()
        )
    })
}

/// Returns the AMQP value and its size, or `None` for null. Unsupported types are sent as JSON.
fn encode_header(name: &str, value: &Bson) -> Result<Option<(AMQPValue, usize)>, String> {
    let as_text = || {
        let text = to_text(value).map_err(|error| format!("cannot encode header: {error}"))?;
        let length = text.len();
        if name == STREAM_FILTER && (length > MAX_STREAM_FILTER_BYTES || text.contains('\0')) {
            return Err(format!(
                "header `{STREAM_FILTER}` must be at most {MAX_STREAM_FILTER_BYTES} bytes and \
                 contain no NUL; correct the row or delete it"
            ));
        }
        Ok((AMQPValue::LongString(text.into()), length))
    };

    Ok(Some(match value {
        Bson::Null | Bson::Undefined => return Ok(None),
        _ if name == STREAM_FILTER => as_text()?,
        Bson::Boolean(value) => (AMQPValue::Boolean(*value), 1),
        Bson::Int32(number) => (AMQPValue::LongInt(*number), 4),
        Bson::Int64(number) => (AMQPValue::LongLongInt(*number), 8),
        // RabbitMQ closes the connection if it cannot decode a NaN or an infinity.
        Bson::Double(number) if number.is_finite() => (AMQPValue::Double(*number), 8),
        _ => as_text()?,
    }))
}
