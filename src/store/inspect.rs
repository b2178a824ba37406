//! The filters and results of the row queries of the CLI and console.

mod failures;
mod ids;
mod malformed;
mod merge;
pub(crate) mod parse;
mod query;

use bson::{Document, RawBsonRef, RawDocument};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::{RemainingRoutes, codec, state};
use crate::{
    error::Result,
    model::{
        route::{NAMED_PREFIX, RouteId},
        row::{Date, now_millis},
        transition::{DeadDelivery, PARKED, PendingDelivery, SkipCause, SkippedDelivery},
    },
};

pub(crate) use failures::FailureStats;
pub(super) use failures::{MAX_LABELS, MAX_REASONS};
pub(super) use ids::display_id;
pub(crate) use ids::id_candidates;
pub(crate) use malformed::{InvalidRows, MAX_UNREADABLE, ScanDepth, UnreadableReport};
pub(super) use malformed::{SAMPLE_ROWS, SCAN_TIMEOUT};
pub(crate) use merge::MergedStream;
pub(crate) use query::{Filter, RowMatch, SCAN_WINDOW, StateFilter};

/// A row without its payload. Can also represent a malformed row.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RowSummary {
    pub(crate) id: String,
    pub(crate) lane: Option<i64>,
    #[serde(rename = "published")]
    pub(crate) is_published: bool,
    pub(crate) pending: Option<Date>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) not_before: Option<Date>,
    pub(crate) published_at: Option<Date>,
    /// `None` if the row is outstanding on every registered route.
    pub(crate) outstanding: Option<Vec<PendingDelivery>>,
    pub(crate) dead: Vec<DeadDelivery>,
    pub(crate) skipped: Vec<SkippedDelivery>,
    #[serde(skip)]
    reopened: Vec<(RouteId, u32)>,
    #[serde(skip)]
    routed: Option<Vec<i32>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    /// The ordering key, or else the key of a named event or the id of the changed entity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) seq: Option<i64>,
}

pub(crate) enum RouteState<'a> {
    /// Not outstanding, dead or skipped, which includes routes that never applied to the row.
    Delivered,
    /// Implicitly outstanding, because the row has no `deliveries`.
    Unattempted,
    Outstanding(&'a PendingDelivery),
    Dead(&'a DeadDelivery),
    Skipped(&'a SkippedDelivery),
}

/// Where an event stores its key, in order of precedence. Toa names the entity id `id`.
pub(super) const EVENT_KEY_PATHS: [&str; 3] = ["key", "state._id", "state.id"];

/// Returns a row without the fields that a store adds for its own use.
pub(crate) fn stored_fields(raw: &RawDocument) -> bson::error::Result<Document> {
    let fields = Document::try_from(raw)?.into_iter();
    let added = [
        "_bytes",
        "_json",
        "_headers",
        "_problem",
        codec::STAMP_FIELD.as_str(),
    ];
    Ok(fields
        .filter(|(name, _)| !added.contains(&&**name))
        .collect())
}

/// Returns the displayed value at a dotted path, or `None` if it is missing or null.
fn display_at(document: &RawDocument, path: &str) -> Option<String> {
    if let Some((field, rest)) = path.split_once('.') {
        return display_at(document.get_document(field).ok()?, rest);
    }
    match document.get(path).ok()?? {
        RawBsonRef::Null => None,
        value => Some(codec::display_value(value)),
    }
}

impl RowSummary {
    pub(crate) fn from_raw(raw: &RawDocument) -> Self {
        let number = |field: &str| codec::get_i64(raw, field);
        let published_at = raw.get_datetime("publishedAt").ok();
        let is_published = raw.get_bool("published").unwrap_or(false);
        let event = raw.get_document("event").ok();
        // A query that projects the state away computes `_eventKey` first.
        let key = display_at(raw, "key")
            .or_else(|| display_at(raw, "_eventKey"))
            .or_else(|| {
                EVENT_KEY_PATHS
                    .iter()
                    .find_map(|path| display_at(event?, path))
            });
        Self {
            id: display_id(raw),
            lane: number("lane"),
            is_published,
            pending: number("pending").map(Date),
            not_before: raw.get_datetime("notBefore").ok().map(Date::from),
            published_at: published_at.map(Date::from),
            outstanding: match state::parse_remaining(raw) {
                _ if is_published => Some(Vec::new()),
                Ok(RemainingRoutes::Only(deliveries)) => Some(deliveries),
                Ok(RemainingRoutes::All) | Err(_) => None,
            },
            dead: state::parse_dead(raw),
            skipped: state::parse_skipped(raw),
            reopened: state::parse_reopened(raw),
            routed: state::parse_routed(raw),
            name: event.and_then(|event| Some(event.get_str("name").ok()?.to_owned())),
            key,
            seq: number("seq"),
        }
    }

    /// Returns when the row is due if it is scheduled for later, by the local clock.
    pub(crate) fn scheduled_for(&self) -> Option<Date> {
        let is_new = self.outstanding.is_none();
        self.not_before.filter(|due| is_new && due.0 > now_millis())
    }

    /// Returns `route` with the name of a named event in place of its pattern.
    pub(crate) fn display_route(&self, route: &RouteId) -> RouteId {
        route.for_event(self.name.as_deref())
    }

    /// Serializes the row with each delivery's `label` as in [`Self::display_route`]. A replaced
    /// pattern moves to `routeLabel`.
    fn serialize_with_name<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Some(name) = &self.name else {
            return self.serialize(serializer);
        };
        let mut row = json!(self);
        for list in ["outstanding", "dead", "skipped"] {
            for entry in row[list].as_array_mut().into_iter().flatten() {
                let label = entry["label"].as_str().unwrap_or_default();
                if label.starts_with(NAMED_PREFIX) {
                    let pattern = entry["label"].take();
                    entry["label"] = Value::from(name.as_str());
                    entry["routeLabel"] = pattern;
                }
            }
        }
        row.serialize(serializer)
    }

    /// Returns `true` if the delivery on `route` waits for an earlier row of its key.
    pub(crate) fn is_parked(&self, route: &RouteId) -> bool {
        let mut outstanding = self.outstanding.iter().flatten();
        outstanding.any(|entry| entry.route == *route && entry.next_attempt_at == Some(PARKED))
    }

    /// Returns `(is_dead, route, last_error)` for each entry of `deliveries` and `dead`.
    pub(crate) fn unfinished(&self) -> impl Iterator<Item = (bool, &RouteId, Option<&str>)> {
        let outstanding = self.outstanding.iter().flatten();
        let outstanding = outstanding.map(|entry| (false, &entry.route, entry.error.as_deref()));
        let dead = self.dead.iter();
        outstanding.chain(dead.map(|dead| (true, &dead.route, Some(&*dead.error))))
    }

    pub(crate) fn state(&self, route: &RouteId) -> RouteState<'_> {
        if let Some(dead) = self.dead.iter().find(|dead| dead.route == *route) {
            return RouteState::Dead(dead);
        }
        let Some(outstanding) = &self.outstanding else {
            return RouteState::Unattempted;
        };
        let delivery = outstanding.iter().find(|delivery| delivery.route == *route);
        let skipped = self.skipped.iter().find(|skipped| skipped.route == *route);
        match (delivery, skipped) {
            (Some(delivery), _) => RouteState::Outstanding(delivery),
            (None, Some(skipped)) => RouteState::Skipped(skipped),
            (None, None) => RouteState::Delivered,
        }
    }

    /// Returns how often `route` was replayed, or `None` if it was never replayed or backfilled.
    pub(crate) fn replays(&self, route: &RouteId) -> Option<u32> {
        let entry = self.reopened.iter().find(|(other, _)| other == route);
        entry.map(|(_, replays)| *replays)
    }

    /// Adds `route` to `skipped` if it was not in effect when the row was routed. A row that Toa
    /// completed does not record its routes, so its time is compared with the registration's,
    /// `since`. Must agree with the query's `predates`.
    pub(crate) fn skip_if_predates(&mut self, route: &RouteId, since: Date) {
        let predates = match &self.routed {
            Some(routed) => !routed.contains(&route.fingerprint()),
            None => self.published_at.is_some_and(|at| at < since),
        };
        if predates
            && self.replays(route).is_none()
            && matches!(self.state(route), RouteState::Delivered)
        {
            self.skipped.push(SkippedDelivery {
                route: route.clone(),
                replays: 0,
                cause: SkipCause::BeforeStart,
                partition: None,
                at: since,
            });
        }
    }
}
