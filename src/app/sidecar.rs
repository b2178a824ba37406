//! Runs the relay for services that write outbox rows themselves, in any language.
//!
//! A sidecar serves the declared outboxes of one database, or discovers all of them. They share a
//! change stream, and one worker and group per sink. Each has its own dispatcher and completer.

use std::{
    collections::{HashMap, HashSet},
    mem::{Discriminant, discriminant},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{StreamExt, stream};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::{
    admin::{locate_all, open_store},
    app::{config::Config, health::Health, preflight},
    error::{Error, Result},
    model::lock::lock,
    relay::{
        Relay, ShutdownReport, create_cursors,
        lease::Membership,
        ordered_sinks,
        registry::{
            RegistryCache,
            startup::{self, Activation},
        },
        worker::{Worker, Workers},
    },
    routing::{
        component::Component,
        routes::{RouteSet, Routes},
        selector::Selector,
    },
    store::{
        Candidate, DatabaseRef, RelayRole, SkipReason, StoreRef,
        cursors::Watermarks,
        discover,
        registry::{Author, RegistrationRequest, Registry, RegistrySnapshot},
        undeclared_outboxes,
    },
    telemetry::{log::LogThrottle, metrics},
};

/// The number of outboxes prepared concurrently.
const CONCURRENCY: usize = 16;

const MIN_DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

/// Separate connection pools for one database, so that a burst of polls cannot delay a heartbeat.
pub(crate) struct Connections {
    pub(crate) rows: DatabaseRef,
    pub(crate) membership: DatabaseRef,
}

pub(crate) struct Sidecar {
    database: DatabaseRef,
    config: Arc<Config>,
    registry: Registry,
    watermarks: Option<Box<dyn Watermarks>>,
    activation: Activation,
    relay: Relay,
    /// Notified when the change stream sees a row in an unknown collection.
    new_outbox: Arc<Notify>,
    attached: Mutex<HashSet<String>>,
    /// The outboxes that no local sink matches, each with the number of its component names. A new
    /// name may make it match.
    unmatched: Mutex<HashMap<String, usize>>,
    /// The last logged skip reason of each skipped collection.
    skipped: Mutex<HashMap<String, Discriminant<SkipReason>>>,
    health: Health,
}

impl Sidecar {
    /// Starts relaying the declared components, or all discovered outboxes if none is declared.
    ///
    /// An unavailable sink is not an error, nor is a discovered outbox that fails to attach.
    pub(crate) async fn open(
        connections: &Connections,
        config: Arc<Config>,
        workers: Workers,
        health: &Health,
        has_metrics: bool,
    ) -> Result<Self> {
        let database = &connections.rows;
        let settings = &config.settings;
        settings.validate("settings")?;
        let role = config.role();
        let is_discovering = role == RelayRole::Discovering;
        let guard = database.prepare_relay(settings, role).await?;
        let membership = Membership::new(settings, &connections.membership);
        let registry = Registry::new(database);
        let cache = RegistryCache::open(registry.clone()).await?;
        let mut sidecar = Self {
            watermarks: None,
            activation: Activation::default(),
            unmatched: Mutex::default(),
            database: database.clone(),
            relay: Relay::start(database, settings, membership, workers, cache, guard),
            registry,
            new_outbox: Arc::default(),
            attached: Mutex::default(),
            skipped: Mutex::default(),
            health: health.clone(),
            config,
        };
        let activation = if is_discovering {
            sidecar.start_discovering().await
        } else {
            sidecar.start_declared().await
        };
        sidecar.activation =
            activation.map_err(|error| preflight::locate_error(&sidecar.config, error))?;
        if sidecar.config.settings.defer {
            tracing::info!("change stream disabled by TOA_OUTBOX_DEFER, relying on polling")
        } else {
            sidecar
                .relay
                .start_listener(&sidecar.new_outbox, is_discovering)
        }
        // Also without a metrics endpoint, because the gauges sample the lag for the console.
        sidecar.relay.start_gauges(has_metrics);
        Ok(sidecar)
    }

    /// Reports when the sinks are active, and attaches new outboxes. Never returns.
    pub(crate) async fn run(&self) {
        let activate = async {
            self.activation.wait().await;
            self.health.set_active();
        };
        tokio::join!(activate, self.discover_forever());
    }

    async fn discover_forever(&self) {
        if !self.config.components.is_empty() {
            return std::future::pending().await;
        }
        let mut log_throttle = LogThrottle::default();
        loop {
            sleep(MIN_DISCOVERY_INTERVAL).await;
            // With no outbox attached, there is no change stream to announce the first one.
            if !self.relay.dispatchers.list().is_empty() {
                let interval = self.config.settings.interval;
                let remaining = interval.saturating_sub(MIN_DISCOVERY_INTERVAL);
                let _ = timeout(remaining, self.new_outbox.notified()).await;
            }
            let snapshot = self.relay.registry.snapshot();
            let is_known = |name: &str| {
                lock(&self.attached).contains(name)
                    || lock(&self.unmatched).get(name) == Some(&snapshot.aliases(name).len())
            };
            let results = discover(&self.database, is_known).await;
            let (mut outboxes, mut problems) = (Vec::new(), Vec::new());
            for result in results.unwrap_or_else(|error| vec![Err(error)]) {
                match result {
                    Ok(outbox) => outboxes.push(outbox),
                    Err(error) => problems.push(error.to_string()),
                }
            }
            problems.extend(self.try_attach(self.filter_attachable(outboxes), &[]).await);
            self.report_discovery(&problems);
            if let Some(watermarks) = &self.watermarks
                && let Err(error) = watermarks.advance().await
            {
                problems.push(error.to_string());
            }
            for problem in problems {
                log_throttle.log_similar(&problem, |count| {
                    tracing::error!(count, error = %problem, "outbox discovery failed, retrying");
                });
            }
        }
    }

    /// Keeps the leases in [`Health`] up to date. Returns if a relay task dies.
    pub(crate) async fn report_health(&self) {
        self.health.set_operations(self.relay.operations.clone());
        let mut assigned = self.relay.leases.assigned();
        loop {
            assigned.mark_unchanged();
            let dispatchers = self.relay.dispatchers.list();
            let lanes = dispatchers
                .iter()
                // Include ordered sinks, which have another dispatcher.
                .map(|dispatcher| dispatcher.lanes.restrict(RouteSet::all()))
                .map(|ownership| ownership.lanes().list().len())
                .max();
            let mut workers = self.workers().iter();
            let has_leases = workers.all(|it| self.relay.dispatchers.has_lease(&it.name));
            self.health.set_lanes(lanes, has_leases);
            tokio::select! {
                Ok(()) = assigned.changed() => {}
                () = self.relay.crashed.cancelled() => return self.health.set_dead_task("a relay task"),
            }
        }
    }

    /// See [`Outbox::shutdown`](crate::Outbox::shutdown).
    pub(crate) async fn shutdown(&self) -> ShutdownReport {
        self.relay.shutdown().await
    }

    /// Returns the discovered outboxes that this sidecar may attach. Logs each skipped one once.
    fn filter_attachable(&self, outboxes: Vec<Candidate>) -> Vec<Component> {
        let is_local = |sink: &String| self.workers().iter().any(|it| *it.name == **sink);
        let mut components = Vec::new();
        for outbox in outboxes {
            match outbox.sidecar_skip_reason {
                None => components.push(outbox.component),
                // Attaching it fails, which reports the problem.
                Some(reason) if reason.is_error() => components.push(outbox.component),
                Some(SkipReason::Embedded { kept_by, .. }) if kept_by.iter().any(is_local) => {
                    components.push(outbox.component);
                }
                Some(reason) => {
                    let (name, kind) =
                        (outbox.component.outbox_collection(), discriminant(&reason));
                    if lock(&self.skipped).insert(name.clone(), kind) != Some(kind) {
                        tracing::info!("skipping collection {name}: {reason}");
                    }
                }
            }
        }
        components
    }

    /// Registers the sinks for all outboxes, present and future, and attaches the present ones.
    async fn start_discovering(&mut self) -> Result<Activation> {
        let requests: Vec<_> = self
            .workers()
            .iter()
            .map(|it| self.selector_request(it))
            .collect();
        let snapshot = self.relay.registry.snapshot();
        let formats = self.database.outbox_names().await?;
        let formats: Vec<_> = formats.iter().map(|it| snapshot.check_format(it)).collect();
        // With nothing to serve, registering the sinks would only make rows wait for them.
        if formats.iter().all(Result::is_err) {
            formats.into_iter().collect::<Result<()>>()?;
        }
        preflight::check_orders(&self.config, &[], &snapshot)?;
        let ordered = self
            .workers()
            .iter()
            .filter(|it| it.options.order.is_ordered());
        let ordered: Vec<_> = ordered.map(|sink| sink.name.clone()).collect();
        if !ordered.is_empty() {
            self.watermarks = self.database.open_watermarks(ordered).await?;
        }
        // Every outbox must be readable, because `start = "now"` is applied only once.
        let outboxes = discover(&self.database, |_| false).await?;
        let components = self.filter_attachable(outboxes.into_iter().collect::<Result<_>>()?);
        let stores: Vec<StoreRef> = components
            .iter()
            .filter(|it| snapshot.newer_format(&it.outbox_collection()).is_none())
            .map(|it| open_store(&self.database, it))
            .collect();
        let activation = startup::register(&self.relay.registry, &requests, &stores).await?;
        self.relay.start_registry(requests.clone());
        if components.is_empty() {
            tracing::info!("no outbox collections found, watching for new ones");
        }
        let starting = startup::starting_now(&requests, None, &snapshot);
        let problems = self.try_attach(components, &starting).await;
        if self.relay.dispatchers.list().is_empty() {
            self.relay.attach(Vec::new());
        }
        self.report_discovery(&problems);
        for problem in problems {
            tracing::error!(error = %problem, "outbox discovery failed, retrying");
        }
        Ok(activation)
    }

    fn selector_request(&self, worker: &Worker) -> RegistrationRequest {
        let (settings, mut sinks) = (&self.config.settings, self.config.sinks.iter());
        let sink = sinks.find(|sink| sink.name == *worker.name);
        let selector = match sink.and_then(|sink| sink.patterns.clone()) {
            Some(patterns) => Selector::Patterns(patterns),
            None => Selector::Broker(settings.events.clone().into_iter().collect()),
        };
        startup::request(
            &worker.name,
            &worker.options,
            None,
            vec![selector.to_route(&worker.name)],
            settings,
        )
    }

    /// Registers and attaches all declared outboxes, or none if any of them fails.
    async fn start_declared(&self) -> Result<Activation> {
        let (snapshot, settings) = (self.relay.registry.snapshot(), &self.config.settings);
        let declared = &locate_all(&self.database, &self.config.components, &snapshot).await?;
        let (mut outboxes, mut requests) = (Vec::new(), Vec::new());
        for component in declared {
            snapshot.check_format(&component.outbox_collection())?;
            if let Some(routes) = self.routes(component, &snapshot)? {
                let name = component.outbox_collection();
                requests.extend(startup::declared_requests(
                    &name,
                    &routes,
                    self.workers(),
                    settings,
                ));
                outboxes.push((open_store(&self.database, component), Arc::new(routes)));
            }
        }
        let routed = outboxes
            .iter()
            .map(|(store, routes)| (store.collection(), &**routes));
        preflight::check_orders(&self.config, &Vec::from_iter(routed), &snapshot)?;
        for (store, routes) in &outboxes {
            self.prepare(store, routes).await?;
            let author = Author::Declaration(routes.component());
            self.registry
                .attach(&**store, &snapshot, author, settings)
                .await?;
            let starting = startup::starting_now(&requests, Some(store.collection()), &snapshot);
            create_cursors(store, routes, self.workers(), &starting).await?;
        }
        let stores: Vec<StoreRef> = outboxes.iter().map(|(store, _)| store.clone()).collect();
        let activation = startup::register(&self.relay.registry, &requests, &stores).await?;
        self.relay.start_registry(requests);
        self.attach(outboxes);
        // Best effort: the user may lack the privilege to inspect other collections.
        let undeclared = undeclared_outboxes(&self.database, declared).await;
        for name in undeclared.unwrap_or_default() {
            tracing::warn!("skipping collection {name}: {}", SkipReason::Undeclared);
        }
        Ok(activation)
    }

    /// Attaches each discovered outbox independently and returns the errors. The next discovery
    /// retries those that failed. `starting` names the sinks whose backlog was just skipped.
    async fn try_attach(&self, components: Vec<Component>, starting: &[&str]) -> Vec<String> {
        let (mut problems, mut prepared) = (Vec::new(), Vec::new());
        // The cached snapshot may lack the component name that a new outbox's writer declared.
        if !components.is_empty()
            && let Err(error) = self.relay.registry.refresh().await
        {
            return vec![error.to_string()];
        }
        let snapshot = &self.relay.registry.snapshot();
        let prepare = |component: Component| async move {
            let result = self
                .prepare_discovered(&component, snapshot, starting)
                .await;
            (component.outbox_collection(), result)
        };
        let results = stream::iter(components).map(prepare).buffered(CONCURRENCY);
        for (name, result) in results.collect::<Vec<_>>().await {
            match result {
                Ok(Some(outbox)) => {
                    lock(&self.attached).insert(name);
                    prepared.push(outbox);
                }
                Ok(None) => {
                    let names = snapshot.aliases(&name).len();
                    lock(&self.unmatched).insert(name, names);
                }
                Err(error) => problems.push(format!(
                    "cannot attach {name}: {error}; run `toa-outbox check` for details"
                )),
            }
        }
        // Only a manifest that is cached can be restored.
        if !prepared.is_empty()
            && let Err(error) = self.relay.registry.refresh().await
        {
            problems.push(error.to_string());
        }
        self.attach(prepared);
        problems
    }

    fn report_discovery(&self, problems: &[String]) {
        metrics::set_failed_collections(problems.len());
        let attached = self.relay.dispatchers.list().len();
        self.health.set_collections(attached, problems);
    }

    fn attach(&self, prepared: Vec<(StoreRef, Arc<Routes>)>) {
        if prepared.is_empty() {
            return;
        }
        let names = prepared.iter().map(|(store, _)| store.collection());
        let names: Vec<&str> = names.collect();
        let (count, names) = (names.len(), names.join(" "));
        tracing::info!(count, collections = %names, "attached outboxes");
        self.warn_duplicates(&prepared);
        self.relay.attach(prepared);
    }

    /// Warns if two collections map to the same component name.
    fn warn_duplicates(&self, prepared: &[(StoreRef, Arc<Routes>)]) {
        let dispatchers = self.relay.dispatchers.list();
        let names = dispatchers
            .iter()
            .map(|dispatcher| dispatcher.routes.component());
        let mut names: HashSet<&str> = names.collect();
        for (store, routes) in prepared {
            let component = routes.component();
            if !names.insert(component) {
                tracing::warn!(
                    collection = store.collection(),
                    component,
                    "multiple collections share a component name and its exchanges; rename one \
                     with `toa-outbox init --name`"
                );
            }
        }
    }

    /// Returns `None` if no local sink matches the outbox.
    async fn prepare_discovered(
        &self,
        component: &Component,
        snapshot: &RegistrySnapshot,
        starting: &[&str],
    ) -> Result<Option<(StoreRef, Arc<Routes>)>> {
        let store = open_store(&self.database, component);
        snapshot.check_format(store.collection())?;
        let Some(routes) = self.routes(component, snapshot)? else {
            return Ok(None);
        };
        self.prepare(&store, &routes).await?;
        let settings = &self.config.settings;
        let attached = self
            .registry
            .attach(&*store, snapshot, Author::Discovery, settings);
        if attached.await?.name != Some(component.id()) {
            let problem = "it was renamed while it was being attached";
            return Err(Error::unsupported(self.database.name(), problem));
        }
        let sinks: Vec<&str> = self.workers().iter().map(|it| &*it.name).collect();
        self.registry
            .mark_discovered(store.collection(), &sinks)
            .await?;
        let served = snapshot.served(store.collection(), &routes);
        let mut workers = self.workers().to_vec();
        workers.retain(|it| !routes.for_sink(&it.name).intersection(served).is_empty());
        if let Some(watermarks) = &self.watermarks {
            for sink in ordered_sinks(&routes, &workers) {
                let start = watermarks
                    .start(store.collection(), sink, starting.contains(&sink))
                    .await?;
                store.cursor(sink).create(start).await?;
            }
        } else {
            create_cursors(&store, &routes, &workers, starting).await?;
        }
        Ok(Some((store, Arc::new(routes))))
    }

    /// Checks access and sharding, and migrates the schema.
    async fn prepare(&self, store: &StoreRef, routes: &Routes) -> Result<()> {
        let ordered = ordered_sinks(routes, self.workers()).first().copied();
        let failures = preflight::check_outbox(&self.config, &self.database, store, ordered).await;
        if let Some((_, error)) = failures.into_iter().next() {
            return Err(error);
        }
        store
            .ensure_schema(&self.config.settings, self.config.role())
            .await
    }

    fn workers(&self) -> &[Arc<Worker>] {
        &self.relay.dispatchers.workers
    }

    /// Returns `None`, with a warning, if no local sink matches the component.
    fn routes(&self, component: &Component, snapshot: &RegistrySnapshot) -> Result<Option<Routes>> {
        let mut routes = self.config.topology().routes(component, snapshot)?;
        routes.check_limit(component.id())?;
        if routes.list.is_empty() {
            tracing::warn!(
                component = component.id(),
                "component has no routes, its rows will not be delivered"
            );
            return Ok(None);
        }
        let name = component.outbox_collection();
        startup::complete_routes(&mut routes, &name, snapshot, self.workers());
        Ok(Some(routes))
    }
}
