//! Reads what operators see of a row, which may be malformed.

use bson::{Bson, Document, RawBsonRef, RawDocument, doc};

use crate::{
    model::row::Date,
    store::{
        RemainingRoutes, StoredId,
        inspect::RowSummary,
        mongo::{codec, schema::ddl::EVENT_KEY_PATHS},
        state,
    },
};

/// Returns an aggregation expression for the key of the event at the field path `event`.
pub(crate) fn event_key_expr(event: &str) -> Bson {
    let paths = EVENT_KEY_PATHS.iter();
    paths.rfold(Bson::Null, |fallback, path| {
        Bson::from(doc! { "$ifNull": [format!("{event}.{path}"), fallback] })
    })
}

pub(super) fn summary_projection() -> Document {
    let content = ["origin", "state", "trailers", "input", "payload"];
    let fields = content.map(|field| (format!("event.{field}"), Bson::Int32(0)));
    fields.into_iter().collect()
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

pub(crate) fn summarize(raw: &RawDocument) -> RowSummary {
    let number = |field: &str| codec::get_i64(raw, field);
    let date = |field: &str| raw.get_datetime(field).ok().map(Date::from);
    let is_published = raw.get_bool("published").unwrap_or(false);

    let event = raw.get_document("event").ok();
    let event_key = || EVENT_KEY_PATHS.iter().find_map(|it| display_at(event?, it));
    // A query that projects the state away computes `_eventKey` first.
    let key = display_at(raw, "key").or_else(|| display_at(raw, "_eventKey"));

    RowSummary {
        id: display_id(raw),
        lane: number("lane"),
        is_published,
        pending: number("pending").map(Date),
        not_before: date("notBefore"),
        published_at: date("publishedAt"),
        outstanding: match state::parse_remaining(raw) {
            _ if is_published => Some(Vec::new()),
            Ok(RemainingRoutes::Only(deliveries)) => Some(deliveries),
            Ok(RemainingRoutes::All) | Err(_) => None,
        },
        dead: state::parse_dead(raw),
        skipped: state::parse_skipped(raw),
        reopened: state::parse_reopened(raw),
        evidence: codec::read_evidence(raw),
        name: event.and_then(|event| Some(event.get_str("name").ok()?.to_owned())),
        key: key.or_else(event_key),
        seq: number("seq"),
    }
    .with_abandoned()
}
