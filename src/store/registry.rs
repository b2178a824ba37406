//! The sinks of a database, so that a row is owed to those too that no replica has at the moment.
//!
//! One document for each collection of rows and sink, with the labels that are owed to it and when somebody last served each;
//! and one for each sink that is paused, whatever collections it is fed from. (Cursors of ordered sinks are there too, and are of
//! [another file](super::cursors).) Everybody who marks rows reads all of it, so a
//! change takes effect when every live replica has looked again.

#[cfg(feature = "sidecar")]
mod admin;
#[cfg(feature = "sidecar")]
mod first_start;
mod recovery;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bson::{Bson, DateTime, Document, doc};
use mongodb::{
    Collection, Database,
    options::{ReadConcern, ReturnDocument},
};
use serde::Serialize;

use super::{
    all, cursors, millis,
    server::Hello,
    state::{FRESH, Registered, Registrations},
    upsert, within,
};
use crate::model::route::RouteId;
use crate::{
    error::{Error, Result},
    model::{
        clock::Moment,
        pause::Pause,
        retry::SinkOptions,
        row::Date,
        sink::{IssueScope, Kind},
    },
    routing::routes::Routes,
};

#[cfg(feature = "sidecar")]
pub(crate) use first_start::FirstStart;

/// The collection, in the database of the rows.
pub(crate) const COLLECTION: &str = "outbox_sinks";

/// How long it counts what a replica said to be wrong with a sink: it may have died since.
pub(crate) const TROUBLE: Duration = Duration::from_secs(120);

/// How long no replica may have served a label of a sink before rows owe it no more, unless those that served it have said otherwise.
pub(crate) const GRACE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// How often it is said at the least that a route is served.
pub(crate) const RENEWAL: Duration = Duration::from_secs(5 * 60);

/// After so long, every replica knows that a route was taken from a sink: what it read of the registry before is too old to be acted upon,
/// and the longest update has ended.
pub(crate) const KNOWN_TO_ALL: Duration = Duration::from_secs(45);

/// By how much the clocks of the members of a replica set may differ before a replica takes a refusal for something else.
const MARGIN: Duration = FRESH.checked_div(5).expect("a number above zero");

/// Where the sinks are registered.
#[derive(Clone)]
pub(crate) struct Registry {
    sinks: Collection<Document>,
}

/// A sink of one collection.
#[derive(Clone, Debug)]
pub(crate) struct Sink {
    pub(crate) collection: String,
    pub(crate) sink: String,
    pub(crate) kind: Kind,
    /// How it is fed, as `lanes`.
    pub(crate) mode: String,
    pub(crate) routes: Vec<Served>,
    /// Routes that are owed no more, while some rows may still say that they owe them.
    pub(crate) leaving: Vec<Leaving>,
    /// When it was registered; never, if it was removed.
    pub(crate) since: DateTime,
}

/// A route that rows owe.
#[derive(Clone, Debug)]
pub(crate) struct Served {
    pub(crate) route: RouteId,
    /// How long ago somebody said that it is served.
    pub(crate) ago: Duration,
    /// How long nobody may say so before rows owe it no more, as who served it has said.
    pub(crate) grace: Duration,
    /// Since when it is registered.
    pub(crate) since: DateTime,
}

impl Served {
    /// Whether nobody has served it for longer than its grace.
    pub(crate) fn is_over(&self) -> bool {
        self.ago > self.grace
    }

    /// Whether who serves it has to say so again: early enough for its grace, whoever has chosen that.
    pub(crate) fn is_to_renew(&self) -> bool {
        self.ago >= self.renewal()
    }

    /// After how long who serves it says so again.
    pub(crate) fn renewal(&self) -> Duration {
        RENEWAL.min(self.grace / 3)
    }
}

/// A route that rows owe no more.
#[derive(Clone, Debug)]
pub(crate) struct Leaving {
    pub(crate) route: RouteId,
    pub(crate) ago: Duration,
    /// Whether an operator has removed it, so that no row keeps it as a dead letter.
    pub(crate) is_removed: bool,
}

/// Why a sink that is not paused does not take all that it is owed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Trouble {
    #[serde(skip)]
    pub(super) sink: String,
    /// The collection whose rows it concerns; none: all of them.
    #[serde(skip)]
    pub(super) collection: Option<String>,
    pub(crate) scope: IssueScope,
    pub(crate) reason: String,
    pub(crate) since: Option<Date>,
}

impl Trouble {
    /// Whether the trouble is that of one exchange, and others take messages. Rows that wait for that exchange say so themselves.
    #[cfg(feature = "sidecar")]
    pub(crate) fn is_partial(&self) -> bool {
        self.scope != IssueScope::Sink
    }
}

/// All that is registered.
#[derive(Clone, Debug, Default)]
pub(crate) struct Known {
    pub(crate) sinks: Vec<Sink>,
    pub(crate) paused: BTreeMap<String, Pause>,
    pub(crate) troubles: Vec<Trouble>,
    /// What time it was for the server, in milliseconds since the epoch.
    pub(crate) read: i64,
    /// When it was asked, by the clock of this process.
    pub(crate) asked: Moment,
}

impl Known {
    /// What time it is for the server, in milliseconds since the epoch; ahead by as long as the answer took, at most.
    pub(crate) fn now(&self) -> i64 {
        let since = Moment::now().since(self.asked);
        self.read.saturating_add(millis(since))
    }

    /// Whether it may be acted upon: the server would say so too, even if its clock is some time ahead of the one that was asked.
    pub(crate) fn is_fresh(&self) -> bool {
        Moment::now().since(self.asked) + MARGIN < FRESH
    }

    /// The sinks of one name, one for each collection it is fed from.
    pub(crate) fn named(&self, name: &str) -> impl Iterator<Item = &Sink> {
        self.sinks.iter().filter(move |sink| sink.sink == name)
    }

    /// The sinks that one collection feeds.
    pub(crate) fn of(&self, collection: &str) -> impl Iterator<Item = &Sink> {
        self.sinks
            .iter()
            .filter(move |sink| sink.collection == collection)
    }

    /// What the rows of `collection` owe that do not say it, seen from a replica that serves `routes`. Those are registered, whatever
    /// was read: that may have been before they were, or somebody may have dropped the collection since.
    pub(crate) fn registrations(&self, collection: &str, routes: &Routes) -> Registrations {
        let registered = self.of(collection).flat_map(|sink| {
            let routes = sink.routes.iter();
            routes.map(|served| (&served.route, sink.is_ordered()))
        });
        let own = routes.all.iter().map(|own| (&own.id, own.is_ordered));
        let mut routes: Vec<Registered> = Vec::new();
        for (route, is_ordered) in registered.chain(own) {
            if routes.iter().all(|known| known.route != *route) {
                routes.push(Registered {
                    route: route.clone(),
                    is_ordered,
                    is_for_others: false,
                });
            }
        }
        Registrations {
            routes,
            read: self.read,
        }
    }

    /// Whether rows of `collection` owe anything to anybody.
    pub(crate) fn is_consumed(&self, collection: &str) -> bool {
        self.of(collection).any(|sink| !sink.is_leaving())
    }

    /// The registration of a route that rows of `collection` owe; none if they do not owe it.
    pub(crate) fn served(&self, collection: &str, route: &RouteId) -> Option<&Served> {
        let mut routes = self.of(collection).flat_map(|sink| &sink.routes);
        routes.find(|served| served.route == *route)
    }

    /// Refuses a sink of `collection` that is registered in the other mode, unless that one is leaving.
    #[cfg(feature = "sidecar")]
    pub(crate) fn fits(&self, collection: &str, sink: &str, is_ordered: bool) -> Result<()> {
        let mode = mode(is_ordered);
        let is_other =
            |known: &Sink| known.sink == sink && known.mode != mode && !known.is_leaving();
        match self.of(collection).any(is_other) {
            true => Err(other_mode(collection, sink, is_ordered)),
            false => Ok(()),
        }
    }
}

impl Sink {
    /// Its routes, those too that are leaving.
    pub(crate) fn all(&self) -> impl Iterator<Item = &RouteId> {
        let leaving = self.leaving.iter().map(|left| &left.route);
        self.routes
            .iter()
            .map(|served| &served.route)
            .chain(leaving)
    }

    /// Whether rows owe it nothing any more, since it was removed or nobody serves it. Its registration stays until the last row that says otherwise
    /// was released.
    pub(crate) fn is_leaving(&self) -> bool {
        self.routes.is_empty()
    }

    /// Whether it is given its rows in the order of their commits.
    pub(crate) fn is_ordered(&self) -> bool {
        self.mode != mode(false)
    }
}

impl Registry {
    pub(crate) fn new(database: &Database) -> Self {
        Self {
            sinks: super::by_majority(database, COLLECTION),
        }
    }

    /// Has rows of `collection` owe these routes to a sink from now on, beside those that others have registered, and says that
    /// they are served, and for how long rows owe them when nobody does any more. Majority; safe to repeat. Since when the sink has its
    /// rows: if it is new, since it `began`, or now.
    ///
    /// # Errors
    ///
    /// [`Error::Setting`] where it is registered in the other mode: what it has been given is remembered in another way.
    pub(crate) async fn register(
        &self,
        collection: &str,
        sink: &str,
        options: &SinkOptions,
        began: Option<DateTime>,
        grace: Duration,
        routes: &[RouteId],
    ) -> Result<DateTime> {
        let mine = doc! { "$literal": spelled(routes) };
        let before = doc! { "$filter": {
            "input": { "$ifNull": ["$routes", []] },
            "as": "known",
            "cond": { "$eq": ["$$known.route", "$$this"] },
        } };
        let before =
            doc! { "$min": { "$map": { "input": before, "as": "known", "in": "$$known.since" } } };
        let since = doc! { "$ifNull": [before, "$$NOW"] };
        let served =
            doc! { "route": "$$this", "at": "$$NOW", "grace": millis(grace), "since": since };
        let served = doc! { "$map": { "input": mine.clone(), "in": served } };
        let update = vec![doc! { "$set": {
            "kind": word(options.kind),
            "since": { "$min": ["$since", began, "$$NOW"] },
            "routes": { "$concatArrays": [without("$routes", &mine), served] },
            "leaving": without("$leaving", &mine),
        } }];
        let is_ordered = options.order.is_some();
        // In the other mode it is there and does not fit, so that another would be made under its id.
        let mut ours = id(collection, sink);
        ours.insert("mode", mode(is_ordered));
        let registered = upsert(&self.sinks, "registering a sink", ours, update.clone()).await;
        let registered = match registered {
            Err(error) if error.is_duplicate() => {
                let replaced = self
                    .replace_leaving(collection, sink, is_ordered, update)
                    .await?;
                Some(replaced.ok_or_else(|| other_mode(collection, sink, is_ordered))?)
            }
            registered => registered?,
        };
        let since = registered.and_then(|sink| sink.get_datetime("since").copied().ok());
        Ok(since.unwrap_or_else(DateTime::now))
    }

    /// Registers a sink by this `update` in place of one in the other mode that is [leaving](Sink::is_leaving). None if that one is not leaving.
    ///
    /// A sink that was removed leaves once a replica has released its rows, and the replica that registers this one may be the first since then.
    async fn replace_leaving(
        &self,
        collection: &str,
        sink: &str,
        is_ordered: bool,
        update: Vec<Document>,
    ) -> Result<Option<Document>> {
        let mut leaving = id(collection, sink);
        leaving.extend(doc! { "routes": [] });
        let anew = doc! { "$set": { "mode": mode(is_ordered), "since": "$$NOW" } };
        let replaced = self
            .sinks
            .find_one_and_update(leaving, [vec![anew], update].concat())
            .return_document(ReturnDocument::After);
        let replaced = within(&self.sinks, "registering a sink", replaced).await?;
        if replaced.is_some() && !is_ordered {
            let cursor = cursors::id(collection, sink);
            self.delete("removing the cursor of a sink", cursor).await?;
        }
        Ok(replaced)
    }

    /// Everything that is registered, as a majority has it.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if it cannot be read. Callers must not complete any row then.
    pub(crate) async fn look(&self) -> Result<Known> {
        let asked = Moment::now();
        let with_age = doc! {
            "kind": 1, "mode": 1, "routes": 1, "leaving": 1, "since": 1, "paused": 1, "trouble": 1, "failed": 1,
            "now": "$$NOW",
        };
        let found = self.sinks.find(doc! {}).projection(with_age);
        let found = found.read_concern(ReadConcern::majority());
        let documents = all(&self.sinks, "reading which sinks there are", found).await?;
        let mut known = Known {
            asked,
            ..Known::default()
        };
        for document in &documents {
            if let Ok(now) = document.get_datetime("now") {
                known.read = known.read.max(now.timestamp_millis());
            }
            known.sinks.extend(registered(document));
            known.paused.extend(paused(document));
            known
                .troubles
                .extend(troubles(document).unwrap_or_default());
            known.troubles.extend(cursors::trouble(document));
        }
        if documents.is_empty() {
            let database = self.sinks.client().database(&self.sinks.namespace().db);
            known.read = Hello::ask(&database).await?.time().unwrap_or(0);
        }
        Ok(known)
    }

    /// Returns the routes that are registered for one outbox. Much cheaper than
    /// [`look`](Self::look) in a database with many outboxes.
    pub(crate) async fn routes(&self, collection: &str) -> Result<Vec<RouteId>> {
        // A range, because a filter on `_id.collection` cannot use the `_id` index.
        let bound = |sink: Bson| doc! { "collection": collection, "sink": sink };
        let found = self
            .sinks
            .find(doc! { "_id": { "$gte": bound(Bson::MinKey), "$lte": bound(Bson::MaxKey) } })
            .projection(doc! { "kind": 1, "routes": 1, "now": "$$NOW" })
            .read_concern(ReadConcern::majority());
        let documents = all(&self.sinks, "reading the routes of an outbox", found).await?;
        let sinks = documents.iter().filter_map(registered);
        let routes = sinks.flat_map(|sink| sink.routes);
        Ok(routes.map(|served| served.route).collect())
    }

    /// Takes those of the routes from a sink that nobody has served for their grace: from when everybody has looked again, rows
    /// owe them no more. Safe to repeat.
    pub(crate) async fn dismiss(&self, sink: &Sink, routes: &[RouteId]) -> Result<()> {
        let grace = doc! { "$ifNull": ["$$this.grace", millis(GRACE)] };
        let named = doc! { "$in": ["$$this.route", { "$literal": spelled(routes) }] };
        let is_served = doc! { "$gte": ["$$this.at", { "$subtract": ["$$NOW", grace] }] };
        let stays = doc! { "$or": [{ "$not": [named] }, is_served] };
        self.leave(sink, &stays, false).await
    }

    /// Forgets where a sink was that was removed, and that it is paused if no collection feeds it any more. Should it come back, it begins anew.
    pub(crate) async fn forget_place(&self, sink: &str) -> Result<()> {
        let (known, attempted) = (self.look().await?, "removing a sink");
        let is_removed =
            |sink: &&Sink| sink.is_leaving() && sink.leaving.iter().all(|left| left.is_removed);
        for left in known.named(sink).filter(is_removed) {
            let mut left_still = id(&left.collection, sink);
            left_still.extend(doc! { "routes": [] });
            let anew = doc! { "$unset": { "since": "" } };
            let anew = self.sinks.update_one(left_still, anew);
            within(&self.sinks, attempted, anew).await?;
            let cursor = cursors::id(&left.collection, sink);
            self.delete(attempted, cursor).await?;
        }
        if known.named(sink).all(|sink| is_removed(&sink)) {
            let pause = doc! { "_id": { "sink": sink } };
            self.delete(attempted, pause).await?;
        }
        Ok(())
    }

    async fn delete(&self, attempted: &'static str, filter: Document) -> Result<bool> {
        let deleted = within(&self.sinks, attempted, self.sinks.delete_one(filter)).await?;
        Ok(deleted.deleted_count > 0)
    }

    /// Takes those routes from a sink that do not `stay`.
    async fn leave(&self, sink: &Sink, stays: &Document, is_removed: bool) -> Result<()> {
        let left = doc! { "$filter": { "input": "$routes", "cond": { "$not": [stays] } } };
        let leaving = doc! { "route": "$$this.route", "at": "$$NOW", "removed": is_removed };
        let left = doc! { "$map": { "input": left, "in": leaving } };
        let leaving = doc! { "$concatArrays": [{ "$ifNull": ["$leaving", []] }, left] };
        let set = doc! {
            "leaving": leaving,
            "routes": { "$filter": { "input": "$routes", "cond": stays } },
        };
        let update = vec![doc! { "$set": set }];
        let updated = self
            .sinks
            .update_one(id(&sink.collection, &sink.sink), update);
        within(&self.sinks, "taking routes from a sink", updated)
            .await
            .map(drop)
    }

    /// Forgets a route that was leaving, once no row owes it any more; and the sink with its last.
    pub(crate) async fn forget(&self, collection: &str, route: &RouteId) -> Result<()> {
        let (sink, attempted) = (&*route.sink, "forgetting a route");
        let mut empty = id(collection, sink);
        let pull = doc! { "$pull": { "leaving": { "route": route.to_string() } } };
        let pulled = self.sinks.update_one(empty.clone(), pull);
        within(&self.sinks, attempted, pulled).await?;
        empty.extend(doc! { "routes": [], "leaving": [] });
        if self.delete(attempted, empty).await? {
            let cursor = cursors::id(collection, sink);
            self.delete(attempted, cursor).await?;
        }
        Ok(())
    }

    /// Says what is wrong with a sink as a replica sees it; nothing: that has passed. It counts for as long as [`TROUBLE`].
    pub(crate) async fn trouble(
        &self,
        sink: &str,
        replica: &str,
        reasons: &[(IssueScope, Arc<str>)],
    ) -> Result<()> {
        let id = doc! { "_id": { "trouble": sink } };
        let attempted = "writing down what is wrong with a sink";
        if reasons.is_empty() {
            // Another replica may have said something since.
            let mut mine = id;
            mine.insert("trouble.by", replica);
            return self.delete(attempted, mine).await.map(drop);
        }
        let encode = |(scope, reason): &(IssueScope, Arc<str>)| {
            bson::serialize_to_bson(&(scope, &**reason)).ok()
        };
        let reasons: Vec<Bson> = reasons.iter().filter_map(encode).collect();
        let reasons = doc! { "$literal": reasons };
        let is_same = doc! { "$eq": ["$trouble.reasons", reasons.clone()] };
        let since = doc! { "$cond": [is_same, "$trouble.since", "$$NOW"] };
        let trouble = doc! { "by": replica, "reasons": reasons, "since": since, "at": "$$NOW" };
        let update = vec![doc! { "$set": { "trouble": trouble } }];
        upsert(&self.sinks, attempted, id, update).await.map(drop)
    }

    /// Has nobody deliver to a sink until it is resumed. One that is paused already stays as it is.
    pub(crate) async fn pause(&self, sink: &str, pause: &Pause) -> Result<()> {
        let paused = doc! { "$setOnInsert": { "paused": {
            "circuit": &pause.circuit,
            "reason": &pause.reason,
            "since": pause.since,
            "advice": pause.advice_seconds.and_then(|seconds| i64::try_from(seconds).ok()),
        } } };
        let id = doc! { "_id": { "sink": sink } };
        let paused = upsert(&self.sinks, "pausing a sink", id, paused).await;
        paused.map(drop)
    }
}

fn spelled(routes: &[RouteId]) -> Vec<String> {
    routes.iter().map(RouteId::to_string).collect()
}

/// How it is spelled whether a sink is given its rows in the order of their commits.
fn mode(is_ordered: bool) -> &'static str {
    match is_ordered {
        true => "ordered",
        false => "lanes",
    }
}

fn other_mode(collection: &str, sink: &str, is_ordered: bool) -> Error {
    let (wanted, other) = match is_ordered {
        true => ("in the order of the commits", "in no order"),
        false => ("in no order", "in the order of the commits"),
    };
    let expected = format!(
        "it is to be given rows of {collection} {wanted}, and is registered to be given them {other}; give it another name, or \
         remove the one that is registered"
    );
    Error::setting("sink", "builder", sink, expected)
}

/// How a kind of sink is spelled.
pub(crate) fn word(kind: Kind) -> &'static str {
    match kind {
        Kind::Sink => "sink",
        Kind::Consumer => "consumer",
    }
}

/// A field of routes less those named.
fn without(field: &str, named: &Document) -> Document {
    let stays = doc! { "$not": [{ "$in": ["$$this.route", named] }] };
    doc! { "$filter": { "input": { "$ifNull": [field, []] }, "cond": stays } }
}

fn id(collection: &str, sink: &str) -> Document {
    doc! { "_id": { "collection": collection, "sink": sink } }
}

/// None if the document says something else, such as that a sink is paused.
fn registered(document: &Document) -> Option<Sink> {
    let id = document.get_document("_id").ok()?;
    let now = document.get_datetime("now").copied().ok()?;
    let kind = match document.get_str("kind").ok()? {
        "consumer" => Kind::Consumer,
        _ => Kind::Sink,
    };
    Some(Sink {
        collection: id.get_str("collection").ok()?.to_owned(),
        sink: id.get_str("sink").ok()?.to_owned(),
        kind,
        mode: document.get_str("mode").unwrap_or_default().to_owned(),
        routes: entries(document, "routes", now, |route, ago, entry| Served {
            route,
            ago,
            grace: entry
                .get_i64("grace")
                .map_or(GRACE, |grace| Duration::from_millis(grace.unsigned_abs())),
            since: entry
                .get_datetime("since")
                .copied()
                .unwrap_or(DateTime::MIN),
        }),
        leaving: entries(document, "leaving", now, |route, ago, entry| Leaving {
            route,
            ago,
            is_removed: entry.get_bool("removed").unwrap_or(false),
        }),
        since: document
            .get_datetime("since")
            .copied()
            .unwrap_or(DateTime::MAX),
    })
}

/// Those of a list of routes, each with how long ago something was said of it.
fn entries<T>(
    document: &Document,
    field: &str,
    now: DateTime,
    of: impl Fn(RouteId, Duration, &Document) -> T,
) -> Vec<T> {
    let entry = |one: &Bson| {
        let one = one.as_document()?;
        let route = RouteId::parse(one.get_str("route").ok()?)?;
        let at = one.get_datetime("at").copied().ok()?;
        Some(of(route, now.saturating_duration_since(at), one))
    };
    let all = document.get_array(field).into_iter().flatten();
    all.filter_map(entry).collect()
}

/// What a replica has said lately to be wrong with a sink.
fn troubles(document: &Document) -> Option<Vec<Trouble>> {
    let sink = document.get_document("_id").ok()?.get_str("trouble").ok()?;
    let trouble = document.get_document("trouble").ok()?;
    let now = document.get_datetime("now").copied().ok()?;
    let at = trouble.get_datetime("at").copied().ok()?;
    let reasons = trouble.get_array("reasons").ok()?.iter();
    let reasons = reasons.filter_map(|reason| bson::deserialize_from_bson(reason.clone()).ok());
    let one = |(scope, reason)| Trouble {
        sink: sink.to_owned(),
        collection: None,
        scope,
        reason,
        since: date(trouble, "since"),
    };
    let is_recent = now.saturating_duration_since(at) < TROUBLE;
    is_recent.then(|| reasons.map(one).collect())
}

pub(super) fn date(document: &Document, field: &str) -> Option<Date> {
    document.get_datetime(field).ok().map(|date| (*date).into())
}

fn paused(document: &Document) -> Option<(String, Pause)> {
    let sink = document.get_document("_id").ok()?.get_str("sink").ok()?;
    let paused = document.get_document("paused").ok()?;
    let advice = paused.get_i64("advice").ok();
    let pause = Pause {
        circuit: paused.get_str("circuit").ok()?.to_owned(),
        reason: paused.get_str("reason").unwrap_or_default().to_owned(),
        since: date(paused, "since")?,
        advice_seconds: advice.and_then(|seconds| u64::try_from(seconds).ok()),
    };
    Some((sink.to_owned(), pause))
}
