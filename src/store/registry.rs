//! The sink registry, which decides which sinks get a row, whether or not an instance serves them.
//!
//! The collection holds several kinds of documents, distinguished by `_id`:
//!
//! - `{ collection, sink }` and `{ outbox }`: [registrations and outboxes](records)
//! - `{ sink }`: a pause, which applies to all outboxes
//! - `{ health, instance }`: the [health issues](health) of a sink on one instance
//! - `{ cursor }` and `{ watermark }`: the [positions](super::cursors) of an ordered sink
//! - `{ approval, .. }`: an operator's approval
//!
//! Every instance polls the registry, and checks it again before it completes rows.

#[cfg(feature = "sidecar")]
mod admin;
mod health;
mod outboxes;
mod records;
mod recovery;
mod removal;
mod sink_state;
mod snapshot;

use std::time::Duration;

use bson::{Bson, DateTime, Document, doc, oid::ObjectId};
use mongodb::{Collection, Database, error::Error as DriverError, options::ReadConcern};

use super::{cursors, fetch_all, millis, server::Hello, state::REGISTRY_MAX_AGE, timed, upsert};
use crate::{
    error::{Error, Result},
    model::{
        clock::BootInstant,
        pause::Pause,
        route::RouteId,
        row::Date,
        sink::{Order, SinkKind},
    },
};

pub(crate) use health::{HealthIssue, ISSUE_TTL};
pub(crate) use records::RegistrationId;
pub(crate) use snapshot::{Registration, RegistrySnapshot, RemovedRegistration, SinkRecord};

pub(crate) const COLLECTION: &str = "outbox_sinks";

/// How long a route stays registered without renewal, by default.
pub(crate) const DEFAULT_GRACE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

pub(crate) const RENEW_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// The time after which a route's removal has taken effect everywhere: older registry snapshots
/// are stale, and updates based on them have finished.
pub(crate) const PROPAGATION_DELAY: Duration = Duration::from_secs(45);

/// The fields that a snapshot needs. The rest, such as resume tokens, can be large.
const FIELDS: [&str; 14] = [
    "kind",
    "order",
    "since",
    "activeAt",
    "routes",
    "removed",
    "components",
    "embedded",
    "discoveredBy",
    "omitWindow",
    "paused",
    "health",
    "failure",
    "orderLoss",
];

#[derive(Clone)]
pub(crate) struct Registry {
    database: Database,
    sinks: Collection<Document>,
}

/// The routes and options that an instance registers for one sink and scope.
#[derive(Clone, Debug)]
pub(crate) struct RegistrationRequest {
    pub(crate) id: RegistrationId,
    pub(crate) kind: SinkKind,
    pub(crate) order: Order,
    /// How long the routes stay registered without renewal.
    pub(crate) grace: Duration,
    /// The declared routes, or one [selector](crate::routing::selector::Selector).
    pub(crate) routes: Vec<RouteId>,
    pub(crate) starts_now: bool,
}

impl RegistrationRequest {
    /// Returns the error for a sink that is already `registered` with a conflicting order.
    pub(crate) fn order_error(&self, registered: Order) -> Error {
        let (requested, registered) = (self.order.name(), registered.name());
        let scope = self.id.collection.as_deref();
        let scope = scope.unwrap_or("discovered outboxes");
        let expected = format!(
            "its order is {requested:?}, but it is registered for {scope} with order \
             {registered:?}; rename the sink, or remove the registered one with `toa-outbox sinks remove`"
        );
        Error::setting("sink", "builder", &self.id.sink, expected)
    }
}

impl RegistrySnapshot {
    /// Adds a registry document. Ignores unknown kinds.
    fn insert(&mut self, document: Document) -> bson::error::Result<()> {
        let id = document.get_document("_id").ok();
        if let Some(name) = id.and_then(|id| id.get_str("outbox").ok()) {
            let name = name.to_owned();
            let outbox = bson::deserialize_from_document(document)?;
            self.outboxes.insert(name, outbox);
        } else if id.is_some_and(|id| id.contains_key("collection")) {
            let sink: records::StoredSink = bson::deserialize_from_document(document)?;
            self.stored.insert(sink.id.clone(), sink);
        } else {
            self.paused.extend(parse_pause(&document));
            self.merge_issues(health::parse_issues(&document).unwrap_or_default());
            let issues = cursors::parse_issues(&document).unwrap_or_default();
            self.issues.extend(issues);
        }
        Ok(())
    }
}

impl Registry {
    pub(crate) fn new(database: &Database) -> Self {
        Self {
            database: database.clone(),
            sinks: super::majority_collection(database, COLLECTION),
        }
    }

    pub(crate) fn database(&self) -> &Database {
        &self.database
    }

    /// Registers or renews the routes of `request`, keeping those that other instances registered.
    /// Returns `true` if this call created the registration.
    ///
    /// If the request adds routes to `snapshot`, the sink becomes active only after the longest time
    /// for which a writer may trust an older one. [`activate`](Self::activate) shortens that.
    ///
    /// A first declaration also registers the discovered routes that it displaces, without a grace
    /// period. Rows that are outstanding on them are then dead-lettered rather than dropped.
    ///
    /// # Errors
    ///
    /// [`Error::Setting`] if the sink is registered with a conflicting order.
    pub(crate) async fn register(
        &self,
        request: &RegistrationRequest,
        snapshot: &RegistrySnapshot,
    ) -> Result<bool> {
        let previous = doc! { "$filter": {
            "input": { "$ifNull": ["$routes", []] },
            "as": "existing",
            "cond": { "$eq": ["$$existing.route", "$$this"] },
        } };
        let previous =
            doc! { "$map": { "input": previous, "as": "existing", "in": "$$existing.since" } };
        let since = doc! { "$ifNull": [{ "$min": previous }, "$$NOW"] };
        let grace = millis(request.grace);
        let entry = doc! { "route": "$$this", "at": "$$NOW", "grace": grace, "since": since };
        let entries = doc! { "$map": { "input": encode_routes(&request.routes), "in": entry } };
        let is_new = doc! { "$eq": [{ "$ifNull": ["$routes", []] }, []] };
        let displaced = snapshot.displaced_by(request);
        let orphan = doc! { "route": "$$this", "at": "$$NOW", "grace": 0_i64, "since": "$$NOW" };
        let orphans = doc! { "$map": { "input": encode_routes(&displaced), "in": orphan } };
        let kept = doc! { "$cond": [&is_new, orphans, without("$routes", &request.routes)] };
        let removed = doc! { "$cond": [
            &is_new,
            without("$removed", &[&request.routes[..], &displaced].concat()),
            without("$removed", &request.routes),
        ] };
        let token = ObjectId::new();
        let delayed = doc! { "$add": ["$$NOW", millis(REGISTRY_MAX_AGE)] };
        let update = vec![doc! { "$set": {
            "kind": request.kind.name(),
            "order": request.order.name(),
            "since": { "$cond": [&is_new, "$$NOW", "$since"] },
            "creator": { "$cond": [&is_new, token, "$creator"] },
            "activeAt": { "$cond": [snapshot.adds_routes(request), delayed, { "$ifNull": ["$activeAt", "$$NOW"] }] },
            "routes": { "$concatArrays": [kept, entries] },
            "removed": removed,
        } }];
        // With a conflicting order, the filter does not match and the upsert hits a duplicate key.
        let (operator, conflicting) = if request.order.is_ordered() {
            ("$nin", Order::None)
        } else {
            ("$in", Order::Commit)
        };
        let mut filter = request.id.filter();
        let without_cursor = [Order::None, Order::Key].map(Order::name).to_vec();
        let is_compatible = doc! { "order": { operator: without_cursor } };
        filter.insert("$or", [is_compatible, doc! { "routes": [] }]);
        match upsert(&self.sinks, "registering a sink", filter, update).await {
            Ok(stored) => Ok(stored.is_some_and(|it| it.get("creator") == Some(&token.into()))),
            Err(error) if error.is_duplicate() => Err(request.order_error(conflicting)),
            Err(error) => Err(error),
        }
    }

    /// Makes sinks active after `delay`, unless they are active sooner.
    pub(crate) async fn activate(&self, ids: &[&RegistrationId], delay: Duration) -> Result<()> {
        let ids: Vec<Document> = ids.iter().map(|id| id.encode()).collect();
        let active_at = doc! { "$min": ["$activeAt", { "$add": ["$$NOW", millis(delay)] }] };
        let update = vec![doc! { "$set": { "activeAt": active_at } }];
        let request = self
            .sinks
            .update_many(doc! { "_id": { "$in": ids } }, update);
        let result = timed(&self.sinks, "activating a sink", request).await;
        result.map(drop)
    }

    /// Reads the whole registry with majority read concern.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if it cannot be read. Callers must not complete any row then.
    pub(crate) async fn load(&self) -> Result<RegistrySnapshot> {
        let mut snapshot = self.read(doc! {}).await?;
        if snapshot.read_at == 0 {
            let hello = Hello::fetch(&self.database).await?;
            snapshot.read_at = hello.local_time().unwrap_or(0);
        }
        snapshot.include_recorded();
        Ok(snapshot)
    }

    /// Reads only what decides the routes of `collection`. Much cheaper than [`load`](Self::load)
    /// in a database with many outboxes.
    pub(crate) async fn load_routes(&self, collection: &str) -> Result<RegistrySnapshot> {
        // A range, because a filter on `_id.collection` cannot use the `_id` index.
        let scope = |collection: Option<&str>| {
            let bound = |sink: Bson| doc! { "collection": collection, "sink": sink };
            doc! { "_id": { "$gte": bound(Bson::MinKey), "$lte": bound(Bson::MaxKey) } }
        };
        let (declared, discovered) = (scope(Some(collection)), scope(None));
        let filter = doc! { "$or": [declared, discovered, outboxes::filter(collection)] };
        self.read(filter).await
    }

    async fn read(&self, filter: Document) -> Result<RegistrySnapshot> {
        let operation = "reading the sink registry";
        let mut snapshot = RegistrySnapshot {
            database: self.database.name().to_owned(),
            requested_at: BootInstant::now(),
            ..RegistrySnapshot::default()
        };
        let mut projection: Document = FIELDS.map(|it| (it.into(), 1.into())).into_iter().collect();
        projection.insert("now", "$$NOW");
        let query = self.sinks.find(filter).projection(projection);
        let query = query.read_concern(ReadConcern::majority());
        for document in fetch_all(&self.sinks, operation, query).await? {
            if let Some(now) = get_datetime(&document, "now") {
                snapshot.read_at = now.timestamp_millis();
            }
            let id = document.get("_id").cloned().unwrap_or_default();
            // Ignoring a damaged registration would complete rows without its sink.
            snapshot.insert(document).map_err(|error| {
                let problem = format!("document {id} is damaged ({error}); repair or delete it");
                self.error(operation, problem)
            })?;
        }
        Ok(snapshot)
    }

    fn error(&self, operation: &'static str, problem: String) -> Error {
        let namespace = self.sinks.namespace().to_string();
        Error::store(operation, namespace, DriverError::custom(problem))
    }

    async fn delete(&self, operation: &'static str, filter: Document) -> Result<bool> {
        let result = timed(&self.sinks, operation, self.sinks.delete_one(filter)).await?;
        Ok(result.deleted_count > 0)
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

fn encode_routes(routes: &[RouteId]) -> Document {
    doc! { "$literal": routes.iter().map(RouteId::to_string).collect::<Vec<_>>() }
}

/// Returns an expression that is true if the entry `$$this` is for one of `routes`.
fn is_listed(routes: &[RouteId]) -> Document {
    doc! { "$in": ["$$this.route", encode_routes(routes)] }
}

/// Returns an expression for the array `field` without the entries for `routes`.
fn without(field: &str, routes: &[RouteId]) -> Document {
    let keep = doc! { "$not": [is_listed(routes)] };
    doc! { "$filter": { "input": { "$ifNull": [field, []] }, "cond": keep } }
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
