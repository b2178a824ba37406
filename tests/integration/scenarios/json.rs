//! Parses the values in feature files, which are Extended JSON where the BSON type matters.

use bson::{Bson, Document};
use serde_json::Value;
use test_support::Delivery;

pub fn value(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("invalid JSON {text}: {error}"))
}

pub fn bson(text: &str) -> Bson {
    value(text)
        .try_into()
        .unwrap_or_else(|error| panic!("invalid Extended JSON {text}: {error}"))
}

pub fn document(text: &str) -> Document {
    match bson(text) {
        Bson::Document(document) => document,
        other => panic!("expected a document, found {other}"),
    }
}

/// Parses an optional capture. Cucumber passes an empty string for a group that did not match.
pub fn or_null(text: &str) -> Bson {
    if text.is_empty() {
        Bson::Null
    } else {
        bson(text)
    }
}

pub fn or_empty(text: &str) -> Document {
    if text.is_empty() {
        Document::new()
    } else {
        document(text)
    }
}

/// Converts a document to relaxed Extended JSON, so that comparisons ignore numeric types.
pub fn relaxed(document: Document) -> Value {
    Bson::Document(document).into_relaxed_extjson()
}

/// Decodes a message body by its content type. BSON becomes canonical Extended JSON.
pub fn body(delivery: &Delivery) -> Result<Value, String> {
    let kind = delivery.properties.content_type().as_ref();
    let body = delivery.body.as_slice();
    match kind.map_or("", |kind| kind.as_str()) {
        "application/json" => serde_json::from_slice(body).map_err(|error| error.to_string()),
        "application/msgpack" => rmp_serde::from_slice(body).map_err(|error| error.to_string()),
        "application/bson" => {
            let document = Document::from_reader(body).map_err(|error| error.to_string())?;
            Ok(Bson::Document(document).into_canonical_extjson())
        }
        other => Err(format!("unsupported content type {other:?}")),
    }
}
