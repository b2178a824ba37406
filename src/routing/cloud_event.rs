//! How a destination knows a message: by its id, and by what it says of itself as a [CloudEvent](https://cloudevents.io).

use std::{borrow::Cow, collections::BTreeMap};

use bson::{Bson, DateTime};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::Value;

use super::message::Message;
use crate::{error::BoxError, routing::label::to_text};

/// The attributes that CloudEvents has itself.
const RESERVED_ATTRIBUTES: [&str; 10] = [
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
];

/// The identity of a message: row, a dot, label. The row has no dot in it, so no two are the same.
pub(crate) fn message_id(message: &Message) -> String {
    let row = escape(message.row_id()).replace('.', "%2E");
    format!("{row}.{}", escape(message.label()))
}

/// What a CloudEvent says of a message, but for its data and their type.
pub(crate) fn attributes(message: &Message) -> Result<Vec<(Cow<'static, str>, Value)>, BoxError> {
    let kind = format!("{}.{}", message.component(), message.label());
    let mut attrs: Vec<(Cow<'static, str>, Value)> = vec![
        ("specversion".into(), "1.0".into()),
        ("id".into(), message_id(message).into()),
        ("source".into(), escape(message.component()).into()),
        ("type".into(), kind.into()),
    ];
    attrs.extend(subject(message)?.map(|subject| ("subject".into(), subject.into())));
    attrs.extend(time(message).map(|time| ("time".into(), time.into())));
    attrs.extend([
        ("toarow".into(), message.row_id().into()),
        ("toalabel".into(), message.label().into()),
        ("toaattempt".into(), message.attempt().into()),
        ("toadelivery".into(), delivery_kind(message).into()),
    ]);
    let custom = extensions(message)?.into_iter();
    attrs.extend(custom.map(|(name, value)| (name.into(), value.into())));
    Ok(attrs)
}

/// The headers of its event as attributes, whose names have lower-case letters and digits alone. One that has none of these, or the name of
/// another attribute, is left out.
fn extensions(message: &Message) -> Result<BTreeMap<String, String>, BoxError> {
    let mut extensions = BTreeMap::new();
    for (name, value) in message.headers() {
        let letters = name.chars().filter(char::is_ascii_alphanumeric);
        let name: String = letters.map(|c| c.to_ascii_lowercase()).collect();
        let is_reserved =
            name.is_empty() || name.starts_with("toa") || RESERVED_ATTRIBUTES.contains(&&*name);
        if !is_reserved && *value != Bson::Null {
            extensions.insert(name, to_text(value)?);
        }
    }
    Ok(extensions)
}

/// The entity's id as text; an attribute that is empty or null may not be there.
fn subject(message: &Message) -> Result<Option<String>, BoxError> {
    match message.entity_id() {
        Bson::Null | Bson::Undefined => Ok(None),
        entity => Ok(Some(to_text(entity)?).filter(|text| !text.is_empty())),
    }
}

/// When its row was made, as RFC 3339 has it.
pub(crate) fn time(message: &Message) -> Option<String> {
    let millis = i64::try_from(message.timestamp()?)
        .ok()?
        .checked_mul(1000)?;
    DateTime::from_millis(millis).try_to_rfc3339_string().ok()
}

pub(crate) fn delivery_kind(message: &Message) -> &'static str {
    if message.is_replay() {
        "replay"
    } else {
        "live"
    }
}

/// Percent-encodes `%` and everything except visible ASCII, for use in a header value.
pub(crate) fn escape(text: &str) -> String {
    const RESERVED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Like [`escaped`], but keeps spaces and `%`, for header values that are already encoded.
pub(crate) fn escape_controls(text: &str) -> String {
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
