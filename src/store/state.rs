//! What a row owes, and every way in which that changes: each is one update of that one document.
//!
//! ```js
//! { _id, lane, pending, event, published: false,             // owes every registered route
//!   owed: [{ sink, label, due, replays, attempts, error }],  // what is left, once some of it is done or has failed
//!   dead: [{ sink, label, replays, attempts, error, at }],   // given up; the row is its own dead letter
//!   publishedAt }                                            // nothing is owed and nothing is dead: the server may reap it
//! ```
//!
//! No list is ever empty: it is absent then. `published` is true when nothing is owed, `publishedAt` is there when
//! nothing is dead either.
//!
//! **Any number of replicas may settle one row at once.** Each update changes only the routes that it is about, whatever the
//! others have become. A failure counts only for the attempt that it is of, by `replays` and `attempts` as they were when
//! that began, so that one which comes late undoes nothing; *done* always counts.
//!
//! **What is registered was read some time ago.** A row that does not say what it owes, owes every registered route, and
//! whoever settles it has to know them. A replica that was frozen for an hour does not. So every update says when the
//! registry was read, and the server refuses it if that is [`FRESH`] ago by its own clock. A refusal looks like a row that
//! somebody else has settled: nothing matches. The caller tells the two apart by its own clock.
//!
//! **`due`** is when a route may be tried next, in milliseconds since the epoch by the server's clock, and a promise that nobody
//! else does before. For a route that nobody has tried it is the row's `pending`. A route to an ordered sink has none: its
//! cursor says what is next.

use std::{sync::Arc, time::Duration};

use bson::{Bson, DateTime, Document, RawBsonRef, RawDocument, doc};
use serde::{Serialize, Serializer};

use super::{codec, millis, server_now};
use crate::model::{
    route::RouteId,
    row::{Date, EventKind, RowId},
};

/// How long what was read of the registry may be acted upon, by the server's clock.
pub(crate) const REGISTRY_MAX_AGE: Duration = if cfg!(test) {
    // What takes ten seconds is tried in less than one.
    Duration::from_millis(400)
} else {
    Duration::from_secs(10)
};

/// The most that is kept of why something failed, in characters.
const MAX_ERROR_LEN: usize = 256;

/// Which attempt to deliver a row by one route something is said of. A later one is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub(crate) struct Attempt {
    /// How often an operator had asked for it to be sent again when it began.
    pub(crate) replays: u32,
    /// How many had failed since then.
    pub(crate) attempts: u32,
}

/// What a row owes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum RemainingRoutes {
    /// Every route that is registered.
    #[default]
    All,
    /// These; none at all where it is published.
    Only(Vec<PendingDelivery>),
}

impl RemainingRoutes {
    /// Whether a registered route is owed.
    pub(crate) fn contains(&self, route: &RouteId) -> bool {
        match self {
            Self::All => true,
            Self::Only(pending) => pending.iter().any(|pending| pending.route == *route),
        }
    }
}

/// A route that a row says it owes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct PendingDelivery {
    #[serde(flatten)]
    pub(crate) route: RouteId,
    /// Nobody tries it before, in milliseconds since the epoch; none: it is an ordered sink's.
    #[serde(serialize_with = "as_date")]
    pub(crate) next_attempt_at: Option<i64>,
    #[serde(flatten)]
    pub(crate) attempt: Attempt,
    /// Why the last attempt failed.
    pub(crate) error: Option<String>,
}

fn as_date<S: Serializer>(millis: &Option<i64>, serializer: S) -> Result<S::Ok, S::Error> {
    millis.map(Date).serialize(serializer)
}

/// A route by which a row was given up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct DeadDelivery {
    #[serde(flatten)]
    pub(crate) route: RouteId,
    #[serde(flatten)]
    pub(crate) attempt: Attempt,
    pub(crate) error: String,
    /// When it was given up. One that was given up again is another.
    #[serde(rename = "deadAt")]
    pub(crate) at: Date,
}

/// What became of one route of a row, to be written down.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum DeliveryUpdate {
    /// The sink has it.
    Delivered,
    /// This attempt failed, and the next one comes after so long.
    Failed {
        attempt: Attempt,
        delay: Duration,
        error: Arc<str>,
    },
    /// This attempt failed, and was the last.
    Dead { attempt: Attempt, error: Arc<str> },
    /// It has to wait, for no fault of its own: nobody tries it for so long. Nothing is counted.
    Postponed {
        attempt: Attempt,
        delay: Duration,
        error: Arc<str>,
    },
}

/// A registered route, as those see it who settle rows.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RegisteredRoute {
    pub(crate) route: RouteId,
    /// Whether the order of the commits is kept to its sink.
    pub(crate) is_ordered: bool,
    /// Whether others may deliver it at once, because it is the writer who says so and does not serve it. Else they wait until
    /// `pending`.
    pub(crate) is_remote: bool,
}

/// All that is registered for a collection, and when the server was asked, in milliseconds since the epoch by its clock.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegisteredRoutes {
    pub(crate) routes: Vec<RegisteredRoute>,
    pub(crate) read_at: i64,
}

impl RegisteredRoutes {
    /// The same, as the writer of a row says it: what it does not serve itself need not wait for it.
    pub(crate) fn for_writer(mut self, serves: impl Fn(&RouteId) -> bool) -> Self {
        for registered in &mut self.routes {
            registered.is_remote = !serves(&registered.route);
        }
        self
    }
}

/// One update: which rows, and what it makes of them.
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

    /// Its stages, if it is a pipeline.
    pub(crate) fn update_mut(&mut self) -> &mut [Document] {
        match &mut self.update {
            mongodb::options::UpdateModifications::Pipeline(stages) => stages,
            _ => &mut [],
        }
    }

    pub(crate) async fn execute(
        self,
        rows: &mongodb::Collection<Document>,
    ) -> mongodb::error::Result<()> {
        rows.update_many(self.filter, self.update).await.map(drop)
    }
}

impl Transition {
    /// Has rows say what they owe, if they do not yet, changes that, and draws the conclusions. Those that do not say it owe all that
    /// is `registered`.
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

/// The rows of these ids that owe everything, and have no dead letter, are published: every registered route has them. That is nearly all there is, and costs the server least.
/// A row that does not match has been settled in part, or is published already: it needs [`settled`].
pub(crate) fn mark_published(ids: &[RowId], registry: &RegisteredRoutes) -> Transition {
    let filter = doc! {
        "_id": { "$in": encode_ids(ids) },
        "published": false,
        "owed": null,
        "dead": null,
        "$expr": is_fresh(registry.read_at),
    };
    let update = doc! { "$set": { "published": true }, "$currentDate": { "publishedAt": true } };
    Transition {
        filter,
        update: update.into(),
    }
}

/// What became of some routes of the rows of these ids. Safe to repeat, early, late or twice.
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
            "owed": without("$owed", &is_delivered),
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

/// What an attempt that was not taken makes of its route.
fn failure_stage(route: &RouteId, update: &DeliveryUpdate) -> Option<Document> {
    Some(match update {
        DeliveryUpdate::Delivered => return None,
        DeliveryUpdate::Postponed {
            attempt,
            delay,
            error,
        } => {
            let fields = doc! { "due": now_plus(*delay), "error": literal(error) };
            doc! { "$set": { "owed": update_entries(&matches_attempt(route, *attempt), &fields) } }
        }
        DeliveryUpdate::Failed {
            attempt,
            delay,
            error,
        } => {
            let fields = doc! {
                "due": now_plus(*delay),
                "attempts": i64::from(attempt.attempts) + 1,
                "error": literal(error),
            };
            doc! { "$set": { "owed": update_entries(&matches_attempt(route, *attempt), &fields) } }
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

/// Routes that nobody serves any more are given up, tried or not, so that they can be replayed.
pub(crate) fn dead_letter_orphans(
    ids: &[RowId],
    registry: &RegisteredRoutes,
    route: &RouteId,
) -> Transition {
    let error =
        doc! { "$ifNull": ["$$this.error", "no replica serves this label of the sink any more"] };
    let fields = doc! {
        "attempts": { "$ifNull": ["$$this.attempts", 0_i64] },
        "error": error,
        "at": "$$NOW",
    };
    let stage = move_to_dead(&matches_route(route), fields);
    Transition::new(unfinished_filter(ids, registry), &registry.routes, [stage])
}

/// A dead letter is delivered again, if it is still the one that was looked at.
pub(crate) fn replay(id: &Bson, dead: &DeadDelivery) -> Transition {
    let replays = doc! { "$add": [{ "$ifNull": ["$$this.replays", 0_i64] }, 1_i64] };
    let entry = doc! { "sink": "$$this.sink", "label": "$$this.label", "due": server_now(), "replays": replays };
    let is_replayed = matches_route(&dead.route);
    let entries = doc! { "$filter": { "input": "$dead", "cond": is_replayed.clone() } };
    let entries = doc! { "$map": { "input": entries, "in": entry } };
    let change = doc! { "$set": {
        "owed": { "$concatArrays": ["$owed", entries] },
        "dead": without("$dead", &is_replayed),
    } };
    Transition::new(dead_letter_filter(id, dead), &[], [change])
}

/// A dead letter is given up for good, if it is still the one that was looked at.
pub(crate) fn discard(id: &Bson, dead: &DeadDelivery) -> Transition {
    let change = doc! { "$set": { "dead": without("$dead", &matches_route(&dead.route)) } };
    Transition::new(dead_letter_filter(id, dead), &[], [change])
}

/// Every dead letter of a sink that was given up before a moment is given up for good.
pub(crate) fn expire_dead(ids: &[Bson], sink: &str, before: DateTime) -> Transition {
    let is_expired = doc! { "$and": [
        { "$eq": ["$$this.sink", { "$literal": sink }] },
        { "$lt": ["$$this.at", before] },
    ] };
    let filter = doc! { "_id": { "$in": ids.to_vec() }, "dead": { "$exists": true } };
    let change = doc! { "$set": { "dead": without("$dead", &is_expired) } };
    Transition::new(filter, &[], [change])
}

/// Makes a completed delivery outstanding again, leaving the row's other deliveries as they are.
/// Does not match if the delivery is outstanding or dead.
pub(crate) fn reopen(id: &Bson, route: &RouteId) -> Transition {
    let (sink, label) = (&*route.sink, &*route.label);
    let absent = doc! { "$not": { "$elemMatch": { "sink": sink, "label": label } } };
    let filter = doc! {
        "_id": id.clone(),
        "$or": [{ "published": true }, { "owed": { "$type": "array" } }],
        "owed": &absent,
        "dead": &absent,
    };
    // A completed delivery has no entry, so there is no earlier `replays` to increment.
    let entry = doc! { "sink": literal(sink), "label": literal(label), "due": server_now(), "replays": 1_i64 };
    let change = doc! { "$set": { "owed": { "$concatArrays": ["$owed", [entry]] } } };
    Transition::new(filter, &[], [change])
}

/// Makes a failed delivery due now. Does not match a delivery that was never attempted, which
/// keeps its schedule, or one that an ordered sink's cursor schedules.
pub(crate) fn clear_backoff(id: &Bson, route: &RouteId) -> Transition {
    let failed = doc! {
        "sink": &*route.sink,
        "label": &*route.label,
        "error": { "$exists": true },
        "due": { "$type": "number" },
    };
    let filter = doc! { "_id": id.clone(), "published": false, "owed": { "$elemMatch": failed } };
    let fields = doc! { "due": { "$min": ["$$this.due", server_now()] } };
    let change = doc! { "$set": { "owed": update_entries(&matches_route(route), &fields) } };
    Transition::new(filter, &[], [change])
}

/// A route that was removed is owed no more by these rows, which say that they owe it. What was given up stays. Refused where it may have
/// been registered again since the registry was `read`.
pub(crate) fn remove_route(ids: &[Bson], route: &RouteId, read_at: i64) -> Transition {
    let has_route = doc! { "$elemMatch": { "sink": &*route.sink, "label": &*route.label } };
    let filter =
        doc! { "_id": { "$in": ids.to_vec() }, "owed": has_route, "$expr": is_fresh(read_at) };
    let change = doc! { "$set": { "owed": without("$owed", &matches_route(route)) } };
    Transition::new(filter, &[], [change])
}

/// These rows owe a new route besides, whatever has become of them: an ordered sink begins with what the outbox holds.
pub(super) fn add_routes(
    ids: &[Bson],
    routes: &[RouteId],
    registry: &RegisteredRoutes,
) -> Transition {
    let filter = doc! { "_id": { "$in": ids.to_vec() }, "$expr": is_fresh(registry.read_at) };
    let changes = routes.iter().map(|route| {
        let route_keys = |field: &str| doc! { "$map": { "input": field, "in": entry_key() } };
        let existing = doc! { "$concatArrays": [route_keys("$owed"), route_keys("$dead")] };
        let entry = doc! { "sink": literal(&route.sink), "label": literal(&route.label) };
        let appended = doc! { "$concatArrays": ["$owed", [entry]] };
        let is_other_kind = doc! { "$ne": [is_named(), route.kind() == EventKind::Named] };
        let unchanged = doc! { "$or": [is_other_kind, { "$in": [route_key(route), existing] }] };
        doc! { "$set": { "owed": { "$cond": [unchanged, "$owed", appended] } } }
    });
    Transition::new(filter, &registry.routes, changes)
}

/// Those of which something is owed or dead. `publishedAt` does not tell: somebody may have set a row back by hand and left it.
fn unfinished_filter(ids: &[RowId], registry: &RegisteredRoutes) -> Document {
    doc! {
        "_id": { "$in": encode_ids(ids) },
        "$nor": [{ "published": true, "dead": null }],
        "$expr": is_fresh(registry.read_at),
    }
}

/// Whether the registry was read so lately that it may be acted upon.
fn is_fresh(read_at: i64) -> Document {
    let until = DateTime::from_millis(read_at.saturating_add(millis(REGISTRY_MAX_AGE)));
    doc! { "$lt": ["$$NOW", until] }
}

/// Has a row say what it owes: one that does not, owes all that is registered for its kind; or nothing, if it is published.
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
        // It cannot be read, and may become either once it is mended.
        "default": all_routes,
    } };
    // Another writer may have written `dead: false`, which is no list and must not stop the update of all other rows.
    let array_or =
        |field: &str, default: Bson| doc! { "$cond": [{ "$isArray": field }, field, default] };
    doc! { "$set": { "owed": array_or("$owed", implicit.into()), "dead": array_or("$dead", Bson::Array(vec![])) } }
}

/// Whether the event of a row is a message by name, as it is [read](codec::decode).
fn is_named() -> Document {
    doc! { "$and": [
        { "$eq": [{ "$type": "$event.name" }, "string"] },
        { "$ne": [{ "$type": "$event.state" }, "object"] },
    ] }
}

/// A route that nobody has tried.
fn new_entry(registered: &RegisteredRoute) -> Document {
    let route = &registered.route;
    let mut entry = doc! { "sink": literal(&route.sink), "label": literal(&route.label) };
    if !registered.is_ordered {
        // A `pending` that is no time keeps nobody away, and must not stop the update of all other rows.
        let pending = doc! { "$convert": {
            "input": "$pending", "to": "long", "onError": server_now(), "onNull": server_now(),
        } };
        let due = if registered.is_remote {
            doc! { "$min": [pending, server_now()] }
        } else {
            pending
        };
        entry.insert("due", due);
    }
    entry
}

/// What follows from what is owed and dead.
fn finalize_stages() -> [Document; 2] {
    let is_complete = doc! { "$eq": [["$owed", "$dead"], [[], []]] };
    let remove_if_empty =
        |field: &str| doc! { "$cond": [{ "$eq": [field, []] }, "$$REMOVE", field] };
    [
        doc! { "$set": {
            "published": { "$eq": ["$owed", []] },
            "publishedAt": { "$cond": [is_complete, "$$NOW", "$$REMOVE"] },
        } },
        doc! { "$set": { "owed": remove_if_empty("$owed"), "dead": remove_if_empty("$dead") } },
    ]
}

/// The entries of a list but for those that fit.
fn without(list: &str, condition: &Document) -> Document {
    doc! { "$filter": { "input": list, "cond": { "$not": [condition.clone()] } } }
}

/// The entries of `owed`, those that fit with these fields.
fn update_entries(condition: &Document, fields: &Document) -> Document {
    let merged = doc! { "$mergeObjects": ["$$this", fields.clone()] };
    doc! { "$map": { "input": "$owed", "in": { "$cond": [condition.clone(), merged, "$$this"] } } }
}

/// Moves the entries of `owed` that fit to `dead`, with these fields.
fn move_to_dead(condition: &Document, fields: Document) -> Document {
    let mut dead =
        doc! { "sink": "$$this.sink", "label": "$$this.label", "replays": "$$this.replays" };
    dead.extend(fields);
    let entries = doc! { "$filter": { "input": "$owed", "cond": condition.clone() } };
    let entries = doc! { "$map": { "input": entries, "in": dead } };
    doc! { "$set": {
        "owed": without("$owed", condition),
        "dead": { "$concatArrays": ["$dead", entries] },
    } }
}

/// Whether an entry is of this route.
fn matches_route(route: &RouteId) -> Document {
    doc! { "$eq": [entry_key(), route_key(route)] }
}

/// Whether an entry is of this route, and not past this attempt. Those to an ordered sink are not counted in the row: its cursor does.
fn matches_attempt(route: &RouteId, attempt: Attempt) -> Document {
    let number = |field: &str| doc! { "$ifNull": [field, 0_i64] };
    doc! { "$and": [
        matches_route(route),
        { "$eq": [number("$$this.replays"), i64::from(attempt.replays)] },
        { "$lte": [number("$$this.attempts"), i64::from(attempt.attempts)] },
    ] }
}

/// The dead letter that an operator looked at. Given up again since then, it is another.
fn dead_letter_filter(id: &Bson, dead: &DeadDelivery) -> Document {
    let entry = doc! { "sink": &*dead.route.sink, "label": &*dead.route.label, "at": dead.at };
    doc! { "_id": id.clone(), "dead": { "$elemMatch": entry } }
}

/// The sink and the label of an entry, whatever somebody has written there.
fn entry_key() -> Bson {
    vec!["$$this.sink", "$$this.label"].into()
}

fn route_key(route: &RouteId) -> Bson {
    doc! { "$literal": [&*route.sink, &*route.label] }.into()
}

/// Text that is never taken for the name of a field.
fn literal(text: &str) -> Bson {
    doc! { "$literal": text }.into()
}

fn now_plus(delay: Duration) -> Document {
    doc! { "$add": [server_now(), millis(delay)] }
}

fn encode_ids(ids: &[RowId]) -> Vec<Bson> {
    ids.iter().map(codec::id).collect()
}

/// Why something failed, as it is kept: one line, not too long, and the same for all that failed alike. It has no spaces around it: people copy
/// it to look for rows, and would lose them.
pub(crate) fn sanitize_error(reason: &str) -> Arc<str> {
    let line = reason.chars().map(|c| if c.is_control() { ' ' } else { c });
    line.take(MAX_ERROR_LEN).collect::<String>().trim().into()
}

/// What a row says that it owes.
pub(super) fn parse_remaining(raw: &RawDocument) -> Result<RemainingRoutes, &'static str> {
    let problem = "owed is not a list of { sink, label, due, … }";
    match raw.get("owed").map_err(|_| problem)? {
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

/// By which routes a row was given up.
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
        next_attempt_at: codec::get_i64(entry, "due"),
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
