//! What the sinks for Kafka, NATS, SQS and SNS share. Headers are their only message properties.

use std::borrow::Cow;

use bson::Bson;
use toa_outbox_core::{
    error::BoxError,
    model::event::source_record::CONTENT_TYPE,
    routing::{cloud_event::binary_headers, encoding::to_text, message::Message},
};

use super::metadata;

const METADATA_PREFIX: &str = "toa-";

/// A name and a value.
pub(crate) type Header<'a> = (Cow<'a, str>, Cow<'a, str>);

/// Returns the headers of `message` as text: its own, then its content type and metadata, which
/// those cannot override. Null values are omitted.
///
/// With a `cloud_events` prefix, the CloudEvents attributes are added under it.
pub(crate) fn headers<'a>(
    message: &'a Message,
    cloud_events: Option<&str>,
) -> Result<Vec<Header<'a>>, BoxError> {
    let attributes = cloud_events
        .map(|prefix| binary_headers(message, prefix))
        .transpose()?;

    let mut headers = Vec::with_capacity(8);
    let copied_type = message.copied_type();
    for (name, value) in attributes.as_ref().unwrap_or(message.headers()) {
        // Consumers of the source's records look for their own spelling.
        let is_alias = copied_type.is_some()
            && name != CONTENT_TYPE
            && name.eq_ignore_ascii_case(CONTENT_TYPE);
        let is_null = matches!(value, Bson::Null | Bson::Undefined);
        if !is_null && (is_alias || !is_reserved(name)) {
            headers.push((name.clone().into(), to_text(value)?.into()));
        }
    }

    let content_type = copied_type.unwrap_or(message.content_type());
    headers.push((CONTENT_TYPE.into(), content_type.into()));
    headers.extend(metadata::headers(message).map(|(name, value)| (name.into(), value)));
    Ok(headers)
}

/// Returns `true` if only the relay may set the header. Some clients ignore the case of names.
pub(crate) fn is_reserved(name: &str) -> bool {
    let prefix = name.get(..METADATA_PREFIX.len()).unwrap_or_default();
    prefix.eq_ignore_ascii_case(METADATA_PREFIX) || name.eq_ignore_ascii_case(CONTENT_TYPE)
}

/// Returns an id that only a retry of the same delivery shares, since the broker drops the second.
///
/// Row ids repeat after a failover or truncation, and across databases, and two sinks may render
/// one row differently. The hash therefore covers the row's stamp and everything that is sent.
/// A `nonce` yields another id for the same delivery.
#[cfg(any(feature = "aws", feature = "nats"))]
pub(crate) fn deduplication_id(
    message: &Message,
    headers: &[Header<'_>],
    nonce: Option<u64>,
) -> String {
    use aws_lc_rs::digest::{Context, SHA256};

    let mut hash = Context::new(&SHA256);
    let mut add = |field: &[u8]| {
        hash.update(&(field.len() as u64).to_be_bytes());
        hash.update(field);
    };

    let stamp = message.row.to_ref().stamp;
    add(&stamp.map_or(0, |stamp| stamp.0).to_be_bytes());
    add(&message.replays().to_be_bytes());
    add(&nonce.unwrap_or_default().to_be_bytes());
    add(message.destination().as_bytes());
    add(message.routing_key().unwrap_or_default().as_bytes());
    add(message.body());
    for (name, value) in headers.iter().filter(|(name, _)| name != "ce-toaattempt") {
        add(name.as_bytes());
        add(value.as_bytes());
    }
    hex::encode(&hash.finish().as_ref()[..16])
}

#[cfg(test)]
mod tests {
    use bson::doc;
    use toa_outbox_core::{model::event::Change, sink::fixtures::event_message};

    use super::*;

    #[test]
    fn event_cannot_override_metadata() {
        let message = event_message({
            let mut change = Change::created(doc! {});
            change.headers =
                doc! { "n": 1, "none": null, "Toa-Row": "x", "toa-seq": 9, "Content-Type": "x" };
            change
        });

        let headers = headers(&message, None).unwrap();
        let headers: Vec<_> = headers
            .iter()
            .map(|(name, value)| (&**name, &**value))
            .collect();

        let expected = [
            ("n", "1"),
            ("content-type", "application/json"),
            ("toa-row", "a"),
            ("toa-label", "created"),
            ("toa-component", "tea.pots"),
            ("toa-time", "2026-01-02T03:04:05.000Z"),
        ];
        assert_eq!(headers, expected);
    }
}
