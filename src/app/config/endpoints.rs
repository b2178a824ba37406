//! Turns a `[[sink]]` table that has `endpoints` into its two sinks and their outboxes.
//!
//! See the [glossary](toa_outbox_core::glossary) for *endpoint* and *fan-out*.

use std::time::Duration;

use serde_json::{Value, json};
use toa_outbox_core::{
    error::Result,
    model::{
        endpoint::{fanout_outbox, notice_outbox},
        sink::Order,
    },
    routing::{component::Component, naming::Naming, selector::Selector},
    settings::section::Section,
    sink::{name_error, options::SinkOptions},
};
use toa_outbox_sinks::config::EndpointParts;

use super::{Config, component::Source, sinks::SinkConfig};

pub(super) const DEAD_LETTER_TTL: Duration = Duration::from_hours(90 * 24);

/// Returns the fan-out of `sink`, which takes over its events and its filter.
pub(super) fn split_off_fan_out(
    sink: &mut SinkConfig,
    EndpointParts { table, fan_out }: EndpointParts,
    section: &Section<'_>,
) -> Result<SinkConfig> {
    let name = format!("{}.fanout", sink.name);
    if name_error(&name).is_some() {
        return Err(section.error("name", "expected at most 93 characters"));
    }
    let mut options = match sink.options.order {
        Order::None => SinkOptions::new(),
        Order::Key => SinkOptions::key_order(),
        Order::Commit | Order::Audit => {
            let problem = "one endpoint would hold up all others; expected \"key\" or \"none\"";
            return Err(section.error("order", problem));
        }
    };
    options.filter = sink.options.filter.take();

    let own_rows = Selector::Patterns(vec![fanout_outbox(&table)]);
    let mut summary = json!({
        "name": name,
        "kind": "fanout",
        "events": sink.summary["events"].take(),
        "filter": sink.summary["filter"].take(),
        "order": options.order,
        "encoding": fan_out.format().encoding,
        "origin": sink.summary["origin"],
    });
    sink.summary["events"] = json!(own_rows.as_patterns());
    for (key, value) in fan_out.summary().as_object().into_iter().flatten() {
        summary[key] = value.clone();
    }

    Ok(SinkConfig {
        name,
        kind: sink.kind,
        selector: std::mem::replace(&mut sink.selector, own_rows),
        options,
        target: fan_out,
        table: sink.table.clone(),
        order_origin: sink.order_origin.clone(),
        summary,
    })
}

impl Config {
    /// Returns the collections or tables of the endpoints.
    pub(crate) fn endpoint_tables(&self) -> Vec<String> {
        let parts = self.sinks.iter().filter_map(|sink| sink.target.endpoints());
        parts.map(|parts| parts.table).collect()
    }

    /// Returns the outboxes that the relay itself writes to.
    pub(crate) fn endpoint_outboxes(&self) -> Vec<String> {
        let tables = self.endpoint_tables().into_iter();
        tables
            .flat_map(|table| [fanout_outbox(&table), notice_outbox(&table)])
            .collect()
    }

    /// Declares the [`endpoint_outboxes`](Self::endpoint_outboxes) if there is no discovery, in the
    /// namespace of the first component.
    pub(super) fn declare_endpoint_outboxes(&mut self) {
        let Some(first) = self.components.first().map(Component::id) else {
            return;
        };
        let namespace = first.split('.').next().unwrap_or_default();
        let naming = Naming {
            namespace: namespace.to_owned(),
            default_outbox: None,
        };

        for outbox in self.endpoint_outboxes() {
            let is_declared = self.components.iter().any(|it| it.outbox_name() == outbox);
            if let Some(id) = naming.derive(&outbox).filter(|_| !is_declared) {
                let component = Component::new(namespace, &id[namespace.len() + 1..]);
                self.components.push(component.labels([]).outbox(outbox));
                self.sources.push(Source {
                    origin: "a sink with `endpoints`".into(),
                    raw_keys: Value::Object(serde_json::Map::new()),
                });
            }
        }
    }
}
