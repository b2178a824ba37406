//! The `config` command: prints the effective settings and their origins, with secrets masked.

use bytesize::ByteSize;
use serde_json::{Map, Value, json};

use super::{failure::CliResult, options::Options, output::Output};
use crate::{
    app::config::{Config, mask_uris, sinks::validate_patterns},
    util::clock::format_duration,
};

pub(super) fn run(options: &Options) -> CliResult {
    let mut output = Output::new(options.json);
    let config = options.load_relay_config()?;
    validate_patterns(&config.sinks, &[], &config.layer)?;

    let summary = summarize(&config);
    if output.is_json {
        return Ok(output.json(&summary)?);
    }

    let fields = |value: &Value| value.as_object().cloned().unwrap_or_default();
    for (key, setting) in fields(&summary["settings"]) {
        let value = format_plain(&setting["value"]);
        let origin = format_plain(&setting["origin"]);
        output.line(format_args!("{key:<20} {value:<40} {origin}"))?;
    }
    for (variable, labels) in fields(&summary["consumed"]) {
        let labels = format_plain(&labels);
        output.line(format_args!(
            "consumed             {labels:<40} environment: {variable}"
        ))?;
    }

    for (section, title) in [("sinks", "sink"), ("components", "component")] {
        for table in summary[section].as_array().into_iter().flatten() {
            let name = format_plain(&table["name"]);
            let origin = format_plain(&table["origin"]);
            let name = match &table["namespace"] {
                Value::String(namespace) => format!("{namespace}.{name}"),
                _ => name,
            };
            output.line("")?;
            output.line(format_args!("{title} {name}  {origin}"))?;
            for (key, value) in fields(table) {
                // Print each custom label on its own line.
                let values = match value {
                    Value::Array(labels) if key == "label" => labels,
                    value => vec![value],
                };
                for value in values.iter().map(format_plain) {
                    if value != "-" && !["namespace", "name", "origin"].contains(&&*key) {
                        output.line(format_args!("  {key:<14} {value}"))?;
                    }
                }
            }
        }
    }
    Ok(())
}

fn summarize(config: &Config) -> Value {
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
        ("console_tokens", tokens.map(|token| &*token.name).collect()),
        ("console_payloads", json!(process.console_payloads)),
        ("log_format", json!(log_format)),
        ("log_level", json!(process.log_level)),
        ("config", json!(config.file)),
    ];

    let values = values.into_iter().chain(config.broker_summary());
    let values = values.map(|(key, value)| {
        let origin = match config.layer.origins.get(key) {
            Some(origin) => format!("{}: {}", origin.location, origin.name),
            None => "default".to_owned(),
        };
        (key.to_owned(), json!({ "value": value, "origin": origin }))
    });

    let components = config.components.iter().zip(&config.sources);
    let components = components.map(|(component, source)| {
        let mut summary = component.to_json();
        summary["origin"] = json!(source.origin);
        for (key, value) in source.raw_keys.as_object().into_iter().flatten() {
            summary[key] = value.clone();
        }
        summary
    });

    json!({
        "settings": values.collect::<Map<_, _>>(),
        "sinks": config.sinks.iter().map(|sink| &sink.summary).collect::<Vec<_>>(),
        "components": components.collect::<Vec<_>>(),
        "consumed": config.labels,
    })
}

/// Formats a value without quotes or brackets. Null and empty values become a dash.
pub(super) fn format_plain(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(values) if values.is_empty() => "-".to_owned(),
        Value::Array(values) => values
            .iter()
            .map(format_plain)
            .collect::<Vec<_>>()
            .join(" "),
        Value::Object(fields) if fields.is_empty() => "-".to_owned(),
        Value::Object(fields) => {
            let field =
                |(name, value): (&String, &Value)| format!("{name}: {}", format_plain(value));
            let present = fields
                .iter()
                .filter(|(_, value)| format_plain(value) != "-");
            present.map(field).collect::<Vec<_>>().join(", ")
        }
        other => other.to_string(),
    }
}
