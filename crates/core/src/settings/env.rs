//! Reads settings from environment variables.

use std::ffi::OsString;

use config::Map;

use super::{
    keys::{EVENTS_PREFIX, KEYS, PREFIX, key_for_var, library_hint, successor_hint, var_name},
    layer::{Layer, Origin, unknown_name},
};
use crate::error::{Error, Result};

/// Returns `true` for a variable that Kubernetes or a Docker link injects for a service named
/// `toa-outbox` or `toa-outbox-*`, such as `TOA_OUTBOX_PORT_9464_TCP_ADDR`.
fn is_service_link(name: &str, value: &str) -> bool {
    name.split('_').any(|word| word == "PORT" || word == "ENV")
        || name.ends_with("_SERVICE_HOST")
        || (name.ends_with("_NAME") && value.starts_with('/'))
}

/// Collects the settings in `vars`. An unknown `TOA_OUTBOX_*` variable is an error, unless it is a
/// service link: a variable that Kubernetes or Docker injects for a service named `toa-outbox`.
pub fn load(vars: impl Iterator<Item = (OsString, OsString)>) -> Result<Layer> {
    let mut layer = Layer::default();
    let mut events = Map::new();

    for (name, value) in vars {
        let name = name.to_string_lossy();
        let value = value.to_string_lossy();
        let value = value.trim();

        if let Some(key) = key_for_var(&name) {
            // The Toa framework defines these variables as bare numbers, so add the unit it means.
            let unit = match (key, value.parse::<u64>()) {
                ("interval" | "heartbeat", Ok(_)) => "ms",
                ("retention", Ok(_)) => "s",
                _ => "",
            };
            layer.insert(key, format!("{value}{unit}"), &name, "environment");
        } else if name.starts_with(PREFIX) && !is_service_link(&name, value) {
            let key = name[PREFIX.len()..].to_lowercase();
            let problem = library_hint(&key)
                .or_else(|| successor_hint(&key, var_name))
                .unwrap_or_else(|| unknown_name(&name, &KEYS.map(var_name)));
            // The value may be a secret, so the error omits it.
            return Err(Error::setting(name, "environment", "…", problem));
        } else if name.starts_with(EVENTS_PREFIX) {
            // `TOA_EVENTS_<NAMESPACE>_<NAME>` lists the events that one component publishes.
            let labels: Vec<_> = value.split_whitespace().map(str::to_owned).collect();
            let origin = Origin {
                name: name.to_string(),
                location: "environment".into(),
            };
            layer.origins.insert(name.to_string(), origin);
            events.insert(name.into_owned(), labels);
        }
    }

    layer.values.insert("events".into(), events.into());
    layer.finish()
}
