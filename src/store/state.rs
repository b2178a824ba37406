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

use super::{codec, millis, now};
use crate::model::{
    route::RouteId,
    row::{Date, EventKind, RowId},
};

/// How long what was read of the registry may be acted upon, by the server's clock.
pub(crate) const FRESH: Duration = match cfg!(test) {
    false => Duration::from_secs(10),
    // What takes ten seconds is tried in less than one.
    true => Duration::from_millis(400),
};

/// The most that is kept of why something failed, in characters.
const LONGEST_ERROR: usize = 256;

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
pub(crate) enum Owes {
    /// Every route that is registered.
    #[default]
    Everything,
    /// These; none at all where it is published.
    These(Vec<Owed>),
}

impl Owes {
    /// Whether a registered route is owed.
    pub(crate) fn has(&self, route: &RouteId) -> bool {
        match self {
            Self::Everything => true,
            Self::These(owed) => owed.iter().any(|owed| owed.route == *route),
        }
    }
}

/// A route that a row says it owes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Owed {
    #[serde(flatten)]
    pub(crate) route: RouteId,
    /// Nobody tries it before, in milliseconds since the epoch; none: it is an ordered sink's.
    #[serde(serialize_with = "as_date")]
    pub(crate) due: Option<i64>,
    #[serde(flatten)]
    pub(crate) attempt: Attempt,
    /// Why the last attempt failed.
    pub(crate) error: Option<String>,
}

fn as_date<S: Serializer>(millis: &Option<i64>, to: S) -> Result<S::Ok, S::Error> {
    millis.map(Date).serialize(to)
}

/// A route by which a row was given up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Dead {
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
pub(crate) enum Fate {
    /// The sink has it.
    Done,
    /// This attempt failed, and the next one comes after so long.
    Failed {
        attempt: Attempt,
        after: Duration,
        error: Arc<str>,
    },
    /// This attempt failed, and was the last.
    Dead { attempt: Attempt, error: Arc<str> },
    /// It has to wait, for no fault of its own: nobody tries it for so long. Nothing is counted.
    Postponed {
        attempt: Attempt,
        after: Duration,
        error: Arc<str>,
    },
}

/// A registered route, as those see it who settle rows.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Registered {
    pub(crate) route: RouteId,
    /// Whether the order of the commits is kept to its sink.
    pub(crate) is_ordered: bool,
    /// Whether others may deliver it at once, because it is the writer who says so and does not serve it. Else they wait until
    /// `pending`.
    pub(crate) is_for_others: bool,
}

/// All that is registered for a collection, and when the server was asked, in milliseconds since the epoch by its clock.
#[derive(Clone, Debug, Default)]
pub(crate) struct Registrations {
    pub(crate) routes: Vec<Registered>,
    pub(crate) read: i64,
}

impl Registrations {
    /// The same, as the writer of a row says it: what it does not serve itself need not wait for it.
    pub(crate) fn by_writer(mut self, serves: impl Fn(&RouteId) -> bool) -> Self {
        for registered in &mut self.routes {
            registered.is_for_others = !serves(&registered.route);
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

    pub(crate) async fn on(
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
        registered: &[Registered],
        changes: impl IntoIterator<Item = Document>,
    ) -> Self {
        let stages = [spelled_out(registered)].into_iter();
        let stages = stages.chain(changes).chain(concluded());
        Self {
            filter,
            update: stages.collect::<Vec<_>>().into(),
        }
    }
}

/// The rows of these ids that owe everything, and have no dead letter, are published: every registered route has them. That is nearly all there is, and costs the server least.
/// A row that does not match has been settled in part, or is published already: it needs [`settled`].
pub(crate) fn published(ids: &[RowId], known: &Registrations) -> Transition {
    let filter = doc! {
        "_id": { "$in": bsons(ids) },
        "published": false,
        "owed": null,
        "dead": null,
        "$expr": is_fresh(known.read),
    };
    let set = doc! { "$set": { "published": true }, "$currentDate": { "publishedAt": true } };
    Transition {
        filter,
        update: set.into(),
    }
}

/// What became of some routes of the rows of these ids. Safe to repeat, early, late or twice.
pub(crate) fn settled(
    ids: &[RowId],
    known: &Registrations,
    fates: &[(RouteId, Fate)],
) -> Transition {
    let done = fates.iter().filter(|(_, fate)| *fate == Fate::Done);
    let done: Vec<Bson> = done.map(|(route, _)| spelled(route)).collect();
    let mut changes = Vec::new();
    if !done.is_empty() {
        let is_done = doc! { "$in": [name(), done] };
        changes.push(doc! { "$set": {
            "owed": without("$owed", &is_done),
            "dead": without("$dead", &is_done),
        } });
    }
    changes.extend(fates.iter().filter_map(|(route, fate)| one(route, fate)));
    Transition::new(unfinished(ids, known), &known.routes, changes)
}

/// What an attempt that was not taken makes of its route.
fn one(route: &RouteId, fate: &Fate) -> Option<Document> {
    Some(match fate {
        Fate::Done => return None,
        Fate::Postponed {
            attempt,
            after,
            error,
        } => {
            let said = doc! { "due": later(*after), "error": literal(error) };
            doc! { "$set": { "owed": changed(&is(route, *attempt), &said) } }
        }
        Fate::Failed {
            attempt,
            after,
            error,
        } => {
            let said = doc! {
                "due": later(*after),
                "attempts": i64::from(attempt.attempts) + 1,
                "error": literal(error),
            };
            doc! { "$set": { "owed": changed(&is(route, *attempt), &said) } }
        }
        Fate::Dead { attempt, error } => {
            let said = doc! {
                "attempts": i64::from(attempt.attempts) + 1,
                "error": literal(error),
                "at": "$$NOW",
            };
            buried(&is(route, *attempt), said)
        }
    })
}

/// Routes that nobody serves any more are given up, tried or not, so that they can be replayed.
pub(crate) fn abandoned(ids: &[RowId], known: &Registrations, route: &RouteId) -> Transition {
    let error =
        doc! { "$ifNull": ["$$this.error", "no replica serves this label of the sink any more"] };
    let said = doc! {
        "attempts": { "$ifNull": ["$$this.attempts", 0_i64] },
        "error": error,
        "at": "$$NOW",
    };
    let given_up = buried(&is_of(route), said);
    Transition::new(unfinished(ids, known), &known.routes, [given_up])
}

/// A dead letter is delivered again, if it is still the one that was looked at.
pub(crate) fn replayed(id: &Bson, dead: &Dead) -> Transition {
    let replays = doc! { "$add": [{ "$ifNull": ["$$this.replays", 0_i64] }, 1_i64] };
    let again =
        doc! { "sink": "$$this.sink", "label": "$$this.label", "due": now(), "replays": replays };
    let is_replayed = is_of(&dead.route);
    let these = doc! { "$filter": { "input": "$dead", "cond": is_replayed.clone() } };
    let these = doc! { "$map": { "input": these, "in": again } };
    let change = doc! { "$set": {
        "owed": { "$concatArrays": ["$owed", these] },
        "dead": without("$dead", &is_replayed),
    } };
    Transition::new(looked_at(id, dead), &[], [change])
}

/// A dead letter is given up for good, if it is still the one that was looked at.
pub(crate) fn discarded(id: &Bson, dead: &Dead) -> Transition {
    let change = doc! { "$set": { "dead": without("$dead", &is_of(&dead.route)) } };
    Transition::new(looked_at(id, dead), &[], [change])
}

/// Every dead letter of a sink that was given up before a moment is given up for good.
pub(crate) fn expired(ids: &[Bson], sink: &str, before: DateTime) -> Transition {
    let is_old = doc! { "$and": [
        { "$eq": ["$$this.sink", { "$literal": sink }] },
        { "$lt": ["$$this.at", before] },
    ] };
    let filter = doc! { "_id": { "$in": ids.to_vec() }, "dead": { "$exists": true } };
    let change = doc! { "$set": { "dead": without("$dead", &is_old) } };
    Transition::new(filter, &[], [change])
}

/// Makes a completed delivery outstanding again, leaving the row's other deliveries as they are.
/// Does not match if the delivery is outstanding or dead.
pub(crate) fn reopened(id: &Bson, route: &RouteId) -> Transition {
    let (sink, label) = (&*route.sink, &*route.label);
    let absent = doc! { "$not": { "$elemMatch": { "sink": sink, "label": label } } };
    let filter = doc! {
        "_id": id.clone(),
        "$or": [{ "published": true }, { "owed": { "$type": "array" } }],
        "owed": &absent,
        "dead": &absent,
    };
    // A completed delivery has no entry, so there is no earlier `replays` to increment.
    let entry =
        doc! { "sink": literal(sink), "label": literal(label), "due": now(), "replays": 1_i64 };
    let change = doc! { "$set": { "owed": { "$concatArrays": ["$owed", [entry]] } } };
    Transition::new(filter, &[], [change])
}

/// Makes a failed delivery due now. Does not match a delivery that was never attempted, which
/// keeps its schedule, or one that an ordered sink's cursor schedules.
pub(crate) fn backoff_cleared(id: &Bson, route: &RouteId) -> Transition {
    let failed = doc! {
        "sink": &*route.sink,
        "label": &*route.label,
        "error": { "$exists": true },
        "due": { "$type": "number" },
    };
    let filter = doc! { "_id": id.clone(), "published": false, "owed": { "$elemMatch": failed } };
    let due = doc! { "due": { "$min": ["$$this.due", now()] } };
    let change = doc! { "$set": { "owed": changed(&is_of(route), &due) } };
    Transition::new(filter, &[], [change])
}

/// A route that was removed is owed no more by these rows, which say that they owe it. What was given up stays. Refused where it may have
/// been registered again since the registry was `read`.
pub(crate) fn released(ids: &[Bson], route: &RouteId, read: i64) -> Transition {
    let named = doc! { "$elemMatch": { "sink": &*route.sink, "label": &*route.label } };
    let filter = doc! { "_id": { "$in": ids.to_vec() }, "owed": named, "$expr": is_fresh(read) };
    let change = doc! { "$set": { "owed": without("$owed", &is_of(route)) } };
    Transition::new(filter, &[], [change])
}

/// These rows owe a new route besides, whatever has become of them: an ordered sink begins with what the outbox holds.
pub(super) fn kept(ids: &[Bson], routes: &[RouteId], known: &Registrations) -> Transition {
    let filter = doc! { "_id": { "$in": ids.to_vec() }, "$expr": is_fresh(known.read) };
    let changes = routes.iter().map(|route| {
        let names = |field: &str| doc! { "$map": { "input": field, "in": name() } };
        let there = doc! { "$concatArrays": [names("$owed"), names("$dead")] };
        let entry = doc! { "sink": literal(&route.sink), "label": literal(&route.label) };
        let more = doc! { "$concatArrays": ["$owed", [entry]] };
        let is_other = doc! { "$ne": [is_named(), route.kind() == EventKind::Named] };
        let stays = doc! { "$or": [is_other, { "$in": [spelled(route), there] }] };
        doc! { "$set": { "owed": { "$cond": [stays, "$owed", more] } } }
    });
    Transition::new(filter, &known.routes, changes)
}

/// Those of which something is owed or dead. `publishedAt` does not tell: somebody may have set a row back by hand and left it.
fn unfinished(ids: &[RowId], known: &Registrations) -> Document {
    doc! {
        "_id": { "$in": bsons(ids) },
        "$nor": [{ "published": true, "dead": null }],
        "$expr": is_fresh(known.read),
    }
}

/// Whether the registry was read so lately that it may be acted upon.
fn is_fresh(read: i64) -> Document {
    let until = DateTime::from_millis(read.saturating_add(millis(FRESH)));
    doc! { "$lt": ["$$NOW", until] }
}

/// Has a row say what it owes: one that does not, owes all that is registered for its kind; or nothing, if it is published.
fn spelled_out(registered: &[Registered]) -> Document {
    let everything: Vec<Document> = registered.iter().map(entry).collect();
    let of = |kind: EventKind| {
        let routes = registered.iter().filter(|one| one.route.kind() == kind);
        routes.map(entry).collect::<Vec<_>>()
    };
    let all = doc! { "$switch": {
        "branches": [
            { "case": "$published", "then": [] },
            { "case": is_named(), "then": of(EventKind::Named) },
            { "case": { "$eq": [{ "$type": "$event.state" }, "object"] }, "then": of(EventKind::Change) },
        ],
        // It cannot be read, and may become either once it is mended.
        "default": everything,
    } };
    // Another writer may have written `dead: false`, which is no list and must not stop the update of all other rows.
    let list = |field: &str, or: Bson| doc! { "$cond": [{ "$isArray": field }, field, or] };
    doc! { "$set": { "owed": list("$owed", all.into()), "dead": list("$dead", Bson::Array(vec![])) } }
}

/// Whether the event of a row is a message by name, as it is [read](codec::decode).
fn is_named() -> Document {
    doc! { "$and": [
        { "$eq": [{ "$type": "$event.name" }, "string"] },
        { "$ne": [{ "$type": "$event.state" }, "object"] },
    ] }
}

/// A route that nobody has tried.
fn entry(registered: &Registered) -> Document {
    let route = &registered.route;
    let mut entry = doc! { "sink": literal(&route.sink), "label": literal(&route.label) };
    if !registered.is_ordered {
        // A `pending` that is no time keeps nobody away, and must not stop the update of all other rows.
        let pending = doc! { "$convert": {
            "input": "$pending", "to": "long", "onError": now(), "onNull": now(),
        } };
        let due = match registered.is_for_others {
            true => doc! { "$min": [pending, now()] },
            false => pending,
        };
        entry.insert("due", due);
    }
    entry
}

/// What follows from what is owed and dead.
fn concluded() -> [Document; 2] {
    let nothing = doc! { "$eq": [["$owed", "$dead"], [[], []]] };
    let or_none = |field: &str| doc! { "$cond": [{ "$eq": [field, []] }, "$$REMOVE", field] };
    [
        doc! { "$set": {
            "published": { "$eq": ["$owed", []] },
            "publishedAt": { "$cond": [nothing, "$$NOW", "$$REMOVE"] },
        } },
        doc! { "$set": { "owed": or_none("$owed"), "dead": or_none("$dead") } },
    ]
}

/// The entries of a list but for those that fit.
fn without(list: &str, fits: &Document) -> Document {
    doc! { "$filter": { "input": list, "cond": { "$not": [fits.clone()] } } }
}

/// The entries of `owed`, those that fit with these fields.
fn changed(fits: &Document, fields: &Document) -> Document {
    let changed = doc! { "$mergeObjects": ["$$this", fields.clone()] };
    doc! { "$map": { "input": "$owed", "in": { "$cond": [fits.clone(), changed, "$$this"] } } }
}

/// Moves the entries of `owed` that fit to `dead`, with these fields.
fn buried(fits: &Document, fields: Document) -> Document {
    let mut dead =
        doc! { "sink": "$$this.sink", "label": "$$this.label", "replays": "$$this.replays" };
    dead.extend(fields);
    let these = doc! { "$filter": { "input": "$owed", "cond": fits.clone() } };
    let these = doc! { "$map": { "input": these, "in": dead } };
    doc! { "$set": {
        "owed": without("$owed", fits),
        "dead": { "$concatArrays": ["$dead", these] },
    } }
}

/// Whether an entry is of this route.
fn is_of(route: &RouteId) -> Document {
    doc! { "$eq": [name(), spelled(route)] }
}

/// Whether an entry is of this route, and not past this attempt. Those to an ordered sink are not counted in the row: its cursor does.
fn is(route: &RouteId, attempt: Attempt) -> Document {
    let number = |field: &str| doc! { "$ifNull": [field, 0_i64] };
    doc! { "$and": [
        is_of(route),
        { "$eq": [number("$$this.replays"), i64::from(attempt.replays)] },
        { "$lte": [number("$$this.attempts"), i64::from(attempt.attempts)] },
    ] }
}

/// The dead letter that an operator looked at. Given up again since then, it is another.
fn looked_at(id: &Bson, dead: &Dead) -> Document {
    let same = doc! { "sink": &*dead.route.sink, "label": &*dead.route.label, "at": dead.at };
    doc! { "_id": id.clone(), "dead": { "$elemMatch": same } }
}

/// The sink and the label of an entry, whatever somebody has written there.
fn name() -> Bson {
    vec!["$$this.sink", "$$this.label"].into()
}

fn spelled(route: &RouteId) -> Bson {
    doc! { "$literal": [&*route.sink, &*route.label] }.into()
}

/// Text that is never taken for the name of a field.
fn literal(text: &str) -> Bson {
    doc! { "$literal": text }.into()
}

fn later(after: Duration) -> Document {
    doc! { "$add": [now(), millis(after)] }
}

fn bsons(ids: &[RowId]) -> Vec<Bson> {
    ids.iter().map(codec::id).collect()
}

/// Why something failed, as it is kept: one line, not too long, and the same for all that failed alike. It has no spaces around it: people copy
/// it to look for rows, and would lose them.
pub(crate) fn kept_error(reason: &str) -> Arc<str> {
    let line = reason.chars().map(|c| if c.is_control() { ' ' } else { c });
    line.take(LONGEST_ERROR).collect::<String>().trim().into()
}

/// What a row says that it owes.
pub(super) fn owes(raw: &RawDocument) -> Result<Owes, &'static str> {
    let wrong = "owed is not a list of { sink, label, due, … }";
    match raw.get("owed").map_err(|_| wrong)? {
        None | Some(RawBsonRef::Null) => Ok(Owes::Everything),
        Some(RawBsonRef::Array(entries)) => entries
            .into_iter()
            .map(|entry| owed(entry.ok()?.as_document()?))
            .collect::<Option<_>>()
            .map(Owes::These)
            .ok_or(wrong),
        Some(_) => Err(wrong),
    }
}

/// By which routes a row was given up.
pub(crate) fn dead(raw: &RawDocument) -> Vec<Dead> {
    let entries = raw.get_array("dead").into_iter().flatten();
    let entry = |entry: RawBsonRef<'_>| {
        let entry = entry.as_document()?;
        Some(Dead {
            route: route(entry)?,
            attempt: attempt(entry),
            error: entry.get_str("error").unwrap_or_default().to_owned(),
            at: entry.get_datetime("at").ok()?.into(),
        })
    };
    entries.filter_map(|one| entry(one.ok()?)).collect()
}

fn owed(entry: &RawDocument) -> Option<Owed> {
    Some(Owed {
        route: route(entry)?,
        due: codec::whole(entry, "due"),
        attempt: attempt(entry),
        error: entry.get_str("error").ok().map(str::to_owned),
    })
}

fn route(entry: &RawDocument) -> Option<RouteId> {
    Some(RouteId::new(
        entry.get_str("sink").ok()?,
        entry.get_str("label").ok()?,
    ))
}

fn attempt(entry: &RawDocument) -> Attempt {
    let number = |field| codec::whole(entry, field).and_then(|number| u32::try_from(number).ok());
    Attempt {
        replays: number("replays").unwrap_or(0),
        attempts: number("attempts").unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_kept_without_spaces_around_it() {
        assert_eq!(&*kept_error("\tno such\naccount\n"), "no such account");
        let cut = format!("{} and more", "x".repeat(LONGEST_ERROR - 1));
        assert_eq!(kept_error(&cut).len(), LONGEST_ERROR - 1);
    }
}
