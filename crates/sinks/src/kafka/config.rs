//! Validates and describes a `[[sink]]` table with `kind = "kafka"`.

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use config::{Map, Value as RawValue, ValueKind};
use futures::future::join_all;
use rdkafka::producer::{BaseProducer, DefaultProducerContext};
use serde_json::{Value, json};
use toa_outbox_core::{
    error::Result,
    routing::{format::Format, message::Message},
    settings::{layer::join, section::Section},
    sink::{
        DynSink,
        findings::{Finding, NodeStatus},
        options::OrderSupport,
    },
    util::clock::format_duration,
};

use super::{
    KafkaBuilder,
    builder::DEFAULT_TOPIC,
    oauth::OAuth,
    probe,
    properties::create,
    record::{CLOUD_EVENTS_PREFIX, EXPECTED_TOPIC, is_topic},
    settings::KafkaConfig,
};
use crate::{
    common::broker,
    config::{Check, Context, Table, Target, template},
};

impl Table for KafkaConfig {
    const KIND: &'static str = "kafka";
    const DESTINATION: Option<&'static str> = Some("topic");

    /// Validates the sink's table, compiles its templates, and turns it into a builder.
    fn build(mut self, context: &Context<'_>) -> Result<Box<dyn Target>> {
        let section = context.section;
        section.require("brokers", &self.brokers.concat())?;

        // Other clients take the list as one string with commas.
        self.brokers = self
            .brokers
            .iter()
            .flat_map(|list| list.split_terminator([',', ';']))
            .map(|broker| broker.trim().to_owned())
            .collect();
        self.check_credentials(section)?;

        let mut kafka = KafkaBuilder::new(self);
        if let Some(topic) = template(section, "topic", kafka.config.topic.as_deref())? {
            if topic.as_literal().is_some_and(|name| !is_topic(name)) {
                return Err(section.error("topic", EXPECTED_TOPIC));
            }
            kafka = kafka.topic(topic);
        }
        if let Some(key) = template(section, "message_key", kafka.config.message_key.as_deref())? {
            kafka = kafka.message_key(key);
        }

        let config = &mut kafka.config;
        config.content.apply(section, &mut kafka.format)?;
        flatten(
            &config.property_table,
            NO_PREFIX,
            &mut config.properties,
            section,
        )?;
        if config.tls == Some(false) && config.uses_tls() {
            return Err(section.error("tls", "other settings configure TLS; remove them or this"));
        }

        kafka
            .check_settings()
            .map_err(|error| section.locate(error))?;
        Ok(Box::new(kafka))
    }
}

impl KafkaConfig {
    fn check_credentials(&self, section: &Section) -> Result<()> {
        if let Some(key) = &self.certificates.key
            && (key.to_string_lossy().contains('{') || self.certificates.cert.is_none())
        {
            let problem = "this is the file with the private key of `cert`; for the key of a \
                           record, set `message_key`";
            return Err(section.error("key", problem));
        }

        section.check_requires("cert", "key")?;
        section.check_exclusive("password", "password_file")?;
        if self.uses_oauth() || self.oauth != OAuth::default() {
            // The builder validates these.
            return Ok(());
        }

        section.check_requires("username", "sasl_mechanism")?;
        for key in ["sasl_mechanism", "password", "password_file"] {
            section.check_requires(key, "username")?;
        }
        if section.is_set("username")
            && !section.is_set("password")
            && !section.is_set("password_file")
        {
            return Err(section.error("username", "also set `password` or `password_file`"));
        }
        Ok(())
    }
}

const NO_PREFIX: &str = "";

/// Collects the values in `table` under dotted names. TOML reads an unquoted one as nested tables.
fn flatten(
    table: &Map<String, RawValue>,
    prefix: &str,
    properties: &mut Vec<(String, String)>,
    section: &Section,
) -> Result<()> {
    for (key, value) in table {
        let name = join(prefix, key);
        match &value.kind {
            ValueKind::Table(table) => flatten(table, &name, properties, section)?,
            ValueKind::String(text) => properties.push((name, text.clone())),
            _ => return Err(section.error(&join("properties", &name), "expected a single value")),
        }
    }
    Ok(())
}

#[async_trait]
impl Target for KafkaBuilder {
    fn summary(&self) -> Value {
        let config = &self.config;
        let limits = config.limits();
        let properties: BTreeMap<_, _> = config
            .properties
            .iter()
            .map(|(name, _)| (name, "…"))
            .collect();

        let mut summary = json!({
            "to": config.brokers.join(" "),
            "topic": config.topic.as_deref().unwrap_or(DEFAULT_TOPIC),
            "message_key": config.message_key, "headers": config.content.headers,
            "cloud_events": config.cloud_events,
            "compression": config.compression.unwrap_or_default(),
            "tombstones": config.tombstones, "properties": properties, "tls": config.uses_tls(),
            "sasl_mechanism": config.sasl_mechanism,
            "concurrency": limits.concurrency, "batch_size": limits.batch_size,
            "timeout": format_duration(config.timeout()),
        });

        if config.uses_oauth() {
            summary["oauth"] = config.oauth.summary();
        }
        summary
    }

    fn format(&self) -> Format {
        self.format.clone()
    }

    fn order_support(&self) -> OrderSupport {
        OrderSupport::Required
    }

    fn validate(&self) -> Result<()> {
        self.config.check_oauth_files()?;

        let mut properties = self.config.load()?;
        properties.remove("bootstrap.servers");
        create::<_, BaseProducer>(&properties, DefaultProducerContext).map(drop)
    }

    fn start(&self) -> Result<Arc<dyn DynSink>> {
        Ok(Arc::new(self.clone().build()?))
    }

    fn properties(&self, message: &Message) -> Value {
        let prefix = self.config.cloud_events.then_some(CLOUD_EVENTS_PREFIX);
        let headers: BTreeMap<_, _> = broker::headers(message, prefix)
            .unwrap_or_default()
            .into_iter()
            .collect();
        json!({
            "content_type": message.content_type(), "key": message.routing_key(),
            "headers": headers,
        })
    }

    async fn nodes(&self) -> Result<Vec<NodeStatus>> {
        let checks = self.config.brokers.iter().map(async |address| NodeStatus {
            state: probe::check_node(&self.config, address).await,
            address: address.clone(),
        });
        Ok(join_all(checks).await)
    }

    async fn check(&self, check: &Check<'_>) -> Result<Vec<Finding>> {
        if !check.nodes.iter().any(NodeStatus::is_reachable) {
            return Ok(Vec::new());
        }

        let config = self.config.clone();
        let sink = check.sink.to_owned();
        let topics = check.destinations.clone();
        let task =
            tokio::task::spawn_blocking(move || probe::check_topics(&config, &sink, &topics));
        let mut findings = task
            .await
            .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;

        let prefixes = check.prefixes.iter();
        findings.extend(prefixes.map(|prefix| probe::unchecked_topics(check.sink, prefix)));
        Ok(findings)
    }
}
