//! Applies the relay's [startup checks](crate::relay::attach::check) to a configuration.

use super::check::Inspection;
use crate::{
    app::config::Config,
    error::Error,
    health::probe::StartupFailure,
    relay::attach::check::{CheckedOutbox, DryRun},
    store::{DatabaseRef, RelayRole},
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

/// Tests every condition that depends on the database, for the outboxes of `inspection`.
pub(super) async fn startup_failures(
    config: &Config,
    database: &DatabaseRef,
    inspection: &Inspection,
) -> Vec<StartupFailure> {
    let (outboxes, snapshot) = (&inspection.outboxes, &inspection.registry);
    let is_embedded = |name| snapshot.outbox(name).is_some_and(|it| it.embedded);
    let checked = outboxes.iter().map(|outbox| {
        let ordered_sink = config.topology().ordered_sink(&outbox.component, snapshot);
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
        role: config.role(),
        // Without a file, a sidecar would have nothing to relay.
        is_service: config.file.is_none()
            && !outboxes.is_empty()
            && outboxes.iter().all(|it| is_embedded(it.name())),
        sinks: Vec::from_iter(config.sinks.iter().map(|it| (&*it.name, &it.options))),
        outboxes: checked.collect(),
    };
    let failures = dry_run.failures().await.into_iter();
    let failures = failures.map(|(collection, kind, error)| StartupFailure {
        kind,
        collection,
        cause: locate_error(config, error).to_string(),
    });
    failures.collect()
}
