//! MongoDB Extended JSON.

use bson::Bson;
use serde_json::{Value, json};

use super::row::Date;

/// Converts to relaxed Extended JSON. Unlike the driver, always writes dates with milliseconds.
pub fn relaxed(value: Bson) -> Value {
    match value {
        Bson::Document(document) => {
            let fields = document.into_iter();
            Value::Object(fields.map(|(name, value)| (name, relaxed(value))).collect())
        }
        Bson::Array(values) => Value::Array(values.into_iter().map(relaxed).collect()),
        Bson::DateTime(date) => match Date::from(date).to_rfc3339() {
            // The format requires a number for dates before 1970.
            Some(text) if date.timestamp_millis() >= 0 => json!({ "$date": text }),
            _ => Bson::DateTime(date).into_canonical_extjson(),
        },
        other => other.into_relaxed_extjson(),
    }
}
