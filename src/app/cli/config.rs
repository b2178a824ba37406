//! The `config` command: prints the effective settings and their origins, with secrets masked.

use bytesize::ByteSize;
use serde_json::{Map, Value, json};
use toa_outbox_core::{
    routing::tenant::{Tenant, TenantPatterns},
    util::clock::format_duration,
};

use super::{
    failure::CliResult,
    options::Options,
    output::{Output, format_plain},
};
use crate::app::config::{Config, mask_uris, sinks::validate_patterns};

pub(super) fn run(options: &Options) -> CliResult {
    let mut output = Output::new(options.json);
    let config = options.load_relay_config()?;
    validate_patterns(&config.sinks, &[], &config.layer)?;

    let summary = summarize(&config);
    if output.is_json {
        return Ok(output.json(&summary)?);
    }

    for (key, setting) in fields(&summary["settings"]) {
        let value = format_plain(&setting["value"]);
        let origin = format_plain(&setting["origin"]);
        output.line(format_args!("{key:<20} {value:<40} {origin}"))?;
    }
    for (variable, events) in fields(&summary["consumed"]) {
        let events = format_plain(events);
        output.line(format_args!(
            "consumed             {events:<40} environment: {variable}"
        ))?;
    }

    for (section, title) in [("sinks", "sink"), ("components", "component")] {
        for table in summary[section].as_array().into_iter().flatten() {
            print_table(&mut output, title, table)?;
        }
    }
    Ok(())
}

/// Prints a `[[sink]]` or `[[component]]` table: a heading, and then each key that has a value.
fn print_table(output: &mut Output, title: &str, table: &Value) -> CliResult {
    let mut name = format_plain(&table["name"]);
    if let Some(namespace) = table["namespace"].as_str() {
        name = format!("{namespace}.{name}");
    }
    let origin = format_plain(&table["origin"]);
    output.line("")?;
    output.line(format_args!("{title} {name}  {origin}"))?;

    for (key, value) in fields(table) {
        let values = match (key.as_str(), value) {
            ("namespace" | "name" | "origin", _) => continue,
            // Print each custom label on its own line.
            ("label", Value::Array(labels)) => labels,
            _ => std::slice::from_ref(value),
        };
        for text in values.iter().map(format_plain).filter(|text| text != "-") {
            output.line(format_args!("  {key:<14} {text}"))?;
        }
    }
    Ok(())
}

fn fields(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// Returns what `--json` prints. The text form is derived from it.
fn summarize(config: &Config) -> Value {
    let components = config
        .components
        .iter()
        .zip(&config.sources)
        .map(|(component, source)| {
            let mut summary = component.to_json();
            summary["origin"] = json!(source.origin);
            for (key, value) in fields(&source.raw_keys) {
                summary[key] = value.clone();
            }
            summary
        });

    json!({
        "settings": summarize_settings(config),
        "sinks": config.sinks.iter().map(|sink| &sink.summary).collect::<Vec<_>>(),
        "components": components.collect::<Vec<_>>(),
        "consumed": config.env_selector,
    })
}

/// Returns the value and the origin of each top-level setting.
fn summarize_settings(config: &Config) -> Map<String, Value> {
    let settings = &config.settings;
    let process = &config.process;
    let tokens = process.console_tokens.iter();
    let masked = |text: Option<&str>| json!(text.map(mask_uris));
    let duration = |duration| json!(format_duration(duration));
    let retention = settings.retention.map(|retention| retention.describe());
    let log_format = if process.json_logs { "json" } else { "text" };

    let values = [
        ("store", masked(process.store.as_deref())),
        ("database", masked(process.database.as_deref())),
        ("schema", masked(process.schema.as_deref())),
        ("tenant", json!(process.tenant.as_ref().map(Tenant::as_str))),
        (
            "tenants",
            json!(process.tenants.as_ref().map(TenantPatterns::as_slice)),
        ),
        ("mandatory", json!(settings.mandatory)),
        ("interval", duration(settings.interval)),
        ("batch", json!(settings.batch)),
        ("retention", json!(retention)),
        ("defer", json!(settings.defer)),
        ("max_connections", json!(settings.max_connections)),
        ("max_in_flight", json!(settings.max_in_flight)),
        (
            "max_in_flight_bytes",
            json!(ByteSize(settings.max_in_flight_bytes).to_string()),
        ),
        ("heartbeat", duration(settings.heartbeat)),
        ("auto_migrate", json!(settings.auto_migrate)),
        ("entity_fields", json!(process.entity_fields.to_string())),
        ("listen", json!(process.listen)),
        // Show only the names of the tokens, never their secrets.
        ("console_tokens", tokens.map(|token| &*token.name).collect()),
        ("console_payloads", json!(process.console_payloads)),
        ("log_format", json!(log_format)),
        ("log_level", json!(process.log_level)),
        ("config", json!(config.file)),
    ];

    values
        .into_iter()
        // Add `amqp` and its TLS settings.
        .chain(config.broker_summary())
        .map(|(key, value)| {
            let origin = match config.layer.origins.get(key) {
                Some(origin) => format!("{}: {}", origin.location, origin.name),
                None => "default".to_owned(),
            };
            (key.to_owned(), json!({ "value": value, "origin": origin }))
        })
        .collect()
}
