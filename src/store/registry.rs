//! The sink registry, which keeps rows outstanding for a sink even while no instance serves it.
//!
//! The collection holds several kinds of documents, distinguished by `_id`:
//!
//! - `{ collection, sink }`: a sink's routes from one outbox, and tombstones of removed routes
//! - `{ sink }`: a pause, which applies to all outboxes
//! - `{ health }`: a sink's latest health issues
//! - `{ cursor }`: the [position](super::cursors) of an ordered sink
//! - `{ firstStart }` and `{ approval, .. }`: first starts and operator approvals
//!
//! Every instance polls the registry, so a change takes effect once all of them have reloaded it.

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
use crate::{
    error::{Error, Result},
    model::{
        clock::BootInstant,
        pause::Pause,
        retry::SinkOptions,
        route::RouteId,
        row::Date,
        sink::{IssueScope, SinkKind},
    },
    routing::routes::Routes,
};

#[cfg(feature = "sidecar")]
pub(crate) use first_start::FirstStart;

pub(crate) const COLLECTION: &str = "outbox_sinks";

/// How long a health report stays valid, since the reporting instance may have crashed.
pub(crate) const ISSUE_TTL: Duration = Duration::from_secs(120);

/// How long a route stays registered without renewal, unless its registration says otherwise.
pub(crate) const DEFAULT_GRACE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

pub(crate) const RENEW_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// The time after which a route's removal has taken effect everywhere: older registry snapshots
/// are stale, and updates based on them have finished.
pub(crate) const PROPAGATION_DELAY: Duration = Duration::from_secs(45);

/// The tolerated clock skew between replica set members. Beyond it, an instance may mistake an
/// update that was rejected as stale for one whose rows were already completed.
const SKEW_MARGIN: Duration = REGISTRY_MAX_AGE
    .checked_div(5)
    .expect("the divisor is not zero");

#[derive(Clone)]
pub(crate) struct Registry {
    sinks: Collection<Document>,
}

#[derive(Clone, Debug)]
pub(crate) struct SinkRecord {
    pub(crate) collection: String,
    pub(crate) sink: String,
    pub(crate) kind: SinkKind,
    /// The ordering mode: `none`, or `commit` for any ordered sink.
    pub(crate) mode: String,
    pub(crate) routes: Vec<Registration>,
    /// Tombstones of removed routes, which rows may still list in `deliveries`.
    pub(crate) removed: Vec<RemovedRegistration>,
    /// When the sink was registered, or `DateTime::MAX` after [`Registry::reset_sink`].
    pub(crate) since: DateTime,
}

#[derive(Clone, Debug)]
pub(crate) struct Registration {
    pub(crate) route: RouteId,
    /// The time since the last renewal.
    pub(crate) age: Duration,
    /// How long the route stays registered without renewal. Set by the last instance to renew it.
    pub(crate) grace: Duration,
    pub(crate) since: DateTime,
}

impl Registration {
    pub(crate) fn is_expired(&self) -> bool {
        self.age > self.grace
    }

    pub(crate) fn needs_renewal(&self) -> bool {
        self.age >= self.renew_interval()
    }

    /// Uses the stored grace period, which another instance may have set shorter than ours.
    pub(crate) fn renew_interval(&self) -> Duration {
        RENEW_INTERVAL.min(self.grace / 3)
    }
}

/// The tombstone of a removed or expired route.
#[derive(Clone, Debug)]
pub(crate) struct RemovedRegistration {
    pub(crate) route: RouteId,
    pub(crate) age: Duration,
    /// If `true`, the route's outstanding deliveries are dropped rather than dead-lettered.
    pub(crate) by_operator: bool,
}

/// A problem, other than a pause, that keeps a sink from delivering.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct HealthIssue {
    #[serde(skip)]
    pub(super) sink: String,
    /// The affected outbox, or `None` for all.
    #[serde(skip)]
    pub(super) collection: Option<String>,
    pub(crate) scope: IssueScope,
    pub(crate) reason: String,
    pub(crate) since: Option<Date>,
}

impl HealthIssue {
    /// Returns `true` if the issue does not block the whole sink.
    #[cfg(feature = "sidecar")]
    pub(crate) fn is_partial(&self) -> bool {
        self.scope != IssueScope::Sink
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct RegistrySnapshot {
    pub(crate) sinks: Vec<SinkRecord>,
    pub(crate) paused: BTreeMap<String, Pause>,
    pub(crate) issues: Vec<HealthIssue>,
    /// The server's time at the read, in Unix milliseconds.
    pub(crate) read_at: i64,
    /// The local time at which the read began.
    pub(crate) requested_at: BootInstant,
}

impl RegistrySnapshot {
    /// Estimates the server's time in Unix milliseconds. May be ahead by the read's latency.
    pub(crate) fn now(&self) -> i64 {
        let elapsed = BootInstant::now().duration_since(self.requested_at);
        self.read_at.saturating_add(millis(elapsed))
    }

    /// Returns `true` if the server still accepts updates based on this snapshot.
    pub(crate) fn is_fresh(&self) -> bool {
        BootInstant::now().duration_since(self.requested_at) + SKEW_MARGIN < REGISTRY_MAX_AGE
    }

    pub(crate) fn sinks_named(&self, name: &str) -> impl Iterator<Item = &SinkRecord> {
        self.sinks.iter().filter(move |sink| sink.sink == name)
    }

    pub(crate) fn sinks_for(&self, collection: &str) -> impl Iterator<Item = &SinkRecord> {
        self.sinks
            .iter()
            .filter(move |sink| sink.collection == collection)
    }

    /// Returns the routes registered for `collection`, plus the local `routes`. The snapshot may
    /// lack those if it predates their registration or the registry was dropped.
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

    pub(crate) fn has_sinks(&self, collection: &str) -> bool {
        self.sinks_for(collection).any(|sink| !sink.is_removed())
    }

    pub(crate) fn registration(&self, collection: &str, route: &RouteId) -> Option<&Registration> {
        let mut routes = self.sinks_for(collection).flat_map(|sink| &sink.routes);
        routes.find(|entry| entry.route == *route)
    }

    /// Fails if `sink` is registered with a different ordering mode and has not been removed.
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
    pub(crate) fn all_routes(&self) -> impl Iterator<Item = &RouteId> {
        let removed = self.removed.iter().map(|entry| &entry.route);
        self.routes.iter().map(|entry| &entry.route).chain(removed)
    }

    /// Returns `true` if all routes were removed or have expired. The record remains until no row
    /// lists them.
    pub(crate) fn is_removed(&self) -> bool {
        self.routes.is_empty()
    }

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

    /// Registers or renews `routes` of a sink, keeping routes that other instances registered.
    /// Idempotent.
    ///
    /// Returns the sink's start time: the earliest of the stored one, `started_at` and now.
    ///
    /// # Errors
    ///
    /// [`Error::Setting`] if the sink is registered with a different ordering mode, which tracks
    /// progress differently.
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
            "as": "existing",
            "cond": { "$eq": ["$$existing.route", "$$this"] },
        } };
        let previous = doc! { "$min": { "$map": { "input": previous, "as": "existing", "in": "$$existing.since" } } };
        let since = doc! { "$ifNull": [previous, "$$NOW"] };
        let entry =
            doc! { "route": "$$this", "at": "$$NOW", "grace": millis(grace), "since": since };
        let entries = doc! { "$map": { "input": route_ids.clone(), "in": entry } };
        let update = vec![doc! { "$set": {
            "kind": kind_name(options.kind),
            "since": { "$min": ["$since", started_at, "$$NOW"] },
            "routes": { "$concatArrays": [without("$routes", &route_ids), entries] },
            "removed": without("$removed", &route_ids),
        } }];
        let is_ordered = options.order.is_some();
        // A record with another ordering mode does not match, so the upsert hits a duplicate key.
        let mut filter = id(collection, sink);
        filter.insert("order", mode_name(is_ordered));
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
        let since = document.and_then(|sink| get_datetime(&sink, "since"));
        Ok(since.unwrap_or_else(DateTime::now))
    }

    /// Replaces the record of a removed sink that had a different ordering mode. Returns `None` if
    /// that sink still has routes. The old record can remain if no instance has run since the
    /// removal to purge it.
    async fn replace_removed(
        &self,
        collection: &str,
        sink: &str,
        is_ordered: bool,
        update: Vec<Document>,
    ) -> Result<Option<Document>> {
        let mut filter = id(collection, sink);
        filter.extend(doc! { "routes": [] });
        let reset = doc! { "$set": { "order": mode_name(is_ordered), "since": "$$NOW" } };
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

    /// Reads the whole registry with majority read concern.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if it cannot be read. Callers must not complete any row then.
    pub(crate) async fn load(&self) -> Result<RegistrySnapshot> {
        let requested_at = BootInstant::now();
        let projection = doc! {
            "kind": 1, "order": 1, "routes": 1, "removed": 1, "since": 1, "paused": 1, "health": 1, "failure": 1,
            "orderLoss": 1, "now": "$$NOW",
        };
        let query = self.sinks.find(doc! {}).projection(projection);
        let query = query.read_concern(ReadConcern::majority());
        let documents = fetch_all(&self.sinks, "reading the sink registry", query).await?;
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
            let issues = parse_issues(document).unwrap_or_default();
            snapshot.issues.extend(issues);
            let issues = cursors::parse_issues(document).unwrap_or_default();
            snapshot.issues.extend(issues);
        }
        if documents.is_empty() {
            let database = self.sinks.client().database(&self.sinks.namespace().db);
            snapshot.read_at = Hello::fetch(&database).await?.local_time().unwrap_or(0);
        }
        Ok(snapshot)
    }

    /// Returns the routes that are registered for one outbox. Much cheaper than
    /// [`load`](Self::load) in a database with many outboxes.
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

    /// Removes those of `routes` that were not renewed within their grace period. Idempotent.
    pub(crate) async fn expire_routes(&self, sink: &SinkRecord, routes: &[RouteId]) -> Result<()> {
        let grace = doc! { "$ifNull": ["$$this.grace", millis(DEFAULT_GRACE)] };
        let is_listed = doc! { "$in": ["$$this.route", { "$literal": encode_routes(routes) }] };
        let is_served = doc! { "$gte": ["$$this.at", { "$subtract": ["$$NOW", grace] }] };
        let keep = doc! { "$or": [{ "$not": [is_listed] }, is_served] };
        self.remove_routes(sink, &keep, false).await
    }

    /// Deletes the start times and cursors of a sink that an operator removed, so that it starts
    /// over if registered again. Also deletes its pause once it is removed from every outbox.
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

    /// Replaces the routes that do not match `keep` with tombstones.
    async fn remove_routes(
        &self,
        sink: &SinkRecord,
        keep: &Document,
        by_operator: bool,
    ) -> Result<()> {
        let dropped = doc! { "$filter": { "input": "$routes", "cond": { "$not": [keep] } } };
        let entry = doc! { "route": "$$this.route", "at": "$$NOW", "byOperator": by_operator };
        let dropped = doc! { "$map": { "input": dropped, "in": entry } };
        let removed = doc! { "$concatArrays": [{ "$ifNull": ["$removed", []] }, dropped] };
        let fields = doc! {
            "removed": removed,
            "routes": { "$filter": { "input": "$routes", "cond": keep } },
        };
        let update = vec![doc! { "$set": fields }];
        let filter = id(&sink.collection, &sink.sink);
        let request = self.sinks.update_one(filter, update);
        timed(&self.sinks, "removing routes from a sink", request).await?;
        Ok(())
    }

    /// Deletes a route's tombstone, and the sink's record and cursor if nothing else remains. Call
    /// this only once no row lists the route.
    pub(crate) async fn purge_route(&self, collection: &str, route: &RouteId) -> Result<()> {
        let (sink, operation) = (&*route.sink, "purging a removed route");
        let mut filter = id(collection, sink);
        let pull = doc! { "$pull": { "removed": { "route": route.to_string() } } };
        let request = self.sinks.update_one(filter.clone(), pull);
        timed(&self.sinks, operation, request).await?;
        filter.extend(doc! { "routes": [], "removed": [] });
        if self.delete(operation, filter).await? {
            let cursor = cursors::id_filter(collection, sink);
            self.delete(operation, cursor).await?;
        }
        Ok(())
    }

    /// Stores the health issues that `instance` observes, or clears them if `reasons` is empty.
    pub(crate) async fn report_issues(
        &self,
        sink: &str,
        instance: &str,
        reasons: &[(IssueScope, Arc<str>)],
    ) -> Result<()> {
        let id = doc! { "_id": { "health": sink } };
        let operation = "recording sink health";
        if reasons.is_empty() {
            // Keep a newer report from another instance.
            let mut filter = id;
            filter.insert("health.instance", instance);
            return self.delete(operation, filter).await.map(drop);
        }
        let encode = |(scope, reason): &(IssueScope, Arc<str>)| {
            bson::serialize_to_bson(&(scope, &**reason)).ok()
        };
        let reasons: Vec<Bson> = reasons.iter().filter_map(encode).collect();
        let reasons = doc! { "$literal": reasons };
        let is_same = doc! { "$eq": ["$health.reasons", reasons.clone()] };
        let since = doc! { "$cond": [is_same, "$health.since", "$$NOW"] };
        let health =
            doc! { "instance": instance, "reasons": reasons, "since": since, "at": "$$NOW" };
        let update = vec![doc! { "$set": { "health": health } }];
        upsert(&self.sinks, operation, id, update).await.map(drop)
    }

    /// Pauses a sink on all instances. An existing pause is left unchanged.
    pub(crate) async fn pause(&self, sink: &str, pause: &Pause) -> Result<()> {
        let (id, fields) = encode_pause(sink, pause);
        let update = doc! { "$setOnInsert": fields };
        let result = upsert(&self.sinks, "pausing a sink", id, update).await;
        result.map(drop)
    }
}

/// Returns the filter and the fields of a pause document.
pub(super) fn encode_pause(sink: &str, pause: &Pause) -> (Document, Document) {
    let fields = doc! { "paused": {
        "circuit": &pause.circuit,
        "reason": &pause.reason,
        "since": pause.since,
        "retryAfter": pause.retry_after_seconds.and_then(|seconds| i64::try_from(seconds).ok()),
    } };
    (doc! { "_id": { "sink": sink } }, fields)
}

fn encode_routes(routes: &[RouteId]) -> Vec<String> {
    routes.iter().map(RouteId::to_string).collect()
}

fn mode_name(is_ordered: bool) -> &'static str {
    if is_ordered { "commit" } else { "none" }
}

fn mode_conflict(collection: &str, sink: &str, is_ordered: bool) -> Error {
    let (requested, registered) = (mode_name(is_ordered), mode_name(!is_ordered));
    let expected = format!(
        "its order is {requested:?}, but it is registered for {collection} with order \
         {registered:?}; rename the sink, or remove the registered one with `toa-outbox sinks remove`"
    );
    Error::setting("sink", "builder", sink, expected)
}

pub(crate) fn kind_name(kind: SinkKind) -> &'static str {
    match kind {
        SinkKind::Sink => "sink",
        SinkKind::Consumer => "consumer",
    }
}

fn without(field: &str, routes: &Document) -> Document {
    let keep = doc! { "$not": [{ "$in": ["$$this.route", routes] }] };
    doc! { "$filter": { "input": { "$ifNull": [field, []] }, "cond": keep } }
}

fn id(collection: &str, sink: &str) -> Document {
    doc! { "_id": { "collection": collection, "sink": sink } }
}

/// Returns `None` for other kinds of registry documents.
fn parse_sink(document: &Document) -> Option<SinkRecord> {
    let id = document.get_document("_id").ok()?;
    let now = get_datetime(document, "now")?;
    let kind = match document.get_str("kind").ok()? {
        "consumer" => SinkKind::Consumer,
        _ => SinkKind::Sink,
    };
    Some(SinkRecord {
        collection: id.get_str("collection").ok()?.to_owned(),
        sink: id.get_str("sink").ok()?.to_owned(),
        kind,
        mode: document.get_str("order").unwrap_or_default().to_owned(),
        routes: parse_entries(document, "routes", now, |route, age, entry| Registration {
            route,
            age,
            grace: entry.get_i64("grace").map_or(DEFAULT_GRACE, |grace| {
                Duration::from_millis(grace.unsigned_abs())
            }),
            since: get_datetime(entry, "since").unwrap_or(DateTime::MIN),
        }),
        removed: parse_entries(document, "removed", now, |route, age, entry| {
            RemovedRegistration {
                route,
                age,
                by_operator: entry.get_bool("byOperator").unwrap_or(false),
            }
        }),
        since: get_datetime(document, "since").unwrap_or(DateTime::MAX),
    })
}

fn parse_entries<T>(
    document: &Document,
    field: &str,
    now: DateTime,
    build: impl Fn(RouteId, Duration, &Document) -> T,
) -> Vec<T> {
    let entry = |value: &Bson| {
        let value = value.as_document()?;
        let route = RouteId::parse(value.get_str("route").ok()?)?;
        let at = get_datetime(value, "at")?;
        Some(build(route, now.saturating_duration_since(at), value))
    };
    let values = document.get_array(field).into_iter().flatten();
    values.filter_map(entry).collect()
}

/// Returns `None` unless the document is a health report younger than [`ISSUE_TTL`].
fn parse_issues(document: &Document) -> Option<Vec<HealthIssue>> {
    let sink = document.get_document("_id").ok()?.get_str("health").ok()?;
    let health = document.get_document("health").ok()?;
    let now = get_datetime(document, "now")?;
    let at = get_datetime(health, "at")?;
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
    get_datetime(document, field).map(Date::from)
}

fn get_datetime(document: &Document, field: &str) -> Option<DateTime> {
    document.get_datetime(field).ok().copied()
}

fn parse_pause(document: &Document) -> Option<(String, Pause)> {
    let sink = document.get_document("_id").ok()?.get_str("sink").ok()?;
    let paused = document.get_document("paused").ok()?;
    let retry_after = paused.get_i64("retryAfter").ok();
    let pause = Pause {
        circuit: paused.get_str("circuit").ok()?.to_owned(),
        reason: paused.get_str("reason").unwrap_or_default().to_owned(),
        since: get_date(paused, "since")?,
        retry_after_seconds: retry_after.and_then(|seconds| u64::try_from(seconds).ok()),
    };
    Some((sink.to_owned(), pause))
}
