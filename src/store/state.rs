//! A row's delivery state and its transitions. Each transition is atomic per row.
//!
//! ```js
//! { _id, lane, pending, event,
//!   published: false,  // without `deliveries`: outstanding on every registered route
//!   deliveries: [{ sink, label, nextAttemptAt, replays, attempts, error }],  // still outstanding
//!   dead: [{ sink, label, replays, attempts, error, at }],                   // dead letters
//!   publishedAt }      // set once nothing is outstanding or dead; the TTL index uses it
//! ```
//!
//! Empty arrays are removed. `published` is `true` once nothing is outstanding.
//!
//! Instances may complete the same row concurrently, because an update changes only its own routes.
//! A failure applies only to the [`Attempt`] it belongs to, so a late one cannot undo newer state.
//! A success always applies.
//!
//! Completing a row without `deliveries` requires knowing every registered route. Such updates
//! therefore carry the time of the registry snapshot, and match nothing once it is
//! [`REGISTRY_MAX_AGE`] old by the server's clock. A row that another instance has completed does
//! not match either, so the caller tells the two cases apart by its own clock.
//!
//! `nextAttemptAt` is the earliest time at which any instance may attempt the delivery, in Unix
//! milliseconds of server time. It starts as the row's `pending`. It is absent for deliveries that
//! an ordered sink's cursor schedules.

use std::{sync::Arc, time::Duration};

use bson::{Bson, DateTime, Document, RawBsonRef, RawDocument, doc};
use serde::{Serialize, Serializer};

use super::{codec, millis, server_now};
use crate::model::{
    route::RouteId,
    row::{Date, EventKind, RowId},
};

/// How long a registry snapshot may be used to complete rows, by the server's clock.
pub(crate) const REGISTRY_MAX_AGE: Duration = if cfg!(test) {
    // Shortened so that tests can outwait it.
    Duration::from_millis(400)
} else {
    Duration::from_secs(10)
};

const MAX_ERROR_LEN: usize = 256;

/// Identifies one attempt of a delivery. Later attempts compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub(crate) struct Attempt {
    /// The number of operator replays before this attempt.
    pub(crate) replays: u32,
    /// The number of failed attempts since the last replay.
    pub(crate) attempts: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum RemainingRoutes {
    #[default]
    All,
    /// Only these routes. Empty if the row is published.
    Only(Vec<PendingDelivery>),
}

impl RemainingRoutes {
    /// Returns `true` if `route` is outstanding. Assumes that it is registered.
    pub(crate) fn contains(&self, route: &RouteId) -> bool {
        match self {
            Self::All => true,
            Self::Only(pending) => pending.iter().any(|pending| pending.route == *route),
        }
    }
}

/// An entry of a row's `deliveries` array.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PendingDelivery {
    #[serde(flatten)]
    pub(crate) route: RouteId,
    /// In Unix milliseconds. `None` if an ordered sink's cursor schedules the delivery.
    #[serde(serialize_with = "as_date")]
    pub(crate) next_attempt_at: Option<i64>,
    #[serde(flatten)]
    pub(crate) attempt: Attempt,
    pub(crate) error: Option<String>,
}

fn as_date<S: Serializer>(millis: &Option<i64>, serializer: S) -> Result<S::Ok, S::Error> {
    millis.map(Date).serialize(serializer)
}

/// An entry of a row's `dead` array.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg(feature = "sidecar")]
pub(crate) struct DeadDelivery {
    #[serde(flatten)]
    pub(crate) route: RouteId,
    #[serde(flatten)]
    pub(crate) attempt: Attempt,
    pub(crate) error: String,
    /// When it was dead-lettered. Distinguishes successive dead letters on the same route.
    #[serde(rename = "deadAt")]
    pub(crate) at: Date,
}

/// The result of a delivery attempt, to be recorded in the row.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum DeliveryUpdate {
    Delivered,
    Failed {
        attempt: Attempt,
        delay: Duration,
        error: Arc<str>,
    },
    Dead {
        attempt: Attempt,
        error: Arc<str>,
    },
    /// Retry after `delay`, without counting a failed attempt.
    Postponed {
        attempt: Attempt,
        delay: Duration,
        error: Arc<str>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RegisteredRoute {
    pub(crate) route: RouteId,
    pub(crate) is_ordered: bool,
    /// Set by a row's writer on routes that it does not serve. Other instances may then deliver
    /// immediately instead of waiting until `pending`.
    pub(crate) is_remote: bool,
}

/// The routes registered for one outbox as of `read_at` (server time, Unix milliseconds).
#[derive(Clone, Debug, Default)]
pub(crate) struct RegisteredRoutes {
    pub(crate) routes: Vec<RegisteredRoute>,
    pub(crate) read_at: i64,
}

impl RegisteredRoutes {
    pub(crate) fn for_writer(mut self, serves: impl Fn(&RouteId) -> bool) -> Self {
        for registered in &mut self.routes {
            registered.is_remote = !serves(&registered.route);
        }
        self
    }
}

/// A state change of rows, as a MongoDB filter and update.
#[derive(Clone)]
pub(crate) struct Transition {
    pub(super) filter: Document,
    pub(super) update: mongodb::options::UpdateModifications,
}

#[cfg(test)]
impl Transition {
    pub(crate) fn filter_mut(&mut self) -> &mut Document {
        &mut self.filter
    }

    #[cfg(feature = "sidecar")]
    pub(crate) fn update_mut(&mut self) -> &mut [Document] {
        match &mut self.update {
            mongodb::options::UpdateModifications::Pipeline(stages) => stages,
            _ => &mut [],
        }
    }

    #[cfg(feature = "sidecar")]
    pub(crate) async fn execute(
        self,
        rows: &mongodb::Collection<Document>,
    ) -> mongodb::error::Result<()> {
        rows.update_many(self.filter, self.update).await.map(drop)
    }
}

impl Transition {
    /// Builds a pipeline that expands a missing `deliveries` to the `registered` routes, applies
    /// `changes`, and recomputes `published` and `publishedAt`.
    fn new(
        filter: Document,
        registered: &[RegisteredRoute],
        changes: impl IntoIterator<Item = Document>,
    ) -> Self {
        let stages = [expand_deliveries(registered)].into_iter();
        let stages = stages.chain(changes).chain(finalize_stages());
        Self {
            filter,
            update: stages.collect::<Vec<_>>().into(),
        }
    }
}

/// Marks rows as delivered on every registered route. This cheap update covers the common case.
/// It skips rows that have `deliveries` or `dead` or are already published; use [`complete`] then.
pub(crate) fn mark_published(ids: &[RowId], registry: &RegisteredRoutes) -> Transition {
    let filter = doc! {
        "_id": { "$in": encode_ids(ids) },
        "published": false,
        "deliveries": null,
        "dead": null,
        "$expr": is_fresh(registry.read_at),
    };
    let update = doc! { "$set": { "published": true }, "$currentDate": { "publishedAt": true } };
    Transition {
        filter,
        update: update.into(),
    }
}

/// Records the results of some routes. Idempotent, and safe to apply out of order.
pub(crate) fn complete(
    ids: &[RowId],
    registry: &RegisteredRoutes,
    updates: &[(RouteId, DeliveryUpdate)],
) -> Transition {
    let delivered = updates
        .iter()
        .filter(|(_, update)| *update == DeliveryUpdate::Delivered);
    let delivered: Vec<Bson> = delivered.map(|(route, _)| route_key(route)).collect();
    let mut changes = Vec::new();
    if !delivered.is_empty() {
        let is_delivered = doc! { "$in": [entry_key(), delivered] };
        changes.push(doc! { "$set": {
            "deliveries": without("$deliveries", &is_delivered),
            "dead": without("$dead", &is_delivered),
        } });
    }
    changes.extend(
        updates
            .iter()
            .filter_map(|(route, update)| failure_stage(route, update)),
    );
    Transition::new(unfinished_filter(ids, registry), &registry.routes, changes)
}

fn failure_stage(route: &RouteId, update: &DeliveryUpdate) -> Option<Document> {
    Some(match update {
        DeliveryUpdate::Delivered => return None,
        DeliveryUpdate::Postponed {
            attempt,
            delay,
            error,
        } => {
            let fields = doc! { "nextAttemptAt": now_plus(*delay), "error": literal(error) };
            doc! { "$set": { "deliveries": update_entries(&matches_attempt(route, *attempt), &fields) } }
        }
        DeliveryUpdate::Failed {
            attempt,
            delay,
            error,
        } => {
            let fields = doc! {
                "nextAttemptAt": now_plus(*delay),
                "attempts": i64::from(attempt.attempts) + 1,
                "error": literal(error),
            };
            doc! { "$set": { "deliveries": update_entries(&matches_attempt(route, *attempt), &fields) } }
        }
        DeliveryUpdate::Dead { attempt, error } => {
            let fields = doc! {
                "attempts": i64::from(attempt.attempts) + 1,
                "error": literal(error),
                "at": "$$NOW",
            };
            move_to_dead(&matches_attempt(route, *attempt), fields)
        }
    })
}

/// Dead-letters the deliveries on an orphaned route, attempted or not, so they can be replayed.
pub(crate) fn dead_letter_orphans(
    ids: &[RowId],
    registry: &RegisteredRoutes,
    route: &RouteId,
) -> Transition {
    let error = doc! { "$ifNull": ["$$this.error", "no instance serves this sink and label"] };
    let fields = doc! {
        "attempts": { "$ifNull": ["$$this.attempts", 0_i64] },
        "error": error,
        "at": "$$NOW",
    };
    let stage = move_to_dead(&matches_route(route), fields);
    Transition::new(unfinished_filter(ids, registry), &registry.routes, [stage])
}

/// Makes a dead letter outstanding again, unless it has changed since `dead` was read.
#[cfg(feature = "sidecar")]
pub(crate) fn replay(id: &Bson, dead: &DeadDelivery) -> Transition {
    let replays = doc! { "$add": [{ "$ifNull": ["$$this.replays", 0_i64] }, 1_i64] };
    let entry = doc! { "sink": "$$this.sink", "label": "$$this.label", "nextAttemptAt": server_now(), "replays": replays };
    let is_replayed = matches_route(&dead.route);
    let entries = doc! { "$filter": { "input": "$dead", "cond": is_replayed.clone() } };
    let entries = doc! { "$map": { "input": entries, "in": entry } };
    let change = doc! { "$set": {
        "deliveries": { "$concatArrays": ["$deliveries", entries] },
        "dead": without("$dead", &is_replayed),
    } };
    Transition::new(dead_letter_filter(id, dead), &[], [change])
}

/// Removes a dead letter, unless it has changed since `dead` was read.
#[cfg(feature = "sidecar")]
pub(crate) fn discard(id: &Bson, dead: &DeadDelivery) -> Transition {
    let change = doc! { "$set": { "dead": without("$dead", &matches_route(&dead.route)) } };
    Transition::new(dead_letter_filter(id, dead), &[], [change])
}

pub(crate) fn expire_dead(ids: &[Bson], sink: &str, before: DateTime) -> Transition {
    let is_expired = doc! { "$and": [
        { "$eq": ["$$this.sink", { "$literal": sink }] },
        { "$lt": ["$$this.at", before] },
    ] };
    let filter = doc! {
        "_id": { "$in": ids.to_vec() },
        "dead": { "$exists": true },
        "$or": lists_its_deliveries(),
    };
    let change = doc! { "$set": { "dead": without("$dead", &is_expired) } };
    Transition::new(filter, &[], [change])
}

/// Makes a completed delivery outstanding again, leaving the row's other deliveries as they are.
/// Does not match if the delivery is outstanding or dead.
#[cfg(feature = "sidecar")]
pub(crate) fn reopen(id: &Bson, route: &RouteId) -> Transition {
    let (sink, label) = (&*route.sink, &*route.label);
    let absent = doc! { "$not": { "$elemMatch": { "sink": sink, "label": label } } };
    let filter = doc! {
        "_id": id.clone(),
        "$or": lists_its_deliveries(),
        "deliveries": &absent,
        "dead": &absent,
    };
    // A completed delivery has no entry, so there is no earlier `replays` to increment.
    let entry = doc! { "sink": literal(sink), "label": literal(label), "nextAttemptAt": server_now(), "replays": 1_i64 };
    let change = doc! { "$set": { "deliveries": { "$concatArrays": ["$deliveries", [entry]] } } };
    Transition::new(filter, &[], [change])
}

/// Makes a failed delivery due now. Does not match a delivery that was never attempted, which
/// keeps its schedule, or one that an ordered sink's cursor schedules.
#[cfg(feature = "sidecar")]
pub(crate) fn clear_backoff(id: &Bson, route: &RouteId) -> Transition {
    let failed = doc! {
        "sink": &*route.sink,
        "label": &*route.label,
        "error": { "$exists": true },
        "nextAttemptAt": { "$type": "number" },
    };
    let filter =
        doc! { "_id": id.clone(), "published": false, "deliveries": { "$elemMatch": failed } };
    let fields = doc! { "nextAttemptAt": { "$min": ["$$this.nextAttemptAt", server_now()] } };
    let change = doc! { "$set": { "deliveries": update_entries(&matches_route(route), &fields) } };
    Transition::new(filter, &[], [change])
}

/// Drops a removed route from `deliveries`, keeping its dead letters. Does not match if `read_at`
/// is stale, because the route may have been registered again.
pub(crate) fn remove_route(ids: &[Bson], route: &RouteId, read_at: i64) -> Transition {
    let has_route = doc! { "$elemMatch": { "sink": &*route.sink, "label": &*route.label } };
    let filter = doc! { "_id": { "$in": ids.to_vec() }, "deliveries": has_route, "$expr": is_fresh(read_at) };
    let change = doc! { "$set": { "deliveries": without("$deliveries", &matches_route(route)) } };
    Transition::new(filter, &[], [change])
}

/// Makes rows outstanding on `routes`, even if they are published. Backfills a new ordered sink.
pub(super) fn add_routes(
    ids: &[Bson],
    routes: &[RouteId],
    registry: &RegisteredRoutes,
) -> Transition {
    let filter = doc! { "_id": { "$in": ids.to_vec() }, "$expr": is_fresh(registry.read_at) };
    let changes = routes.iter().map(|route| {
        let route_keys = |field: &str| doc! { "$map": { "input": field, "in": entry_key() } };
        let existing = doc! { "$concatArrays": [route_keys("$deliveries"), route_keys("$dead")] };
        let entry = doc! { "sink": literal(&route.sink), "label": literal(&route.label) };
        let appended = doc! { "$concatArrays": ["$deliveries", [entry]] };
        let is_other_kind = doc! { "$ne": [is_named(), route.kind() == EventKind::Named] };
        let unchanged = doc! { "$or": [is_other_kind, { "$in": [route_key(route), existing] }] };
        doc! { "$set": { "deliveries": { "$cond": [unchanged, "$deliveries", appended] } } }
    });
    Transition::new(filter, &registry.routes, changes)
}

/// Matches rows with outstanding or dead deliveries. Ignores `publishedAt`, which an operator who
/// resets `published` by hand may leave in place.
fn unfinished_filter(ids: &[RowId], registry: &RegisteredRoutes) -> Document {
    doc! {
        "_id": { "$in": encode_ids(ids) },
        "$nor": [{ "published": true, "dead": null }],
        "$expr": is_fresh(registry.read_at),
    }
}

/// Returns the `$or` clauses that exclude a row which is outstanding on every registered route. A
/// transition without a registry snapshot would otherwise complete those routes.
fn lists_its_deliveries() -> Bson {
    bson::bson!([{ "published": true }, { "deliveries": { "$type": "array" } }])
}

fn is_fresh(read_at: i64) -> Document {
    let until = DateTime::from_millis(read_at.saturating_add(millis(REGISTRY_MAX_AGE)));
    doc! { "$lt": ["$$NOW", until] }
}

/// Turns `deliveries` and `dead` into arrays. A missing `deliveries` becomes the registered routes
/// for the row's event kind, or an empty array if the row is published.
fn expand_deliveries(registered: &[RegisteredRoute]) -> Document {
    let all_routes: Vec<Document> = registered.iter().map(new_entry).collect();
    let routes_for = |kind: EventKind| {
        let routes = registered.iter().filter(|route| route.route.kind() == kind);
        routes.map(new_entry).collect::<Vec<_>>()
    };
    let implicit = doc! { "$switch": {
        "branches": [
            { "case": "$published", "then": [] },
            { "case": is_named(), "then": routes_for(EventKind::Named) },
            { "case": { "$eq": [{ "$type": "$event.state" }, "object"] }, "then": routes_for(EventKind::Change) },
        ],
        // A malformed row may turn out to be of either kind once it is repaired.
        "default": all_routes,
    } };
    // Another writer may have stored a non-array such as `dead: false`. It must not fail the batch.
    let array_or =
        |field: &str, default: Bson| doc! { "$cond": [{ "$isArray": field }, field, default] };
    doc! { "$set": { "deliveries": array_or("$deliveries", implicit.into()), "dead": array_or("$dead", Bson::Array(vec![])) } }
}

/// Returns an expression that is true for a named event. Must agree with [`codec::decode`].
fn is_named() -> Document {
    doc! { "$and": [
        { "$eq": [{ "$type": "$event.name" }, "string"] },
        { "$ne": [{ "$type": "$event.state" }, "object"] },
    ] }
}

fn new_entry(registered: &RegisteredRoute) -> Document {
    let route = &registered.route;
    let mut entry = doc! { "sink": literal(&route.sink), "label": literal(&route.label) };
    if !registered.is_ordered {
        // An invalid `pending` makes the delivery due now rather than failing the batch.
        let pending = doc! { "$convert": {
            "input": "$pending", "to": "long", "onError": server_now(), "onNull": server_now(),
        } };
        let due = if registered.is_remote {
            doc! { "$min": [pending, server_now()] }
        } else {
            pending
        };
        entry.insert("nextAttemptAt", due);
    }
    entry
}

fn finalize_stages() -> [Document; 2] {
    let is_complete = doc! { "$eq": [["$deliveries", "$dead"], [[], []]] };
    let remove_if_empty =
        |field: &str| doc! { "$cond": [{ "$eq": [field, []] }, "$$REMOVE", field] };
    [
        doc! { "$set": {
            "published": { "$eq": ["$deliveries", []] },
            "publishedAt": { "$cond": [is_complete, "$$NOW", "$$REMOVE"] },
        } },
        doc! { "$set": { "deliveries": remove_if_empty("$deliveries"), "dead": remove_if_empty("$dead") } },
    ]
}

fn without(list: &str, condition: &Document) -> Document {
    doc! { "$filter": { "input": list, "cond": { "$not": [condition.clone()] } } }
}

fn update_entries(condition: &Document, fields: &Document) -> Document {
    let merged = doc! { "$mergeObjects": ["$$this", fields.clone()] };
    doc! { "$map": { "input": "$deliveries", "in": { "$cond": [condition.clone(), merged, "$$this"] } } }
}

fn move_to_dead(condition: &Document, fields: Document) -> Document {
    let mut dead =
        doc! { "sink": "$$this.sink", "label": "$$this.label", "replays": "$$this.replays" };
    dead.extend(fields);
    let entries = doc! { "$filter": { "input": "$deliveries", "cond": condition.clone() } };
    let entries = doc! { "$map": { "input": entries, "in": dead } };
    doc! { "$set": {
        "deliveries": without("$deliveries", condition),
        "dead": { "$concatArrays": ["$dead", entries] },
    } }
}

fn matches_route(route: &RouteId) -> Document {
    doc! { "$eq": [entry_key(), route_key(route)] }
}

/// Matches the entry of `route` unless it has advanced past `attempt`. The stored count may be
/// lower, because an ordered sink counts attempts in its cursor.
fn matches_attempt(route: &RouteId, attempt: Attempt) -> Document {
    let number = |field: &str| doc! { "$ifNull": [field, 0_i64] };
    doc! { "$and": [
        matches_route(route),
        { "$eq": [number("$$this.replays"), i64::from(attempt.replays)] },
        { "$lte": [number("$$this.attempts"), i64::from(attempt.attempts)] },
    ] }
}

/// Matches on `at` too, so a delivery that was replayed and dead-lettered again does not match.
#[cfg(feature = "sidecar")]
fn dead_letter_filter(id: &Bson, dead: &DeadDelivery) -> Document {
    let entry = doc! { "sink": &*dead.route.sink, "label": &*dead.route.label, "at": dead.at };
    doc! { "_id": id.clone(), "dead": { "$elemMatch": entry }, "$or": lists_its_deliveries() }
}

/// Returns `[sink, label]` of an entry. Unlike `$concat`, this cannot fail on a non-string.
fn entry_key() -> Bson {
    vec!["$$this.sink", "$$this.label"].into()
}

fn route_key(route: &RouteId) -> Bson {
    doc! { "$literal": [&*route.sink, &*route.label] }.into()
}

/// Prevents a leading `$` from being parsed as a field path.
fn literal(text: &str) -> Bson {
    doc! { "$literal": text }.into()
}

fn now_plus(delay: Duration) -> Document {
    doc! { "$add": [server_now(), millis(delay)] }
}

fn encode_ids(ids: &[RowId]) -> Vec<Bson> {
    ids.iter().map(codec::id).collect()
}

/// Normalizes an error for storage to one line of at most [`MAX_ERROR_LEN`] characters. It is
/// trimmed because operators copy it into exact-match filters.
pub(crate) fn sanitize_error(reason: &str) -> Arc<str> {
    let line = reason.chars().map(|c| if c.is_control() { ' ' } else { c });
    line.take(MAX_ERROR_LEN).collect::<String>().trim().into()
}

pub(super) fn parse_remaining(raw: &RawDocument) -> Result<RemainingRoutes, &'static str> {
    let problem = "deliveries is not an array of { sink, label, ... } documents";
    match raw.get("deliveries").map_err(|_| problem)? {
        None | Some(RawBsonRef::Null) => Ok(RemainingRoutes::All),
        Some(RawBsonRef::Array(entries)) => entries
            .into_iter()
            .map(|entry| parse_delivery(entry.ok()?.as_document()?))
            .collect::<Option<_>>()
            .map(RemainingRoutes::Only)
            .ok_or(problem),
        Some(_) => Err(problem),
    }
}

#[cfg(feature = "sidecar")]
pub(crate) fn parse_dead(raw: &RawDocument) -> Vec<DeadDelivery> {
    let entries = raw.get_array("dead").into_iter().flatten();
    let entry = |entry: RawBsonRef<'_>| {
        let entry = entry.as_document()?;
        Some(DeadDelivery {
            route: parse_route(entry)?,
            attempt: parse_attempt(entry),
            error: entry.get_str("error").unwrap_or_default().to_owned(),
            at: entry.get_datetime("at").ok()?.into(),
        })
    };
    entries.filter_map(|value| entry(value.ok()?)).collect()
}

fn parse_delivery(entry: &RawDocument) -> Option<PendingDelivery> {
    Some(PendingDelivery {
        route: parse_route(entry)?,
        next_attempt_at: codec::get_i64(entry, "nextAttemptAt"),
        attempt: parse_attempt(entry),
        error: entry.get_str("error").ok().map(str::to_owned),
    })
}

fn parse_route(entry: &RawDocument) -> Option<RouteId> {
    Some(RouteId::new(
        entry.get_str("sink").ok()?,
        entry.get_str("label").ok()?,
    ))
}

fn parse_attempt(entry: &RawDocument) -> Attempt {
    let count = |field| codec::get_i64(entry, field).and_then(|count| u32::try_from(count).ok());
    Attempt {
        replays: count("replays").unwrap_or(0),
        attempts: count("attempts").unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitized_error_is_trimmed() {
        assert_eq!(&*sanitize_error("\tno such\naccount\n"), "no such account");
        let long = format!("{} and more", "x".repeat(MAX_ERROR_LEN - 1));
        assert_eq!(sanitize_error(&long).len(), MAX_ERROR_LEN - 1);
    }
}
