//! The startup sequence, which the library and both kinds of sidecar share.
//!
//! 1. [`claim`] checks the database and reads the registry.
//! 2. An [`Attacher`] [checks](check) each outbox and prepares its schema, manifest and cursors.
//! 3. It [registers](registration) the sinks. From then on, rows wait for them.
//! 4. The relay starts, and attaches the prepared outboxes.
//!
//! [Discovery](discovery) registers its sinks once, for all outboxes, and prepares each outbox when
//! it finds it.
//!
//! A [`RelayRole`] says whether the relay is embedded, or which kind of sidecar it is.
//!
//! See the [glossary](toa_outbox_core::glossary) for *manifest*, *cursor*, *declared* and
//! *discovered*.

pub mod check;
pub mod discovery;
pub mod registration;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use toa_outbox_core::{
    error::{Error, Result},
    routing::{component::Component, routes::Routes},
    settings::Settings,
    store::{
        DatabaseRef, RelayGuard, RelayRole, StoreOptions, StoreRef, open_store, tenants::Tenancy,
    },
    util::lock::lock,
};

use crate::{
    pipeline::worker::Worker,
    registry::{
        Author, RegistrationRequest, Registry, RegistrySnapshot,
        cache::{RegistryCache, omit_window},
        cursors::{Start, Watermarks},
        snapshot::REGISTRY_MAX_AGE,
    },
};
use registration::{Activation, starting_now};

/// Fails if a relay could not run on `database`, and otherwise reads its registry.
///
/// If the database supports only one relay, the guard excludes the others. It is taken first,
/// because the previous relay may change the registry until it has finished.
pub async fn claim(
    database: &DatabaseRef,
    settings: &Settings,
    role: RelayRole,
) -> Result<(RelayGuard, Arc<RegistryCache>)> {
    check::require(database.check_relay(settings, role).await)?;
    let guard = database.claim(settings).await?;
    let cache = RegistryCache::open(Registry::new(database)).await?;
    cache.snapshot().check_home()?;
    Ok((guard, cache))
}

/// An outbox whose routes have passed their checks.
pub struct PlannedOutbox {
    pub(crate) component: Component,
    pub store: StoreRef,
    pub routes: Arc<Routes>,
}

/// The result of [`Attacher::prepare_declared`].
pub struct PreparedOutboxes {
    /// Ready to be attached.
    pub outboxes: Vec<PlannedOutbox>,
    /// The components whose outbox is unavailable, or needs a privilege that the user lacks.
    pub deferred: Vec<(Component, Error)>,
    pub activation: Activation,
}

/// Prepares outboxes for one relay and registers its sinks, before it starts or while it runs.
pub struct Attacher {
    pub(super) settings: Settings,
    pub(super) role: RelayRole,
    pub(super) cache: Arc<RegistryCache>,
    /// Every registration so far. The relay repeats those that the registry loses.
    pub(super) requests: Arc<Mutex<Vec<RegistrationRequest>>>,
    workers: Vec<Arc<Worker>>,
    /// Set by discovery, if it has an ordered sink and the database needs them.
    watermarks: Option<Watermarks>,
    /// Whether tenants inherit the registrations.
    pub is_home: bool,
}

impl Attacher {
    /// `cache` comes from [`claim`].
    pub fn new(
        settings: &Settings,
        role: RelayRole,
        cache: Arc<RegistryCache>,
        workers: &[Arc<Worker>],
    ) -> Self {
        Self {
            settings: settings.clone(),
            role,
            cache,
            requests: Arc::default(),
            workers: workers.to_vec(),
            watermarks: None,
            is_home: false,
        }
    }

    pub(super) fn database(&self) -> &DatabaseRef {
        self.cache.registry.database()
    }

    /// Checks the routes of an outbox, and gives them the settings of their sinks.
    pub fn plan(
        &self,
        component: &Component,
        store: StoreRef,
        mut routes: Routes,
    ) -> Result<PlannedOutbox> {
        check::routes(component, &routes, &self.cache.snapshot())?;

        for worker in &self.workers {
            let digest = worker.renderer.digest();
            for route in routes.for_sink_mut(&worker.name) {
                route.order = worker.options.order;
                route.sink_digest = digest.clone();
            }
        }

        Ok(PlannedOutbox {
            component: component.clone(),
            store,
            routes: Arc::new(routes),
        })
    }

    /// Like [`plan`](Self::plan), for a relay that does not write the outbox. Returns `None`, with
    /// a warning, if no sink matches the component.
    pub fn plan_if_routed(
        &self,
        component: &Component,
        routes: Routes,
    ) -> Result<Option<PlannedOutbox>> {
        let mut store = open_store(self.database(), component);
        // All tenants have an outbox of this name, so logs and issues must say whose it is.
        if let Some(Tenancy { tenant, .. }) = self.database().tenancy() {
            let options = StoreOptions {
                name: Some(format!("{tenant}/{}", component.id())),
                ..store.options().clone()
            };
            store = self.database().store(store.outbox(), options);
        }

        let outbox = self.plan(component, store, routes)?;
        if outbox.routes.list.is_empty() {
            tracing::warn!(
                outbox = component.id(),
                "no sink selects the outbox, its rows will not be delivered"
            );
            return Ok(None);
        }
        Ok(Some(outbox))
    }

    /// Prepares declared outboxes and registers their sinks. Safe to repeat.
    ///
    /// An outbox that is unreachable, or needs a privilege that the user lacks, is returned as
    /// *deferred*. The caller can try it again later, and meanwhile it does not hold up the others.
    ///
    /// # Errors
    ///
    /// Fails if an outbox is misconfigured, or if all of them would have to be deferred.
    pub async fn prepare_declared(&self, planned: Vec<PlannedOutbox>) -> Result<PreparedOutboxes> {
        let snapshot = self.cache.snapshot();
        let mut requests = self.requests_for(&planned);
        check::orders(&requests, &snapshot)?;
        check::route_limit(&requests, &snapshot, self.role)?;
        // The new sinks that are configured to skip the existing rows.
        let starting = starting_now(&requests, &snapshot);

        // Register only what is prepared. A registration makes writers store rows, which need the
        // schema, and an ordered sink would miss those that commit before its cursor exists.
        let mut outboxes = Vec::new();
        let mut stores = Vec::new();
        let mut deferred = Vec::new();
        for outbox in planned {
            match self.prepare(&outbox, &snapshot, &starting).await {
                Ok(()) => {
                    stores.push(outbox.store.clone());
                    outboxes.push(outbox);
                }
                Err(error) if error.is_outage() || error.is_unauthorized() => {
                    requests.retain(|request| !request.id.covers(outbox.store.outbox()));
                    deferred.push((outbox.component, error));
                }
                Err(error) => return Err(error),
            }
        }

        if outboxes.is_empty() && !deferred.is_empty() {
            return Err(deferred.swap_remove(0).1);
        }
        Ok(PreparedOutboxes {
            activation: self.register(requests, &stores, &starting).await?,
            outboxes,
            deferred,
        })
    }

    fn requests_for(&self, planned: &[PlannedOutbox]) -> Vec<RegistrationRequest> {
        let outboxes: Vec<_> = planned
            .iter()
            .map(|outbox| (outbox.store.outbox(), &*outbox.routes))
            .collect();
        self.workers
            .iter()
            .flat_map(|sink| {
                registration::declared_requests(
                    &sink.name,
                    &sink.options,
                    &outboxes,
                    &self.settings,
                )
            })
            .collect()
    }

    /// Checks an outbox, and then creates its schema, manifest and cursors where they are missing.
    /// `starting` names the sinks that skip the existing rows.
    async fn prepare(
        &self,
        outbox: &PlannedOutbox,
        snapshot: &RegistrySnapshot,
        starting: &[String],
    ) -> Result<()> {
        let PlannedOutbox { store, routes, .. } = outbox;
        let registry = &self.cache.registry;
        let name = store.outbox();
        let has_routes = !routes.list.is_empty();

        // Only a service that just writes rows, and leaves delivery to others, has no routes. It
        // has checked its own access, and the other checks concern delivery.
        if has_routes {
            let ordered = ordered_sinks(routes, &self.workers).first().copied();
            check::require(check::outbox(self.database(), store, self.role, ordered).await)?;
        }

        self.migrate(outbox, snapshot).await?;

        // Record in the registry how this relay uses the outbox.
        let mut workers = self.workers.clone();
        match self.role {
            RelayRole::Embedded if !has_routes => {
                // The service writes no rows while it knows of no sink. Announce how long it may
                // take to notice a new one, which waits that long before it counts as active.
                let window = omit_window(self.settings.interval);
                registry.allow_omitting(name, window).await?;
            }
            // `migrate` has already recorded that the outbox is embedded or declared.
            RelayRole::Embedded | RelayRole::Declaring => {}
            RelayRole::Discovering => {
                let sinks: Vec<&str> = self.workers.iter().map(|worker| &*worker.name).collect();
                registry.mark_discovered(name, &sinks).await?;
                // If another relay declares a sink for this outbox, that relay creates its cursor.
                let served = snapshot.served(name, routes);
                workers.retain(|worker| routes.for_sink(&worker.name).intersects(served));
            }
        }

        // Create the cursors. A discovered outbox already has rows, so its cursor starts at the
        // sink's watermark, a stored time before the first of them, if there is one.
        for sink in ordered_sinks(routes, &workers) {
            let starts_now = starting.iter().any(|name| name == sink);
            let start = match &self.watermarks {
                Some(watermarks) => watermarks.start(name, sink, starts_now).await?,
                None if starts_now => Start::Now,
                None => Start::Existing,
            };
            registry.cursor(store, sink).create(start).await?;
        }
        Ok(())
    }

    /// Migrates the schema, and then writes the manifest, whose retention needs that schema. An
    /// outbox that no sink needs rows from gets only the manifest.
    async fn migrate(&self, outbox: &PlannedOutbox, snapshot: &RegistrySnapshot) -> Result<()> {
        let registry = &self.cache.registry;
        let settings = &self.settings;
        let store = &*outbox.store;

        // The writer of an ordered outbox numbers the rows of each key with counters. Prepare those
        // even without sinks, because writing starts once another instance registers one.
        if self.role == RelayRole::Embedded && outbox.component.ordered {
            store.ensure_keys(settings).await?;
        }

        let id = outbox.component.id();
        let is_discovered = self.role == RelayRole::Discovering;
        let author = if is_discovered {
            Author::Discovery
        } else {
            Author::Declaration(&id)
        };

        if outbox.routes.list.is_empty() && !snapshot.needs_rows(store.outbox()) {
            registry
                .write_manifest(store, snapshot, author, settings.retention)
                .await?;
            tracing::info!(
                outbox = id,
                "no sink is registered, so no rows are written until one is"
            );
            return Ok(());
        }

        // A sidecar does not migrate an outbox that the Toa framework manages. Toa would drop our
        // indexes again, and the ordered sinks that can read such an outbox need none.
        let may_migrate = settings.auto_migrate
            && (self.role == RelayRole::Embedded || store.toa_outbox().await?.is_none());
        store.ensure_schema(may_migrate, self.role).await?;

        // The service delivers its own rows, so discovering sidecars must leave them alone. The
        // flag precedes the manifest, because they attach a declared outbox even while it is empty.
        if self.role == RelayRole::Embedded && !outbox.routes.list.is_empty() {
            registry.embed(&outbox.store, snapshot).await?;
        }

        let manifest = registry.attach(store, snapshot, author, settings).await?;
        // The routes were planned for the name that discovery saw, so they would now be wrong.
        let name = manifest.name().map(|name| snapshot.published_name(name));
        if is_discovered && name != Some(id) {
            let problem = "it was renamed while it was being attached";
            return Err(Error::unsupported(self.database().name(), problem));
        }
        Ok(())
    }

    /// [Registers](registration::register) `requests`, and has the relay keep them registered.
    async fn register(
        &self,
        requests: Vec<RegistrationRequest>,
        outboxes: &[StoreRef],
        starting: &[String],
    ) -> Result<Activation> {
        // The relay of a tenant completes rows by a snapshot of the home until that expires. Only
        // an instance that has registered a sink before can have one.
        let has_peers = !self.cache.snapshot().sink_names().is_empty();
        let notice = if self.is_home && has_peers {
            REGISTRY_MAX_AGE
        } else {
            Duration::ZERO
        };

        let cache = &self.cache;
        let activation =
            registration::register(cache, &requests, outboxes, starting, notice).await?;
        lock(&self.requests).extend(requests);
        Ok(activation)
    }
}

/// Returns the names of the ordered `sinks` that have one of `routes`.
fn ordered_sinks<'a>(routes: &Routes, sinks: &'a [Arc<Worker>]) -> Vec<&'a str> {
    sinks
        .iter()
        .filter(|sink| sink.options.order.has_cursor())
        .map(|sink| &*sink.name)
        .filter(|name| !routes.for_sink(name).is_empty())
        .collect()
}
