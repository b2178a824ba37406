//! Runs the relay for services that write outbox rows themselves, in any language.
//!
//! A sidecar serves the declared outboxes of one database, or discovers all of them. They share a
//! change stream, and one worker and group per sink. Each has its own dispatcher and completer.

mod preflight;

use std::{
    collections::{HashMap, HashSet},
    mem::{Discriminant, discriminant},
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::DateTime;
use futures::{StreamExt, stream};
use mongodb::Database;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::{
    app::{
        config::{Config, sinks::SinkConfig},
        health::Health,
    },
    error::{Error, Result},
    model::lock::lock,
    relay::{
        Relay, ShutdownReport, Watermarks,
        lease::Membership,
        registry::{RegistryCache, register_outbox},
        worker::Workers,
    },
    routing::{component::Component, routes::Routes},
    sink::amqp::Amqp,
    store::{
        Candidate, SkipReason, Store,
        access::{self, WriteKind},
        discover,
        registry::{FirstStart, Registry, RegistrySnapshot},
        undeclared_outboxes,
    },
    telemetry::{log::LogThrottle, metrics},
};

/// The number of outboxes prepared concurrently.
const CONCURRENCY: usize = 16;

const MIN_DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

/// Separate connection pools for one database, so that a burst of polls cannot delay a heartbeat.
pub(crate) struct Connections {
    pub(crate) rows: Database,
    pub(crate) membership: Database,
    /// For the change streams of ordered sinks, one per collection.
    pub(crate) streams: Database,
}

pub(crate) struct Sidecar {
    database: Database,
    streams: Database,
    config: Arc<Config>,
    registry: Registry,
    /// The first start of each `start = "now"` sink, by name. Empty if components are declared.
    first_starts: HashMap<String, FirstStart>,
    watermarks: Watermarks,
    relay: Relay,
    /// Notified when the change stream sees a row in an unknown collection.
    new_outbox: Arc<Notify>,
    /// Collections that discovery can ignore: they are attached or have no routes.
    attached: Mutex<HashSet<String>>,
    /// The last logged skip reason of each skipped collection.
    skipped: Mutex<HashMap<String, Discriminant<SkipReason>>>,
    health: Health,
}

impl Sidecar {
    /// Starts relaying the declared components, or all discovered outboxes if none is declared.
    ///
    /// An unreachable broker is not an error, nor is a discovered outbox that fails to attach.
    pub(crate) async fn open(
        connections: &Connections,
        config: Arc<Config>,
        broker: Option<Amqp>,
        health: &Health,
        has_metrics: bool,
    ) -> Result<Self> {
        let database = &connections.rows;
        let settings = &config.settings;
        settings.validate("settings")?;
        let is_discovering = config.components.is_empty();
        preflight::check(database, settings).await?;
        let mut workers = Workers::default();
        if let Some(amqp) = &broker {
            workers.add_broker(amqp);
        }
        for sink in &config.sinks {
            let opened = sink.target.open().await?;
            workers.add_sink(&sink.name, opened, sink.options.clone(), settings);
        }
        let membership = Membership::new(settings, &connections.membership);
        let registry = Registry::new(database);
        let cache = RegistryCache::open(registry.clone()).await?;
        // `cache.now()` runs ahead by the latency of the read, which would skip new rows.
        let started_at = DateTime::from_millis(cache.snapshot().read_at);
        let mut sidecar = Self {
            first_starts: HashMap::new(),
            watermarks: Watermarks::default(),
            database: database.clone(),
            streams: connections.streams.clone(),
            relay: Relay::start(settings, membership, workers, cache),
            registry,
            new_outbox: Arc::default(),
            attached: Mutex::default(),
            skipped: Mutex::default(),
            health: health.clone(),
            config,
        };
        sidecar.relay.start_registry();
        if is_discovering {
            sidecar.attach_discovered(started_at).await?
        } else {
            sidecar.attach_declared().await?
        }
        if sidecar.config.settings.defer {
            tracing::info!("change stream disabled by TOA_OUTBOX_DEFER, relying on polling")
        } else {
            sidecar
                .relay
                .start_listener(database, &sidecar.new_outbox, is_discovering)
        }
        if has_metrics {
            sidecar.relay.start_gauges(true);
        }
        Ok(sidecar)
    }

    /// Discovers and attaches new outboxes. Never returns.
    pub(crate) async fn run(&self) {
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
            let is_attached = |name: &str| lock(&self.attached).contains(name);
            let mut problems = match discover(&self.database, is_attached).await {
                Ok(outboxes) => self.try_attach(self.filter_attachable(outboxes)).await,
                Err(error) => vec![error.to_string()],
            };
            if let Err(error) = self.watermarks.advance().await {
                problems.push(error.to_string());
            }
            // Restores the records if the registry was deleted. Otherwise this writes nothing.
            for (sink, start) in &self.first_starts {
                if let Err(error) = self.registry.record_start(sink, start).await {
                    problems.push(error.to_string());
                }
            }
            for problem in problems {
                log_throttle.log_similar(&problem, |count| {
                    tracing::error!(count, error = %problem, "outbox discovery failed, retrying");
                });
            }
        }
    }

    /// Keeps the lane count and task errors in [`Health`] up to date. Returns if a relay task dies.
    pub(crate) async fn report_health(&self) {
        let mut assigned = self.relay.leases.assigned();
        let mut errors = self.relay.errors.subscribe();
        loop {
            let first_error = errors.borrow_and_update().values().next().cloned();
            self.health.set_relay_error(first_error);
            assigned.mark_unchanged();
            let dispatchers = self.relay.dispatchers.list();
            let lanes = dispatchers
                .iter()
                .map(|dispatcher| dispatcher.lanes.lanes().list().len())
                .max();
            self.health.set_lanes(match lanes {
                Some(0) => Err("not delivering: this instance holds no lease; see the log"),
                Some(lanes) => Ok(lanes),
                None => Err("no outbox is attached yet"),
            });
            tokio::select! {
                Ok(()) = assigned.changed() => {}
                Ok(()) = errors.changed() => {}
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
        let mut components = Vec::new();
        for outbox in outboxes {
            let Some(reason) = outbox.sidecar_skip_reason else {
                components.push(outbox.component);
                continue;
            };
            let name = outbox.component.outbox_collection();
            let text = format!("skipping collection {name}: {reason}");
            let kind = discriminant(&reason);
            let is_logged = lock(&self.skipped).insert(name, kind) == Some(kind);
            if !is_logged {
                tracing::info!("{text}");
            }
        }
        components
    }

    async fn attach_discovered(&mut self, started_at: DateTime) -> Result<()> {
        let outboxes = discover(&self.database, |_| false).await?;
        let non_empty = outboxes.iter().filter(|outbox| !outbox.is_empty);
        let start = FirstStart {
            at: started_at,
            non_empty_outboxes: non_empty
                .map(|outbox| outbox.component.outbox_collection())
                .collect(),
        };
        let components = self.filter_attachable(outboxes);
        self.check_ordering(&components).await?;
        self.watermarks = Watermarks::open(&self.database, &self.relay.dispatchers.workers).await?;
        let sinks = self.config.sinks.iter();
        for sink in sinks.filter(|sink| sink.options.starts_now) {
            let first = self.registry.record_start(&sink.name, &start).await?;
            self.first_starts.insert(sink.name.clone(), first);
        }
        if components.is_empty() {
            tracing::info!("no outbox collections found, watching for new ones");
            self.relay.attach(Vec::new()).await;
        }
        for problem in self.try_attach(components).await {
            tracing::error!(error = %problem, "outbox discovery failed, retrying");
        }
        Ok(())
    }

    /// Attaches all declared outboxes, or none if any of them fails.
    async fn attach_declared(&self) -> Result<()> {
        let declared = &self.config.components;
        self.check_ordering(declared).await?;
        let (mut prepared, snapshot) = (Vec::new(), self.registry.load().await?);
        for component in declared {
            prepared.extend(self.prepare(component, &snapshot).await?);
        }
        self.attach(prepared).await;
        // Best effort: the user may lack the privilege to inspect other collections.
        let undeclared = undeclared_outboxes(&self.database, declared).await;
        for name in undeclared.unwrap_or_default() {
            tracing::warn!("skipping collection {name}: {}", SkipReason::Undeclared);
        }
        Ok(())
    }

    /// Attaches each outbox independently and returns the errors. The next discovery retries those
    /// that failed.
    async fn try_attach(&self, components: Vec<Component>) -> Vec<String> {
        let (mut problems, mut prepared) = (Vec::new(), Vec::new());
        let snapshot = &match self.registry.load().await {
            Ok(snapshot) => snapshot,
            Err(error) => return vec![error.to_string()],
        };
        let prepare = |component: Component| async move {
            let result = self.prepare(&component, snapshot).await;
            (component.outbox_collection(), result)
        };
        let results = stream::iter(components).map(prepare).buffered(CONCURRENCY);
        for (name, result) in results.collect::<Vec<_>>().await {
            match result {
                Ok(entry) => {
                    lock(&self.attached).insert(name);
                    prepared.extend(entry);
                }
                Err(error) => problems.push(format!(
                    "cannot attach {name}: {error}; run `toa-outbox check` for details"
                )),
            }
        }
        self.attach(prepared).await;
        metrics::set_failed_collections(problems.len());
        let attached = self.relay.dispatchers.list().len();
        self.health.set_collections(attached, &problems);
        problems
    }

    async fn attach(&self, prepared: Vec<(Store, Arc<Routes>)>) {
        if prepared.is_empty() {
            return;
        }
        let names = prepared.iter().map(|(store, _)| store.collection());
        let names: Vec<&str> = names.collect();
        let (count, names) = (names.len(), names.join(" "));
        tracing::info!(count, collections = %names, "attached outboxes");
        self.warn_duplicates(&prepared);
        self.relay.attach(prepared).await;
    }

    /// Warns if two collections map to the same component name.
    fn warn_duplicates(&self, prepared: &[(Store, Arc<Routes>)]) {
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
                    "multiple collections share a component name and its exchanges; declare each \
                     as a [[component]] with its own name"
                );
            }
        }
    }

    /// Rejects a sink that is registered with a different `order`, before any outbox is modified.
    async fn check_ordering(&self, components: &[Component]) -> Result<()> {
        let sinks = &self.config.sinks;
        if sinks.is_empty() {
            return Ok(());
        }
        let snapshot = self.registry.load().await?;
        for component in components {
            // A routing error affects only this outbox, and `prepare` reports it.
            let Ok(routes) = self.routes(component) else {
                continue;
            };
            let has_routes = |sink: &&SinkConfig| !routes.for_sink(&sink.name).is_empty();
            for sink in sinks.iter().filter(has_routes) {
                let is_ordered = sink.options.order.is_some();
                let result =
                    snapshot.check_mode(&component.outbox_collection(), &sink.name, is_ordered);
                result.map_err(|error| self.locate_error(error))?;
            }
        }
        Ok(())
    }

    /// Points a registration error at the sink's `order` key in the configuration file.
    fn locate_error(&self, error: Error) -> Error {
        let Error::Setting {
            value, expected, ..
        } = &error
        else {
            return error;
        };
        let mut sinks = self.config.sinks.iter();
        match sinks.find(|sink| sink.name == *value) {
            Some(sink) => {
                let (name, origin) = (format!("sink {value}, order"), sink.order_origin.clone());
                Error::setting(name, origin, value, expected)
            }
            None => error,
        }
    }

    /// Checks access, migrates the schema and registers the sinks. Returns `None` without routes.
    async fn prepare(
        &self,
        component: &Component,
        snapshot: &RegistrySnapshot,
    ) -> Result<Option<(Store, Arc<Routes>)>> {
        let (mut routes, settings) = (self.routes(component)?, &self.config.settings);
        if routes.list.is_empty() {
            tracing::warn!(
                component = component.id(),
                "component has no routes, its rows will not be delivered"
            );
            return Ok(None);
        }
        let store = Store::new(&self.database, &component.outbox_collection())
            .with_stream_database(&self.streams)
            .require_digest(component.integrity);
        access::check(&self.database, store.collection(), WriteKind::Update).await?;
        store.ensure_schema(settings).await?;
        self.watermarks
            .create_cursors(&store, &routes, &self.relay.dispatchers.workers, &[])
            .await?;
        register_outbox(
            &self.registry,
            snapshot,
            &self.first_starts_for(&component.outbox_collection()),
            &store,
            &mut routes,
            &self.relay.dispatchers.workers,
            settings,
        )
        .await
        .map_err(|error| self.locate_error(error))?;
        Ok(Some((store, Arc::new(routes))))
    }

    /// Returns the first start of each sink that first ran before `outbox` had any rows.
    fn first_starts_for(&self, outbox: &str) -> HashMap<&str, DateTime> {
        self.first_starts
            .iter()
            .filter_map(|(sink, start)| Some((sink.as_str(), start.before_first_row(outbox)?)))
            .collect()
    }

    fn routes(&self, component: &Component) -> Result<Routes> {
        let routes = self.config.topology().routes(component)?;
        routes.check_limit(component.id())
    }
}
