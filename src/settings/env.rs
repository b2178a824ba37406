//! Reads settings from environment variables.

use std::ffi::OsString;

use config::Map;

use super::layer::{Layer, unknown_name};
use crate::error::{Error, Result};

const PREFIX: &str = "TOA_OUTBOX_";
const EVENTS_PREFIX: &str = "TOA_EVENTS_";

/// Every top-level key. Includes the sidecar's, because a service may share its environment.
pub(crate) const KEYS: [&str; 27] = [
    "store",
    "store_file",
    "database",
    "schema",
    "max_connections",
    "amqp",
    "amqp_file",
    "amqp_ca",
    "amqp_cert",
    "amqp_key",
    "mandatory",
    "interval",
    "batch",
    "retention",
    "defer",
    "max_in_flight",
    "max_in_flight_bytes",
    "heartbeat",
    "auto_migrate",
    "backlog_limit",
    "entity_fields",
    "listen",
    "console_tokens",
    "console_payloads",
    "log_format",
    "log_level",
    "config",
];

/// Alternative names, each with the key that it stands for.
pub(super) const ALIASES: [(&str, &str); 2] =
    [("mongodb", "store"), ("mongodb_file", "store_file")];

/// The keys whose value can be read from a file, each with the key that names the file.
pub(super) const FILE_KEYS: [(&str, &str); 2] = [("store", "store_file"), ("amqp", "amqp_file")];

/// Returns every key and alias.
pub(crate) fn accepted_keys() -> impl Iterator<Item = &'static str> {
    KEYS.into_iter().chain(ALIASES.map(|(alias, _)| alias))
}

pub(crate) fn var_name(key: &str) -> String {
    match key {
        "heartbeat" => "TOA_ATOMICITY_INTERVAL".to_owned(),
        key => format!("{PREFIX}{}", key.to_uppercase()),
    }
}

/// Returns the variable that lists the labels of the component `id`.
pub(crate) fn labels_var(id: &str) -> String {
    let name = id.to_uppercase().replace(['-', '.'], "_");
    format!("{EVENTS_PREFIX}{name}")
}

pub(crate) fn key_for_var(name: &str) -> Option<&'static str> {
    accepted_keys().find(|key| var_name(key) == name)
}

/// Returns `true` for a variable that Kubernetes or a Docker link injects for a service named
/// `toa-outbox` or `toa-outbox-*`, such as `TOA_OUTBOX_PORT_9464_TCP_ADDR`.
fn is_service_link(name: &str, value: &str) -> bool {
    name.split('_').any(|word| word == "PORT" || word == "ENV")
        || name.ends_with("_SERVICE_HOST")
        || (name.ends_with("_NAME") && value.starts_with('/'))
}

/// Collects the settings in `vars`. An unknown `TOA_OUTBOX_*` variable is an error, unless it is a
/// service link.
pub(crate) fn load(vars: impl Iterator<Item = (OsString, OsString)>) -> Result<Layer> {
    let mut layer = Layer::default();
    let mut events = Map::new();
    for (name, value) in vars {
        let name = name.to_string_lossy();
        let value = value.to_string_lossy();
        let value = value.trim();
        if let Some(key) = key_for_var(&name) {
            // Toa defines these variables as bare numbers.
            let unit = match (key, value.parse::<u64>()) {
                ("interval" | "heartbeat", Ok(_)) => "ms",
                ("retention", Ok(_)) => "s",
                _ => "",
            };
            layer.insert(key, format!("{value}{unit}"), &name, "environment");
        } else if name.starts_with(PREFIX) && !is_service_link(&name, value) {
            let problem = unknown_name(&name, &Vec::from_iter(accepted_keys().map(var_name)));
            return Err(Error::setting(name, "environment", "…", problem));
        } else if name.starts_with(EVENTS_PREFIX) {
            let labels: Vec<_> = value.split_whitespace().map(str::to_owned).collect();
            events.insert(name.into_owned(), labels);
        }
    }
    layer.values.insert("events".into(), events.into());
    layer.finish()
}
