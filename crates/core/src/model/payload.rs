//! Payloads in the form in which they were written.

use std::sync::Arc;

use bson::RawDocumentBuf;
use bytes::Bytes;

use super::json;

/// In bytes, the limit of an AMQP `content_type`.
const MAX_CONTENT_TYPE_LEN: usize = 255;

/// A validated payload. It owns its buffer, because a slice would pin the driver's whole batch.
#[derive(Clone, Debug)]
pub enum Payload {
    /// JSON without whitespace between its tokens.
    Json(Bytes),
    /// A whole `event` document, because a label can publish any part of a change.
    Bson(RawDocumentBuf),
    /// Opaque bytes, such as Protobuf or Avro.
    Binary { content_type: Arc<str>, data: Bytes },
}

impl Payload {
    /// Validates and minifies `text` in its own buffer. The error describes the problem.
    pub fn json(text: String) -> Result<Self, String> {
        json::validate(&text).map_err(|error| format!("payload is unsupported JSON: {error}"))?;
        let mut bytes = text.into_bytes();
        json::minify(&mut bytes);
        Ok(Self::Json(to_shared(bytes)))
    }

    /// Returns a JSON payload if `text` is valid as one, and otherwise a binary payload.
    pub fn json_or_text(mut text: Vec<u8>) -> Self {
        if str::from_utf8(&text).is_ok_and(|text| json::validate(text).is_ok()) {
            json::minify(&mut text);
            return Self::Json(to_shared(text));
        }
        Self::Binary {
            content_type: "text/plain; charset=utf-8".into(),
            data: to_shared(text),
        }
    }

    /// Fails if the content type is invalid.
    pub fn binary(content_type: &str, data: Vec<u8>) -> Result<Self, String> {
        check_content_type(content_type)?;
        Ok(Self::Binary {
            content_type: content_type.into(),
            data: to_shared(data),
        })
    }

    /// Returns the content type of a binary payload.
    pub fn content_type(&self) -> Option<&str> {
        match self {
            Self::Binary { content_type, .. } => Some(content_type),
            Self::Json(_) | Self::Bson(_) => None,
        }
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Json(data) | Self::Binary { data, .. } => data,
            Self::Bson(fields) => fields.as_bytes(),
        }
    }
}

/// Releases spare capacity, which the memory bound would not count.
pub fn to_shared(bytes: Vec<u8>) -> Bytes {
    bytes.into_boxed_slice().into()
}

/// Returns `true` if `content_type` fits in an AMQP property and an HTTP header.
pub(crate) fn is_sendable(content_type: &str) -> bool {
    (1..=MAX_CONTENT_TYPE_LEN).contains(&content_type.len())
        && content_type.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

/// Fails unless `content_type` is [sendable](is_sendable) and has a subtype.
pub fn check_content_type(content_type: &str) -> Result<(), String> {
    if is_sendable(content_type) && content_type.contains('/') {
        return Ok(());
    }
    Err(format!(
        "invalid content type: expected 1 to {MAX_CONTENT_TYPE_LEN} printable ASCII characters \
         with a `/`, such as application/x-protobuf"
    ))
}
