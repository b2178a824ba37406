//! The names of the settings, and of the environment variables that set them.

pub(super) const PREFIX: &str = "TOA_OUTBOX_";
pub(super) const EVENTS_PREFIX: &str = "TOA_EVENTS_";

/// Every top-level key. Includes the sidecar's, because a service may share its environment.
pub const KEYS: [&str; 29] = [
    "store",
    "store_file",
    "database",
    "schema",
    "tenant",
    "tenants",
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

/// The keys whose value can be read from a file, each with the key that names the file.
pub(super) const FILE_KEYS: [(&str, &str); 2] = [("store", "store_file"), ("amqp", "amqp_file")];

/// Says where `backlog_limit` belongs. A relay cannot enforce it, because it sees no writes.
pub const BACKLOG_LIMIT_HINT: &str = "only a service that writes with the Rust library \
    enforces it, not the sidecar or the Python and Node.js clients; set TOA_OUTBOX_BACKLOG_LIMIT \
    for such a service";

/// Says where a setting belongs, if `key` is one that only the Rust library has.
pub fn library_hint(key: &str) -> Option<String> {
    match key {
        "backlog_limit" => Some(BACKLOG_LIMIT_HINT.into()),
        "transaction_timeout"
        | "confirm_timeout"
        | "sink_timeout"
        | "consumer_grace"
        | "shutdown_timeout" => Some(format!(
            "only the Rust library has this setting; assign `Settings::{key}` in code"
        )),
        _ => None,
    }
}

/// Names the setting that has replaced `key`, if any. `spell` turns a key into a flag or variable.
pub fn successor_hint(key: &str, spell: fn(&str) -> String) -> Option<String> {
    let successor = match key {
        "mongodb" => "store",
        "mongodb_file" => "store_file",
        _ => return None,
    };
    Some(format!("it was renamed; use {}", spell(successor)))
}

pub fn flag_name(key: &str) -> String {
    format!("--{}", key.replace('_', "-"))
}

pub fn var_name(key: &str) -> String {
    match key {
        "heartbeat" => "TOA_ATOMICITY_INTERVAL".to_owned(),
        key => format!("{PREFIX}{}", key.to_uppercase()),
    }
}

/// Returns the variable that lists the labels of the component `id`.
pub fn labels_var(id: &str) -> String {
    let name = id.to_uppercase().replace(['-', '.'], "_");
    format!("{EVENTS_PREFIX}{name}")
}

pub fn key_for_var(name: &str) -> Option<&'static str> {
    KEYS.into_iter().find(|key| var_name(key) == name)
}
