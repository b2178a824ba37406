//! What operator commands assume and report about the default sink.
//!
//! A service may use it although this configuration has no broker, or no sink at all.
//!
//! The default sink is the RabbitMQ sink named `amqp`. The *assumed* sink stands in for it, with
//! default settings and no broker.

use std::{collections::HashMap, path::PathBuf};

use serde_json::{Value, json};
use toa_outbox_core::{
    error::Result,
    routing::selector::Selector,
    settings::{
        Settings,
        layer::{Layer, mask_path},
        section::Section,
    },
    sink::DEFAULT_SINK,
};
use toa_outbox_relay::{
    admin::{OutboxHandle, preview::Preview},
    health::{SinkHealth, probe::Probe},
    registry::RegistrySnapshot,
};
use toa_outbox_sinks::config::Check;

use super::{
    Config, mask_uris,
    sinks::{SinkConfig, build_default},
};

/// Builds the default sink with default settings, and therefore without a broker. Returns `None` in
/// a build without its kind.
fn assumed_sink() -> Result<Option<SinkConfig>> {
    if !cfg!(feature = "amqp") {
        return Ok(None);
    }
    build_default(&Section::root(&Layer::default()), &Settings::default()).map(Some)
}

impl Config {
    /// Returns the name and the events of each sink, or of the default sink if there is none.
    pub(crate) fn selectors(&self) -> impl Iterator<Item = (&str, &Selector)> {
        let assumed = self
            .sinks
            .is_empty()
            .then_some((DEFAULT_SINK, &self.env_selector));
        let sinks = self.sinks.iter().map(|sink| (&*sink.name, &sink.selector));
        sinks.chain(assumed)
    }

    /// Returns how each sink renders its messages. A configured sink replaces the assumed one.
    pub(crate) fn previews(&self) -> Result<HashMap<String, Preview>> {
        let assumed = assumed_sink()?;
        let sinks = assumed.iter().chain(&self.sinks);
        Ok(sinks
            .map(|sink| (sink.name.clone(), sink.preview()))
            .collect())
    }

    /// Returns the top-level settings of the default sink, for the `config` command.
    pub(crate) fn broker_summary(&self) -> [(&'static str, Value); 4] {
        let settings = &self.settings;
        let uris = settings.amqp_uris().into_iter().map(mask_uris);
        // Without a URI, nothing has read these files.
        let path = |path: &Option<PathBuf>| json!(path.as_ref().map(mask_path));
        [
            ("amqp", uris.collect()),
            ("amqp_ca", path(&settings.amqp_ca)),
            ("amqp_cert", path(&settings.amqp_cert)),
            ("amqp_key", path(&settings.amqp_key)),
        ]
    }

    /// Returns a note for `status` if the default sink is in use, but not among the sinks whose
    /// brokers were `checked`.
    pub(crate) fn unchecked_broker_note<'a>(
        &self,
        registered: &[SinkHealth],
        mut checked: impl Iterator<Item = &'a str>,
    ) -> Option<&'static str> {
        let is_used = if registered.is_empty() {
            self.selectors()
                .any(|(_, selector)| *selector == self.env_selector)
        } else {
            registered
                .iter()
                .any(|sink| sink.status.sink == DEFAULT_SINK)
        };

        let note = "broker: not checked; set --amqp or TOA_OUTBOX_AMQP to check it";
        (is_used && checked.all(|sink| sink != DEFAULT_SINK)).then_some(note)
    }

    /// Returns the results that `check` adds if no sink of the default kind (RabbitMQ) is
    /// configured.
    ///
    /// If the default sink may be in use, they report its missing broker as an error. It counts as
    /// unused only if each of the `outboxes` has other sinks, and is not registered for it.
    pub(crate) async fn probe_missing_broker(
        &self,
        outboxes: &[OutboxHandle],
        registry: &RegistrySnapshot,
    ) -> Result<Vec<Probe>> {
        // This build has no RabbitMQ support, so it needs no broker.
        let Some(assumed) = assumed_sink()? else {
            return Ok(vec![Probe::NoBroker]);
        };

        if self
            .sinks
            .iter()
            .any(|sink| sink.kind.name == assumed.kind.name)
        {
            return Ok(Vec::new());
        }

        let has_sinks = !self.sinks.is_empty();
        // An outbox with no sink at all, configured or registered, falls back to the default.
        let uses_others = |outbox: &OutboxHandle| {
            let mut registered = registry
                .sinks_for(outbox.name())
                .filter(|sink| !sink.is_removed())
                .peekable();
            (has_sinks || registered.peek().is_some())
                && registered.all(|sink| sink.sink != DEFAULT_SINK)
        };
        // With neither sinks nor outboxes, nothing shows that another sink will be used.
        let is_unused = (has_sinks || !outboxes.is_empty()) && outboxes.iter().all(uses_others);
        if !is_unused {
            // The assumed sink has no broker, which its own check reports.
            let check = Check {
                sink: DEFAULT_SINK,
                nodes: &[],
                destinations: Vec::new(),
                prefixes: Vec::new(),
                consumed: &registry.consumers(DEFAULT_SINK).consumed,
            };
            return Ok(vec![Probe::Sink(assumed.target.check(&check).await?)]);
        }

        // The default sink is unused, so a missing broker or sink is only worth a mention.
        Ok(if !has_sinks {
            vec![Probe::NoBroker, Probe::NoLocalSink]
        } else if self.sinks.iter().any(|sink| sink.kind.is_broker()) {
            // Another broker, such as Kafka, is configured and has its own check.
            Vec::new()
        } else {
            vec![Probe::NoBroker]
        })
    }
}
