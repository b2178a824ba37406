//! Compares the encoder, which reads raw BSON, with a reference that reads decoded values.

use bson::{
    Binary, DateTime, Decimal128, Document, JavaScriptCodeWithScope, Regex, Timestamp,
    oid::ObjectId,
};
use proptest::{collection::vec, prelude::*};

use super::*;

struct Reference<'a>(&'a Bson);

struct ReferenceDocument<'a>(&'a Document);

impl Serialize for ReferenceDocument<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for (key, value) in self.0 {
            map.serialize_entry(key, &Reference(value))?;
        }
        map.end()
    }
}

impl Serialize for Reference<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Bson::Document(document) => ReferenceDocument(document).serialize(serializer),
            Bson::Array(values) => serializer.collect_seq(values.iter().map(Reference)),
            Bson::String(text) | Bson::Symbol(text) | Bson::JavaScriptCode(text) => {
                serializer.serialize_str(text)
            }
            Bson::JavaScriptCodeWithScope(code) => serializer.serialize_str(&code.code),
            Bson::Boolean(value) => serializer.serialize_bool(*value),
            Bson::Int32(value) => serializer.serialize_i32(*value),
            Bson::Int64(value) => serializer.serialize_i64(*value),
            // JavaScript drivers store large integers as doubles.
            Bson::Double(value)
                if serializer.is_human_readable()
                    && value.fract() == 0.0
                    && value.abs() < MAX_SAFE_INTEGER =>
            {
                serializer.serialize_i64(*value as i64)
            }
            Bson::Double(value) if value.is_finite() => serializer.serialize_f64(*value),
            Bson::ObjectId(id) => serializer.collect_str(id),
            Bson::DateTime(date) => match Date::from(*date).to_rfc3339() {
                Some(text) => serializer.serialize_str(&text),
                None => serializer.serialize_i64(date.timestamp_millis()),
            },
            Bson::Decimal128(value) => serializer.collect_str(value),
            Bson::Binary(binary) => match (binary.subtype, binary.to_uuid()) {
                (BinarySubtype::Uuid, Ok(uuid)) => serializer.collect_str(&uuid),
                _ if serializer.is_human_readable() => {
                    serializer.serialize_str(&BASE64.encode(&binary.bytes))
                }
                _ => serializer.serialize_bytes(&binary.bytes),
            },
            Bson::Timestamp(ts) => serializer.collect_map([("t", ts.time), ("i", ts.increment)]),
            Bson::RegularExpression(regex) => {
                serializer.collect_str(&format_args!("/{}/{}", regex.pattern, regex.options))
            }
            Bson::MinKey => serializer.serialize_str("MinKey"),
            Bson::MaxKey => serializer.serialize_str("MaxKey"),
            Bson::Double(_) | Bson::Null | Bson::Undefined | Bson::DbPointer(_) => {
                serializer.serialize_unit()
            }
        }
    }
}

fn values() -> impl Strategy<Value = Bson> {
    let binary = |(subtype, bytes): (u8, _)| {
        let subtype = subtype.into();
        Bson::from(Binary { subtype, bytes })
    };
    let regex = |(pattern, options): (String, String)| {
        let pattern = pattern.try_into().unwrap();
        let options = options.try_into().unwrap();
        Bson::from(Regex { pattern, options })
    };
    let constants = vec![Bson::Null, Bson::Undefined, Bson::MinKey, Bson::MaxKey];
    let leaf = prop_oneof![
        any::<bool>().prop_map(Bson::from),
        any::<i32>().prop_map(Bson::from),
        any::<i64>().prop_map(Bson::from),
        prop::num::f64::ANY.prop_map(Bson::from),
        (any::<i64>(), 0..64).prop_map(|(bits, shift)| Bson::from((bits >> shift) as f64)),
        (any::<i64>(), 0..64).prop_map(|(bits, shift)| DateTime::from_millis(bits >> shift).into()),
        ".{0,40}".prop_map(Bson::from),
        ".{0,3}".prop_map(Bson::Symbol),
        ".{0,3}".prop_map(Bson::JavaScriptCode),
        any::<[u8; 12]>().prop_map(|bytes| ObjectId::from_bytes(bytes).into()),
        any::<[u8; 16]>().prop_map(|bytes| Decimal128::from_bytes(bytes).into()),
        any::<(u32, u32)>().prop_map(|(time, increment)| Timestamp { time, increment }.into()),
        (0..6_u8, vec(any::<u8>(), 15..18)).prop_map(binary),
        ("[a-z/]{0,3}", "[imsx]{0,3}").prop_map(regex),
        prop::sample::select(constants),
    ];
    leaf.prop_recursive(3, 60, 20, |value| {
        let document = vec(("[a-zé$.\"]{0,3}", value.clone()), 0..20).prop_map(Document::from_iter);
        let code = |scope| {
            JavaScriptCodeWithScope {
                code: "f".into(),
                scope,
            }
            .into()
        };
        prop_oneof![
            2 => vec(value, 0..20).prop_map(Bson::from),
            4 => document.clone().prop_map(Bson::from),
            1 => document.prop_map(code),
        ]
    })
}

proptest! {
    #[test]
    fn raw_encoding_matches_reference(value in values()) {
        let raw = to_raw(&value).unwrap();
        let decoded = Bson::try_from(raw.as_raw_bson_ref()).unwrap();
        let encode = |encoding: Encoding| encoding.encode_raw(raw.as_raw_bson_ref()).ok();
        prop_assert_eq!(encode(Encoding::Json), serde_json::to_vec(&Reference(&decoded)).ok());
        let message_pack = rmp_serde::to_vec(&Reference(&decoded));
        prop_assert_eq!(encode(Encoding::MessagePack), message_pack.ok());
        let document = value.as_document().map(|document| document.to_vec().unwrap());
        prop_assert_eq!(encode(Encoding::Bson), document);
    }
}
