//! Runs the relay for services that write outbox rows themselves, in any language.
//!
//! A sidecar serves the declared outboxes of one database, or discovers all of them. They share a
//! change stream, and one worker and group per sink. Each has its own dispatcher and completer.
//!
//! To *attach* an outbox is to start relaying it.
//!
//! See the [glossary](toa_outbox_core::glossary) for *declared*, *discovered*, *group* and
//! *registry*.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use toa_outbox_core::{
    error::{Error, Result},
    lease::Membership,
    model::sink::IssueScope,
    operations::Operation,
    routing::{component::Component, selector::Selector},
    store::{DatabaseRef, RelayRole},
    telemetry::{log::LogThrottle, metrics},
    util::{backoff::retry_delays, lock::lock},
};
use toa_outbox_relay::{
    pipeline::worker::Workers,
    registry::discovery::{Exclusion, undeclared_outboxes},
    relay::{
        GaugeScope, Relay, ShutdownReport,
        attach::{
            self, Attacher, PlannedOutbox, PreparedOutboxes,
            discovery::{AttachFailure, Discovery, Found},
            registration::Activation,
        },
    },
    tenants,
};
use toa_outbox_sinks::config::Databases;
use tokio::time::{sleep, timeout};

use crate::app::{
    config::Config,
    connect::describe_error,
    health::{Health, LeaseState},
    outboxes::{check_patterns, locate_all},
};

const MIN_DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

/// Spaces out the checks for recreated outboxes, which read the definition of each.
const ID_CHECKS_PER_ROUND: usize = 10;

/// The log message for an outbox that was discovered, but is not attached.
const NOT_RELAYED: &str = "cannot relay an outbox, its rows wait";

/// Two handles to one database, so that a burst of polls cannot delay a heartbeat. MongoDB needs
/// separate pools for that.
pub(crate) struct Connections {
    pub(crate) rows: DatabaseRef,
    pub(crate) membership: DatabaseRef,
}

pub(crate) struct Sidecar {
    config: Arc<Config>,
    attacher: Attacher,
    discovery: Discovery,
    activation: Activation,
    relay: Relay,
    /// The declared components that could not be attached at startup.
    deferred: Vec<Component>,
    /// Keeps the latest [`AttachFailure`]s in the stored health reports.
    reported: Mutex<Vec<Operation>>,
    health: Health,
}

/// The outboxes that a sidecar starts with.
enum Initial {
    Discovered(Found),
    /// All declared components, and what became of them.
    Declared(Vec<Component>, PreparedOutboxes),
}

/// Repeats a step of the startup for as long as the database is unavailable.
pub(crate) async fn outlast_outage<T>(
    report: impl Fn(String),
    mut step: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let mut delays = retry_delays();
    let mut log_throttle = LogThrottle::default();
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
        let role = config.role();
        settings.validate("settings")?;
        config.check_route_limit()?;
        check_patterns(database, &config).await?;

        let databases = Databases {
            home: database.clone(),
            has_tenants: config.process.tenants.is_some(),
        };
        for sink in &config.sinks {
            sink.target.bind(&databases);
        }

        // Exclude other relays if the database supports only one, and read the registry.
        // `outlast_outage` retries a step while the database is down. Meanwhile, `report` shows the
        // error in the health endpoint, with 0 outboxes attached.
        let report = |error| health.set_outboxes(0, &[error]);
        let directory = config.directory(database)?;
        let checked_as = config.checked_role(database);
        let claim = async || attach::claim(database, settings, checked_as).await;
        let (guard, cache) = outlast_outage(report, claim).await?;

        // `membership` divides the lanes among the instances. `attacher` prepares outboxes for
        // relaying.
        let membership = Membership::new(settings, connections.membership.clone());
        let mut attacher = Attacher::new(settings, role, cache.clone(), &workers.workers);
        attacher.is_home = directory.is_some();
        let discovery = Discovery::default();

        // Find the outboxes to start with, and register the sinks for them. `activation` holds the
        // times from which all writers know these sinks, and so store rows for them.
        let register = async || {
            let snapshot = cache.refresh().await?;
            if role == RelayRole::Discovering {
                // Returns the event patterns of a sink. The default is all events.
                let selector = |name: &str| {
                    let sink = config.sinks.iter().find(|sink| sink.name == name);
                    sink.map_or_else(Selector::all, |sink| sink.selector.clone())
                };
                let (activation, found) = discovery.register(&mut attacher, selector).await?;
                Ok((activation, Initial::Discovered(found)))
            } else {
                let components = locate_all(database, &config.components, &snapshot).await?;
                let declared = prepare_declared(&attacher, &config, &components).await?;
                Ok((
                    declared.activation.clone(),
                    Initial::Declared(components, declared),
                ))
            }
        };
        let (activation, initial) = outlast_outage(report, register)
            .await
            // If the registry rejects the order of a sink, name that key in the configuration file.
            .map_err(|error| config.locate_error(error))?;

        let gauge_scope = if has_metrics {
            GaugeScope::SinksAndOutboxes
        } else {
            GaugeScope::Sinks
        };
        let mut sidecar = Self {
            relay: Relay::start(&attacher, membership, workers, guard, gauge_scope),
            attacher,
            discovery,
            activation,
            deferred: Vec::new(),
            reported: Mutex::default(),
            health: health.clone(),
            config,
        };

        if let Some(directory) = directory {
            let config = sidecar.config.clone();
            let digest = config.tenants_digest();
            let router = Box::new(move |component: &Component| config.routes(component));
            tenants::serve(&sidecar.relay, directory, router, &digest);
        }
        sidecar.attach_initial(database, initial).await;

        if sidecar.config.settings.defer {
            tracing::info!("change stream disabled by TOA_OUTBOX_DEFER, relying on polling");
        }
        Ok(sidecar)
    }

    /// Attaches the outboxes that were found at startup, and logs those that are left out.
    async fn attach_initial(&mut self, database: &DatabaseRef, initial: Initial) {
        match initial {
            Initial::Discovered(found) => {
                for AttachFailure { cause, .. } in self.attach_discovered(found).await {
                    tracing::error!(error = %cause, "{NOT_RELAYED}");
                }
            }
            Initial::Declared(components, declared) => {
                self.deferred = self.attach_declared(declared.outboxes, declared.deferred);

                // Best effort: the user may lack the privilege to inspect other collections.
                let undeclared = undeclared_outboxes(database, &components).await;
                for name in undeclared.unwrap_or_default() {
                    tracing::warn!("skipping outbox {name}: {}", Exclusion::Undeclared);
                }
            }
        }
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

    /// Attaches new outboxes as they appear, and keeps the registry up to date. If the outboxes are
    /// declared, there is nothing to discover, and the future stays pending.
    async fn discover_forever(&self) {
        if !self.config.components.is_empty() {
            return std::future::pending().await;
        }

        let mut log_throttle = LogThrottle::default();
        // These report a failure of the two registry updates below as a health issue.
        let maintenance = |name: &str| {
            self.relay
                .operations()
                .add_for_all(name.into(), IssueScope::Maintenance(None))
        };
        let records = maintenance("recording the ids of outboxes");
        let advances = maintenance("advancing watermarks");
        let mut id_checks = 0;

        loop {
            sleep(MIN_DISCOVERY_INTERVAL).await;
            // Wait until the interval ends, or until the change stream shows a new outbox.
            // With no outbox attached there is no such stream, so poll at the minimum interval.
            if self.relay.outbox_count() > 0 {
                let interval = self.config.settings.interval;
                let remaining = interval.saturating_sub(MIN_DISCOVERY_INTERVAL);
                let _ = timeout(remaining, self.relay.wait_new_outbox()).await;
            }

            let snapshot = self.relay.registry_cache().snapshot();
            // Both arms publish their failures in the metrics and health reports:
            // `attach_discovered` calls `report` itself. `message` is the text with which they are
            // logged below.
            let (failures, message) = match self.discovery.find(&self.attacher).await {
                Ok(found) => (self.attach_discovered(found).await, NOT_RELAYED),
                Err(error) => {
                    let failures = vec![AttachFailure::from(error)];
                    self.report(&failures);
                    (failures, "outbox discovery failed, retrying")
                }
            };

            let registry = self.relay.registry();
            // A recreated outbox has a new collection id. Record it, to recognize the outbox if it
            // is renamed later.
            id_checks += ID_CHECKS_PER_ROUND;
            if id_checks >= self.relay.outbox_count() {
                id_checks = 0;
                records.record(registry.record_ids(&snapshot).await);
            }
            // A watermark is the position in MongoDB's oplog from which an ordered sink will read
            // an outbox that is not discovered yet. The oplog drops its oldest entries, so the
            // watermark must keep advancing.
            advances.set_error(self.attacher.advance_watermarks().await.err().as_ref());

            for AttachFailure { cause, .. } in failures {
                log_throttle.log_similar(&cause, |count| {
                    tracing::error!(count, error = %cause, "{message}");
                });
            }
        }
    }

    /// Keeps the leases in [`Health`] up to date. Returns if a relay task dies.
    pub(crate) async fn report_health(&self) {
        self.health.set_operations(self.relay.operations().clone());
        let mut assigned = self.relay.watch_assignments();
        loop {
            assigned.mark_unchanged();
            let lanes = self.relay.max_owned_lanes();
            let leases = if self.relay.has_leases() {
                LeaseState::Held
            } else {
                LeaseState::Missing
            };
            self.health.set_lanes(lanes, leases);

            tokio::select! {
                Ok(()) = assigned.changed() => {}
                () = self.relay.wait_crashed() => return self.health.set_dead_task("a relay task"),
            }
        }
    }

    /// See [`Outbox::shutdown`](toa_outbox::Outbox::shutdown).
    pub(crate) async fn shutdown(&self) -> ShutdownReport {
        self.relay.shutdown().await
    }

    /// Returns once the sinks of every declared outbox are active.
    async fn attach_deferred(&self) {
        let mut deferred = self.deferred.clone();
        let mut log_throttle = LogThrottle::default();
        while !deferred.is_empty() {
            sleep(self.config.settings.interval.max(MIN_DISCOVERY_INTERVAL)).await;
            let result = prepare_declared(&self.attacher, &self.config, &deferred).await;
            match result.map_err(|error| self.config.locate_error(error)) {
                Ok(declared) => {
                    deferred = self.attach_declared(declared.outboxes, declared.deferred);
                    declared.activation.wait().await;
                }
                Err(error) => {
                    let failures: Vec<_> = deferred
                        .iter()
                        .map(|component| AttachFailure::new(component, &error))
                        .collect();
                    self.report(&failures);
                    log_throttle.log_similar(&error.to_string(), |count| {
                        tracing::error!(count, %error, "cannot attach a declared outbox, retrying");
                    });
                }
            }
        }
    }

    /// Attaches `outboxes`, and reports and returns the `deferred` components.
    fn attach_declared(
        &self,
        outboxes: Vec<PlannedOutbox>,
        deferred: Vec<(Component, Error)>,
    ) -> Vec<Component> {
        self.attach(outboxes);

        let failures: Vec<_> = deferred
            .iter()
            .map(|(component, error)| AttachFailure::new(component, error))
            .collect();
        for AttachFailure { cause: error, .. } in &failures {
            tracing::error!(error, "cannot attach a declared outbox, retrying");
        }

        self.report(&failures);

        deferred
            .into_iter()
            .map(|(component, _)| component)
            .collect()
    }

    /// Attaches what it can of `found`, and reports and returns the failures.
    async fn attach_discovered(&self, found: Found) -> Vec<AttachFailure> {
        let routes = |component: &Component| self.config.routes(component);
        let (outboxes, failures) = self.discovery.prepare(&self.attacher, found, routes).await;
        self.attach(outboxes);
        self.report(&failures);
        failures
    }

    fn attach(&self, outboxes: Vec<PlannedOutbox>) {
        if !outboxes.is_empty() {
            let names: Vec<_> = outboxes.iter().map(|outbox| outbox.store.name()).collect();
            tracing::info!(count = names.len(), outboxes = %names.join(" "), "attached outboxes");
            self.warn_duplicates(&outboxes);
        }
        self.relay.attach(outboxes);
    }

    /// Warns if two outboxes map to the same component name.
    fn warn_duplicates(&self, outboxes: &[PlannedOutbox]) {
        let attached = self.relay.components();
        let mut names: HashSet<&str> = attached.iter().map(String::as_str).collect();

        for PlannedOutbox { store, routes, .. } in outboxes {
            let component = routes.component();
            if !names.insert(component) {
                tracing::warn!(
                    outbox = component,
                    table = store.outbox(),
                    "multiple collections share a component name and its exchanges; rename one \
                     with `toa-outbox init --name`"
                );
            }
        }
    }

    /// Replaces the failures in the metrics, in `/readyz` and in the stored health reports.
    fn report(&self, failures: &[AttachFailure]) {
        metrics::set_failed_outboxes(failures.len());

        let attached = self.relay.outbox_count();
        let causes: Vec<_> = failures
            .iter()
            .map(|failure| failure.cause.clone())
            .collect();
        self.health.set_outboxes(attached, &causes);

        let report = |AttachFailure { scope, cause }: &AttachFailure| {
            let operations = self.relay.operations();
            Some(operations.add_failure(cause.clone(), scope.clone()?, None))
        };
        *lock(&self.reported) = failures.iter().filter_map(report).collect();
    }
}

/// [Prepares](Attacher::prepare_declared) those of `components` that a sink matches.
async fn prepare_declared(
    attacher: &Attacher,
    config: &Config,
    components: &[Component],
) -> Result<PreparedOutboxes> {
    let mut planned = Vec::new();
    for component in components {
        let routes = config.routes(component)?;
        planned.extend(attacher.plan_if_routed(component, routes)?);
    }
    attacher.prepare_declared(planned).await
}
