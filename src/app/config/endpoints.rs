//! The tables that belong to the sinks with `endpoints`.

use serde_json::Value;
use toa_outbox_core::{
    model::sink::endpoint::{fanout_outbox, notice_outbox},
    routing::{component::Component, naming::Naming},
};

use super::{Config, component::Source};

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
