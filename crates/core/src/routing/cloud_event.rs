//! Message ids and [CloudEvents](https://cloudevents.io) attributes.

use std::{borrow::Cow, collections::BTreeMap};

use bson::{Bson, Document};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use serde_json::Value;

use super::message::Message;
use crate::{error::BoxError, routing::encoding::to_text};

const RESERVED_ATTRIBUTES: [&str; 12] = [
    "specversion",
    "id",
    "source",
    "type",
    "subject",
    "time",
    "datacontenttype",
    "dataschema",
    "data",
    "database64",
    "partitionkey",
    "sequence",
];

/// Returns `<row id>.<label>`. Dots in the row id are escaped to keep the result unique.
pub fn message_id(message: &Message) -> String {
    let row = escape(message.row_id()).replace('.', "%2E");
    format!("{row}.{}", escape(message.label()))
}

/// Returns the row id in a [`message_id`].
pub fn row_id_of(message_id: &str) -> Option<Cow<'_, str>> {
    let (row, _) = message_id.split_once('.')?;
    percent_decode_str(row).decode_utf8().ok()
}

/// Returns the CloudEvents attributes, except `data` and `datacontenttype`.
pub fn attributes(message: &Message) -> Result<Vec<(Cow<'static, str>, Value)>, BoxError> {
    let mut attributes = Vec::new();
    let mut add = |name, value| attributes.push((Cow::Borrowed(name), value));

    add("specversion", Value::from("1.0"));
    add("id", message_id(message).into());
    add("source", escape(message.component()).into());
    add("type", message.full_name().into());

    // CloudEvents does not allow an empty subject.
    if let Some(subject) = message.entity_text().filter(|id| !id.is_empty()) {
        add("subject", subject.into());
    }
    if let Some(time) = message.rfc3339_time() {
        add("time", time.into());
    }
    // A row of an ordered outbox has a key, and a position among the rows of that key.
    if let Some((_, sequence)) = message.numbering() {
        add("partitionkey", message.qualified_key().into());
        // The `sequence` extension is a string that must sort lexicographically.
        add("sequence", format!("{sequence:020}").into());
    }

    // This library's own extensions. `toadelivery` is `live` or `replay`.
    add("toarow", message.row_id().into());
    add("toalabel", message.label().into());
    if let Some(tenant) = message.tenant() {
        add("toatenant", tenant.into());
    }
    add("toaattempt", message.attempt().into());
    add("toadelivery", delivery_kind(message).into());

    // The extensions that come from the event's headers.
    for (name, value) in extensions(message)? {
        attributes.push((name.into(), value.into()));
    }
    Ok(attributes)
}

/// Returns the message's headers with its attributes added under `prefix`, for binary content mode.
///
/// An event cannot set attributes directly, but the sink's own headers can add some.
pub fn binary_headers(message: &Message, prefix: &str) -> Result<Document, BoxError> {
    // The SDKs ignore the case of header names.
    let is_forged = |name: &str| {
        name.to_ascii_lowercase().starts_with(prefix) && !message.address.sets_header(name)
    };
    let mut headers: Document = message
        .headers()
        .clone()
        .into_iter()
        .filter(|(name, _)| !is_forged(name))
        .collect();

    for (name, value) in attributes(message)? {
        // The bindings carry every attribute as a string.
        headers.insert(format!("{prefix}{name}"), to_text(&Bson::try_from(value)?)?);
    }
    Ok(headers)
}

/// Converts event headers to extension attributes, reducing names to lowercase letters and digits.
/// Skips null values and empty or reserved names.
fn extensions(message: &Message) -> Result<BTreeMap<String, String>, BoxError> {
    let mut extensions = BTreeMap::new();
    for (name, value) in message.row.event.headers() {
        let name: String = name
            .chars()
            .filter(char::is_ascii_alphanumeric)
            .map(|c| c.to_ascii_lowercase())
            .collect();

        let is_reserved =
            name.is_empty() || name.starts_with("toa") || RESERVED_ATTRIBUTES.contains(&&*name);
        if !is_reserved && *value != Bson::Null {
            extensions.insert(name, to_text(value)?);
        }
    }
    Ok(extensions)
}

pub fn delivery_kind(message: &Message) -> &'static str {
    if message.is_replay() {
        "replay"
    } else {
        "live"
    }
}

/// Percent-encodes `%` and everything except visible ASCII, for use in a header value.
pub fn escape(text: &str) -> Cow<'_, str> {
    const RESERVED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');
    utf8_percent_encode(text, RESERVED).into()
}

/// Like [`escape`], but keeps spaces and `%`, for header values that are already encoded.
pub fn escape_controls(text: &str) -> String {
    utf8_percent_encode(text, CONTROLS).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sink::fixtures::message;

    #[test]
    fn message_id_is_header_safe() {
        assert_eq!(message_id(&message("0193-x", "{}")), "0193-x.created");
        assert_eq!(
            message_id(&message("a.b c%ü\n", "{}")),
            "a%2Eb%20c%25%C3%BC%0A.created"
        );
    }
}
