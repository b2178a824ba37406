//! The sink registry, which decides which sinks get a row, whether or not an instance serves them.
//!
//! The registry holds several kinds of documents, distinguished by `_id`. Each is read and edited
//! through one [type](records).
//!
//! - `{ collection, sink }`: a [registration](StoredSink)
//! - `{ outbox }`: an [outbox](OutboxRecord), with its [manifest]
//! - `{ sink }`: a pause with its [canary](admin::canary), and [other controls](SinkControls)
//! - `{ secret }`: the key with which consoles mask event data. Only they use it
//! - `{ streak }`: how many messages [in a row](StreakRecord) a sink has failed to deliver
//! - `{ consumers }`: the partitions of a sink that have had [consumers]
//! - `{ health, instance }`: the [health report](health) of a sink on one instance
//! - `{ cursor }` and `{ watermark }`: the [positions](cursors) of an ordered sink
//! - `{ link }`, `{ wake }` and `{ tenants }`: what connects [tenants] with their home
//! - `{ approval, .. }`: an operator's [approval](records::Approval)
//!
//! Registering only adds, and nothing expires: only an operator [removes](removal) a route. Every
//! instance polls the registry, and checks it again before it completes rows.

mod admin;
mod backfill;
pub(crate) mod cache;
mod consumers;
pub mod cursors;
pub mod discovery;
mod edit;
mod health;
mod limit;
mod manifest;
pub mod moved;
mod outboxes;
mod records;
mod recovery;
mod removal;
pub mod renamed;
pub(crate) mod snapshot;
mod streaks;
pub mod tenants;
#[cfg(test)]
mod tests;

use std::{fmt::Display, sync::Arc, time::Duration};

use bson::{DateTime, Document, deserialize_from_document};
use futures::{FutureExt, future::BoxFuture};
use toa_outbox_core::{
    error::{Error, Result},
    model::{pause::Pause, route::RouteId, sink::Order},
    store::{
        DatabaseRef,
        documents::{Query, REGISTRY_COLLECTION, outbox_id},
    },
    util::clock::{BootInstant, millis},
};

use crate::registry::{cache::RegistryCache, snapshot::REGISTRY_MAX_AGE};
use records::{Lossless, OutboxRecord, SinkControls, StoredRoute, StoredSink, StreakRecord};

pub(crate) use consumers::ConsumerHistory;
pub(crate) use health::ISSUE_TTL;
pub use manifest::Author;
pub use records::RegistrationId;
pub(crate) use snapshot::{Registration, RemovedRegistration};
pub use snapshot::{RegistrySnapshot, SinkRecord};
pub(crate) use snapshot::{inheritance::Inheritance, issue::ReportedIssue};

/// The time after which a route's removal has taken effect everywhere: older registry snapshots
/// are stale, and updates based on them have finished.
pub(crate) const PROPAGATION_DELAY: Duration = Duration::from_secs(45);

#[derive(Clone)]
pub struct Registry {
    database: DatabaseRef,
    /// Set in the relay of a tenant.
    home_cache: Option<Arc<RegistryCache>>,
}

/// The routes and options that an instance registers for one sink and scope.
#[derive(Clone, Debug)]
pub(crate) struct RegistrationRequest {
    pub(crate) id: RegistrationId,
    pub(crate) kind: &'static str,
    pub(crate) order: Order,
    /// How long rows wait for a handler that no instance runs. `None` is forever.
    pub(crate) grace: Option<Duration>,
    /// The declared routes, or one [selector](toa_outbox_core::routing::selector::Selector).
    pub(crate) routes: Vec<RouteId>,
    pub(crate) starts_now: bool,
    pub(crate) mandatory: Option<bool>,
}

impl RegistrationRequest {
    /// Returns the error for a sink that is already `registered` with a conflicting order.
    pub(crate) fn order_error(&self, registered: Order) -> Error {
        let requested = self.order.name();
        let registered = registered.name();
        let scope = self.id.outbox.as_deref().unwrap_or("discovered outboxes");
        let expected = format!(
            "its order is {requested:?}, but it is registered for {scope} with order \
             {registered:?}; rename the sink, or remove the registered one with `toa-outbox sinks remove`"
        );
        Error::setting("sink", "builder", &self.id.sink, expected)
    }

    /// Returns the order of the stored `sink` if it conflicts with the requested one.
    fn conflict(&self, sink: &StoredSink) -> Option<Order> {
        let registered = match sink.known_order() {
            Some(Order::None | Order::Key) => Order::None,
            _ => Order::Commit,
        };
        let differs = registered.has_cursor() != self.order.has_cursor();
        (differs && !sink.routes.is_empty()).then_some(registered)
    }

    /// Adds the routes to the stored `sink`. If that has none, it also gets the `inherited` ones.
    fn apply(&self, sink: &mut StoredSink, inherited: &[RouteId], now: DateTime) {
        sink.kind = Some(self.kind.to_owned());
        sink.order = Some(self.order.name().to_owned());
        sink.mandatory = self.mandatory;
        sink.abandon_after = self.grace.map(millis);
        // A relay of the previous release would abandon the sink by this.
        sink.legacy_grace = None;
        sink.abandoned = false;
        sink.active_at.get_or_insert(now);

        let mut routes = self.routes.clone();
        if sink.routes.is_empty() {
            sink.since = Some(now);
            routes.extend_from_slice(inherited);
        }

        // A route that is registered again keeps the time of its first registration.
        let replaced: Vec<_> = sink
            .routes
            .extract_if(.., |entry| routes.contains(&entry.route))
            .collect();
        for route in &routes {
            let since = replaced
                .iter()
                .filter(|entry| entry.route == *route)
                .filter_map(|entry| entry.since)
                .min();
            sink.routes.push(Lossless::new(StoredRoute {
                route: route.clone(),
                at: now,
                since: since.or(Some(now)),
            }));
        }
        sink.removed.retain(|entry| !routes.contains(&entry.route));
    }
}

impl RegistrySnapshot {
    /// Decodes a registry document into the snapshot. The fields of its `_id` tell its kind; see
    /// the [module documentation](self). Ignores unknown kinds.
    fn insert(&mut self, document: Document) -> bson::error::Result<()> {
        let Ok(id) = document.get_document("_id") else {
            return Ok(());
        };
        let key = |field| id.get_str(field).ok().map(str::to_owned);

        if let Some(outbox) = key("outbox") {
            self.outboxes.insert(outbox, OutboxRecord::parse(document)?);
        } else if let Some(sink) = key("consumers") {
            self.consumers
                .insert(sink, deserialize_from_document(document)?);
        } else if let Some(sink) = key("streak") {
            let record: StreakRecord = deserialize_from_document(document)?;
            self.streaks.insert(sink, record.get().unwrap_or_default());
        } else if id.contains_key("collection") {
            self.add_registration(deserialize_from_document(document)?);
        } else if let Some(sink) = key("sink") {
            self.add_controls(sink, &deserialize_from_document(document)?);
        } else if let Some((sink, instance)) = key("health").zip(key("instance")) {
            self.add_report(sink, instance, deserialize_from_document(document)?);
        } else if key("link").as_deref() == Some("home") {
            self.home_link = Some(deserialize_from_document(document)?);
        } else if let Some(tenant) = key("wake") {
            self.wake_requests
                .insert(tenant, deserialize_from_document(document)?);
        } else if let Some(instance) = key("tenants") {
            self.tenant_reports
                .insert(instance, deserialize_from_document(document)?);
        } else if let Some((outbox, sink)) = cursors::parse_id(id) {
            self.add_cursor(outbox, sink, deserialize_from_document(document)?);
        }
        Ok(())
    }

    fn add_registration(&mut self, sink: StoredSink) {
        // A setting from a newer release makes only this sink's outboxes unusable. A sink without
        // routes was removed, and its settings no longer matter.
        if let Some(setting) = sink.unknown_setting().filter(|_| !sink.routes.is_empty()) {
            self.unknown.insert(sink.id.clone(), setting);
        }
        self.stored.insert(sink.id.clone(), sink);
    }

    fn add_controls(&mut self, sink: String, controls: &SinkControls) {
        let now = DateTime::from_millis(self.read_at);
        if let Some(pause) = controls.pause() {
            self.paused.insert(sink.clone(), pause);
        }
        if let Some(id) = controls.open_canary(now) {
            self.canary_requests.insert(sink.clone(), id);
        }
        if let Some(retry_at) = controls.retry_at {
            self.retry_requests.insert(sink.clone(), retry_at.into());
        }
        if controls.held_until.is_some_and(|until| until > now) {
            self.held.insert(sink);
        }
    }
}

impl Registry {
    pub fn new(database: &DatabaseRef) -> Self {
        Self {
            database: database.clone(),
            home_cache: None,
        }
    }

    pub(crate) fn database(&self) -> &DatabaseRef {
        &self.database
    }

    /// Registers the routes of `request`, keeping those that other instances registered.
    ///
    /// If the request adds routes to `snapshot`, the sink becomes active only after the longest
    /// time for which a writer may trust an older one. [`activate`](Self::activate) shortens that.
    ///
    /// A first declaration also keeps the routes that the sink had by discovery, so that their rows
    /// wait until an operator narrows it.
    ///
    /// # Errors
    ///
    /// [`Error::Setting`] if the sink is registered with a conflicting order.
    pub(crate) async fn register(
        &self,
        request: &RegistrationRequest,
        snapshot: &RegistrySnapshot,
    ) -> Result<()> {
        if let Some(setting) = snapshot.unknown.get(&request.id) {
            let sink = &request.id.sink;
            let problem = format!(
                "sink {sink} is registered with {setting}, which this release does not know; \
                 upgrade toa-outbox"
            );
            return Err(Error::unsupported(self.database.name(), problem));
        }

        let id = request.id.encode();
        let inherited = snapshot.inherited_by(request);
        let adds_routes = snapshot.adds_routes(request);
        let upsert = self.upsert("registering a sink", &id, |sink, now| {
            if let Some(order) = request.conflict(sink) {
                return Err(order);
            }
            request.apply(sink, &inherited, now);
            if adds_routes {
                sink.active_at = Some(now.saturating_add_duration(REGISTRY_MAX_AGE));
            }
            Ok(())
        });
        upsert.await?.map_err(|order| request.order_error(order))
    }

    /// Makes a sink active after `delay`, unless it is active sooner.
    pub(crate) async fn activate(&self, id: &RegistrationId, delay: Duration) -> Result<()> {
        let id = id.encode();
        self.update("activating a sink", &id, |sink: &mut StoredSink, now| {
            let active_at = now.saturating_add_duration(delay);
            if sink.active_at.is_none_or(|stored| active_at < stored) {
                sink.active_at = Some(active_at);
            }
        })
        .await
    }

    /// Marks a handler as abandoned, unless an instance has registered it since `handler` was read.
    pub(crate) async fn abandon(&self, handler: &SinkRecord) -> Result<()> {
        let id = handler.source().encode();
        self.update("abandoning a handler", &id, |sink: &mut StoredSink, _| {
            if sink.registered_at().map(Into::into) == Some(handler.registered_at) {
                sink.abandoned = true;
            }
        })
        .await
    }

    /// Reads the durable state of the whole registry.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] if it cannot be read. Callers must not complete any row then.
    pub async fn load(&self) -> Result<RegistrySnapshot> {
        let mut snapshot = self.read(Query::Registry).await?;
        snapshot.include_recorded();
        Ok(snapshot)
    }

    /// Reads only what decides the routes of `outbox`. Much cheaper than [`load`](Self::load)
    /// in a database with many outboxes.
    pub(crate) async fn load_routes(&self, outbox: &str) -> Result<RegistrySnapshot> {
        self.read(Query::Routes(outbox)).await
    }

    async fn read(&self, query: Query<'_>) -> Result<RegistrySnapshot> {
        let operation = "reading the sink registry";
        let requested_at = BootInstant::now();
        let (documents, read_at) = self.database.list_documents(operation, query).await?;

        let mut snapshot = RegistrySnapshot {
            read_at,
            requested_at,
            ..self.empty_snapshot().await?
        };

        for document in documents {
            let id = document.get("_id").cloned().unwrap_or_default();
            // Ignoring a damaged registration would complete rows without its sink.
            snapshot
                .insert(document)
                .map_err(|error| self.damaged(operation, id, error))?;
        }
        self.add_home(snapshot).await
    }

    /// Completes the snapshot of a tenant with what it [inherits](tenants).
    fn add_home(&self, mut snapshot: RegistrySnapshot) -> BoxFuture<'_, Result<RegistrySnapshot>> {
        // Boxed, because reading the home is a recursion.
        async move {
            if let Some(tenancy) = self.database.tenancy() {
                snapshot.inherit(&tenancy.tenant, &*self.load_home(tenancy).await?);
            }
            Ok(snapshot)
        }
        .boxed()
    }

    async fn empty_snapshot(&self) -> Result<RegistrySnapshot> {
        Ok(RegistrySnapshot {
            database: self.database.name().to_owned(),
            identity: self.database.identity().await?,
            naming: self.database.naming().await?,
            has_entities: self.database.capabilities().has_entities,
            ..RegistrySnapshot::default()
        })
    }

    fn error(&self, operation: &'static str, problem: String) -> Error {
        Error::store(
            operation,
            self.database.qualified_name(REGISTRY_COLLECTION),
            problem,
        )
    }

    fn damaged(&self, operation: &'static str, id: impl Display, error: impl Display) -> Error {
        let problem = format!(
            "cannot read document {id} ({error}); if a newer release wrote it, upgrade toa-outbox, \
             and if it is damaged, repair it"
        );
        self.error(operation, problem)
    }

    /// Pauses a sink on all instances. An existing pause is left unchanged.
    pub(crate) async fn pause(&self, sink: &str, pause: &Pause) -> Result<()> {
        let id = SinkControls::id(sink);
        self.upsert("pausing a sink", &id, |controls: &mut SinkControls, _| {
            if controls.paused.is_absent() {
                controls.set_pause(pause);
            }
        })
        .await
    }
}
