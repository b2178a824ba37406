//! Conversion between BSON and CEL values. See the table in the parent module.

use std::{collections::HashMap, sync::Arc};

use bson::{Binary, Bson, Document, spec::BinarySubtype};
use cel::{
    ExecutionError, Value,
    common::{
        types::{
            CelBool, CelBytes, CelDouble, CelInt, CelList, CelMap, CelMapKey, CelNull, CelOptional,
            CelString, CelTimestamp, Kind,
        },
        value::{CowVal, Val},
    },
    objects::Key,
};
use chrono::{DateTime, Datelike};

use super::decimal::Decimal;

/// The result of a function that an expression calls.
pub(super) type CallResult<'b, 'v> = Result<CowVal<'b, 'v>, ExecutionError>;

type BoxVal<'a> = Box<dyn Val + 'a>;

pub(super) fn from_str(text: &str) -> BoxVal<'_> {
    Box::new(CelString::from(text))
}

/// Converts `value` for an expression. The result borrows its strings and bytes.
pub(super) fn from_bson(value: &Bson) -> BoxVal<'_> {
    match value {
        Bson::Document(document) => from_document(document),
        Bson::Array(values) => {
            let values: Vec<BoxVal<'_>> = values.iter().map(from_bson).collect();
            Box::new(CelList::from(values))
        }
        Bson::String(text) | Bson::Symbol(text) | Bson::JavaScriptCode(text) => from_str(text),
        Bson::JavaScriptCodeWithScope(code) => from_str(&code.code),
        Bson::Int32(value) => int(*value),
        Bson::Int64(value) => int(*value),
        Bson::Double(value) => Box::new(CelDouble::from(*value)),
        Bson::Boolean(value) => Box::new(CelBool::from(*value)),
        Bson::Null | Bson::Undefined | Bson::DbPointer(_) => Box::new(CelNull),
        // A CEL timestamp covers only the years 1 to 9999. Other dates become Unix milliseconds.
        Bson::DateTime(date) => match DateTime::from_timestamp_millis(date.timestamp_millis()) {
            Some(date) if (1..=9999).contains(&date.year()) => {
                Box::new(CelTimestamp::from(date.fixed_offset()))
            }
            _ => int(date.timestamp_millis()),
        },
        Bson::ObjectId(id) => string(id.to_hex()),
        Bson::Binary(binary) => match (binary.subtype, binary.to_uuid()) {
            (BinarySubtype::Uuid, Ok(uuid)) => string(uuid.to_string()),
            _ => Box::new(CelBytes::from(&binary.bytes[..])),
        },
        Bson::Decimal128(value) => Box::new(Decimal(*value)),
        // MongoDB's internal timestamp, with the field names of Extended JSON.
        Bson::Timestamp(timestamp) => Box::new(CelMap::from(HashMap::from([
            (CelMapKey::from("t"), int(timestamp.time)),
            (CelMapKey::from("i"), int(timestamp.increment)),
        ]))),
        Bson::RegularExpression(regex) => string(format!("/{}/{}", regex.pattern, regex.options)),
        Bson::MinKey => from_str("MinKey"),
        Bson::MaxKey => from_str("MaxKey"),
    }
}

pub(super) fn from_document(document: &Document) -> BoxVal<'_> {
    let entries: HashMap<_, _> = document
        .iter()
        .map(|(key, value)| (CelMapKey::from(key.as_str()), from_bson(value)))
        .collect();
    Box::new(CelMap::from(entries))
}

fn string<'a>(string: String) -> BoxVal<'a> {
    Box::new(CelString::from(string))
}

fn int<'a>(value: impl Into<i64>) -> BoxVal<'a> {
    Box::new(CelInt::from(value.into()))
}

/// Converts the result of an expression. Fails if it contains a value that BSON cannot hold.
pub(super) fn to_bson(value: &dyn Val) -> Result<Bson, String> {
    if let Some(list) = value.downcast_ref::<CelList<'_>>() {
        let values: Result<_, _> = list.inner().iter().map(|value| to_bson(&**value)).collect();
        return values.map(Bson::Array);
    }
    if let Some(map) = value.downcast_ref::<CelMap<'_>>() {
        return to_document(map).map(Bson::Document);
    }
    if let Some(optional) = value.downcast_ref::<CelOptional<'_>>() {
        return optional.inner().map_or(Ok(Bson::Null), to_bson);
    }
    if let Some(decimal) = value.downcast_ref::<Decimal>() {
        return Ok(Bson::Decimal128(decimal.0));
    }

    scalar_to_bson(value)
}

/// Converts a CEL value that is not a collection. Fails for a type that BSON lacks, such as a
/// duration.
fn scalar_to_bson(value: &dyn Val) -> Result<Bson, String> {
    let cel_type = value.get_type();
    Ok(match Value::try_from(value) {
        // A CEL type also converts to a string, so check the kind.
        Ok(Value::String(text)) if cel_type.kind() == Kind::String => {
            Arc::unwrap_or_clone(text).into()
        }
        Ok(Value::Int(number)) => number.into(),
        Ok(Value::UInt(number)) => i64::try_from(number)
            .map_err(|_| format!("{number} is too large for an int64"))?
            .into(),
        Ok(Value::Float(number)) => number.into(),
        Ok(Value::Bool(value)) => value.into(),
        Ok(Value::Bytes(bytes)) => {
            let subtype = BinarySubtype::Generic;
            let bytes = Arc::unwrap_or_clone(bytes);
            Binary { subtype, bytes }.into()
        }
        Ok(Value::Timestamp(date)) => bson::DateTime::from_millis(date.timestamp_millis()).into(),
        Ok(Value::Null) => Bson::Null,
        _ => {
            // The name of a type may be qualified, as in `google.protobuf.Duration`.
            let name = cel_type.name().rsplit('.').next().unwrap_or_default();
            let kind = name.to_lowercase();
            return Err(format!(
                "a {kind} cannot be published; convert it with string(…)"
            ));
        }
    })
}

/// Sorts the keys, because map order varies by process and a redelivery must have the same body.
fn to_document(map: &CelMap<'_>) -> Result<Document, String> {
    let mut entries: Vec<_> = map
        .inner()
        .iter()
        .map(|(key, value)| (Key::from(key.clone()).to_string(), value))
        .collect();
    entries.sort_by(|(a, _), (b, _)| a.cmp(b));

    entries
        .into_iter()
        .map(|(key, value)| Ok((key, to_bson(&**value)?)))
        .collect()
}
