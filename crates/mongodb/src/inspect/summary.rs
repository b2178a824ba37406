//! Reads what operators see of a row, which may be malformed.

use bson::{Bson, Document, RawBsonRef, RawDocument, doc};
use toa_outbox_core::{
    model::row::Date,
    store::{
        RemainingRoutes, StoredId,
        inspect::{PrimaryKey, RowSummary},
        state,
    },
};

use crate::{codec, schema::ddl::EVENT_KEY_PATHS};

/// Returns an aggregation expression for the key of the event at the field path `event`.
pub(crate) fn event_key_expr(event: &str) -> Bson {
    EVENT_KEY_PATHS.iter().rfold(Bson::Null, |fallback, path| {
        Bson::from(doc! { "$ifNull": [format!("{event}.{path}"), fallback] })
    })
}

pub(super) fn summary_projection() -> Document {
    ["origin", "state", "trailers", "input", "payload"]
        .into_iter()
        .map(|field| (format!("event.{field}"), Bson::Int32(0)))
        .collect()
}

pub(super) fn primary_key(raw: &RawDocument) -> PrimaryKey {
    let id = codec::read_id(raw, "_id");
    PrimaryKey::from_bson(id.map_or(Bson::Null, |id| id.to_bson()))
}

pub(super) fn display_id(raw: &RawDocument) -> String {
    codec::display_field(raw, "_id").unwrap_or_else(|| "null".into())
}

/// Returns the displayed value at a dotted path, or `None` if it is missing or null.
fn display_at(document: &RawDocument, path: &str) -> Option<String> {
    if let Some((field, rest)) = path.split_once('.') {
        return display_at(document.get_document(field).ok()?, rest);
    }
    match document.get(path).ok()?? {
        RawBsonRef::Null => None,
        value => Some(StoredId::from_bson(value.try_into().unwrap_or_default()).to_string()),
    }
}

/// Reads each field that is valid, and leaves the others empty.
///
/// If another program marked the row as published while it still listed deliveries, those count as
/// abandoned, and are shown as skipped.
pub(crate) fn summarize(raw: &RawDocument) -> RowSummary {
    let number = |field: &str| codec::get_i64(raw, field);
    let date = |field: &str| raw.get_datetime(field).ok().map(Date::from);
    let is_published = raw.get_bool("published").unwrap_or(false);

    let event = raw.get_document("event").ok();
    let event_key = || {
        EVENT_KEY_PATHS
            .iter()
            .find_map(|path| display_at(event?, path))
    };
    // Prefer the ordering key to the event's own key or entity id. A query that omits the payload
    // provides the latter as `_eventKey`.
    let key = display_at(raw, "key").or_else(|| display_at(raw, "_eventKey"));

    // `None` means outstanding on every registered route: the row is new, or its list is malformed.
    let outstanding = if is_published {
        Some(Vec::new())
    } else if let Ok(RemainingRoutes::Only(deliveries)) = state::parse_remaining(raw) {
        Some(deliveries)
    } else {
        None
    };

    RowSummary {
        id: display_id(raw),
        lane: number("lane"),
        is_published,
        pending: number("pending").map(Date),
        not_before: date("notBefore"),
        published_at: state::finished_at(date("publishedAt")),
        outstanding,
        dead: state::parse_dead(raw),
        skipped: state::parse_skipped(raw),
        reopened: state::parse_reopened(raw),
        history: state::parse_history(raw),
        first_published_at: state::parse_first_published_at(raw),
        evidence: codec::read_evidence(raw),
        name: event.and_then(|event| Some(event.get_str("name").ok()?.to_owned())),
        key: key.or_else(event_key),
        seq: number("seq"),
    }
    .with_abandoned()
}
