//! Payload serialization.

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use bson::{
    Bson, Decimal128, RawArray, RawBinaryRef, RawBsonRef, RawDocument, RawRegexRef,
    spec::BinarySubtype,
};
use bytes::Bytes;
use serde::ser::{Error as _, Serialize, SerializeMap, SerializeSeq, Serializer};

use crate::{
    error::BoxError,
    model::{
        extended_json,
        payload::{Payload, to_shared},
        raw_event::{RawEvent, to_raw, validate},
        row::Date,
    },
};

/// The encoding of a sink's message bodies.
///
/// [`Json`](Self::Json) and [`MessagePack`](Self::MessagePack) map BSON types to plain values:
///
/// | BSON | JSON | MessagePack |
/// | --- | --- | --- |
/// | document, array, string, boolean, null | native type | native type |
/// | int32, int64 | number, all 64 bits | integer |
/// | double | number, with no fraction if integral; `null` if not finite | float |
/// | ObjectId | 24 hexadecimal digits | as in JSON |
/// | UUID (binary subtype 4) | hyphenated string | as in JSON |
/// | other binary | base64 | bytes |
/// | date | RFC 3339 in UTC, always with milliseconds; Unix milliseconds outside the years 0–9999 | as in JSON |
/// | timestamp | `{ "t": seconds, "i": ordinal }` | as in JSON |
/// | regular expression | `/pattern/options` | as in JSON |
/// | decimal128, symbol, code, min key, max key | string | string |
/// | undefined, DBPointer | `null` | nil |
///
/// A binary payload is never encoded, and keeps its own content type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Encoding {
    /// Plain JSON, `application/json`. The default.
    #[default]
    Json,
    /// MongoDB Extended JSON v2, relaxed, `application/json`.
    RelaxedJson,
    /// MongoDB Extended JSON v2, canonical, `application/json`.
    CanonicalJson,
    /// MessagePack, `application/msgpack`.
    #[serde(rename = "msgpack")]
    MessagePack,
    /// BSON, `application/bson`. Rendering fails if the payload is not a document.
    Bson,
}

impl Encoding {
    /// Returns the content type. It has no parameters, because consumers compare it exactly.
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Json | Self::RelaxedJson | Self::CanonicalJson => "application/json",
            Self::MessagePack => "application/msgpack",
            Self::Bson => "application/bson",
        }
    }

    #[doc(hidden)]
    pub fn is_json(self) -> bool {
        self.content_type() == Self::Json.content_type()
    }

    #[doc(hidden)]
    pub fn encode(self, value: &Bson) -> Result<Vec<u8>, BoxError> {
        self.encode_raw(to_raw(value)?.as_raw_bson_ref())
    }

    #[doc(hidden)]
    pub fn encode_document(self, document: &bson::Document) -> Result<Vec<u8>, BoxError> {
        let raw = bson::RawDocumentBuf::try_from(document)?;
        self.encode_raw(RawBsonRef::Document(&raw))
    }

    /// Encodes the default payload. Shares its buffer if it needs no conversion.
    pub(crate) fn encode_payload(self, event: &RawEvent) -> Result<Bytes, BoxError> {
        match (event.payload(), event.json(), self) {
            (Payload::Binary { data, .. }, ..) | (_, Some(data), Self::Json) => Ok(data.clone()),
            (payload, ..) => {
                let encode =
                    |value: RawBsonRef<'_>| self.encode_from(value, StoredFormat::of(payload));
                event.with_bson_payload(encode).map(to_shared)
            }
        }
    }

    /// Encodes all fields of an event except its headers.
    pub(crate) fn encode_full_event(self, event: &RawEvent) -> Result<Vec<u8>, BoxError> {
        let (Payload::Json(payload), Self::Json) = (event.payload(), self) else {
            let format = StoredFormat::of(event.payload());
            return self.encode_from(RawBsonRef::Document(&event.to_document()), format);
        };

        // Splice in the stored JSON, so that the payload keeps its exact text.
        let name = serde_json::to_vec(&event.name())?;
        let key = self.encode_raw(event.key())?;
        let parts: [&[u8]; 7] = [
            b"{\"name\":",
            &name,
            b",\"payload\":",
            payload,
            b",\"key\":",
            &key,
            b"}",
        ];
        Ok(parts.concat())
    }

    #[doc(hidden)]
    pub fn encode_raw(self, value: RawBsonRef<'_>) -> Result<Vec<u8>, BoxError> {
        self.encode_from(value, StoredFormat::Bson)
    }

    fn encode_from(self, value: RawBsonRef<'_>, format: StoredFormat) -> Result<Vec<u8>, BoxError> {
        let document = value.as_document().map(|document| document.as_bytes());
        let mut body = Vec::with_capacity(document.map_or(0, <[u8]>::len));

        match self {
            Self::Json => serde_json::to_writer(&mut body, &PlainValue(value, format))?,
            Self::MessagePack => rmp_serde::encode::write(&mut body, &PlainValue(value, format))?,
            Self::RelaxedJson => {
                serde_json::to_writer(&mut body, &extended_json::relaxed(Bson::try_from(value)?))?;
            }
            Self::CanonicalJson => {
                serde_json::to_writer(&mut body, &Bson::try_from(value)?.into_canonical_extjson())?;
            }
            Self::Bson => {
                let problem = "BSON encoding requires a document; change the payload or encoding";
                body.extend_from_slice(document.ok_or(problem)?);
            }
        }
        Ok(body)
    }
}

/// Converts a value to [plain JSON](Encoding::Json). Fails if it is invalid BSON.
pub fn to_json(value: RawBsonRef<'_>) -> Result<Vec<u8>, BoxError> {
    Encoding::Json.encode_raw(value)
}

/// Formats a value for a header or routing key: a string unquoted, anything else as JSON.
///
/// JSON has no non-finite numbers, so they become `NaN`, `Infinity` and `-Infinity`.
pub fn to_text(value: &Bson) -> Result<String, BoxError> {
    Ok(match value {
        Bson::String(text) => text.clone(),
        Bson::Double(number) if number.is_nan() => "NaN".into(),
        Bson::Double(f64::INFINITY) => "Infinity".into(),
        Bson::Double(f64::NEG_INFINITY) => "-Infinity".into(),
        _ => {
            let raw = to_raw(value)?;
            match serde_json::to_value(PlainValue(raw.as_raw_bson_ref(), StoredFormat::Bson))? {
                serde_json::Value::String(text) => text,
                other => other.to_string(),
            }
        }
    })
}

/// The format in which a value was written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StoredFormat {
    Bson,
    /// A decimal then stands for a number that no other BSON type holds exactly.
    Json,
}

impl StoredFormat {
    fn of(payload: &Payload) -> Self {
        match payload {
            Payload::Json(_) => Self::Json,
            Payload::Bson(_) | Payload::Binary { .. } => Self::Bson,
        }
    }
}

/// Serializes BSON as plain values. `is_human_readable` distinguishes JSON from MessagePack.
struct PlainValue<'a>(RawBsonRef<'a>, StoredFormat);

impl Serialize for PlainValue<'_> {
    /// Writes the value without Extended JSON wrappers such as `$oid`: a BSON type that the output
    /// lacks becomes a string, a number, a map or null. `format` is how the payload was stored,
    /// which decides how decimals are written.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(value, format) = *self;
        match value {
            RawBsonRef::Document(document) => serialize_document(document, format, serializer),
            RawBsonRef::Array(values) => serialize_array(values, format, serializer),
            RawBsonRef::String(text)
            | RawBsonRef::Symbol(text)
            | RawBsonRef::JavaScriptCode(text) => serializer.serialize_str(text),
            RawBsonRef::JavaScriptCodeWithScope(code) => {
                // Leaving out the scope must not hide that it is invalid.
                validate(value).map_err(S::Error::custom)?;
                serializer.serialize_str(code.code)
            }
            RawBsonRef::Boolean(value) => serializer.serialize_bool(value),
            RawBsonRef::Int32(value) => serializer.serialize_i32(value),
            RawBsonRef::Int64(value) => serializer.serialize_i64(value),
            RawBsonRef::Double(value) => serialize_double(value, serializer),
            RawBsonRef::ObjectId(id) => serializer.collect_str(&id),
            RawBsonRef::DateTime(date) => match Date::from(date).to_rfc3339() {
                Some(text) => serializer.serialize_str(&text),
                // RFC 3339 cannot express this year, so fall back to Unix milliseconds.
                None => serializer.serialize_i64(date.timestamp_millis()),
            },
            RawBsonRef::Decimal128(value) => serialize_decimal(value, format, serializer),
            RawBsonRef::Binary(binary) => serialize_binary(binary, serializer),
            RawBsonRef::Timestamp(ts) => {
                serializer.collect_map([("t", ts.time), ("i", ts.increment)])
            }
            RawBsonRef::RegularExpression(regex) => serializer.serialize_str(&format_regex(regex)),
            RawBsonRef::MinKey => serializer.serialize_str("MinKey"),
            RawBsonRef::MaxKey => serializer.serialize_str("MaxKey"),
            RawBsonRef::Null | RawBsonRef::Undefined | RawBsonRef::DbPointer(_) => {
                serializer.serialize_unit()
            }
        }
    }
}

fn serialize_document<S: Serializer>(
    document: &RawDocument,
    format: StoredFormat,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    // MessagePack writes the length first, which takes an extra pass.
    let len = (!serializer.is_human_readable()).then(|| document.iter_elements().count());

    let mut map = serializer.serialize_map(len)?;
    for field in document {
        let (key, value) = field.map_err(S::Error::custom)?;
        map.serialize_entry(key.as_str(), &PlainValue(value, format))?;
    }
    map.end()
}

fn serialize_array<S: Serializer>(
    values: &RawArray,
    format: StoredFormat,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let len = (!serializer.is_human_readable()).then(|| values.into_iter().count());

    let mut seq = serializer.serialize_seq(len)?;
    for value in values {
        seq.serialize_element(&PlainValue(value.map_err(S::Error::custom)?, format))?;
    }
    seq.end()
}

fn serialize_double<S: Serializer>(value: f64, serializer: S) -> Result<S::Ok, S::Error> {
    // JavaScript drivers store large integers as doubles.
    let is_integer = value.fract() == 0.0 && value.abs() < MAX_SAFE_INTEGER;
    if is_integer && serializer.is_human_readable() {
        serializer.serialize_i64(value as i64)
    } else if value.is_finite() {
        serializer.serialize_f64(value)
    } else {
        serializer.serialize_unit()
    }
}

/// Writes a string, unless the decimal stands for a JSON integer that is too large for an `i64`.
fn serialize_decimal<S: Serializer>(
    value: Decimal128,
    format: StoredFormat,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let text = value.to_string();
    match text.parse() {
        Ok(integer) if format == StoredFormat::Json => serializer.serialize_u64(integer),
        _ => serializer.serialize_str(&text),
    }
}

fn serialize_binary<S: Serializer>(
    binary: RawBinaryRef<'_>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if binary.subtype == BinarySubtype::Uuid
        && let Ok(uuid) = uuid::Uuid::from_slice(binary.bytes)
    {
        serializer.collect_str(&uuid)
    } else if serializer.is_human_readable() {
        serializer.serialize_str(&BASE64.encode(binary.bytes))
    } else {
        serializer.serialize_bytes(binary.bytes)
    }
}

/// Returns `/pattern/options`, with the options in alphabetical order.
fn format_regex(regex: RawRegexRef<'_>) -> String {
    let mut options: Vec<char> = regex.options.as_str().chars().collect();
    options.sort_unstable();
    let options: String = options.into_iter().collect();
    format!("/{}/{options}", regex.pattern.as_str())
}

/// 2^53. A double represents every smaller integer exactly.
pub const MAX_SAFE_INTEGER: f64 = 9_007_199_254_740_992.0;

#[cfg(test)]
mod property_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use bson::{Binary, DateTime, Document, Timestamp, doc, oid::ObjectId};

    fn sample() -> Document {
        doc! {
            "id": ObjectId::from_bytes([1; 12]),
            "uuid": bson::Uuid::from_bytes([2; 16]),
            "bytes": Binary { subtype: BinarySubtype::Generic, bytes: vec![0, 255] },
            "at": DateTime::from_millis(1_700_000_000_123),
            "far": DateTime::from_millis(i64::MAX),
            "big": i64::MAX,
            "half": 0.5,
            "whole": 3_000_000_000.0,
            "nan": f64::NAN,
            "price": "9.99".parse::<bson::Decimal128>().unwrap(),
            "stamp": Timestamp { time: 7, increment: 8 },
            "list": [1, "two", null, { "deep": true }],
        }
    }

    #[test]
    fn json_renders_bson_types_plainly() {
        let body = Encoding::Json.encode_document(&sample()).unwrap();
        let expected = r#"{"id":"010101010101010101010101","uuid":"02020202-0202-0202-0202-020202020202","bytes":"AP8=","at":"2023-11-14T22:13:20.123Z","far":9223372036854775807,"big":9223372036854775807,"half":0.5,"whole":3000000000,"nan":null,"price":"9.99","stamp":{"t":7,"i":8},"list":[1,"two",null,{"deep":true}]}"#;
        assert_eq!(String::from_utf8(body).unwrap(), expected);
    }

    #[test]
    fn dates_always_have_milliseconds() {
        for (millis, text) in [
            (-62_167_219_200_000, "0000-01-01T00:00:00.000Z"),
            (-1, "1969-12-31T23:59:59.999Z"),
            (0, "1970-01-01T00:00:00.000Z"),
            (1_700_000_000_100, "2023-11-14T22:13:20.100Z"),
            (253_402_300_799_999, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(Date(millis).to_string(), text);
            let body = Encoding::Json.encode(&Date(millis).into()).unwrap();
            assert_eq!(body, format!("{text:?}").as_bytes());
        }

        let dates = doc! { "at": [DateTime::from_millis(0), DateTime::from_millis(-1)] };
        let body = Encoding::RelaxedJson.encode_document(&dates).unwrap();
        let expected =
            r#"{"at":[{"$date":"1970-01-01T00:00:00.000Z"},{"$date":{"$numberLong":"-1"}}]}"#;
        assert_eq!(body, expected.as_bytes());
    }

    #[test]
    fn extended_json_keeps_types() {
        let event = doc! { "n": 1_i64 };
        let relaxed = Encoding::RelaxedJson.encode_document(&event).unwrap();
        let canonical = Encoding::CanonicalJson.encode_document(&event).unwrap();
        assert_eq!(relaxed, br#"{"n":1}"#);
        assert_eq!(canonical, br#"{"n":{"$numberLong":"1"}}"#);
    }

    #[test]
    fn message_pack_round_trips() {
        let body = Encoding::MessagePack.encode_document(&sample()).unwrap();
        let value: serde_json::Value = rmp_serde::from_slice(&body).unwrap_or_default();
        // `serde_json::Value` cannot represent MessagePack bytes.
        assert!(value.is_null());

        let mut document = sample();
        document.remove("bytes");
        let body = Encoding::MessagePack.encode_document(&document).unwrap();
        let value: serde_json::Value = rmp_serde::from_slice(&body).unwrap();
        assert_eq!(value["big"], i64::MAX);
        assert_eq!(value["list"][3]["deep"], true);
    }

    #[test]
    fn bson_encodes_only_documents() {
        let body = Encoding::Bson.encode(&sample().into()).unwrap();
        assert_eq!(
            Document::from_reader(&body[..]).unwrap().len(),
            sample().len()
        );
        assert!(Encoding::Bson.encode(&Bson::Int32(1)).is_err());
    }

    #[test]
    fn json_encodes_scalar_payloads() {
        let values = [(Bson::Null, "null"), (7.into(), "7"), ("x".into(), "\"x\"")];
        for (value, text) in values {
            assert_eq!(Encoding::Json.encode(&value).unwrap(), text.as_bytes());
        }
    }
}
