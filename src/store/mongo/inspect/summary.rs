//! Reads what operators see of a row, which may be malformed.

use bson::{Bson, RawBsonRef, RawDocument};

use crate::{
    model::row::{Date, EventKind, RowRef},
    store::{
        RemainingRoutes, Store, StoredId,
        inspect::{RowMatch, RowSummary},
        mongo::{MongoStore, codec},
        state,
    },
};

/// Where an event stores its key, in order of precedence. Toa names the entity id `id`.
pub(super) const EVENT_KEY_PATHS: [&str; 3] = ["key", "state._id", "state.id"];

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

impl MongoStore {
    /// A query that leaves out the payload must compute the fields `_bytes` and `_hasState` first.
    pub(super) fn to_match(
        &self,
        component: &str,
        raw: &RawDocument,
        needs_validation: bool,
    ) -> RowMatch {
        let row = summarize(raw);
        let has_state = raw.get_bool("_hasState").unwrap_or_else(|_| {
            raw.get_document("event")
                .is_ok_and(|event| event.get_document("state").is_ok())
        });
        let diagnosis = needs_validation.then(|| self.diagnose(raw)).flatten();
        RowMatch {
            component: component.to_owned(),
            collection: self.collection().to_owned(),
            problem: diagnosis.map(|it| it.message),
            bytes: codec::get_i64(raw, "_bytes")
                .map_or(raw.as_bytes().len() as u64, i64::unsigned_abs),
            stored: RowRef {
                id: codec::read_id(raw, "_id").unwrap_or_else(|| StoredId::from_bson(Bson::Null)),
                stamp: codec::read_stamp(raw),
            },
            is_toa_managed: codec::is_toa_managed(raw),
            has_sink: false,
            kind: if row.name.is_some() && !has_state {
                EventKind::Named
            } else {
                EventKind::Change
            },
            row,
        }
    }
}
