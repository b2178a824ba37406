//! The slow observations of `check`. They change neither the database nor the broker.

use std::{
    fs::{self, OpenOptions},
    io,
    path::Path,
};

use super::{
    OutboxHandle, Outboxes, Topology, load_registry,
    status::{observe, observe_brokers, unreadable_probe},
};
use crate::{
    error::{Error, Result},
    health::{
        Observations,
        probe::{OutboxProbe, Probe},
    },
    model::{route::RouteId, settings::Settings, sink::AMQP},
    routing::message::LABEL_PLACEHOLDER,
    sink::{amqp::probe, file::directory},
    store::{
        DatabaseRef,
        check::{Drift, DriftKind},
        inspect::ScanDepth,
        members::{self, snapshot::MembershipSnapshot},
        registry::{self, RegistrySnapshot},
    },
};

/// The result of [`inspect`]. Parts that could not be loaded are empty.
#[derive(Default)]
pub(crate) struct Inspection {
    pub(crate) observed: Observations,
    pub(crate) is_reachable: bool,
    pub(crate) outboxes: Vec<OutboxHandle>,
    pub(crate) registry: RegistrySnapshot,
}

/// Observes what `status` does, and probes the server, the outboxes and the destinations. A
/// non-empty `only` restricts this to the named components.
///
/// # Errors
///
/// [`Error::Setting`] for an invalid setting or component name. Other failures are observations.
pub(crate) async fn inspect(
    database: &DatabaseRef,
    topology: &Topology<'_>,
    only: &[String],
) -> Result<Inspection> {
    let result = database.check_server().await;
    let mut inspection = Inspection {
        is_reachable: result.is_ok(),
        ..Inspection::default()
    };
    let mut probes = vec![Probe::Server {
        kind: database.kind(),
        wording: database.wording(),
        result,
    }];
    if inspection.is_reachable {
        inspection
            .load(database, topology, only, &mut probes)
            .await?;
    }
    for outbox in &inspection.outboxes {
        let probe = inspection.probe_outbox(database, topology, outbox).await;
        probes.push(Probe::Outbox(Box::new(probe)));
    }
    probes.extend(observe_brokers(topology).await?);
    for &(sink, settings) in &topology.brokers {
        probes.extend(inspection.probe_exchanges(sink, settings, &probes).await?);
    }
    if topology.brokers.is_empty() {
        let is_needed = !inspection.is_broker_unused(topology);
        probes.push(Probe::NoBroker { is_needed });
        probes.extend((!is_needed && topology.sinks.is_empty()).then_some(Probe::NoLocalSink));
    }
    for &(sink, path) in &topology.files {
        probes.extend(probe_file(path).err().map(|error| Probe::File {
            sink: sink.to_owned(),
            path: path.to_owned(),
            error,
        }));
    }
    inspection.observed.probes.append(&mut probes);
    Ok(inspection)
}

impl Inspection {
    async fn load(
        &mut self,
        database: &DatabaseRef,
        topology: &Topology<'_>,
        only: &[String],
        probes: &mut Vec<Probe>,
    ) -> Result<()> {
        let mut fail = |subject: String, error| probes.push(Probe::Failed { subject, error });
        let outboxes = match Outboxes::find(database, topology, only).await {
            Ok(outboxes) => outboxes,
            Err(error @ Error::Setting { .. }) => return Err(error),
            Err(error) => {
                fail("components".into(), error);
                return Ok(());
            }
        };
        let membership = MembershipSnapshot::load(database).await;
        let membership =
            membership.map_err(|error| fail(database.metadata_name(members::COLLECTION), error));
        match load_registry(database, &outboxes.collections).await {
            Ok(registry) => {
                if let Ok(membership) = membership {
                    self.observed = observe(&outboxes, topology, membership, &registry).await;
                }
                self.registry = registry;
            }
            Err(error) => fail(database.metadata_name(registry::COLLECTION), error),
        }
        self.outboxes = outboxes.collections;
        Ok(())
    }

    async fn probe_outbox(
        &self,
        database: &DatabaseRef,
        topology: &Topology<'_>,
        outbox: &OutboxHandle,
    ) -> OutboxProbe {
        let store = &outbox.store;
        let mut probe = OutboxProbe {
            name: store.name(),
            collection: outbox.name().to_owned(),
            wording: database.wording(),
            ordered_across_shards: None,
            drift: Vec::new(),
            writers: None,
            postdated: None,
            unreadable: None,
            unknown_routes: Vec::new(),
            error: None,
        };
        let scan = async {
            if database.is_sharded() {
                probe.ordered_across_shards =
                    topology.ordered_sink(&outbox.component, &self.registry)?;
            }
            let stored = outbox.retention(&self.registry).await;
            let expected = stored.map(|stored| topology.settings.retention.unwrap_or(stored));
            probe.drift = store.schema().drift(expected).await?;
            // Where the relay applies the retention, only the manifest can differ from the setting.
            if let (Some(actual), Some(expected)) = (stored, expected)
                && actual != expected
                && self.registry.manifest(outbox.name()).is_some()
                && probe.drift.iter().all(|it| it.kind != DriftKind::Retention)
            {
                probe.drift.push(Drift {
                    kind: DriftKind::Retention,
                    message: format!("the stored retention is {actual}, expected {expected}"),
                    remedy: format!("run: toa-outbox init {}", outbox.name()),
                });
            }
            let has_drift = |kind| probe.drift.iter().any(|drift| drift.kind == kind);
            if has_drift(DriftKind::Missing) {
                return Ok(());
            }
            let has_validator = !has_drift(DriftKind::Validator);
            probe.writers = store.schema().writers().await?;
            probe.postdated = store.inspector().find_postdated().await?;
            let report = store
                .inspector()
                .scan_unreadable(ScanDepth::Full { has_validator })
                .await?;
            probe.unreadable = Some(unreadable_probe(database, outbox, report));
            probe.unknown_routes = store
                .inspector()
                .unknown_routes(&self.known_routes(outbox))
                .await?;
            Ok(())
        };
        probe.error = scan.await.err();
        probe
    }

    /// Returns the routes of `outbox` that are configured, served or registered.
    fn known_routes(&self, outbox: &OutboxHandle) -> Vec<RouteId> {
        let configured = outbox.routes.list.iter().map(|route| route.id.clone());
        let served = self.observed.membership.routes(outbox.name());
        let registered = self.registry.sinks_for(outbox.name());
        let registered = registered.flat_map(|sink| sink.all_routes().cloned());
        configured.chain(served).chain(registered).collect()
    }

    /// Returns `None` if none of the `earlier` probes has reached a node of the sink.
    async fn probe_exchanges(
        &self,
        sink: &str,
        settings: &Settings,
        earlier: &[Probe],
    ) -> Result<Option<Probe>> {
        if settings.amqp.is_empty() {
            return Ok(Some(Probe::NoBroker { is_needed: true }));
        }
        let nodes = earlier.iter().filter_map(|probe| match probe {
            Probe::Broker { sink: own, nodes } if own == sink => Some(nodes),
            _ => None,
        });
        let mut states = nodes.flatten().map(|(_, state)| state);
        let Some(node) = states.position(probe::NodeState::is_reachable) else {
            return Ok(None);
        };
        let routes = self.outboxes.iter().flat_map(|outbox| &outbox.routes.list);
        let types = routes.filter(|route| *route.id.sink == *sink);
        let types = types.map(|route| &route.message_type);
        // Each named event has its own exchange, whose name is not known in advance.
        let types = types.filter(|it| !it.exchange.contains(LABEL_PLACEHOLDER));
        let exchanges = types.map(|it| (it.exchange.to_string(), it.exchange_type));
        Ok(Some(Probe::Exchanges {
            sink: sink.to_owned(),
            exchanges: probe::check_exchanges(settings, node, exchanges.collect()).await?,
        }))
    }

    /// Returns `true` if every outbox has a configured or registered sink and none uses the
    /// default one.
    fn is_broker_unused(&self, topology: &Topology<'_>) -> bool {
        let has_sinks = !topology.sinks.is_empty();
        let is_brokerless = |outbox: &OutboxHandle| {
            let registered = self.registry.sinks_for(outbox.name());
            let mut registered = registered.filter(|sink| !sink.is_removed()).peekable();
            (has_sinks || registered.peek().is_some()) && registered.all(|sink| sink.sink != AMQP)
        };
        (has_sinks || !self.outboxes.is_empty()) && self.outboxes.iter().all(is_brokerless)
    }
}

/// Neither creates nor locks the file. A running relay reports those failures as health issues.
fn probe_file(path: &Path) -> io::Result<()> {
    match OpenOptions::new().append(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            fs::read_dir(directory(path)).map(drop)
        }
        result => result.map(drop),
    }
}
