//! The slow observations of `check`. They change neither the database nor the broker.
//!
//! Each check yields a [`Probe`], which the health report later turns into issues.
//!
//! See the [glossary](toa_outbox_core::glossary) for *registry*, *route*, *group* and *label*.

use std::collections::BTreeSet;

use toa_outbox_core::{
    error::{Error, Result},
    model::{event::EventKind, route::RouteId},
    routing::outbox_name::OutboxNames,
    sink::{
        DEFAULT_SINK,
        findings::{Finding, NodeStatus},
    },
    store::{
        DatabaseRef, NewRows,
        check::{Drift, DriftKind},
        documents::REGISTRY_COLLECTION,
        feed::OutboxSet,
        inspect::ScanDepth,
    },
};
use toa_outbox_relay::{
    admin::{
        OutboxHandle,
        failures::{FailureSummary, failure_groups},
        load_registry,
        status::{IdleOutboxes, observe, unreadable_probe},
    },
    health::{
        Observations,
        probe::{OutboxProbe, Probe, StartupFailure},
    },
    registry::{Registry, RegistrySnapshot},
    relay::attach::check::{CheckedOutbox, DryRun},
};
use toa_outbox_sinks::config::Check;

use super::{
    config::{Config, sinks::SinkConfig},
    outboxes::Outboxes,
};

/// The result of [`inspect`]. Parts that could not be loaded are empty.
#[derive(Default)]
pub(crate) struct Inspection {
    pub(crate) observed: Observations,
    pub(crate) is_reachable: bool,
    pub(crate) outboxes: Vec<OutboxHandle>,
    names: OutboxNames,
    pub(crate) registry: RegistrySnapshot,
}

/// Observes what `status` does, and checks the server, the outboxes and the destinations. A
/// non-empty `only` restricts this to the named components.
///
/// # Errors
///
/// [`Error::Setting`] for an invalid setting or component name. Other failures are observations.
pub(crate) async fn inspect(
    database: &DatabaseRef,
    config: &Config,
    only: &[String],
) -> Result<Inspection> {
    let result = database.check_server().await;
    let mut inspection = Inspection {
        is_reachable: result.is_ok(),
        ..Inspection::default()
    };
    let mut probes = vec![Probe::Server {
        kind: database.capabilities().kind,
        wording: database.capabilities().wording,
        result,
    }];

    if inspection.is_reachable {
        // This fills in the outboxes, the registry and the observations of `inspection`. They stay
        // empty if the server is unreachable.
        inspection.load(database, config, only, &mut probes).await?;

        // With tenants, each has its own endpoints, and the home has none.
        if config.directory(database)?.is_none() {
            for subject in config.endpoint_tables() {
                if let Err(error) = database.check_endpoints(&subject).await {
                    probes.push(Probe::Failed { subject, error });
                }
            }
        }

        // A sidecar needs the change stream, so try to open one. It is not needed if `defer` leaves
        // all rows to the pump, if the settings are those of a service that relays its own rows, or
        // if the database has no streams.
        if !config.settings.defer
            && !inspection.is_service(config)
            && let NewRows::Stream(source) = database.capabilities().new_rows
            && let Err(error) = source.open(&OutboxSet::All, &[]).await
        {
            probes.push(Probe::NoStream(error));
        }
    }

    for outbox in &inspection.outboxes {
        let probe = inspection.probe_outbox(database, config, outbox).await;
        probes.push(Probe::Outbox(Box::new(probe)));
    }

    for sink in &config.sinks {
        // The state of each server of the sink's broker, if it has one.
        let nodes = sink.target.nodes().await?;
        let findings = inspection.check_sink(database, sink, &nodes).await?;
        let sink = sink.name.clone();
        probes.extend([Probe::Broker { sink, nodes }, Probe::Sink(findings)]);
    }

    // An operator need not repeat the broker's URL to check a relay that is running. A relay's
    // own configuration must have it, even while the relay that it will replace still runs.
    let is_for_relay = config.file.is_some() || config.process.listen.is_some();
    let is_relayed = inspection
        .observed
        .sinks
        .iter()
        .any(|sink| sink.sink == DEFAULT_SINK && sink.is_served);
    if config.sinks.is_empty() && !is_for_relay && is_relayed {
        probes.push(Probe::NoLocalSink);
    } else {
        let missing = config.probe_missing_broker(&inspection.outboxes, &inspection.registry);
        probes.extend(missing.await?);
    }

    inspection.observed.probes.append(&mut probes);
    Ok(inspection)
}

impl Inspection {
    /// Loads the outboxes, their groups and the registry, and observes the outboxes. A part that
    /// cannot be loaded is added to `probes`.
    ///
    /// Only an invalid setting, such as an unknown name in `only`, is returned as an error.
    async fn load(
        &mut self,
        database: &DatabaseRef,
        config: &Config,
        only: &[String],
        probes: &mut Vec<Probe>,
    ) -> Result<()> {
        let mut fail = |subject: String, error| probes.push(Probe::Failed { subject, error });
        let mut outboxes = match Outboxes::find(database, config, only).await {
            Ok(outboxes) => outboxes,
            Err(error @ Error::Setting { .. }) => return Err(error),
            Err(error) => {
                fail("outboxes".into(), error);
                return Ok(());
            }
        };

        if let Err(error) = outboxes.find_undiscoverable().await {
            fail("outboxes".into(), error);
        }

        // Observing needs both the membership and the registry. Report each that fails to load.
        let membership = Registry::new(database)
            .load_membership()
            .await
            .map_err(|error| fail(database.groups_name(), error));
        match load_registry(database, &outboxes.handles).await {
            Ok(registry) => {
                if let Ok(membership) = membership {
                    let idle = IdleOutboxes::new();
                    self.observed =
                        observe(database, &outboxes.handles, membership, &registry, &idle).await;
                    // Add a `Probe` for each skipped outbox, and for each setting that does not fit
                    // the outboxes.
                    outboxes.compare(config, &registry, &mut self.observed);
                }
                self.registry = registry;
            }
            Err(error) => fail(database.qualified_name(REGISTRY_COLLECTION), error),
        }

        self.outboxes = outboxes.handles;
        self.names = outboxes.names;
        Ok(())
    }

    /// Groups the failed deliveries of the readable outboxes.
    pub(super) async fn failed_deliveries(&self) -> Vec<FailureSummary> {
        // Without the groups, each issue is still reported, as a cause of its own.
        let groups = failure_groups(&self.outboxes, &self.observed, None).await;
        groups.unwrap_or_default()
    }

    /// Checks one outbox. After an error, the result holds that error and what was found before it.
    async fn probe_outbox(
        &self,
        database: &DatabaseRef,
        config: &Config,
        outbox: &OutboxHandle,
    ) -> OutboxProbe {
        let mut probe = OutboxProbe {
            name: self.names.get(outbox.name()),
            wording: database.capabilities().wording,
            ordered_across_shards: None,
            toa_conflicts: None,
            drift: Vec::new(),
            is_at_risk: self
                .observed
                .outbox(outbox.name())
                .is_some_and(|observed| !observed.hazards.is_empty()),
            writers: None,
            postdated: None,
            unreadable: None,
            unknown_routes: Vec::new(),
            error: None,
        };

        probe.error = self.scan(database, config, outbox, &mut probe).await.err();
        probe
    }

    /// Fills in `probe` with the sinks that conflict with the outbox, its schema drift, and the
    /// problems in its rows. The rows are not read if the outbox does not exist.
    ///
    /// Drift is any difference between the actual schema or retention and the expected one.
    async fn scan(
        &self,
        database: &DatabaseRef,
        config: &Config,
        outbox: &OutboxHandle,
        probe: &mut OutboxProbe,
    ) -> Result<()> {
        let store = &outbox.store;
        // A sink with commit or audit order cannot work on a sharded outbox. Record the name of
        // such a sink, if there is one, so that the report can name the conflict.
        if database.capabilities().is_sharded {
            probe.ordered_across_shards = config.ordered_sink(&outbox.component, &self.registry)?;
        }
        // The Toa framework still delivers and finishes the rows of this outbox. Only sinks with
        // commit or audit order can share it, because they track their progress in a cursor rather
        // than in the rows. All other sinks conflict.
        if store.toa_outbox().await?.is_some() {
            let sinks = config
                .sinks
                .iter()
                .filter(|sink| !sink.options.order.has_cursor())
                .filter(|sink| !outbox.routes.ids_for_sink(&sink.name).is_empty());
            probe.toa_conflicts = Some(sinks.map(|sink| sink.name.clone()).collect());
        }

        probe.drift = self.find_drift(config, outbox).await?;
        let has_drift = |kind| probe.drift.iter().any(|drift| drift.kind == kind);
        if has_drift(DriftKind::Missing) {
            return Ok(());
        }
        // If the schema validator is intact, the scan need not look for rows that it rejects.
        let has_validator = !has_drift(DriftKind::Validator) && !has_drift(DriftKind::NoValidator);

        // The accounts that may write to the outbox, if the database can tell.
        probe.writers = store.writers().await?;
        let report = store
            .scan_unreadable(ScanDepth::Full { has_validator })
            .await?;
        // A postdated row is due in the future although it is not scheduled.
        probe.postdated = report.postdated.clone();
        probe.unreadable = Some(unreadable_probe(database, probe.name.clone(), report));
        // Count the rows that list a route which is neither configured, registered nor served.
        probe.unknown_routes = store.unknown_routes(&self.known_routes(outbox)).await?;
        Ok(())
    }

    /// Returns how the schema and the retention of `outbox` differ from what `config` expects.
    async fn find_drift(&self, config: &Config, outbox: &OutboxHandle) -> Result<Vec<Drift>> {
        let stored = outbox.retention(&self.registry).await;
        let expected = stored.map(|stored| config.settings.retention.unwrap_or(stored));
        let mut drifts = outbox.store.drift(expected).await?;

        // Where the relay applies the retention, only the manifest can differ from the setting.
        if let (Some(actual), Some(expected)) = (stored, expected)
            && actual != expected
            && self.registry.manifest(outbox.name()).is_some()
            && drifts
                .iter()
                .all(|drift| drift.kind != DriftKind::Retention)
        {
            let message = format!("the stored retention is {actual}, expected {expected}");
            drifts.push(Drift::repairable(
                DriftKind::Retention,
                message,
                outbox.name(),
            ));
        }
        Ok(drifts)
    }

    /// Returns the routes of `outbox` that are configured, served or registered.
    fn known_routes(&self, outbox: &OutboxHandle) -> Vec<RouteId> {
        let configured = outbox.routes.list.iter().map(|route| route.id.clone());
        let served = self.observed.membership.routes(outbox.name());
        let registered = self
            .registry
            .sinks_for(outbox.name())
            .flat_map(|sink| sink.all_routes().cloned());
        configured.chain(served).chain(registered).collect()
    }

    /// Works out which destinations (exchanges, topics or subjects) the routes of `sink` lead to,
    /// and returns the findings of the sink's own check of them. `nodes` has the state of each
    /// server of the sink's broker.
    async fn check_sink(
        &self,
        database: &DatabaseRef,
        sink: &SinkConfig,
        nodes: &[NodeStatus],
    ) -> Result<Vec<Finding>> {
        let template = sink.target.format().destination;
        // The destinations that are known to have had a consumer.
        let consumed = &self.registry.consumers(&sink.name).consumed;

        // `template` computes a destination's name from an event. Without an event, only the text
        // before its first event-dependent placeholder is known: the whole name, or just a prefix.
        let mut names = BTreeSet::new();
        let mut prefixes = BTreeSet::new();
        for outbox in &self.outboxes {
            // A sink without a template, such as a webhook, has no destinations to list.
            let Some(template) = &template else { break };
            let observed = self.observed.outbox(outbox.name());
            let routes = outbox.routes.list.iter();
            for route in routes.filter(|route| *route.id.sink == sink.name) {
                // Only MongoDB has entities, so elsewhere the routes for their changes send
                // nothing.
                let has_label = route.id.kind() == EventKind::Change;
                if has_label && !database.capabilities().has_entities {
                    continue;
                }

                // Skip a default entity label that the outbox does not seem to use, unless its
                // destination has had a consumer.
                let prefix = template.prefix(&route.message_type, has_label);
                let is_unused =
                    observed.is_some_and(|observed| observed.unused_labels.contains(&route.id));
                if is_unused && !consumed.contains(&prefix.text) {
                    continue;
                }

                if prefix.is_whole {
                    names.insert(prefix.text);
                } else {
                    prefixes.insert(prefix.text);
                }
            }
        }

        let check = Check {
            sink: &sink.name,
            nodes,
            destinations: names.into_iter().collect(),
            prefixes: prefixes.into_iter().collect(),
            consumed,
        };
        sink.target.check(&check).await
    }

    /// Returns `true` for the settings of a service. Without a file, a sidecar would have nothing
    /// to relay.
    fn is_service(&self, config: &Config) -> bool {
        let is_embedded = |outbox: &OutboxHandle| {
            self.registry
                .outbox(outbox.name())
                .is_some_and(|entry| entry.is_embedded())
        };
        config.file.is_none() && !self.outboxes.is_empty() && self.outboxes.iter().all(is_embedded)
    }

    /// Returns the reasons why a relay with `config` would fail to start on `database`. Runs those
    /// [startup checks](toa_outbox_relay::relay::attach::check) that depend on the database, and
    /// changes nothing.
    pub(super) async fn startup_failures(
        &self,
        config: &Config,
        database: &DatabaseRef,
    ) -> Vec<StartupFailure> {
        let snapshot = &self.registry;
        let checked = self.outboxes.iter().map(|outbox| {
            // A sink with commit or audit order needs extra checks, such as of the change stream.
            let ordered_sink = config.ordered_sink(&outbox.component, snapshot);
            CheckedOutbox {
                component: &outbox.component,
                store: &outbox.store,
                routes: &outbox.routes,
                ordered_sink: ordered_sink.ok().flatten(),
            }
        });

        let dry_run = DryRun {
            database,
            settings: &config.settings,
            snapshot,
            // Whether the relay declares its outboxes or discovers them.
            role: if self.outboxes.is_empty() {
                config.checked_role(database)
            } else {
                config.role()
            },
            // Whether the settings are those of a service with a built-in relay, not a sidecar's.
            is_service: self.is_service(config),
            sinks: config
                .sinks
                .iter()
                .map(|sink| (&*sink.name, &sink.options, &sink.selector))
                .collect(),
            outboxes: checked.collect(),
        };

        dry_run
            .failures()
            .await
            .into_iter()
            .map(|(outbox, kind, error)| StartupFailure {
                kind,
                outbox,
                // Where possible, point the error at its line in the configuration file.
                cause: config.locate_error(error).to_string(),
            })
            .collect()
    }
}
