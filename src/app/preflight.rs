//! The conditions under which the sidecar starts, tested without changing anything.
//!
//! `run` stops at the first that fails, and `check` lists them all.

use super::check::Inspection;
use crate::{
    app::config::Config,
    error::{Error, Result},
    health::probe::StartupFailure,
    model::issue::IssueKind,
    registry::RegistrySnapshot,
    relay::attach::registration,
    routing::routes::Routes,
    store::{DatabaseRef, RelayRole, StoreRef},
};

impl Config {
    pub(crate) fn role(&self) -> RelayRole {
        if self.components.is_empty() {
            RelayRole::Discovering
        } else {
            RelayRole::Declaring
        }
    }
}

/// Fails if a sink is registered with a conflicting order. `declared` has the name and the routes
/// of each declared outbox.
pub(super) fn check_orders(
    config: &Config,
    declared: &[(&str, &Routes)],
    snapshot: &RegistrySnapshot,
) -> Result<()> {
    let mut requests = Vec::new();
    for sink in &config.sinks {
        let mut scopes = vec![None];
        if config.role() == RelayRole::Declaring {
            let outboxes = declared.iter();
            let routed = outboxes.filter(|(_, routes)| !routes.for_sink(&sink.name).is_empty());
            scopes = routed.map(|(name, _)| Some(*name)).collect();
        }
        requests.extend(scopes.into_iter().map(|scope| {
            registration::request(
                &sink.name,
                &sink.options,
                scope,
                Vec::new(),
                &config.settings,
            )
        }));
    }
    registration::check_orders(&requests, snapshot).map_err(|error| locate_error(config, error))
}

/// Points a registration error at the sink's `order` key in the configuration file.
pub(super) fn locate_error(config: &Config, error: Error) -> Error {
    let (value, expected) = match &error {
        Error::Setting {
            name,
            value,
            expected,
            ..
        } if name == "sink" => (value, expected),
        _ => return error,
    };
    match config.sinks.iter().find(|sink| sink.name == *value) {
        Some(sink) => {
            let (name, origin) = (format!("sink {value}, order"), sink.order_origin.clone());
            Error::setting(name, origin, value, expected)
        }
        None => error,
    }
}

/// Returns why the outbox cannot be attached, apart from its schema. `ordered_sink` is one of its
/// sinks with commit or audit order.
pub(super) async fn check_outbox(
    config: &Config,
    database: &DatabaseRef,
    store: &StoreRef,
    ordered_sink: Option<&str>,
) -> Vec<(IssueKind, Error)> {
    let mut results = vec![(
        IssueKind::Privileges,
        store.schema().check_access(config.role()).await,
    )];
    if database.is_sharded() {
        results.push((
            IssueKind::Sharding,
            store.schema().check_sharding(ordered_sink).await,
        ));
    }
    let results = results.into_iter();
    let failed = results.filter_map(|(kind, result)| Some((kind, result.err()?)));
    failed.collect()
}

/// Tests every condition that depends on the database, for the outboxes of `inspection`.
pub(super) async fn startup_failures(
    config: &Config,
    database: &DatabaseRef,
    inspection: &Inspection,
) -> Vec<StartupFailure> {
    let (outboxes, registry) = (&inspection.outboxes, &inspection.registry);
    let mut failures = Vec::new();
    let mut add = |collection: Option<&str>, (kind, error): (IssueKind, Error)| {
        failures.push(StartupFailure {
            kind,
            collection: collection.map(str::to_owned),
            cause: error.to_string(),
        });
    };
    // Without a file, a sidecar would have nothing to relay. The settings are those of a service.
    let is_embedded = |name| registry.outbox(name).is_some_and(|it| it.embedded);
    let is_service = config.file.is_none()
        && !outboxes.is_empty()
        && outboxes.iter().all(|it| is_embedded(it.name()));
    let role = if is_service {
        RelayRole::Embedded
    } else {
        config.role()
    };
    for failure in database.check_relay(&config.settings, role).await {
        add(None, failure);
    }
    let declared = Vec::from_iter(outboxes.iter().map(|it| (it.name(), &it.routes)));
    if let Err(error) = check_orders(config, &declared, registry) {
        add(None, (IssueKind::OrderConflict, error));
    }
    for outbox in outboxes {
        let (name, store) = (Some(outbox.name()), &outbox.store);
        if let Err(error) = outbox.routes.check_limit(outbox.component.id()) {
            add(name, (IssueKind::Unattached, error));
        }
        let ordered = config.topology().ordered_sink(&outbox.component, registry);
        let ordered = ordered.ok().flatten();
        for failure in check_outbox(config, database, store, ordered.as_deref()).await {
            add(name, failure);
        }
        if let Err(error) = store.schema().check_schema().await {
            add(name, (IssueKind::Schema, error));
        }
        // The relay would start without this privilege, but deliver nothing to the sink.
        if ordered.is_some()
            && let Err(error) = store.watch().await
            && error.is_unauthorized()
        {
            add(name, (IssueKind::Privileges, error));
        }
    }
    failures
}
