use bson::{JavaScriptCodeWithScope, doc};
use proptest::prelude::*;

use super::*;
use crate::routing::encoding::to_json;

fn parse(fields: Document) -> RawEvent {
    RawEvent::parse(&RawDocumentBuf::try_from(fields).unwrap(), None, to_json).unwrap()
}

fn bytes() -> bson::Binary {
    let subtype = BinarySubtype::Generic;
    let bytes = vec![0, 255];
    bson::Binary { subtype, bytes }
}

#[test]
fn only_bytes_with_a_content_type_are_binary() {
    let content_type = |mut fields: Document| {
        fields.insert("name", "placed");
        let event = RawEvent::parse(&RawDocumentBuf::try_from(fields).unwrap(), None, to_json);
        event.ok().map(|it| it.payload().content_type().is_some())
    };
    let binary = |content_type: bson::Bson| {
        doc! { "payload": bytes(), "contentType": content_type }
    };

    for (fields, expected) in [
        (binary("a/b".into()), Some(true)),
        (
            doc! { "payload": bytes(), "contentType": "a/b", "state": "binary" },
            Some(true),
        ),
        (doc! { "payload": bytes() }, Some(false)),
        (
            doc! { "payload": "text", "contentType": "a/b" },
            Some(false),
        ),
        (binary("a/b\n".into()), None),
        (binary(7.into()), None),
    ] {
        assert_eq!(content_type(fields.clone()), expected, "{fields}");
    }
}

#[test]
fn databases_know_the_characters_that_a_name_must_not_contain() {
    let is_refused = |c: &char| event_name_error(c.encode_utf8(&mut [0; 4])).is_some();
    let refused: Vec<_> = ('\0'..='\u{ffff}').filter(is_refused).collect();
    let mut listed: Vec<_> = crate::model::event::NOT_IN_NAME.chars().collect();
    listed.sort_unstable();

    assert_eq!(listed, refused);
}

#[test]
fn json_event_decodes_like_a_bson_event() {
    let payload = Payload::json(r#"{ "a": [1] }"#.into()).unwrap();
    let event = RawEvent::named("placed", Some("k"), payload, Some("null")).unwrap();

    assert_eq!(event.payload().as_bytes(), br#"{"a":[1]}"#);
    assert_eq!(
        event,
        parse(doc! { "name": "placed", "key": "k", "payload": { "a": [1] } })
    );
}

#[test]
fn converted_payload_is_the_default_one_and_counts_as_memory() {
    for fields in [
        doc! { "payload": { "b": 2 }, "state": { "a": 1 } },
        doc! { "name": "placed", "state": null, "payload": { "a": 1 } },
    ] {
        let event = parse(fields);
        assert_eq!(event.json().unwrap(), &br#"{"a":1}"#[..]);
        assert!(event.size() >= event.payload().as_bytes().len() + 7);
    }

    let text = "x".repeat(MAX_CONVERTED_BYTES);
    assert_eq!(parse(doc! { "state": { "a": text } }).json(), None);
}

#[test]
fn decoded_copy_lives_as_long_as_its_handles() {
    let event = RawEvent::from(Change::created(doc! { "_id": 7 }));
    let outer = event.decoded();

    assert!(outer.event.get().is_none(), "decoding is lazy");
    assert!(event.decoded().headers().is_empty());
    assert!(outer.event.get().is_some(), "handles share one copy");

    drop(outer);
    assert!(event.decoded().event.get().is_none());
}

#[test]
fn full_event_has_standard_fields_in_order() {
    for fields in [
        doc! { "input": 1, "extra": 2, "state": { "a": 1 } },
        doc! { "key": 1, "state": null, "name": "placed" },
        doc! { "contentType": "a/b", "name": "placed", "payload": bytes() },
    ] {
        let event = parse(fields);
        let expected = RawDocumentBuf::try_from(event.decode().into_document()).unwrap();
        assert_eq!(event.to_document(), expected);
    }
}

proptest! {
    #[test]
    fn corrupted_event_is_rejected_or_decodes(index: prop::sample::Index, byte: u8) {
        let code = JavaScriptCodeWithScope { code: "f".into(), scope: doc! { "s": "text" } };
        let state = doc! { "_id": "é", "list": [true, { "deep": "text" }], "code": code };
        let mut bytes = doc! { "state": state, "input": ["in"] }.to_vec().unwrap();
        let index = index.index(bytes.len());
        bytes[index] = byte;
        if let Ok(fields) = RawDocument::from_bytes(&bytes) {
            let problem = RawEvent::parse(fields, None, to_json).err().unwrap_or_default();
            let is_invalid = problem.starts_with("event is invalid BSON");
            prop_assert_eq!(is_invalid, Document::try_from(fields).is_err());
        }
    }
}
