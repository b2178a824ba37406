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
    cursors, fetch_all, millis,
    server::Hello,
    state::{REGISTRY_MAX_AGE, RegisteredRoute, RegisteredRoutes},
    timed, upsert,
};
use crate::model::route::RouteId;
use crate::{
    error::{Error, Result},
    model::{
        clock::BootInstant,
        pause::Pause,
        retry::SinkOptions,
        row::Date,
        sink::{IssueScope, SinkKind},
    },
    routing::routes::Routes,
};

#[cfg(feature = "sidecar")]
pub(crate) use first_start::FirstStart;

/// The collection, in the database of the rows.
pub(crate) const COLLECTION: &str = "outbox_sinks";

/// How long it counts what a replica said to be wrong with a sink: it may have died since.
pub(crate) const ISSUE_TTL: Duration = Duration::from_secs(120);

/// How long no replica may have served a label of a sink before rows owe it no more, unless those that served it have said otherwise.
pub(crate) const DEFAULT_GRACE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// How often it is said at the least that a route is served.
pub(crate) const RENEW_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// After so long, every replica knows that a route was taken from a sink: what it read of the registry before is too old to be acted upon,
/// and the longest update has ended.
pub(crate) const PROPAGATION_DELAY: Duration = Duration::from_secs(45);

/// By how much the clocks of the members of a replica set may differ before a replica takes a refusal for something else.
const SKEW_MARGIN: Duration = REGISTRY_MAX_AGE
    .checked_div(5)
    .expect("a number above zero");

/// Where the sinks are registered.
#[derive(Clone)]
pub(crate) struct Registry {
    sinks: Collection<Document>,
}

/// A sink of one collection.
#[derive(Clone, Debug)]
pub(crate) struct SinkRecord {
    pub(crate) collection: String,
    pub(crate) sink: String,
    pub(crate) kind: SinkKind,
    /// How it is fed, as `lanes`.
    pub(crate) mode: String,
    pub(crate) routes: Vec<Registration>,
    /// Routes that are owed no more, while some rows may still say that they owe them.
    pub(crate) removed: Vec<RemovedRegistration>,
    /// When it was registered; never, if it was removed.
    pub(crate) since: DateTime,
}

/// A route that rows owe.
#[derive(Clone, Debug)]
pub(crate) struct Registration {
    pub(crate) route: RouteId,
    /// How long ago somebody said that it is served.
    pub(crate) age: Duration,
    /// How long nobody may say so before rows owe it no more, as who served it has said.
    pub(crate) grace: Duration,
    /// Since when it is registered.
    pub(crate) since: DateTime,
}

impl Registration {
    /// Whether nobody has served it for longer than its grace.
    pub(crate) fn is_expired(&self) -> bool {
        self.age > self.grace
    }

    /// Whether who serves it has to say so again: early enough for its grace, whoever has chosen that.
    pub(crate) fn needs_renewal(&self) -> bool {
        self.age >= self.renew_interval()
    }

    /// After how long who serves it says so again.
    pub(crate) fn renew_interval(&self) -> Duration {
        RENEW_INTERVAL.min(self.grace / 3)
    }
}

/// A route that rows owe no more.
#[derive(Clone, Debug)]
pub(crate) struct RemovedRegistration {
    pub(crate) route: RouteId,
    pub(crate) age: Duration,
    /// Whether an operator has removed it, so that no row keeps it as a dead letter.
    pub(crate) by_operator: bool,
}

/// Why a sink that is not paused does not take all that it is owed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct HealthIssue {
    #[serde(skip)]
    pub(super) sink: String,
    /// The collection whose rows it concerns; none: all of them.
    #[serde(skip)]
    pub(super) collection: Option<String>,
    pub(crate) scope: IssueScope,
    pub(crate) reason: String,
    pub(crate) since: Option<Date>,
}

impl HealthIssue {
    /// Whether the trouble is that of one exchange, and others take messages. Rows that wait for that exchange say so themselves.
    #[cfg(feature = "sidecar")]
    pub(crate) fn is_partial(&self) -> bool {
        self.scope != IssueScope::Sink
    }
}

/// All that is registered.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegistrySnapshot {
    pub(crate) sinks: Vec<SinkRecord>,
    pub(crate) paused: BTreeMap<String, Pause>,
    pub(crate) issues: Vec<HealthIssue>,
    /// What time it was for the server, in milliseconds since the epoch.
    pub(crate) read_at: i64,
    /// When it was asked, by the clock of this process.
    pub(crate) requested_at: BootInstant,
}

impl RegistrySnapshot {
    /// What time it is for the server, in milliseconds since the epoch; ahead by as long as the answer took, at most.
    pub(crate) fn now(&self) -> i64 {
        let elapsed = BootInstant::now().duration_since(self.requested_at);
        self.read_at.saturating_add(millis(elapsed))
    }

    /// Whether it may be acted upon: the server would say so too, even if its clock is some time ahead of the one that was asked.
    pub(crate) fn is_fresh(&self) -> bool {
        BootInstant::now().duration_since(self.requested_at) + SKEW_MARGIN < REGISTRY_MAX_AGE
    }

    /// The sinks of one name, one for each collection it is fed from.
    pub(crate) fn sinks_named(&self, name: &str) -> impl Iterator<Item = &SinkRecord> {
        self.sinks.iter().filter(move |sink| sink.sink == name)
    }

    /// The sinks that one collection feeds.
    pub(crate) fn sinks_for(&self, collection: &str) -> impl Iterator<Item = &SinkRecord> {
        self.sinks
            .iter()
            .filter(move |sink| sink.collection == collection)
    }

    /// What the rows of `collection` owe that do not say it, seen from a replica that serves `routes`. Those are registered, whatever
    /// was read: that may have been before they were, or somebody may have dropped the collection since.
    pub(crate) fn registered_routes(&self, collection: &str, routes: &Routes) -> RegisteredRoutes {
        let registered = self.sinks_for(collection).flat_map(|sink| {
            let routes = sink.routes.iter();
            routes.map(|entry| (&entry.route, sink.is_ordered()))
        });
        let local = routes
            .list
            .iter()
            .map(|local| (&local.id, local.is_ordered));
        let mut routes: Vec<RegisteredRoute> = Vec::new();
        for (route, is_ordered) in registered.chain(local) {
            if routes.iter().all(|existing| existing.route != *route) {
                routes.push(RegisteredRoute {
                    route: route.clone(),
                    is_ordered,
                    is_remote: false,
                });
            }
        }
        RegisteredRoutes {
            routes,
            read_at: self.read_at,
        }
    }

    /// Whether rows of `collection` owe anything to anybody.
    pub(crate) fn has_sinks(&self, collection: &str) -> bool {
        self.sinks_for(collection).any(|sink| !sink.is_removed())
    }

    /// The registration of a route that rows of `collection` owe; none if they do not owe it.
    pub(crate) fn registration(&self, collection: &str, route: &RouteId) -> Option<&Registration> {
        let mut routes = self.sinks_for(collection).flat_map(|sink| &sink.routes);
        routes.find(|entry| entry.route == *route)
    }

    /// Refuses a sink of `collection` that is registered in the other mode, unless that one is leaving.
    #[cfg(feature = "sidecar")]
    pub(crate) fn check_mode(&self, collection: &str, sink: &str, is_ordered: bool) -> Result<()> {
        let mode = mode_name(is_ordered);
        let conflicts = |existing: &SinkRecord| {
            existing.sink == sink && existing.mode != mode && !existing.is_removed()
        };
        if self.sinks_for(collection).any(conflicts) {
            Err(mode_conflict(collection, sink, is_ordered))
        } else {
            Ok(())
        }
    }
}

impl SinkRecord {
    /// Its routes, those too that are leaving.
    pub(crate) fn all_routes(&self) -> impl Iterator<Item = &RouteId> {
        let removed = self.removed.iter().map(|entry| &entry.route);
        self.routes.iter().map(|entry| &entry.route).chain(removed)
    }

    /// Whether rows owe it nothing any more, since it was removed or nobody serves it. Its registration stays until the last row that says otherwise
    /// was released.
    pub(crate) fn is_removed(&self) -> bool {
        self.routes.is_empty()
    }

    /// Whether it is given its rows in the order of their commits.
    pub(crate) fn is_ordered(&self) -> bool {
        self.mode != mode_name(false)
    }
}

impl Registry {
    pub(crate) fn new(database: &Database) -> Self {
        Self {
            sinks: super::majority_collection(database, COLLECTION),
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
        started_at: Option<DateTime>,
        grace: Duration,
        routes: &[RouteId],
    ) -> Result<DateTime> {
        let route_ids = doc! { "$literal": encode_routes(routes) };
        let previous = doc! { "$filter": {
            "input": { "$ifNull": ["$routes", []] },
            "as": "known",
            "cond": { "$eq": ["$$known.route", "$$this"] },
        } };
        let previous = doc! { "$min": { "$map": { "input": previous, "as": "known", "in": "$$known.since" } } };
        let since = doc! { "$ifNull": [previous, "$$NOW"] };
        let entry =
            doc! { "route": "$$this", "at": "$$NOW", "grace": millis(grace), "since": since };
        let entries = doc! { "$map": { "input": route_ids.clone(), "in": entry } };
        let update = vec![doc! { "$set": {
            "kind": kind_name(options.kind),
            "since": { "$min": ["$since", started_at, "$$NOW"] },
            "routes": { "$concatArrays": [without("$routes", &route_ids), entries] },
            "leaving": without("$leaving", &route_ids),
        } }];
        let is_ordered = options.order.is_some();
        // In the other mode it is there and does not fit, so that another would be made under its id.
        let mut filter = id(collection, sink);
        filter.insert("mode", mode_name(is_ordered));
        let result = upsert(&self.sinks, "registering a sink", filter, update.clone()).await;
        let document = match result {
            Err(error) if error.is_duplicate() => {
                let document = self
                    .replace_removed(collection, sink, is_ordered, update)
                    .await?;
                Some(document.ok_or_else(|| mode_conflict(collection, sink, is_ordered))?)
            }
            result => result?,
        };
        let since = document.and_then(|sink| sink.get_datetime("since").copied().ok());
        Ok(since.unwrap_or_else(DateTime::now))
    }

    /// Registers a sink by this `update` in place of one in the other mode that is [leaving](Sink::is_leaving). None if that one is not leaving.
    ///
    /// A sink that was removed leaves once a replica has released its rows, and the replica that registers this one may be the first since then.
    async fn replace_removed(
        &self,
        collection: &str,
        sink: &str,
        is_ordered: bool,
        update: Vec<Document>,
    ) -> Result<Option<Document>> {
        let mut filter = id(collection, sink);
        filter.extend(doc! { "routes": [] });
        let reset = doc! { "$set": { "mode": mode_name(is_ordered), "since": "$$NOW" } };
        let request = self
            .sinks
            .find_one_and_update(filter, [vec![reset], update].concat())
            .return_document(ReturnDocument::After);
        let document = timed(&self.sinks, "registering a sink", request).await?;
        if document.is_some() && !is_ordered {
            let cursor = cursors::id_filter(collection, sink);
            self.delete("removing the cursor of a sink", cursor).await?;
        }
        Ok(document)
    }

    /// Everything that is registered, as a majority has it.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if it cannot be read. Callers must not complete any row then.
    pub(crate) async fn load(&self) -> Result<RegistrySnapshot> {
        let requested_at = BootInstant::now();
        let projection = doc! {
            "kind": 1, "mode": 1, "routes": 1, "leaving": 1, "since": 1, "paused": 1, "trouble": 1, "failed": 1,
            "now": "$$NOW",
        };
        let query = self.sinks.find(doc! {}).projection(projection);
        let query = query.read_concern(ReadConcern::majority());
        let documents = fetch_all(&self.sinks, "reading which sinks there are", query).await?;
        let mut snapshot = RegistrySnapshot {
            requested_at,
            ..RegistrySnapshot::default()
        };
        for document in &documents {
            if let Ok(now) = document.get_datetime("now") {
                snapshot.read_at = snapshot.read_at.max(now.timestamp_millis());
            }
            snapshot.sinks.extend(parse_sink(document));
            snapshot.paused.extend(parse_pause(document));
            snapshot
                .issues
                .extend(parse_issues(document).unwrap_or_default());
            snapshot.issues.extend(cursors::parse_issue(document));
        }
        if documents.is_empty() {
            let database = self.sinks.client().database(&self.sinks.namespace().db);
            snapshot.read_at = Hello::fetch(&database).await?.local_time().unwrap_or(0);
        }
        Ok(snapshot)
    }

    /// Returns the routes that are registered for one outbox. Much cheaper than
    /// [`look`](Self::look) in a database with many outboxes.
    pub(crate) async fn routes(&self, collection: &str) -> Result<Vec<RouteId>> {
        // A range, because a filter on `_id.collection` cannot use the `_id` index.
        let bound = |sink: Bson| doc! { "collection": collection, "sink": sink };
        let query = self
            .sinks
            .find(doc! { "_id": { "$gte": bound(Bson::MinKey), "$lte": bound(Bson::MaxKey) } })
            .projection(doc! { "kind": 1, "routes": 1, "now": "$$NOW" })
            .read_concern(ReadConcern::majority());
        let documents = fetch_all(&self.sinks, "reading the routes of an outbox", query).await?;
        let sinks = documents.iter().filter_map(parse_sink);
        let routes = sinks.flat_map(|sink| sink.routes);
        Ok(routes.map(|entry| entry.route).collect())
    }

    /// Takes those of the routes from a sink that nobody has served for their grace: from when everybody has looked again, rows
    /// owe them no more. Safe to repeat.
    pub(crate) async fn expire_routes(&self, sink: &SinkRecord, routes: &[RouteId]) -> Result<()> {
        let grace = doc! { "$ifNull": ["$$this.grace", millis(DEFAULT_GRACE)] };
        let is_listed = doc! { "$in": ["$$this.route", { "$literal": encode_routes(routes) }] };
        let is_served = doc! { "$gte": ["$$this.at", { "$subtract": ["$$NOW", grace] }] };
        let keep = doc! { "$or": [{ "$not": [is_listed] }, is_served] };
        self.remove_routes(sink, &keep, false).await
    }

    /// Forgets where a sink was that was removed, and that it is paused if no collection feeds it any more. Should it come back, it begins anew.
    pub(crate) async fn reset_sink(&self, sink: &str) -> Result<()> {
        let (snapshot, operation) = (self.load().await?, "removing a sink");
        let is_removed = |sink: &&SinkRecord| {
            sink.is_removed() && sink.removed.iter().all(|entry| entry.by_operator)
        };
        for record in snapshot.sinks_named(sink).filter(is_removed) {
            let mut filter = id(&record.collection, sink);
            filter.extend(doc! { "routes": [] });
            let update = doc! { "$unset": { "since": "" } };
            let request = self.sinks.update_one(filter, update);
            timed(&self.sinks, operation, request).await?;
            let cursor = cursors::id_filter(&record.collection, sink);
            self.delete(operation, cursor).await?;
        }
        if snapshot.sinks_named(sink).all(|sink| is_removed(&sink)) {
            let pause = doc! { "_id": { "sink": sink } };
            self.delete(operation, pause).await?;
        }
        Ok(())
    }

    async fn delete(&self, operation: &'static str, filter: Document) -> Result<bool> {
        let result = timed(&self.sinks, operation, self.sinks.delete_one(filter)).await?;
        Ok(result.deleted_count > 0)
    }

    /// Takes those routes from a sink that do not `stay`.
    async fn remove_routes(
        &self,
        sink: &SinkRecord,
        keep: &Document,
        by_operator: bool,
    ) -> Result<()> {
        let dropped = doc! { "$filter": { "input": "$routes", "cond": { "$not": [keep] } } };
        let entry = doc! { "route": "$$this.route", "at": "$$NOW", "removed": by_operator };
        let dropped = doc! { "$map": { "input": dropped, "in": entry } };
        let removed = doc! { "$concatArrays": [{ "$ifNull": ["$leaving", []] }, dropped] };
        let fields = doc! {
            "leaving": removed,
            "routes": { "$filter": { "input": "$routes", "cond": keep } },
        };
        let update = vec![doc! { "$set": fields }];
        let request = self
            .sinks
            .update_one(id(&sink.collection, &sink.sink), update);
        timed(&self.sinks, "taking routes from a sink", request)
            .await
            .map(drop)
    }

    /// Forgets a route that was leaving, once no row owes it any more; and the sink with its last.
    pub(crate) async fn purge_route(&self, collection: &str, route: &RouteId) -> Result<()> {
        let (sink, operation) = (&*route.sink, "forgetting a route");
        let mut filter = id(collection, sink);
        let pull = doc! { "$pull": { "leaving": { "route": route.to_string() } } };
        let request = self.sinks.update_one(filter.clone(), pull);
        timed(&self.sinks, operation, request).await?;
        filter.extend(doc! { "routes": [], "leaving": [] });
        if self.delete(operation, filter).await? {
            let cursor = cursors::id_filter(collection, sink);
            self.delete(operation, cursor).await?;
        }
        Ok(())
    }

    /// Says what is wrong with a sink as a replica sees it; nothing: that has passed. It counts for as long as [`TROUBLE`].
    pub(crate) async fn report_issues(
        &self,
        sink: &str,
        instance: &str,
        reasons: &[(IssueScope, Arc<str>)],
    ) -> Result<()> {
        let id = doc! { "_id": { "trouble": sink } };
        let operation = "writing down what is wrong with a sink";
        if reasons.is_empty() {
            // Another replica may have said something since.
            let mut filter = id;
            filter.insert("trouble.by", instance);
            return self.delete(operation, filter).await.map(drop);
        }
        let encode = |(scope, reason): &(IssueScope, Arc<str>)| {
            bson::serialize_to_bson(&(scope, &**reason)).ok()
        };
        let reasons: Vec<Bson> = reasons.iter().filter_map(encode).collect();
        let reasons = doc! { "$literal": reasons };
        let is_same = doc! { "$eq": ["$trouble.reasons", reasons.clone()] };
        let since = doc! { "$cond": [is_same, "$trouble.since", "$$NOW"] };
        let health = doc! { "by": instance, "reasons": reasons, "since": since, "at": "$$NOW" };
        let update = vec![doc! { "$set": { "trouble": health } }];
        upsert(&self.sinks, operation, id, update).await.map(drop)
    }

    /// Has nobody deliver to a sink until it is resumed. One that is paused already stays as it is.
    pub(crate) async fn pause(&self, sink: &str, pause: &Pause) -> Result<()> {
        let update = doc! { "$setOnInsert": { "paused": {
            "circuit": &pause.circuit,
            "reason": &pause.reason,
            "since": pause.since,
            "advice": pause.retry_after_seconds.and_then(|seconds| i64::try_from(seconds).ok()),
        } } };
        let id = doc! { "_id": { "sink": sink } };
        let result = upsert(&self.sinks, "pausing a sink", id, update).await;
        result.map(drop)
    }
}

fn encode_routes(routes: &[RouteId]) -> Vec<String> {
    routes.iter().map(RouteId::to_string).collect()
}

/// How it is spelled whether a sink is given its rows in the order of their commits.
fn mode_name(is_ordered: bool) -> &'static str {
    if is_ordered { "ordered" } else { "lanes" }
}

fn mode_conflict(collection: &str, sink: &str, is_ordered: bool) -> Error {
    let (requested, registered) = if is_ordered {
        ("in the order of the commits", "in no order")
    } else {
        ("in no order", "in the order of the commits")
    };
    let expected = format!(
        "it is to be given rows of {collection} {requested}, and is registered to be given them {registered}; give it another name, or \
         remove the one that is registered"
    );
    Error::setting("sink", "builder", sink, expected)
}

/// How a kind of sink is spelled.
pub(crate) fn kind_name(kind: SinkKind) -> &'static str {
    match kind {
        SinkKind::Sink => "sink",
        SinkKind::Consumer => "consumer",
    }
}

/// A field of routes less those named.
fn without(field: &str, routes: &Document) -> Document {
    let keep = doc! { "$not": [{ "$in": ["$$this.route", routes] }] };
    doc! { "$filter": { "input": { "$ifNull": [field, []] }, "cond": keep } }
}

fn id(collection: &str, sink: &str) -> Document {
    doc! { "_id": { "collection": collection, "sink": sink } }
}

/// None if the document says something else, such as that a sink is paused.
fn parse_sink(document: &Document) -> Option<SinkRecord> {
    let id = document.get_document("_id").ok()?;
    let now = document.get_datetime("now").copied().ok()?;
    let kind = match document.get_str("kind").ok()? {
        "consumer" => SinkKind::Consumer,
        _ => SinkKind::Sink,
    };
    Some(SinkRecord {
        collection: id.get_str("collection").ok()?.to_owned(),
        sink: id.get_str("sink").ok()?.to_owned(),
        kind,
        mode: document.get_str("mode").unwrap_or_default().to_owned(),
        routes: parse_entries(document, "routes", now, |route, age, entry| Registration {
            route,
            age,
            grace: entry.get_i64("grace").map_or(DEFAULT_GRACE, |grace| {
                Duration::from_millis(grace.unsigned_abs())
            }),
            since: entry
                .get_datetime("since")
                .copied()
                .unwrap_or(DateTime::MIN),
        }),
        removed: parse_entries(document, "leaving", now, |route, age, entry| {
            RemovedRegistration {
                route,
                age,
                by_operator: entry.get_bool("removed").unwrap_or(false),
            }
        }),
        since: document
            .get_datetime("since")
            .copied()
            .unwrap_or(DateTime::MAX),
    })
}

/// Those of a list of routes, each with how long ago something was said of it.
fn parse_entries<T>(
    document: &Document,
    field: &str,
    now: DateTime,
    build: impl Fn(RouteId, Duration, &Document) -> T,
) -> Vec<T> {
    let entry = |value: &Bson| {
        let value = value.as_document()?;
        let route = RouteId::parse(value.get_str("route").ok()?)?;
        let at = value.get_datetime("at").copied().ok()?;
        Some(build(route, now.saturating_duration_since(at), value))
    };
    let values = document.get_array(field).into_iter().flatten();
    values.filter_map(entry).collect()
}

/// What a replica has said lately to be wrong with a sink.
fn parse_issues(document: &Document) -> Option<Vec<HealthIssue>> {
    let sink = document.get_document("_id").ok()?.get_str("trouble").ok()?;
    let health = document.get_document("trouble").ok()?;
    let now = document.get_datetime("now").copied().ok()?;
    let at = health.get_datetime("at").copied().ok()?;
    let reasons = health.get_array("reasons").ok()?.iter();
    let reasons = reasons.filter_map(|reason| bson::deserialize_from_bson(reason.clone()).ok());
    let to_issue = |(scope, reason)| HealthIssue {
        sink: sink.to_owned(),
        collection: None,
        scope,
        reason,
        since: get_date(health, "since"),
    };
    let is_recent = now.saturating_duration_since(at) < ISSUE_TTL;
    is_recent.then(|| reasons.map(to_issue).collect())
}

pub(super) fn get_date(document: &Document, field: &str) -> Option<Date> {
    document.get_datetime(field).ok().map(|date| (*date).into())
}

fn parse_pause(document: &Document) -> Option<(String, Pause)> {
    let sink = document.get_document("_id").ok()?.get_str("sink").ok()?;
    let paused = document.get_document("paused").ok()?;
    let retry_after = paused.get_i64("advice").ok();
    let pause = Pause {
        circuit: paused.get_str("circuit").ok()?.to_owned(),
        reason: paused.get_str("reason").unwrap_or_default().to_owned(),
        since: get_date(paused, "since")?,
        retry_after_seconds: retry_after.and_then(|seconds| u64::try_from(seconds).ok()),
    };
    Some((sink.to_owned(), pause))
}
