//! Stores text that the relay did not choose, such as a destination's error, as ASCII.
//!
//! A database or column may have any character set, and PostgreSQL rejects null characters. JSON's
//! escapes fit all of them and lose nothing.

use std::borrow::Cow;

use bson::Document;
use serde_json::Value;

/// The size of the `unroutable` column on MySQL.
const MAX_KEY_LEN: usize = 256;

/// Serializes the content of a JSON column.
pub(super) fn to_json(value: &Value) -> String {
    let json = value.to_string();
    if json.is_ascii() {
        return json;
    }

    let mut ascii = String::with_capacity(json.len());
    for unit in json.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => ascii.push(byte.into()),
            _ => ascii += &format!("\\u{unit:04x}"),
        }
    }
    ascii
}

/// Returns the content of a text column: `text` itself if that is safe, or else a JSON string.
pub(super) fn encode(text: &str) -> Cow<'_, str> {
    if text.is_ascii() && !text.contains('\0') && !text.starts_with('"') {
        text.into()
    } else {
        to_json(&text.into()).into()
    }
}

/// Reverses [`encode`].
pub(super) fn decode(stored: &str) -> String {
    if stored.starts_with('"')
        && let Ok(text) = serde_json::from_str(stored)
    {
        text
    } else {
        stored.to_owned()
    }
}

/// Like [`encode`], for an indexed column. Truncates the result, so it is only for comparisons.
pub(super) fn encode_key(text: &str) -> String {
    encode(text).chars().take(MAX_KEY_LEN).collect()
}

pub(super) fn parse_document(json: &str) -> Option<Document> {
    let object: serde_json::Map<_, _> = serde_json::from_str(json).ok()?;
    object.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_is_stored_as_ascii() {
        for text in [
            "",
            "503",
            " \"a\" ",
            "\"a\"",
            "\\u0041",
            "a\0b",
            "é Привет🙂",
        ] {
            let stored = encode(text);
            assert!(stored.is_ascii() && !stored.contains('\0'), "{stored}");
            assert_eq!(decode(&stored), text);
        }

        assert_eq!(encode("a \"b\""), "a \"b\"");
        assert_eq!(encode_key(&"я".repeat(256)).len(), MAX_KEY_LEN);
    }
}
