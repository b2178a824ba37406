//! Canonical BSON encoding, independent of field order and of the writer's language.
//!
//! [`Component::integrity`](crate::routing::component::Component::integrity) specifies the format.

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN};
use bson::{Bson, Document, JavaScriptCodeWithScope, RawDocumentBuf, doc};

use crate::model::event::EventData;

/// Encodes an event with its headers. Fails on invalid BSON, such as a key with a null character.
pub fn encode_event(event: &EventData) -> Result<Vec<u8>, bson::error::Error> {
    let mut fields = event.clone().into_document();
    if !event.headers().is_empty() {
        fields.insert("headers", event.headers());
    }
    encode_document(&fields)
}

/// Omits the headers, because a retried operation can have different ones, such as a new trace id.
pub fn encode_without_headers(event: &EventData) -> Result<Vec<u8>, bson::error::Error> {
    encode_document(&event.clone().into_document())
}

/// Encodes `{ value }`, because BSON has no top-level scalars.
pub fn encode_value(value: &Bson) -> Result<Vec<u8>, bson::error::Error> {
    encode_document(&doc! { "value": value })
}

pub fn digest(bytes: &[u8]) -> [u8; SHA256_OUTPUT_LEN] {
    let mut digest = [0; SHA256_OUTPUT_LEN];
    digest.copy_from_slice(aws_lc_rs::digest::digest(&SHA256, bytes).as_ref());
    digest
}

/// Returns a short digest by which instances compare their configuration.
pub fn short_digest(text: &str) -> String {
    hex::encode(&digest(text.as_bytes())[..4])
}

fn encode_document(document: &Document) -> Result<Vec<u8>, bson::error::Error> {
    RawDocumentBuf::try_from(&sorted(document)).map(RawDocumentBuf::into_bytes)
}

fn sorted(document: &Document) -> Document {
    let mut fields: Vec<(&String, &Bson)> = document.iter().collect();
    fields.sort_unstable_by_key(|(name, _)| *name);
    fields
        .into_iter()
        .map(|(name, value)| (name.clone(), sorted_value(value)))
        .collect()
}

fn sorted_value(value: &Bson) -> Bson {
    match value {
        Bson::Document(document) => sorted(document).into(),
        Bson::Array(values) => values.iter().map(sorted_value).collect(),
        Bson::JavaScriptCodeWithScope(code) => JavaScriptCodeWithScope {
            code: code.code.clone(),
            scope: sorted(&code.scope),
        }
        .into(),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection, prelude::*};

    use super::*;
    use crate::model::event::{Change, NamedEvent};

    fn bytes(change: &Change) -> Vec<u8> {
        encode_event(&change.clone().into()).unwrap()
    }

    fn is_same(a: &Change, b: &Change) -> bool {
        bytes(a) == bytes(b)
    }

    fn with_input(change: Change, input: impl Into<Bson>) -> Change {
        let input = input.into();
        Change { input, ..change }
    }

    /// Stored digests and writers in other languages depend on this exact format.
    #[test]
    fn digest_matches_golden_value() {
        let pot = doc! { "_id": 1, "material": "clay", "b": [2_i64, doc! { "z": 0.5, "a": null }], "é": true };
        let bytes = bytes(&with_input(Change::created(pot), "in"));
        assert_eq!(hex::encode(&bytes), GOLDEN_BYTES);
        assert_eq!(hex::encode(digest(&bytes)), GOLDEN_DIGEST);

        let example = Change::created(doc! { "_id": 1, "material": "clay" });
        let example = encode_event(&with_input(example, "in").into()).unwrap();
        let example = hex::encode(digest(&example));
        assert!(
            include_str!("../routing/component.rs").contains(&example),
            "{example}"
        );
    }

    const GOLDEN_BYTES: &str = "7b00000002696e7075740003000000696e000a6f726967696e00037374617465004f000000105f69640001000000046200260000001230000200000000000000033100130000000a6100017a00000000000000e03f0000026d6174657269616c0005000000636c61790008c3a90001000a747261696c6572730000";
    const GOLDEN_DIGEST: &str = "dc7924dd141cb1016aa8798400a50ffb68adf307e455512de1449c76922e7f53";

    #[test]
    fn encoding_ignores_field_order() {
        let scope = |scope| {
            let code = "f".to_owned();
            Bson::from(JavaScriptCodeWithScope { code, scope })
        };

        let a = Change::created(
            doc! { "a": 1, "b": { "c": f64::NAN, "d": [1, doc! { "e": 1, "f": 2 }] } },
        );
        let b = Change::created(
            doc! { "b": { "d": [1, doc! { "f": 2, "e": 1 }], "c": f64::NAN }, "a": 1 },
        );
        assert!(is_same(&a, &b));

        let a = with_input(a, scope(doc! { "a": 1, "b": 2 }));
        let b = with_input(b, scope(doc! { "b": 2, "a": 1 }));
        assert!(is_same(&a, &b));
    }

    #[test]
    fn different_events_encode_differently() {
        let event = || Change::created(doc! { "a": 1, "b": [1, 2], "c": 0.0 });
        for other in [
            Change::created(doc! { "a": 1, "c": 0.0 }),
            Change::created(doc! { "a": 1, "b": [1, 2], "c": 0.0, "d": 1 }),
            Change::created(doc! { "a": 1, "b": [2, 1], "c": 0.0 }),
            Change::created(doc! { "a": 1, "b": [1], "c": 0.0 }),
            Change::created(doc! { "a": 1_i64, "b": [1, 2], "c": 0.0 }),
            Change::created(doc! { "a": 1, "b": [1, 2], "c": -0.0 }),
            Change::created(doc! { "a": 1, "b": { "0": 1, "1": 2 }, "c": 0.0 }),
            with_input(event(), 1),
            Change {
                trailers: doc! {}.into(),
                ..event()
            },
            Change::changed(doc! {}, event().state),
        ] {
            assert!(!is_same(&event(), &other), "{other:?}");
        }
    }

    fn documents() -> impl Strategy<Value = Document> {
        let leaf = prop_oneof![
            any::<i32>().prop_map(Bson::from),
            any::<i64>().prop_map(Bson::from),
            any::<f64>().prop_map(Bson::from),
            ".{0,3}".prop_map(Bson::from),
            Just(Bson::Null),
        ];
        let fields = |value| collection::btree_map("[a-zé]{1,3}", value, 0..5);
        let value = leaf.prop_recursive(3, 30, 5, move |value| {
            prop_oneof![
                collection::vec(value.clone(), 0..4).prop_map(Bson::from),
                fields(value).prop_map(|fields| Document::from_iter(fields).into()),
            ]
        });
        fields(value.boxed()).prop_map(Document::from_iter)
    }

    fn reversed(value: Bson) -> Bson {
        match value {
            Bson::Document(document) => {
                let fields: Vec<_> = document
                    .into_iter()
                    .map(|(name, value)| (name, reversed(value)))
                    .collect();
                Document::from_iter(fields.into_iter().rev()).into()
            }
            Bson::Array(values) => values.into_iter().map(reversed).collect(),
            other => other,
        }
    }

    proptest! {
        #[test]
        fn encoding_survives_storage_round_trip(document in documents()) {
            let expected = encode_value(&document.clone().into()).unwrap();
            let stored = RawDocumentBuf::try_from(&document).unwrap();
            let stored = Document::try_from(stored).unwrap();
            prop_assert_eq!(&expected, &encode_value(&stored.into()).unwrap());
            prop_assert_eq!(&expected, &encode_value(&reversed(document.into())).unwrap());
        }
    }

    #[test]
    fn encoding_covers_name_payload_and_key() {
        let named = |name: &str, payload: i32, key: i32| {
            let headers = Document::new();
            let name = name.to_owned();
            let payload = payload.into();
            let key = key.into();
            encode_event(&EventData::Named(NamedEvent {
                name,
                payload,
                content_type: None,
                key,
                headers,
            }))
            .unwrap()
        };

        assert_eq!(named("a", 1, 1), named("a", 1, 1));
        for other in [named("b", 1, 1), named("a", 2, 1), named("a", 1, 2)] {
            assert_ne!(named("a", 1, 1), other);
        }
    }

    #[test]
    fn invalid_bson_fails_to_encode() {
        assert!(encode_event(&Change::created(doc! { "a\0b": 1 }).into()).is_err());
    }
}
