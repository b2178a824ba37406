//! Decides which sinks get the rows of an outbox.
//!
//! The decision depends only on the registry, so all instances agree on it:
//!
//! 1. A sink that is declared for the outbox has exactly its declared routes.
//! 2. Otherwise it has the routes that its selectors yield, unless the outbox is embedded or a
//!    tombstone masks them.
//!
//! An outbox is *embedded* if the service that writes it also relays it.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *selector* and *tombstone*.

pub(super) mod inheritance;
pub(super) mod issue;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bson::Bson;
use toa_outbox_core::{
    model::{
        event::EventKind,
        failure::Streak,
        pause::{CanaryId, Pause},
        route::RouteId,
        row::Date,
        sink::Order,
        transition::{RegisteredRoute, RegisteredRoutes},
    },
    routing::{
        naming::Naming,
        routes::{RouteSet, Routes},
        selector::Selector,
    },
    util::clock::BootInstant,
};

use super::{
    ConsumerHistory, RegistrationRequest, ReportedIssue,
    consumers::EMPTY_HISTORY,
    millis,
    records::{
        HomeLink, OutboxRecord, RegistrationId, StoredRoute, StoredSink, TenantReport, WakeRequest,
        duration,
    },
};
use inheritance::Inheritance;

/// How long a registry snapshot may be used to complete rows, by the server's clock.
pub(crate) const REGISTRY_MAX_AGE: Duration = if cfg!(test) {
    // Shortened so that tests can outwait it.
    Duration::from_millis(400)
} else {
    Duration::from_secs(10)
};

/// The tolerated clock skew between replica set members. Beyond it, an instance may mistake an
/// update that was rejected as stale for one whose rows were already completed.
const SKEW_MARGIN: Duration = REGISTRY_MAX_AGE
    .checked_div(5)
    .expect("the divisor is not zero");

/// The routes in effect from one outbox to one sink.
#[derive(Clone, Debug)]
pub struct SinkRecord {
    pub outbox: String,
    pub sink: String,
    pub(crate) kind: String,
    pub(crate) order: Order,
    pub(crate) mandatory: Option<bool>,
    pub routes: Vec<Registration>,
    /// Removed routes that rows may still list in `deliveries`.
    pub(crate) removed: Vec<RemovedRegistration>,
    /// The patterns that were removed. Rows may record that they were delivered through those.
    pub(crate) former_patterns: Vec<RouteId>,
    pub(crate) since: Date,
    pub(crate) active_at: Date,
    /// When an instance last registered the sink.
    pub(crate) registered_at: Date,
    /// How long rows wait for a handler that no instance runs. `None` is forever.
    pub(crate) grace: Option<Duration>,
    /// Whether the grace period has passed, so that new rows are skipped.
    pub(crate) is_abandoned: bool,
    /// When each of the sink's selectors was last registered, or `None` if the routes are declared.
    pub(super) selectors: Option<Vec<Date>>,
}

impl SinkRecord {
    /// Returns the routes in effect.
    pub(crate) fn route_ids(&self) -> impl Iterator<Item = &RouteId> + Clone {
        self.routes.iter().map(|entry| &entry.route)
    }

    /// Returns the routes in effect, and the removed ones that rows may still list.
    pub fn all_routes(&self) -> impl Iterator<Item = &RouteId> {
        let removed = self.removed.iter().map(|entry| &entry.route);
        self.route_ids().chain(removed)
    }

    /// Returns `true` if all routes were removed. The record remains until no row lists them.
    pub fn is_removed(&self) -> bool {
        self.routes.is_empty()
    }

    pub fn is_declared(&self) -> bool {
        self.selectors.is_none() && !self.is_removed()
    }

    /// Returns the registration that the routes come from.
    pub fn source(&self) -> RegistrationId {
        let outbox = self.selectors.is_none().then_some(&*self.outbox);
        RegistrationId::new(outbox, &self.sink)
    }

    pub fn has_cursor(&self) -> bool {
        self.order.has_cursor()
    }
}

#[derive(Clone, Debug)]
pub struct Registration {
    pub route: RouteId,
    pub(crate) since: Date,
}

impl From<&StoredRoute> for Registration {
    fn from(entry: &StoredRoute) -> Self {
        Self {
            route: entry.route.clone(),
            since: entry.since().into(),
        }
    }
}

/// A route that an operator has removed.
#[derive(Clone, Debug)]
pub(crate) struct RemovedRegistration {
    pub(crate) route: RouteId,
    pub(super) at: Date,
    pub(crate) age: Duration,
}

#[derive(Clone, Debug, Default)]
pub struct RegistrySnapshot {
    pub(super) database: String,
    /// The [identity](toa_outbox_core::store::Database::identity) of the database.
    pub(super) identity: String,
    /// The discovery rule according to the connection alone.
    pub(super) naming: Naming,
    /// From the [capabilities](toa_outbox_core::store::Database::capabilities) of the database.
    pub has_entities: bool,
    pub(super) stored: BTreeMap<RegistrationId, StoredSink>,
    /// The registrations with a setting from a newer release, each with its description.
    pub(super) unknown: BTreeMap<RegistrationId, String>,
    pub(super) outboxes: BTreeMap<String, OutboxRecord>,
    /// The result of [`resolve`](Self::resolve) for each [included](Self::include) outbox.
    pub(super) resolved: BTreeMap<String, Vec<SinkRecord>>,
    pub(super) consumers: BTreeMap<String, ConsumerHistory>,
    pub paused: BTreeMap<String, Pause>,
    /// The paused sinks that an operator has asked for a canary, until a relay claims it.
    pub(crate) canary_requests: BTreeMap<String, CanaryId>,
    /// The sinks that must not send while an operator discards their deliveries.
    pub(crate) held: BTreeSet<String>,
    /// When an operator last asked each sink to end its backoff.
    pub(crate) retry_requests: BTreeMap<String, Date>,
    pub(crate) issues: Vec<ReportedIssue>,
    pub(super) streaks: BTreeMap<String, Streak>,
    /// The last row of Toa for each outbox and sink whose cursor has one.
    pub(super) toa_rows: BTreeMap<(String, String), Bson>,
    /// The sink and the instance of each current health report, with the selector of an instance
    /// that discovers.
    pub(super) reports: BTreeMap<(String, String), Option<RouteId>>,
    /// Set in the snapshot of a tenant.
    pub(super) inheritance: Option<Inheritance>,
    pub(super) home_link: Option<HomeLink>,
    /// In a home, by tenant.
    pub(super) wake_requests: BTreeMap<String, WakeRequest>,
    /// In a home, by instance.
    pub(super) tenant_reports: BTreeMap<String, TenantReport>,
    /// The server's time at the read, in Unix milliseconds.
    pub(crate) read_at: i64,
    /// The local time at which the read began.
    pub(crate) requested_at: BootInstant,
}

impl RegistrySnapshot {
    pub fn consumers(&self, sink: &str) -> &ConsumerHistory {
        self.consumers.get(sink).unwrap_or(&EMPTY_HISTORY)
    }

    /// Estimates the server's time in Unix milliseconds. May be ahead by the read's latency.
    pub fn now(&self) -> i64 {
        self.read_at.saturating_add(millis(self.age()))
    }

    /// Returns the time since the read began.
    pub(crate) fn age(&self) -> Duration {
        BootInstant::now().duration_since(self.requested_at)
    }

    /// Returns the server time from which the server refuses updates based on this snapshot.
    pub(crate) fn expires_at(&self) -> i64 {
        self.read_at.saturating_add(millis(REGISTRY_MAX_AGE))
    }

    /// Returns `true` if the server still accepts updates based on this snapshot.
    pub(crate) fn is_fresh(&self) -> bool {
        self.age() + SKEW_MARGIN < REGISTRY_MAX_AGE
    }

    /// Makes [`sinks`](Self::sinks) and the methods based on it cover `outbox`. They already
    /// cover every outbox that was ever declared or attached.
    pub(crate) fn include(&mut self, outbox: &str) {
        if !self.resolved.contains_key(outbox) {
            let records = self.resolve(outbox);
            self.resolved.insert(outbox.to_owned(), records);
        }
    }

    pub(super) fn include_recorded(&mut self) {
        let declared = self.stored.keys().filter_map(|id| id.outbox.as_ref());
        let names: BTreeSet<String> = declared.chain(self.outboxes.keys()).cloned().collect();
        names.iter().for_each(|name| self.include(name));
    }

    pub(crate) fn sinks(&self) -> impl Iterator<Item = &SinkRecord> {
        self.resolved.values().flatten()
    }

    pub fn sinks_named(&self, name: &str) -> impl Iterator<Item = &SinkRecord> {
        self.sinks().filter(move |sink| sink.sink == name)
    }

    pub fn sinks_for(&self, outbox: &str) -> impl Iterator<Item = &SinkRecord> {
        self.resolved.get(outbox).into_iter().flatten()
    }

    /// Returns the registered routes of an included `outbox`.
    pub(crate) fn route_ids(&self, outbox: &str) -> impl Iterator<Item = &RouteId> {
        self.sinks_for(outbox).flat_map(SinkRecord::route_ids)
    }

    /// Returns the sinks of any outbox, whether or not it is included.
    pub fn records(&self, outbox: &str) -> Cow<'_, [SinkRecord]> {
        match self.resolved.get(outbox) {
            Some(records) => records.into(),
            None => self.resolve(outbox).into(),
        }
    }

    /// Returns the registered routes from `outbox` to `sink`.
    pub fn routes_to(&self, outbox: &str, sink: &str) -> Vec<RouteId> {
        self.records(outbox)
            .iter()
            .filter(|record| record.sink == sink)
            .flat_map(SinkRecord::route_ids)
            .cloned()
            .collect()
    }

    pub(crate) fn registration(&self, outbox: &str, route: &RouteId) -> Option<&Registration> {
        self.sinks_for(outbox)
            .flat_map(|sink| &sink.routes)
            .find(|entry| entry.route == *route)
    }

    pub fn outbox(&self, outbox: &str) -> Option<&OutboxRecord> {
        self.outboxes.get(outbox)
    }

    /// Returns `true` if an operator has announced a replay in `outbox`, which may still be
    /// running.
    pub(crate) fn is_replaying(&self, outbox: &str) -> bool {
        self.outbox(outbox)
            .is_some_and(|record| record.replaying_until > self.read_at)
    }

    /// Returns the selector that each discovering sink has registered last.
    pub fn latest_selectors(&self) -> impl Iterator<Item = &RouteId> {
        self.stored_in(None)
            .filter_map(|sink| sink.routes.iter().max_by_key(|entry| entry.at))
            .map(|entry| &entry.route)
    }

    /// Returns `true` if any outbox is recorded.
    pub(crate) fn has_outboxes(&self) -> bool {
        !self.outboxes.is_empty()
    }

    /// Returns `false` only if `outbox` never had a sink, or an operator removed them all.
    pub fn needs_rows(&self, outbox: &str) -> bool {
        self.records(outbox).iter().any(|sink| !sink.is_removed())
    }

    /// Returns `true` if `sink` is registered for `outbox`, and no other sink is.
    ///
    /// Every instance that can complete a row then knows the sink, so a new row stays outstanding
    /// for it. Otherwise, an update that was prepared before the registration may still arrive.
    pub(crate) fn is_only_sink(&self, outbox: &str, sink: &str) -> bool {
        matches!(&*self.records(outbox), [only] if only.sink == sink && only.removed.is_empty())
    }

    /// Returns those of the local `routes` that this instance may send and complete.
    pub(crate) fn served(&self, outbox: &str, routes: &Routes) -> RouteSet {
        if self.newer_format(outbox).is_some()
            || self.check_origin(outbox, routes.component()).is_err()
        {
            return RouteSet::default();
        }
        routes.select(|route| routes.is_declared() || self.is_discoverable(outbox, &route.id.sink))
    }

    /// Returns `true` if the selectors of `sink` apply to `outbox`.
    pub(super) fn is_discoverable(&self, outbox: &str, sink: &str) -> bool {
        let declared = self.stored_sink(Some(outbox), sink);
        let record = self.outbox(outbox);
        declared.is_none_or(|declared| declared.routes.is_empty())
            && record.is_none_or(|record| record.is_discoverable_by(sink))
    }

    /// Returns the routes registered for `outbox`, plus the local `routes` that are
    /// [served](Self::served). The snapshot lacks those if an operator removed them by force.
    pub(crate) fn registered_routes(&self, outbox: &str, routes: &Routes) -> RegisteredRoutes {
        let records = self.records(outbox);
        let registered = records
            .iter()
            .flat_map(|sink| sink.route_ids().map(|route| (route, sink.has_cursor())));
        let local = self.served(outbox, routes).iter().map(|index| {
            let route = &routes.list[index];
            (&route.id, route.order.has_cursor())
        });

        let mut routes: Vec<RegisteredRoute> = Vec::new();
        for (route, has_cursor) in registered.chain(local) {
            if routes.iter().all(|existing| existing.route != *route) {
                routes.push(RegisteredRoute {
                    route: route.clone(),
                    has_cursor,
                    is_remote: false,
                });
            }
        }

        let removed = records.iter().flat_map(|sink| &sink.removed);
        RegisteredRoutes {
            routes,
            removed: removed.map(|entry| entry.route.clone()).collect(),
            expires_at: self.expires_at(),
        }
    }

    /// Returns `true` if both snapshots give `outbox` the same routes from the same scopes.
    pub(crate) fn has_same_routes(&self, other: &Self, outbox: &str) -> bool {
        let routes = |snapshot: &Self| {
            let mut routes = BTreeSet::new();
            for sink in snapshot.records(outbox).iter() {
                let ids = sink.route_ids().cloned();
                routes.extend(ids.map(|route| (route, sink.is_declared(), sink.has_cursor())));
            }
            routes
        };
        routes(self) == routes(other) && self.newer_format(outbox) == other.newer_format(outbox)
    }

    /// Returns `true` if a running instance must register `request` again, because it was lost,
    /// removed by force or abandoned.
    pub(crate) fn lacks(&self, request: &RegistrationRequest) -> bool {
        let is_abandoned = self
            .stored
            .get(&request.id)
            .is_some_and(|sink| sink.abandoned);
        !self.unknown.contains_key(&request.id) && (is_abandoned || self.adds_routes(request))
    }

    /// Returns `true` if `request` would give `outbox` a route.
    pub(crate) fn would_route(&self, request: &RegistrationRequest, outbox: &str) -> bool {
        if let Some(declared) = &request.id.outbox {
            return declared == outbox;
        }

        self.is_discoverable(outbox, &request.id.sink)
            && request
                .routes
                .iter()
                .any(|selector| self.selects(selector, outbox))
    }

    /// Returns `true` if a registered `selector` matches some event of `outbox`.
    pub(crate) fn selects(&self, selector: &RouteId, outbox: &str) -> bool {
        self.component(outbox).is_some_and(|component| {
            let routes = Selector::from_route(selector).routes(&selector.sink, &component);
            !routes.is_empty()
        })
    }

    /// Returns the discovered routes that a first declaration lacks.
    pub(super) fn inherited_by(&self, request: &RegistrationRequest) -> Vec<RouteId> {
        let Some(outbox) = &request.id.outbox else {
            return Vec::new();
        };

        self.resolve_sink(outbox, &request.id.sink)
            .filter(|record| record.selectors.is_some())
            .into_iter()
            .flat_map(|record| record.routes)
            .map(|entry| entry.route)
            .filter(|route| !request.routes.contains(route))
            .collect()
    }

    /// Returns `true` if `request` may give some outbox a route that it does not have yet.
    pub(super) fn adds_routes(&self, request: &RegistrationRequest) -> bool {
        let stored = self.stored.get(&request.id);
        let is_masked = |entry: &StoredRoute| {
            self.stored
                .values()
                .flat_map(|sink| &sink.removed)
                .any(|tombstone| tombstone.route.sink == entry.route.sink && tombstone.masks(entry))
        };

        request.routes.iter().any(|route| {
            stored
                .and_then(|sink| sink.route(route))
                .is_none_or(is_masked)
        })
    }

    /// Returns the order that `request` conflicts with, if any. Ordered and unordered sinks track
    /// their progress differently, so one cannot turn into the other.
    pub(crate) fn conflicting_order(&self, request: &RegistrationRequest) -> Option<Order> {
        let id = &request.id;
        let registered = [id.outbox.as_deref(), None]
            .into_iter()
            .filter_map(|scope| self.stored_sink(scope, &id.sink))
            .find(|sink| !sink.routes.is_empty())?;

        let is_covered = |outbox: &str| !self.routes_to(outbox, &id.sink).is_empty();
        let is_in_effect = registered.id == *id || id.outbox.as_deref().is_some_and(is_covered);
        let differs = registered.order().has_cursor() != request.order.has_cursor();
        (is_in_effect && differs).then_some(registered.order())
    }

    pub(crate) fn active_at(&self, id: &RegistrationId) -> Option<Date> {
        self.stored.get(id).map(|sink| sink.active_at().into())
    }

    /// Returns how long a writer in the scope of `id` may go on omitting rows after a registration.
    pub(crate) fn omit_window(&self, id: &RegistrationId) -> Duration {
        let is_in_scope = |(name, outbox): &(&String, &OutboxRecord)| match &id.outbox {
            Some(scope) => scope == *name,
            None => outbox.is_discoverable_by(&id.sink),
        };
        self.outboxes
            .iter()
            .filter(is_in_scope)
            .map(|(_, outbox)| duration(outbox.omit_window()))
            .max()
            .unwrap_or_default()
    }

    pub(super) fn stored_sink(&self, outbox: Option<&str>, sink: &str) -> Option<&StoredSink> {
        self.stored.get(&RegistrationId::new(outbox, sink))
    }

    pub(super) fn stored_in(&self, outbox: Option<&str>) -> impl Iterator<Item = &StoredSink> {
        self.stored
            .range(RegistrationId::new(outbox, "")..)
            .map(|(_, sink)| sink)
            .take_while(move |sink| sink.id.outbox.as_deref() == outbox)
    }

    pub(super) fn resolve(&self, outbox: &str) -> Vec<SinkRecord> {
        let sinks = self.stored_in(Some(outbox)).chain(self.stored_in(None));
        let names: BTreeSet<&str> = sinks.map(|sink| sink.id.sink.as_str()).collect();
        names
            .into_iter()
            .filter_map(|sink| self.resolve_sink(outbox, sink))
            .collect()
    }

    /// Returns the routes and settings that `sink` has in `outbox`: from its selectors if it may
    /// discover the outbox, or else from its declaration.
    ///
    /// Returns `None` if it has no route there, and no removed one that rows may still list.
    fn resolve_sink(&self, outbox: &str, sink: &str) -> Option<SinkRecord> {
        // The sink has up to two registrations: one for this outbox, and one (`None`) for all
        // discovered outboxes. The latter applies only if the former has no routes.
        let declared = self.stored_sink(Some(outbox), sink);
        let discovered = self
            .stored_sink(None, sink)
            .filter(|_| self.is_discoverable(outbox, sink));
        let source = discovered.or(declared)?;

        let routes = if discovered.is_some() {
            self.selected_routes(outbox, source, declared)
        } else {
            let entries = source.routes.iter();
            entries.map(|entry| Registration::from(&**entry)).collect()
        };

        // Tombstones are stored per outbox, even for discovered routes. Ignore those of routes that
        // are in effect again.
        let tombstones: Vec<_> = declared
            .into_iter()
            .flat_map(|declared| &declared.removed)
            .filter(|removed| routes.iter().all(|entry| entry.route != removed.route))
            .collect();
        // Old rows may record that a named event was delivered through a removed pattern.
        let former_patterns = tombstones
            .iter()
            .map(|removed| removed.route.clone())
            .filter(|route| route.kind() == EventKind::Named)
            .collect();
        // A tombstone is `cleaned` once no row lists its route as outstanding.
        let removed: Vec<_> = tombstones
            .iter()
            .filter(|removed| !removed.cleaned)
            .map(|removed| RemovedRegistration {
                route: removed.route.clone(),
                at: removed.at.into(),
                age: Date(self.read_at).duration_since(removed.at.into()),
            })
            .collect();

        if routes.is_empty() && removed.is_empty() {
            return None;
        }

        Some(SinkRecord {
            outbox: outbox.to_owned(),
            sink: sink.to_owned(),
            kind: source.kind().to_owned(),
            order: source.order(),
            mandatory: source.mandatory,
            routes,
            removed,
            former_patterns,
            registered_at: source.registered_at().unwrap_or(source.since()).into(),
            grace: source.abandon_after.map(duration),
            is_abandoned: source.abandoned && source.abandon_after.is_some(),
            since: source.since().into(),
            active_at: source.active_at().into(),
            selectors: discovered
                .map(|sink| sink.routes.iter().map(|entry| entry.at.into()).collect()),
        })
    }

    /// Returns the routes that the selectors of `sink` yield for `outbox`, except those that a
    /// tombstone in the outbox's `own` document masks.
    fn selected_routes(
        &self,
        outbox: &str,
        sink: &StoredSink,
        own: Option<&StoredSink>,
    ) -> Vec<Registration> {
        let Some(component) = self.component(outbox) else {
            return Vec::new();
        };

        let mut routes = Vec::<Registration>::new();
        for entry in &sink.routes {
            let since = Date::from(entry.since());
            for route in Selector::from_route(&entry.route).routes(&sink.id.sink, &component) {
                let mut tombstones = own.into_iter().flat_map(|own| &own.removed);
                if tombstones.any(|mask| mask.route == route && mask.masks(entry)) {
                    continue;
                }
                match routes.iter_mut().find(|known| known.route == route) {
                    Some(known) => known.since = known.since.min(since),
                    None => routes.push(Registration { route, since }),
                }
            }
        }
        routes
    }
}

#[cfg(test)]
pub(super) mod tests;
