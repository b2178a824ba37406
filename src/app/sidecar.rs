//! Runs the relay for services that write outbox rows themselves, in any language.
//!
//! A sidecar serves the declared outboxes of one database, or discovers all of them. They share a
//! change stream, and one worker and group per sink. Each has its own dispatcher and completer.

use std::{
    collections::{HashMap, HashSet},
    fmt::Display,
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
    lease::Membership,
    model::sink::IssueScope,
    operations::Operation,
    registry::{
        Author, RegistrationRequest, Registry, RegistrySnapshot,
        cache::RegistryCache,
        cursors::Watermarks,
        discovery::{Candidate, SkipReason, discover, undeclared_outboxes},
    },
    relay::{
        Relay, ShutdownReport,
        attach::{
            registration,
            registration::{Activation, BacklogSkips},
        },
        create_cursors, ordered_sinks,
        pipeline::worker::{Worker, Workers},
    },
    routing::{
        component::Component,
        routes::{RouteSet, Routes},
        selector::Selector,
    },
    store::{DatabaseRef, RelayRole, StoreRef, describe_error, retry_delays},
    telemetry::{log::LogThrottle, metrics},
    util::lock::lock,
};

/// The number of outboxes prepared concurrently.
const CONCURRENCY: usize = 16;

const MIN_DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

/// The log message for an outbox that was discovered, but is not attached.
const NOT_RELAYED: &str = "cannot relay an outbox, its rows wait";

/// Two handles to one database, so that a burst of polls cannot delay a heartbeat. MongoDB needs
/// separate pools for that.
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
    /// The renamed outboxes that were found to have only finished rows.
    archived: Mutex<HashSet<String>>,
    /// The declared components that could not be attached at startup.
    deferred: Vec<Component>,
    /// Keeps the latest [`Problem`]s in the stored health reports.
    reported: Mutex<Vec<Operation>>,
    health: Health,
}

/// Why an outbox is not attached.
struct Problem {
    /// Where the stored health reports list it, or `None` if `status` finds it by itself.
    scope: Option<IssueScope>,
    cause: String,
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        Self {
            scope: Some(IssueScope::Unattached(None)),
            cause: error.to_string(),
        }
    }
}

/// Repeats a step of the startup for as long as the database is unavailable.
pub(crate) async fn outlast_outage<T>(
    report: impl Fn(String),
    mut step: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let (mut delays, mut log_throttle) = (retry_delays(), LogThrottle::default());
    loop {
        let error = match step().await {
            Err(error) if error.is_outage() => describe_error(&error),
            result => return result,
        };
        log_throttle.log_similar(&error, |count| {
            tracing::warn!(count, error, "waiting for the database");
        });
        report(error);
        sleep(delays.next().unwrap_or_default()).await;
    }
}

impl Sidecar {
    /// Starts relaying the declared components, or all discovered outboxes if none is declared.
    ///
    /// Waits while the database is unavailable. An unavailable sink is not an error, nor is an
    /// unreadable outbox among others.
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
        let report = |error| health.set_collections(0, &[error]);
        let registry = Registry::new(database);
        let claim = async || {
            let guard = database.prepare_relay(settings, role).await?;
            Ok((guard, RegistryCache::open(registry.clone()).await?))
        };
        let (guard, cache) = outlast_outage(report, claim).await?;
        let membership = Membership::new(settings, connections.membership.clone());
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
            archived: Mutex::default(),
            deferred: Vec::new(),
            reported: Mutex::default(),
            health: health.clone(),
            config,
        };
        let start = async || {
            sidecar.relay.registry.refresh().await?;
            if is_discovering {
                sidecar.start_discovering().await
            } else {
                sidecar.start_declared().await
            }
        };
        let activation = outlast_outage(report, start).await;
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
            self.attach_deferred().await;
            self.health.set_active();
        };
        tokio::join!(activate, self.discover_forever());
    }

    async fn discover_forever(&self) {
        if !self.config.components.is_empty() {
            return std::future::pending().await;
        }
        let mut log_throttle = LogThrottle::default();
        let [records, advances] =
            ["recording the ids of outboxes", "advancing watermarks"].map(|name| {
                self.relay
                    .operations
                    .add_for_all(name.into(), IssueScope::Maintenance(None))
            });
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
            let (problems, message) = match discover(&self.database, is_known).await {
                Ok(outboxes) => {
                    let (components, mut problems) = self.filter_attachable(outboxes).await;
                    problems.extend(self.try_attach(components, &BacklogSkips::default()).await);
                    (problems, NOT_RELAYED)
                }
                Err(error) => (vec![error.into()], "outbox discovery failed, retrying"),
            };
            self.report_discovery(&problems);
            records.set_error(self.registry.record_ids(&snapshot).await.err().as_ref());
            if let Some(watermarks) = &self.watermarks {
                advances.set_error(watermarks.advance().await.err().as_ref());
            }
            for Problem { cause, .. } in problems {
                log_throttle.log_similar(&cause, |count| {
                    tracing::error!(count, error = %cause, "{message}");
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

    /// Returns the discovered outboxes that this sidecar may attach, and the problems with those
    /// that are unreadable or were renamed with a backlog. Logs each other skipped one once.
    async fn filter_attachable(&self, outboxes: Vec<Candidate>) -> (Vec<Component>, Vec<Problem>) {
        let is_local = |sink: &String| self.workers().iter().any(|it| *it.name == **sink);
        let (mut components, mut problems) = (Vec::new(), Vec::new());
        for outbox in outboxes {
            if let Some(SkipReason::Renamed(renamed)) = &outbox.sidecar_skip_reason {
                let name = &renamed.collection;
                let is_archived = lock(&self.archived).contains(name);
                if !is_archived && renamed.has_unfinished_rows(&self.database).await {
                    problems.push(Problem {
                        scope: None,
                        cause: format!("skipping outbox {name}: {renamed}"),
                    });
                } else if lock(&self.archived).insert(name.clone()) {
                    let former = renamed.former.clone();
                    tracing::info!(
                        "skipping outbox {name}: {}",
                        SkipReason::Archived { former }
                    );
                }
                continue;
            }
            match outbox.sidecar_skip_reason {
                None => components.push(outbox.component),
                Some(SkipReason::Unreadable { cause }) => {
                    problems.push(attach_problem(&outbox.component, cause));
                }
                // Attaching it fails, which reports the problem.
                Some(reason) if reason.is_error() => components.push(outbox.component),
                Some(SkipReason::Embedded { kept_by, .. }) if kept_by.iter().any(is_local) => {
                    components.push(outbox.component);
                }
                Some(reason) => {
                    let (name, kind) =
                        (outbox.component.outbox_collection(), discriminant(&reason));
                    if lock(&self.skipped).insert(name.clone(), kind) != Some(kind) {
                        tracing::info!("skipping outbox {name}: {reason}");
                    }
                }
            }
        }
        (components, problems)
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
        let outboxes = discover(&self.database, |_| false).await?;
        // An unreadable outbox keeps its backlog, even for a sink that starts now.
        let (components, mut problems) = self.filter_attachable(outboxes).await;
        let stores: Vec<StoreRef> = components
            .iter()
            .filter(|it| snapshot.newer_format(&it.outbox_collection()).is_none())
            .map(|it| open_store(&self.database, it))
            .collect();
        let starting =
            BacklogSkips::find(&self.database, &components, &requests, &snapshot).await?;
        let (cache, operations) = (&self.relay.registry, &self.relay.operations);
        let activation =
            registration::register(cache, &requests, &stores, &starting, operations).await?;
        self.relay.renew(requests);
        self.relay.start_registry();
        if components.is_empty() {
            tracing::info!("no outboxes found, watching for new ones");
        }
        problems.extend(self.try_attach(components, &starting).await);
        if self.relay.dispatchers.list().is_empty() {
            self.relay.attach(Vec::new());
        }
        self.report_discovery(&problems);
        for problem in problems {
            tracing::error!(error = %problem.cause, "{NOT_RELAYED}");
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
        registration::request(
            &worker.name,
            &worker.options,
            None,
            vec![selector.to_route(&worker.name)],
            settings,
        )
    }

    /// Registers and attaches the declared outboxes. Defers those that are unavailable, unless all
    /// of them are.
    async fn start_declared(&mut self) -> Result<Activation> {
        let snapshot = self.relay.registry.snapshot();
        let declared = locate_all(&self.database, &self.config.components, &snapshot).await?;
        let activation;
        (activation, self.deferred) = self.attach_declared(&declared).await?;
        self.relay.start_registry();
        // Best effort: the user may lack the privilege to inspect other collections.
        let undeclared = undeclared_outboxes(&self.database, &declared).await;
        for name in undeclared.unwrap_or_default() {
            tracing::warn!("skipping outbox {name}: {}", SkipReason::Undeclared);
        }
        Ok(activation)
    }

    /// Returns once the sinks of every declared outbox are active.
    async fn attach_deferred(&self) {
        let (mut deferred, mut log_throttle) = (self.deferred.clone(), LogThrottle::default());
        while !deferred.is_empty() {
            sleep(self.config.settings.interval.max(MIN_DISCOVERY_INTERVAL)).await;
            match self.attach_declared(&deferred).await {
                Ok((activation, rest)) => {
                    activation.wait().await;
                    deferred = rest;
                }
                Err(error) => {
                    let problems = deferred.iter().map(|it| attach_problem(it, &error));
                    self.report_discovery(&Vec::from_iter(problems));
                    log_throttle.log_similar(&error.to_string(), |count| {
                        tracing::error!(count, %error, "cannot attach a declared outbox, retrying");
                    });
                }
            }
        }
    }

    /// Attaches those of `declared` that are available, and returns the others. Attaches none if it
    /// fails, as it does if one is misconfigured or none is available.
    async fn attach_declared(
        &self,
        declared: &[Component],
    ) -> Result<(Activation, Vec<Component>)> {
        let (snapshot, settings) = (self.relay.registry.snapshot(), &self.config.settings);
        let (mut outboxes, mut requests) = (Vec::new(), Vec::new());
        for component in declared {
            snapshot.check_format(&component.outbox_collection())?;
            if let Some(routes) = self.routes(component, &snapshot)? {
                let name = component.outbox_collection();
                requests.extend(registration::declared_requests(
                    &name,
                    &routes,
                    self.workers(),
                    settings,
                ));
                let store = open_store(&self.database, component);
                outboxes.push((component, store, Arc::new(routes)));
            }
        }
        let routed = outboxes
            .iter()
            .map(|(_, store, routes)| (store.collection(), &**routes));
        preflight::check_orders(&self.config, &Vec::from_iter(routed), &snapshot)?;
        let starting = BacklogSkips::find(&self.database, declared, &requests, &snapshot).await?;
        let (mut prepared, mut failed) = (Vec::new(), Vec::new());
        for (component, store, routes) in outboxes {
            let prepare = async {
                self.prepare(&store, &routes).await?;
                let author = Author::Declaration(routes.component());
                self.registry
                    .attach(&*store, &snapshot, author, settings)
                    .await?;
                let starts_now = |sink: &str| starting.contains(store.collection(), sink);
                create_cursors(&store, &routes, self.workers(), starts_now).await
            };
            match prepare.await {
                Ok(()) => prepared.push((store, routes)),
                Err(error) if error.is_outage() || error.is_unauthorized() => {
                    requests.retain(|request| !request.id.covers(store.collection()));
                    failed.push((component.clone(), error));
                }
                Err(error) => return Err(error),
            }
        }
        if prepared.is_empty() && !failed.is_empty() {
            return Err(failed.swap_remove(0).1);
        }
        let stores: Vec<StoreRef> = prepared.iter().map(|(store, _)| store.clone()).collect();
        let (cache, operations) = (&self.relay.registry, &self.relay.operations);
        let activation =
            registration::register(cache, &requests, &stores, &starting, operations).await?;
        self.relay.renew(requests);
        self.attach(prepared);
        let problems = failed.iter().map(|(it, error)| attach_problem(it, error));
        let problems = Vec::from_iter(problems);
        for Problem { cause: error, .. } in &problems {
            tracing::error!(error, "cannot attach a declared outbox, retrying");
        }
        self.report_discovery(&problems);
        Ok((activation, failed.into_iter().map(|it| it.0).collect()))
    }

    /// Attaches each discovered outbox independently and returns the errors. The next discovery
    /// retries those that failed. `starting` names the sinks whose backlog was just skipped.
    async fn try_attach(
        &self,
        components: Vec<Component>,
        starting: &BacklogSkips,
    ) -> Vec<Problem> {
        let (mut problems, mut prepared) = (Vec::new(), Vec::new());
        // The cached snapshot may lack the component name that a new outbox's writer declared.
        if !components.is_empty()
            && let Err(error) = self.relay.registry.refresh().await
        {
            return vec![error.into()];
        }
        let snapshot = &self.relay.registry.snapshot();
        let prepare = |component: Component| async move {
            let result = self
                .prepare_discovered(&component, snapshot, starting)
                .await;
            (component, result)
        };
        let results = stream::iter(components).map(prepare).buffered(CONCURRENCY);
        for (component, result) in results.collect::<Vec<_>>().await {
            let name = component.outbox_collection();
            match result {
                Ok(Some(outbox)) => {
                    lock(&self.attached).insert(name);
                    prepared.push(outbox);
                }
                Ok(None) => {
                    let names = snapshot.aliases(&name).len();
                    lock(&self.unmatched).insert(name, names);
                }
                Err(error) => problems.push(attach_problem(&component, error)),
            }
        }
        // Only a manifest that is cached can be restored.
        if !prepared.is_empty()
            && let Err(error) = self.relay.registry.refresh().await
        {
            problems.push(error.into());
        }
        self.attach(prepared);
        problems
    }

    fn report_discovery(&self, problems: &[Problem]) {
        metrics::set_failed_outboxes(problems.len());
        let attached = self.relay.dispatchers.list().len();
        let causes = Vec::from_iter(problems.iter().map(|it| it.cause.clone()));
        self.health.set_collections(attached, &causes);
        let report = |Problem { scope, cause }: &Problem| {
            let operations = &self.relay.operations;
            Some(operations.add_failure(cause.clone(), scope.clone()?, None))
        };
        *lock(&self.reported) = problems.iter().filter_map(report).collect();
    }

    fn attach(&self, prepared: Vec<(StoreRef, Arc<Routes>)>) {
        if prepared.is_empty() {
            return;
        }
        let names = prepared.iter().map(|(store, _)| store.collection());
        let names: Vec<&str> = names.collect();
        let (count, names) = (names.len(), names.join(" "));
        tracing::info!(count, outboxes = %names, "attached outboxes");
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
                    outbox = store.collection(),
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
        starting: &BacklogSkips,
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
        let starts_now = |sink: &str| starting.contains(store.collection(), sink);
        if let Some(watermarks) = &self.watermarks {
            for sink in ordered_sinks(&routes, &workers) {
                let start = watermarks
                    .start(store.collection(), sink, starts_now(sink))
                    .await?;
                store.cursor(sink).create(start).await?;
            }
        } else {
            create_cursors(&store, &routes, &workers, starts_now).await?;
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
            .schema()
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
        registration::complete_routes(&mut routes, self.workers());
        Ok(Some(routes))
    }
}

fn attach_problem(component: &Component, cause: impl Display) -> Problem {
    let name = component.outbox_collection();
    Problem {
        cause: format!("cannot attach {name}: {cause}; run `toa-outbox check` for details"),
        scope: Some(IssueScope::Unattached(Some(name))),
    }
}
