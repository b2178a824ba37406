//! The registry of a tenant, which inherits from that of its home.
//!
//! The home registers the sinks, and has the pauses and health reports that concern all tenants. A
//! tenant stores only what concerns its own rows: manifests, tombstones and its own pauses. Nothing
//! is copied, so a tenant that is restored from an old backup has today's sinks.
//!
//! A tenant's snapshot expires with the home's snapshot that it includes. A new sink is active only
//! once all older ones have expired, so from then on no instance completes a row without it.
//!
//! See the [glossary](toa_outbox_core::glossary) for *tenant*, *home*, *selector* and *tombstone*.

mod reports;

use std::sync::Arc;

use bson::DateTime;
use toa_outbox_core::{
    error::{Error, Result},
    lease::group::{instance_of, snapshot::MembershipSnapshot},
    model::route::RouteId,
    routing::{routes::covers, selector::Selector, tenant::Tenant},
    store::{DatabaseRef, tenants::Tenancy},
    telemetry::command::CliCommand,
};

use super::{
    Inheritance, RegistrationId, Registry, RegistrySnapshot, SinkRecord,
    cache::RegistryCache,
    records::{HomeLink, Lossless, StoredSink, Tombstone, WakeRequest},
};

pub use reports::TenantIssue;

impl RegistrySnapshot {
    pub(crate) fn inheritance(&self) -> Option<&Inheritance> {
        self.inheritance.as_ref()
    }

    /// Adds what `tenant` inherits from its `home`, which takes precedence.
    pub(super) fn inherit(&mut self, tenant: &Tenant, home: &Self) {
        let mut former = Vec::new();
        if self.home_link.is_none() {
            former.extend(self.outboxes.keys().flat_map(|outbox| self.resolve(outbox)));
        }

        self.inheritance = Some(Inheritance {
            lost_events: None,
            tenant: tenant.clone(),
            home: home.identity.clone(),
            namespace: home.naming.namespace.clone(),
            sinks: home.sink_names().into_iter().map(str::to_owned).collect(),
            own_pauses: self.paused.keys().cloned().collect(),
        });
        if home.requested_at < self.requested_at {
            self.requested_at = home.requested_at;
            self.read_at = home.read_at;
        }

        for sink in home.stored_in(None) {
            self.add_registration(sink.clone());
        }
        for (sink, pause) in &home.paused {
            self.paused.entry(sink.clone()).or_insert(pause.clone());
        }

        // One driver serves all tenants, so its state is the home's.
        self.held.clone_from(&home.held);
        self.consumers.clone_from(&home.consumers);
        self.streaks.clone_from(&home.streaks);
        self.reports.clone_from(&home.reports);
        let shared = home.issues.iter().filter(|issue| issue.outbox.is_none());
        self.issues = shared.cloned().chain(home.issues_of(tenant)).collect();

        let lost = former.into_iter().find(|record| !self.keeps(record));
        if let Some(inheritance) = &mut self.inheritance {
            inheritance.lost_events = lost.map(|record| (record.sink, record.outbox));
        }
    }

    /// Returns `true` if the sink of `former` still gets all the events that it lists.
    fn keeps(&self, former: &SinkRecord) -> bool {
        let kept = self.routes_to(&former.outbox, &former.sink);
        let is_kept = |route| kept.iter().any(|it| it == route || covers(it, route));
        former.route_ids().all(is_kept)
    }

    /// Fails unless the home may serve this tenant: it has another, or its sinks would silently
    /// lose events under the names and the selectors of this one.
    pub(crate) fn check_adoption(&self) -> Result<()> {
        self.check_home()?;
        let lost = self
            .inheritance
            .as_ref()
            .and_then(|it| it.lost_events.as_ref());
        let Some((sink, outbox)) = lost else {
            return Ok(());
        };

        let name = self.component(outbox).map_or(outbox.clone(), |it| it.id());
        let problem = format!(
            "its rows wait, because sink {sink} had events of {outbox} that it does not select under \
             the name {name}; add them to its `events`, or first narrow or remove it with the \
             configuration of the former sidecar"
        );
        Err(Error::unsupported(&self.database, problem))
    }

    /// Fails if the home's namespace gives `outbox` the name of a different one, because inboxes
    /// would confuse their events.
    pub(crate) fn check_distinct(&self, outbox: &str) -> Result<()> {
        let own_name = |table: &str| {
            let stored = self.stored_name(table).cloned();
            stored.or_else(|| self.naming.derive(table))
        };
        let Some(name) = own_name(outbox) else {
            return Ok(());
        };

        let published = self.published_name(&name);
        let is_confused = |other: &&String| {
            own_name(other).is_some_and(|it| it != name && self.published_name(&it) == published)
        };
        self.outboxes.keys().find(is_confused).map_or(Ok(()), |other| {
            let rename = CliCommand::init(outbox).flags("--name NAME");
            let problem = format!(
                "{outbox} and {other} would both publish as {published}; rename one with `{rename}`"
            );
            Err(Error::unsupported(&self.database, problem))
        })
    }

    /// Returns the name under which an outbox with this stored or derived `name` publishes. For a
    /// tenant, that has the namespace of the home.
    pub fn published_name(&self, name: &str) -> String {
        let Some(Inheritance { namespace, .. }) = &self.inheritance else {
            return name.to_owned();
        };

        // As in the home itself, `app_orders_outbox` is `app.orders`.
        let (_, rest) = name.split_once('.').unwrap_or(("", name));
        let unprefixed = rest.strip_prefix(&format!("{namespace}_"));
        format!("{namespace}.{}", unprefixed.unwrap_or(rest))
    }

    /// Returns `true` if this is the snapshot of a tenant, and its home registers `sink`.
    pub fn inherits(&self, sink: &str) -> bool {
        let inheritance = self.inheritance.as_ref();
        inheritance.is_some_and(|inheritance| inheritance.sinks.contains(sink))
    }

    /// Returns `true` if this is the snapshot of a tenant, and a relay has run in its home.
    pub(crate) fn inherits_any(&self) -> bool {
        let inheritance = self.inheritance.as_ref();
        inheritance.is_some_and(|inheritance| !inheritance.sinks.is_empty())
    }

    /// Returns `true` if `sink` is paused for this tenant, whatever the others do.
    pub(crate) fn is_paused_for_tenant(&self, sink: &str) -> bool {
        let inheritance = self.inheritance.as_ref();
        inheritance.is_some_and(|inheritance| inheritance.own_pauses.contains(sink))
    }

    /// Returns `true` if a relay of a home has served this database under its present name.
    pub(crate) fn has_joined_home(&self) -> bool {
        self.own_link().is_some()
    }

    fn own_link(&self) -> Option<&HomeLink> {
        let link = self.home_link.as_ref();
        link.filter(|link| self.is_here(&link.database))
    }

    /// Fails if the relays of another home serve this database.
    pub(crate) fn check_home(&self) -> Result<()> {
        let expected = self.inheritance.as_ref().map(|inherited| &inherited.home);
        let Some(link) = self.own_link().filter(|link| Some(&link.home) != expected) else {
            return Ok(());
        };

        let problem = format!(
            "it is a tenant of {}, whose relays deliver its events; if their `tenants` no longer \
             include it, run `toa-outbox init --restored` with this configuration",
            link.home
        );
        Err(Error::unsupported(&self.database, problem))
    }

    /// Returns the routes that an operator has removed in the home, and that lack a tombstone in
    /// their outbox here.
    pub(crate) fn unapplied_removals(&self) -> Vec<(RegistrationId, RouteId)> {
        let Some(linked_at) = self.own_link().and_then(|link| link.since) else {
            return Vec::new();
        };
        let removals = self.stored_in(None).flat_map(|sink| &sink.removed);

        let mut unapplied = Vec::new();
        for removal in removals.filter(|removal| removal.at >= linked_at) {
            let sink = &removal.route.sink;
            for outbox in self.outboxes.keys() {
                let Some(component) = self.component(outbox) else {
                    continue;
                };
                let id = RegistrationId::new(Some(outbox), sink);
                let kept = self.routes_to(outbox, sink);
                let tombstones = self.stored.get(&id).map_or(&[][..], |own| &own.removed);

                for route in Selector::from_route(&removal.route).routes(sink, &component) {
                    let is_applied = tombstones
                        .iter()
                        .any(|own| own.route == route && own.at >= removal.at);
                    if !is_applied && !kept.contains(&route) {
                        unapplied.push((id.clone(), route));
                    }
                }
            }
        }
        unapplied
    }

    /// Returns the names of the tenants that an operator's command has asked to wake, each with the
    /// time of the request.
    pub(crate) fn wake_requests(&self) -> impl Iterator<Item = (&str, Option<DateTime>)> {
        let requests = self.wake_requests.iter();
        requests.map(|(tenant, request)| (tenant.as_str(), request.at))
    }
}

impl Registry {
    /// Returns the registry of a tenant, which takes the home's snapshots from `home` instead of
    /// reading them.
    pub(crate) fn of_tenant(database: &DatabaseRef, home: &Arc<RegistryCache>) -> Self {
        Self {
            database: database.clone(),
            home_cache: Some(home.clone()),
        }
    }

    /// Returns the registry that the sinks' drivers follow: that of the home, or else this one.
    pub(super) fn for_drivers(&self) -> Self {
        let tenancy = self.database.tenancy();
        tenancy.map_or_else(|| self.clone(), |tenancy| Self::new(&tenancy.home))
    }

    pub(super) async fn load_home(&self, tenancy: &Tenancy) -> Result<Arc<RegistrySnapshot>> {
        match &self.home_cache {
            Some(cache) => cache.fresh_snapshot().await,
            None => Registry::new(&tenancy.home)
                .load_optional()
                .await
                .map(Arc::new),
        }
    }

    /// Fails if this is the relay of a tenant that has no outbox left. On MongoDB, a new document
    /// would bring the dropped database back.
    pub(super) async fn check_not_dropped(&self) -> Result<()> {
        if self.home_cache.is_none() || !self.database.outbox_names().await?.is_empty() {
            return Ok(());
        }

        let problem =
            "it has no outbox left; if it was dropped by mistake, restore it from a backup";
        Err(Error::unsupported(self.database.name(), problem))
    }

    /// Like [`load`](Self::load), for a tenant that may not have the registry's table yet.
    pub(crate) async fn load_new(&self) -> Result<RegistrySnapshot> {
        match self.load().await {
            Err(error) if error.is_missing_table() => self.load_optional().await,
            result => result,
        }
    }

    /// Fails if a relay of this tenant alone is running. It would send the same rows.
    pub(crate) async fn check_unserved(&self) -> Result<()> {
        let membership = MembershipSnapshot::load(&self.database).await?;
        let Some(member) = membership.live_members().find(|it| !it.routes.is_empty()) else {
            return Ok(());
        };

        let tenancy = self.database.tenancy();
        let tenant = tenancy.map_or(self.database.name(), |it| it.tenant.as_str());
        let problem = format!(
            "{} serves it as a single database; stop that relay, or exclude the tenant with \
             \"!{tenant}\" in `tenants`",
            instance_of(&member.id),
        );
        Err(Error::unsupported(tenant, problem))
    }

    /// Like [`check_unserved`](Self::check_unserved), but reads nothing if no such relay can have
    /// started, because the tenant has a home or has never had a relay.
    pub(crate) async fn check_handed_over(&self, snapshot: &RegistrySnapshot) -> Result<()> {
        if snapshot.has_joined_home() || !snapshot.has_outboxes() {
            return Ok(());
        }
        self.check_unserved().await
    }

    /// Reads the groups whose members serve this database.
    pub async fn load_membership(&self) -> Result<MembershipSnapshot> {
        let Some(Tenancy { tenant, home }) = self.database.tenancy() else {
            return MembershipSnapshot::load(&self.database).await;
        };

        // The instances serve the selectors that they report.
        let membership = MembershipSnapshot::load(home).await?;
        let mut snapshot = self.load_optional().await?;
        for outbox in self.database.outbox_names().await? {
            snapshot.include(&outbox);
        }
        let mut routes = Vec::new();
        for record in snapshot.sinks().filter(|record| !record.is_declared()) {
            let Some(component) = snapshot.component(&record.outbox) else {
                continue;
            };
            for selector in snapshot.live_selectors(&record.sink, &membership) {
                let selected = Selector::from_route(selector).routes(&record.sink, &component);
                routes.extend(selected.into_iter().map(|route| (&*record.outbox, route)));
            }
        }
        Ok(membership.into_tenant(tenant, &routes))
    }

    /// Records that the relays of this tenant's home serve it, unless `snapshot` says so already.
    ///
    /// # Errors
    ///
    /// Fails if it has another home.
    pub(crate) async fn link_home(&self, snapshot: &RegistrySnapshot) -> Result<()> {
        snapshot.check_adoption()?;
        let (None, Some(inheritance)) = (snapshot.own_link(), &snapshot.inheritance) else {
            return Ok(());
        };

        let operation = "recording the home of a tenant";
        self.upsert(operation, &HomeLink::id(), |link: &mut HomeLink, now| {
            // The relay of another home may have been faster.
            if !snapshot.is_here(&link.database) {
                link.home.clone_from(&inheritance.home);
                link.database.clone_from(&snapshot.identity);
                // The rows of a restored tenant may list the sinks that were removed since.
                link.since.get_or_insert(now);
            }
        })
        .await
    }

    /// Releases this database from a home that is not the configured one. Returns `false` if it
    /// has none.
    pub async fn leave_other_home(&self, snapshot: &RegistrySnapshot) -> Result<bool> {
        let has_other_home = snapshot.check_home().is_err();
        if has_other_home {
            self.delete("releasing a tenant", &HomeLink::id()).await?;
        }
        Ok(has_other_home)
    }

    /// Gives the [unapplied removals](RegistrySnapshot::unapplied_removals) their tombstones, from
    /// which the relay learns to cancel their deliveries.
    pub(crate) async fn apply_removals(&self, snapshot: &RegistrySnapshot) -> Result<()> {
        let operation = "applying the removal of a sink";
        for (id, route) in snapshot.unapplied_removals() {
            self.upsert(operation, &id.encode(), |stored: &mut StoredSink, now| {
                stored.removed.retain(|entry| entry.route != route);
                stored.removed.push(Lossless::new(Tombstone {
                    route: route.clone(),
                    at: now,
                    masks: None,
                    cleaned: false,
                }));
            })
            .await?;
        }
        Ok(())
    }

    /// Asks the relay to wake this tenant, because its rows or its registry have changed without an
    /// insert. Does nothing in any other database.
    pub async fn request_wake(&self) -> Result<()> {
        let Some(Tenancy { tenant, home }) = self.database.tenancy() else {
            return Ok(());
        };
        let id = WakeRequest::id(tenant.as_str());
        let home = Registry::new(home);
        let request = home.upsert("waking a tenant", &id, |request: &mut WakeRequest, now| {
            request.at = Some(now);
        });
        match request.await {
            // No relay has ever run.
            Err(error) if error.is_missing_table() => Ok(()),
            result => result,
        }
    }

    /// Deletes the request to wake `tenant` that was made `at` that time, but not a later one.
    pub(crate) async fn finish_wake(&self, tenant: &str, at: Option<DateTime>) -> Result<()> {
        let id = WakeRequest::id(tenant);
        let is_same = |request: &WakeRequest, _| request.at == at;
        self.delete_if("waking a tenant", &id, is_same).await?;
        Ok(())
    }
}
