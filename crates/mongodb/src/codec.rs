//! Converts rows to and from BSON. Decoding also accepts the variations that other writers produce.

use std::sync::Arc;

use bson::{
    Bson, Document, RawBson, RawBsonRef, RawDocument, RawDocumentBuf, raw::cstr,
    spec::BinarySubtype,
};

pub(crate) use toa_outbox_core::store::state::get_i64;
use toa_outbox_core::{
    error::Result,
    model::{
        canonical,
        lane::LANES,
        raw_event::{RawEvent, fields::Fields, validate},
        row::{Date, MAX_KEY_LEN, Row, RowRef, Sequence, Stamp},
    },
    routing::encoding::to_json,
    store::{
        Defect, Fetched, Malformed, RemainingRoutes, StoreOptions, StoredId,
        evidence::Evidence,
        fetched::{DIGEST_MISMATCH, DIGEST_MISSING, NOT_UTF8},
        id,
        state::{self, to_i64},
    },
};

/// The array in which Toa lists the destinations that still need a row.
pub(super) const OUTSTANDING: &str = "outstanding";

/// Toa's destination for the events of a component.
pub(super) const EVENTS: &str = "events";

/// Returns `true` if Toa wrote the row, whether or not it was taken over.
pub(crate) fn is_written_by_toa(raw: &RawDocument) -> bool {
    raw.get_array(OUTSTANDING).is_ok()
}

/// Returns `true` if [Toa manages](super::rows::toa) the row.
pub(crate) fn is_toa_managed(raw: &RawDocument, takes_over: bool) -> bool {
    raw.get_array(OUTSTANDING).is_ok_and(|destinations| {
        let mut destinations = destinations.into_iter().peekable();
        let is_ours = takes_over
            && destinations.peek().is_some()
            && destinations.all(|name| matches!(name, Ok(RawBsonRef::String(EVENTS))));
        !is_ours
    })
}

pub(crate) fn read_evidence(raw: &RawDocument) -> Evidence {
    let published_at = raw.get_datetime("publishedAt").ok().map(Date::from);
    let time = published_at.or(get_i64(raw, "pending").map(Date));
    let is_published = raw.get_bool("published").unwrap_or(false);

    let mut evidence = Evidence::parse(raw, is_published, time);
    // A takeover leaves the rows that Toa has finished to Toa.
    evidence.is_toa_managed = is_written_by_toa(raw);
    evidence
}

pub(crate) const REQUIRED_FIELDS: [&str; 4] = ["lane", "published", "pending", "event"];

pub fn encode_with_digest(row: &Row) -> Result<RawDocumentBuf, bson::error::Error> {
    let digest = canonical::digest(&canonical::encode_event(&row.event.decoded())?);
    let mut raw = encode(row)?;

    let digest = bson::Binary {
        subtype: BinarySubtype::Generic,
        bytes: digest.to_vec(),
    };
    raw.append(cstr!("digest"), RawBson::Binary(digest));
    Ok(raw)
}

/// Encodes a new row.
pub fn encode(row: &Row) -> Result<RawDocumentBuf, bson::error::Error> {
    let mut raw = RawDocumentBuf::new();
    raw.append(cstr!("_id"), RawBson::try_from(id::to_bson(&row.id))?);
    raw.append(cstr!("lane"), i32::from(row.lane));
    raw.append(cstr!("published"), false);
    raw.append(cstr!("pending"), row.pending);

    if let Some(sequence) = &row.sequence {
        raw.append(cstr!("key"), &*sequence.key);
        raw.append(cstr!("seq"), sequence.number);
    }
    if let Some(not_before) = row.not_before {
        raw.append(cstr!("notBefore"), bson::DateTime::from_millis(not_before));
    }
    let headers = row.event.headers();
    if !headers.is_empty() {
        raw.append(cstr!("headers"), RawDocumentBuf::try_from(headers)?);
    }

    raw.append(cstr!("event"), &*row.event.fields());
    Ok(raw)
}

/// Decodes a row, and verifies its digest if it has one. The digest is the writer's hash of the
/// event, which shows whether that was altered. Also returns the routes that still need the row.
pub fn decode(raw: &RawDocument, options: &StoreOptions) -> Fetched {
    let malformed = |defect, problem: &str| describe_malformed(raw, options, defect, problem);
    let invalid = |problem: &str| malformed(Defect::Invalid, problem);

    let fields = Fields::read(raw).map_err(|_| invalid(NOT_UTF8))?;

    // `pending` is the time, in Unix milliseconds, until which only the writer may publish the row.
    let pending = fields.get("pending").ok().and_then(to_i64);
    let pending = pending.ok_or_else(|| invalid("pending is not a number"))?;
    let not_before = decode_not_before(&fields, pending).map_err(invalid)?;
    let sequence = decode_sequence(&fields).map_err(invalid)?;
    let row = Row {
        id: stored_id(raw)
            .and_then(StoredId::into_valid)
            .ok_or_else(|| invalid("_id is not a UUID, ObjectId or string"))?,
        lane: decode_lane(raw).ok_or_else(|| invalid("lane is not an integer from 0 to 127"))?,
        pending,
        // A row that is scheduled for later is outside the order of its key.
        sequence: sequence.filter(|_| not_before.is_none()),
        not_before,
        // A stamp tells apart rows that reuse one id. MongoDB stores none, and `None` means that it
        // is derived from `pending` and `lane`.
        stamp: None,
        event: decode_event(&fields).map_err(|problem| invalid(&problem))?,
        // Whether the Toa framework delivers this row itself, so that we must not modify it.
        is_toa_managed: fields.has(OUTSTANDING) && is_toa_managed(raw, options.takes_over),
        // The calls and events that led Toa to write the row, by which Toa detects cycles.
        trail: read_trail(&fields),
    };

    match fields.get("digest") {
        Ok(RawBsonRef::Null) if options.require_digest => return Err(invalid(DIGEST_MISSING)),
        Ok(RawBsonRef::Null) => {}
        Ok(RawBsonRef::Binary(digest)) if has_digest(&row.event, digest.bytes) => {}
        _ => return Err(malformed(Defect::Altered, DIGEST_MISMATCH)),
    }

    let remaining = if fields.has("deliveries") {
        state::parse_remaining(raw).map_err(invalid)?
    } else {
        RemainingRoutes::All
    };
    Ok((Arc::new(row), remaining))
}

fn describe_malformed(
    raw: &RawDocument,
    options: &StoreOptions,
    defect: Defect,
    problem: &str,
) -> Box<Malformed> {
    // The server validates everything but UTF-8, and a field that cannot be read looks missing.
    let problem = validate(RawBsonRef::Document(raw)).map_or(NOT_UTF8, |()| problem);

    Box::new(Malformed {
        id: display_field(raw, "_id").unwrap_or_else(|| "without _id".into()),
        problem: problem.into(),
        defect,
        is_toa_managed: is_toa_managed(raw, options.takes_over),
        row: read_ref(raw),
        sequence: read_sequence(raw),
    })
}

fn read_trail(fields: &Fields<'_>) -> Vec<String> {
    let trail = fields.get("trail").ok().and_then(RawBsonRef::as_array);
    trail
        .into_iter()
        .flatten()
        .filter_map(|hop| Some(hop.ok()?.as_str()?.to_owned()))
        .collect()
}

fn has_digest(event: &RawEvent, digest: &[u8]) -> bool {
    canonical::encode_event(&event.decoded()).is_ok_and(|bytes| canonical::digest(&bytes) == digest)
}

/// Returns `true` if the row has a `notBefore` and lists no deliveries. Only a poll may send it: it
/// may not be due, and the oplog's copy does not show that it was cancelled.
pub(crate) fn is_scheduled(raw: &RawDocument) -> bool {
    raw.get_datetime("notBefore").is_ok() && raw.get_array("deliveries").is_err()
}

pub(crate) fn is_row(document: &RawDocument) -> bool {
    REQUIRED_FIELDS
        .iter()
        .all(|field| matches!(document.get(field), Ok(Some(_))))
}

/// Returns `None` if `_id` is missing or not UTF-8.
pub(crate) fn stored_id(raw: &RawDocument) -> Option<StoredId> {
    let id = Bson::try_from(raw.get("_id").ok()??).ok()?;
    Some(StoredId::from_bson(id))
}

/// Reads a field that holds an id. If that is not UTF-8, returns an opaque one that consists of
/// its BSON type and its encoded value. That tells rows apart, but no query matches it.
pub(crate) fn read_id(raw: &RawDocument, field: &str) -> Option<StoredId> {
    // A document starts with its length.
    let mut start = size_of::<i32>();
    for element in raw.iter_elements() {
        let element = element.ok()?;
        // The value follows a type byte, the key and its NUL.
        start += element.key().len() + 2;
        let value = raw.as_bytes().get(start..start + element.size())?;

        if element.key().as_str() == field {
            let element_type = element.element_type() as u8;
            let opaque = |_| StoredId::Opaque([&[element_type], value].concat());
            return Some(Bson::try_from(element).map_or_else(opaque, StoredId::from_bson));
        }
        start += value.len();
    }
    None
}

/// Formats a field that holds an id.
pub(crate) fn display_field(raw: &RawDocument, field: &str) -> Option<String> {
    Some(read_id(raw, field)?.to_string())
}

/// Returns the projection of the fields that [`read_ref`] needs.
pub(crate) fn ref_projection() -> Document {
    bson::doc! { "_id": 1, "lane": 1, "pending": 1 }
}

/// Returns `None` if `_id` is missing or has an unsupported type.
pub(crate) fn read_ref(raw: &RawDocument) -> Option<RowRef> {
    Some(RowRef {
        id: stored_id(raw)?.into_valid()?,
        stamp: read_stamp(raw),
    })
}

pub(crate) fn read_stamp(raw: &RawDocument) -> Option<Stamp> {
    Stamp::derive(get_i64(raw, "pending")?, decode_lane(raw)?)
}

fn decode_not_before(fields: &Fields<'_>, pending: i64) -> Result<Option<i64>, &'static str> {
    match fields.get("notBefore") {
        Ok(RawBsonRef::Null) => Ok(None),
        Ok(RawBsonRef::DateTime(date)) if date.timestamp_millis() <= pending => {
            Ok(Some(date.timestamp_millis()))
        }
        Ok(RawBsonRef::DateTime(_)) => Err("pending is earlier than notBefore"),
        _ => Err("notBefore is not a date"),
    }
}

pub(crate) fn decode_sequence(fields: &Fields<'_>) -> Result<Option<Sequence>, &'static str> {
    if !fields.has("seq") {
        return Ok(None);
    }

    let get = |name| fields.get(name).ok();
    let number = get("seq").and_then(to_i64).filter(|&number| number > 0);
    let key = get("key")
        .and_then(RawBsonRef::as_str)
        .filter(|key| (1..=MAX_KEY_LEN).contains(&key.len()));

    Ok(Some(Sequence {
        number: number.ok_or("seq is not a positive integer")?,
        key: key.ok_or("key is not a string of 1 to 255 bytes")?.into(),
    }))
}

/// Returns the position of a numbered row, even if it is malformed.
pub(super) fn read_sequence(raw: &RawDocument) -> Option<Sequence> {
    Some(Sequence {
        key: raw.get_str("key").ok()?.into(),
        number: get_i64(raw, "seq").unwrap_or(i64::MAX),
    })
}

pub(crate) fn decode_lane(raw: &RawDocument) -> Option<u8> {
    let value = raw.get("lane").ok()??;
    let lane = u8::try_from(to_i64(value)?).ok()?;
    let is_integer = match value {
        RawBsonRef::Double(number) => number.fract() == 0.0,
        RawBsonRef::Decimal128(number) => number.to_string().parse::<f64>().ok()?.fract() == 0.0,
        _ => true,
    };
    (is_integer && lane < LANES).then_some(lane)
}

fn decode_event(fields: &Fields<'_>) -> Result<RawEvent, String> {
    let Ok(RawBsonRef::Document(event)) = fields.get("event") else {
        return Err("event is not a document".into());
    };
    match fields.get("headers") {
        Ok(RawBsonRef::Null) => RawEvent::parse(event, None, to_json),
        Ok(RawBsonRef::Document(headers)) => RawEvent::parse(event, Some(headers), to_json),
        _ => Err("headers is neither a document nor null".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bson::{doc, oid::ObjectId};
    use toa_outbox_core::model::{
        event::{Change, EventData, NamedEvent},
        row::RowId,
    };

    fn decode(raw: &RawDocument) -> Result<Row, Box<Malformed>> {
        Ok(Arc::unwrap_or_clone(
            super::decode(raw, &StoreOptions::default())?.0,
        ))
    }

    fn decode_doc(document: Document) -> Result<Row, String> {
        let raw = RawDocumentBuf::try_from(&document).unwrap();
        decode(&raw).map_err(|malformed| malformed.to_string())
    }

    fn row(id: impl Into<Bson>) -> Document {
        doc! {
            "_id": id.into(), "lane": 3, "published": false, "pending": 5_i64,
            "event": { "origin": null, "state": { "a": 1 }, "trailers": null, "input": null },
        }
    }

    fn row_with(field: &str, value: impl Into<Bson>) -> Document {
        let mut row = row("x");
        row.insert(field, value);
        row
    }

    #[test]
    fn row_round_trips() {
        let row = Row {
            id: RowId::new(),
            lane: 127,
            pending: 1_700_000_000_000,
            sequence: None,
            not_before: None,
            stamp: None,
            is_toa_managed: false,
            trail: Vec::new(),
            event: RawEvent::from({
                let mut change = Change::changed(doc! { "a": 1 }, doc! { "a": 2 });
                change.input = "in".into();
                change.trailers = doc! { "t": [1] }.into();
                change.headers = doc! { "tenant": "t1" };
                change
            }),
        };

        assert_eq!(decode(&encode(&row).unwrap()).unwrap(), row);

        let named = Row {
            event: EventData::Named(NamedEvent {
                content_type: None,
                name: "order.placed".into(),
                payload: 7.into(),
                key: "o1".into(),
                headers: doc! { "tenant": "t1" },
            })
            .into(),
            ..row
        };
        assert_eq!(decode(&encode(&named).unwrap()).unwrap(), named);
    }

    #[test]
    fn foreign_id_types_round_trip() {
        for id in [
            Bson::from("0190163d8694739b8f0c1d3a9d2b6c11"),
            Bson::from("anything at all"),
            Bson::from(ObjectId::new()),
            Bson::from(bson::Uuid::new()),
        ] {
            let row = decode_doc(row(id.clone())).unwrap();
            assert_eq!(id::to_bson(&row.id), id);
        }
    }

    #[test]
    fn accepts_any_numeric_type() {
        for pending in [Bson::Int32(5), Bson::Int64(5), Bson::Double(5.9)] {
            assert_eq!(decode_doc(row_with("pending", pending)).unwrap().pending, 5);
        }
        assert_eq!(decode_doc(row_with("lane", 7.0)).unwrap().lane, 7);
        let decimal: bson::Decimal128 = "7.0".parse().unwrap();
        assert_eq!(decode_doc(row_with("lane", decimal)).unwrap().lane, 7);
        let decimal: bson::Decimal128 = "5".parse().unwrap();
        assert_eq!(decode_doc(row_with("pending", decimal)).unwrap().pending, 5);
    }

    fn row_with_all(fields: Document) -> Result<Row, String> {
        let mut row = row("x");
        row.extend(fields);
        decode_doc(row)
    }

    #[test]
    fn sequence_and_schedule_round_trip() {
        let numbered = row_with_all(doc! { "key": "k", "seq": 2.0 }).unwrap();
        let key = "k".into();
        let number = 2;
        assert_eq!(numbered.sequence, Some(Sequence { key, number }));

        let date = bson::DateTime::from_millis(5);
        let scheduled = row_with_all(doc! { "key": "k", "seq": 2, "notBefore": date }).unwrap();
        assert_eq!(scheduled.not_before, Some(5));
        assert_eq!(scheduled.sequence, None);

        let plain = row_with_all(doc! { "key": 7, "seq": null, "notBefore": null }).unwrap();
        assert!(plain.sequence.is_none() && plain.not_before.is_none());

        for row in [numbered, scheduled, plain] {
            assert_eq!(decode(&encode(&row).unwrap()).unwrap(), row);
        }
    }

    #[test]
    fn rejects_invalid_sequence_or_schedule() {
        let late = bson::DateTime::from_millis(6);
        for (fields, problem) in [
            (doc! { "key": "k", "seq": 0 }, "seq is not"),
            (doc! { "key": "k", "seq": "1" }, "seq is not"),
            (doc! { "seq": 1 }, "key is not"),
            (doc! { "key": 7, "seq": 1 }, "key is not"),
            (doc! { "key": "", "seq": 1 }, "key is not"),
            (doc! { "key": "é".repeat(128), "seq": 1 }, "key is not"),
            (doc! { "notBefore": 5 }, "notBefore is not"),
            (doc! { "notBefore": late }, "pending is earlier"),
        ] {
            let text = row_with_all(fields).unwrap_err();
            assert!(text.contains(problem), "{text}");
        }
    }

    #[test]
    fn ignores_unknown_fields() {
        assert!(decode_doc(row_with("tenant", "t")).is_ok());
    }

    #[test]
    fn malformed_error_names_row_and_field() {
        let malformed = [
            (row_with("lane", 128), "lane"),
            (row_with("lane", -1), "lane"),
            (row_with("lane", "3"), "lane"),
            (row_with("lane", 1.5), "lane"),
            (
                row_with("lane", "1.5".parse::<bson::Decimal128>().unwrap()),
                "lane",
            ),
            (row_with("pending", "now"), "pending"),
            (row_with("headers", "tenant"), "headers"),
            (row_with("event", 1), "event"),
            (row_with("event", doc! { "state": 1 }), "event.state"),
            (row_with("event", doc! {}), "neither state"),
            (row_with("event", doc! { "name": 1 }), "event.name"),
            (
                row_with("event", doc! { "name": "order placed" }),
                "event.name",
            ),
            (
                row_with("event", doc! { "state": {}, "origin": 1 }),
                "event.origin",
            ),
        ];

        for (document, field) in malformed {
            let text = decode_doc(document.clone()).unwrap_err();
            assert!(
                text.starts_with("row x") && text.contains(field),
                "{document}: {text}"
            );
        }

        assert!(decode_doc(row(7)).unwrap_err().starts_with("row 7"));
    }

    #[test]
    fn rejects_digest_mismatch() {
        let row = Row {
            id: RowId::Text("x".into()),
            lane: 3,
            pending: 5,
            sequence: None,
            not_before: None,
            stamp: None,
            is_toa_managed: false,
            trail: Vec::new(),
            event: RawEvent::from({
                let mut change = Change::changed(doc! { "a": 1, "b": 1 }, doc! { "a": 2 });
                change.input = "in".into();
                change
            }),
        };

        let signed = encode_with_digest(&row).unwrap();
        assert_eq!(decode(&signed).unwrap(), row);

        let signed = Document::try_from(signed).unwrap();
        let altered = |change: fn(&mut Document)| {
            let mut altered = signed.clone();
            change(&mut altered);
            decode_doc(altered)
        };

        let swap = |row: &mut Document| {
            let event = row.get_document_mut("event").unwrap();
            event.insert("origin", doc! { "b": 1, "a": 1 });
        };
        assert!(
            altered(swap).is_ok(),
            "field order must not affect the digest"
        );

        let edit = |row: &mut Document| {
            let event = row.get_document_mut("event").unwrap();
            event.insert("state", doc! { "a": 3 });
        };
        let text = altered(edit).unwrap_err();
        assert!(
            text.starts_with("row x") && text.contains("digest"),
            "{text}"
        );

        for digest in [
            Bson::from("text"),
            1.into(),
            bson::Binary {
                subtype: BinarySubtype::Generic,
                bytes: vec![0; 31],
            }
            .into(),
        ] {
            let mut row = signed.clone();
            row.insert("digest", digest);
            assert!(decode_doc(row).is_err());
        }
    }

    #[test]
    fn encode_rejects_null_in_key() {
        let event = Change::created(doc! { "a\0b": 1 }).into();
        assert!(RawEvent::encode(&event).is_err());
    }
}
