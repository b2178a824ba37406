//! The keys of a `[[sink]]` table with `kind = "kafka"`.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use config::{Map, Value as RawValue, ValueKind};
use futures::future::try_join_all;
use humantime::format_duration;
use rdkafka::producer::{BaseProducer, DefaultProducerContext};
use secrecy::{ExposeSecret, SecretString};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    KafkaBuilder, KafkaCompression, SaslMechanism,
    batch::{CLOUD_EVENTS_PREFIX, EXPECTED_TOPIC, is_topic},
    builder::DEFAULT_TOPIC,
    probe,
    properties::create,
};
use crate::{
    error::Result,
    routing::{encoding::Encoding, format::Format, message::Message},
    settings::{de, layer::join, section::Section},
    sink::{
        DynSink,
        common::broker,
        config::{Check, Context, Finding, Headers, NodeStatus, Table, Target, template},
    },
};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::sink) struct KafkaTable {
    #[serde(deserialize_with = "de::words")]
    brokers: Vec<String>,
    topic: Option<String>,
    message_key: Option<String>,
    headers: Headers,
    #[serde(deserialize_with = "de::variant")]
    encoding: Option<Encoding>,
    cloud_events: bool,
    tombstones: bool,
    #[serde(deserialize_with = "de::variant")]
    compression: Option<KafkaCompression>,
    properties: Map<String, RawValue>,
    tls: Option<bool>,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<String>,
    #[serde(deserialize_with = "de::variant")]
    sasl_mechanism: Option<SaslMechanism>,
    username: Option<String>,
    password: Option<SecretString>,
    password_file: Option<PathBuf>,
    #[serde(deserialize_with = "de::positive")]
    concurrency: Option<u32>,
    #[serde(deserialize_with = "de::positive")]
    batch_size: Option<u32>,
    #[serde(deserialize_with = "de::duration")]
    timeout: Option<Duration>,
}

/// A Kafka sink whose credentials have not been loaded yet.
struct Cluster {
    builder: KafkaBuilder,
    table: KafkaTable,
}

impl Table for KafkaTable {
    const KIND: &'static str = "kafka";
    const DESTINATION: Option<&'static str> = Some("topic");
    const REQUIRES_ORDER: bool = true;

    fn build(self, context: &Context<'_>) -> Result<Box<dyn Target>> {
        let section = context.section;
        section.require("brokers", &self.brokers.concat())?;
        // Other clients take the list as one string with commas.
        let brokers = self.brokers.iter().flat_map(|it| it.split_terminator(','));
        let builder = KafkaBuilder::new(brokers.map(|it| it.trim().to_owned()).collect());
        let mut builder = self.add_credentials(builder, section)?;
        if let Some(topic) = template(section, "topic", self.topic.as_deref())? {
            if topic.as_literal().is_some_and(|name| !is_topic(name)) {
                return Err(section.error("topic", EXPECTED_TOPIC));
            }
            builder = builder.topic(topic);
        }
        if let Some(key) = template(section, "message_key", self.message_key.as_deref())? {
            builder = builder.message_key(key);
        }
        builder.format.headers = self.headers.compile(section)?;
        builder.format.encoding = self.encoding.unwrap_or_default();
        builder.cloud_events = self.cloud_events;
        builder.tombstones = self.tombstones;
        builder.concurrency = self.concurrency.map_or(builder.concurrency, |n| n as usize);
        builder.batch_size = self.batch_size.map_or(builder.batch_size, |n| n as usize);
        let client = &mut builder.client;
        client.compression = self.compression.unwrap_or_default();
        client.timeout = self.timeout.unwrap_or(client.timeout);
        flatten("", &self.properties, &mut client.properties, section)?;
        if self.tls == Some(false) && client.uses_tls() {
            return Err(section.error("tls", "other settings configure TLS; remove them or this"));
        }
        builder.validate().map_err(|error| section.locate(error))?;
        let table = self;
        Ok(Box::new(Cluster { builder, table }))
    }
}

impl KafkaTable {
    fn add_credentials(&self, mut kafka: KafkaBuilder, section: &Section) -> Result<KafkaBuilder> {
        let is_misplaced = |key: &String| key.contains('{') || self.cert.is_none();
        if self.key.as_ref().is_some_and(is_misplaced) {
            let problem = "this is the file with the private key of `cert`; for the key of a \
                           record, set `message_key`";
            return Err(section.error("key", problem));
        }
        section.check_requires("cert", "key")?;
        section.check_exclusive("password", "password_file")?;
        section.check_requires("username", "sasl_mechanism")?;
        for key in ["sasl_mechanism", "password", "password_file"] {
            section.check_requires(key, "username")?;
        }
        kafka.client.tls = self.tls == Some(true);
        (kafka.client.ca, kafka.client.cert) = (self.ca.clone(), self.cert.clone());
        kafka.client.key = self.key.as_ref().map(PathBuf::from);
        let (Some(mechanism), Some(username)) = (self.sasl_mechanism, &self.username) else {
            return Ok(kafka);
        };
        match (&self.password, &self.password_file) {
            (Some(password), _) => Ok(kafka.sasl(mechanism, username, password.expose_secret())),
            (_, Some(path)) => Ok(kafka.sasl_file(mechanism, username, path)),
            _ => Err(section.error("username", "also set `password` or `password_file`")),
        }
    }
}

/// Collects the values in `table` under dotted names. TOML reads an unquoted one as nested tables.
fn flatten(
    prefix: &str,
    table: &Map<String, RawValue>,
    properties: &mut Vec<(String, String)>,
    section: &Section,
) -> Result<()> {
    for (key, value) in table {
        let name = join(prefix, key);
        match &value.kind {
            ValueKind::Table(table) => flatten(&name, table, properties, section)?,
            ValueKind::String(text) => properties.push((name, text.clone())),
            _ => return Err(section.error(&join("properties", &name), "expected a single value")),
        }
    }
    Ok(())
}

#[async_trait]
impl Target for Cluster {
    fn summary(&self) -> Value {
        let (table, builder, client) = (&self.table, &self.builder, &self.builder.client);
        let properties = BTreeMap::from_iter(client.properties.iter().map(|it| (&it.0, "…")));
        json!({
            "to": client.brokers.join(" "),
            "topic": table.topic.as_deref().unwrap_or(DEFAULT_TOPIC),
            "message_key": table.message_key, "headers": table.headers,
            "cloud_events": table.cloud_events, "compression": client.compression,
            "tombstones": table.tombstones, "properties": properties, "tls": client.uses_tls(),
            "sasl_mechanism": table.sasl_mechanism,
            "concurrency": builder.concurrency, "batch_size": builder.batch_size,
            "timeout": format_duration(client.timeout).to_string(),
        })
    }

    fn format(&self) -> Format {
        self.builder.format.clone()
    }

    fn validate(&self) -> Result<()> {
        let mut properties = self.builder.client.load()?;
        properties.remove("bootstrap.servers");
        create::<_, BaseProducer>(&properties, DefaultProducerContext).map(drop)
    }

    fn start(&self) -> Result<Arc<dyn DynSink>> {
        Ok(Arc::new(self.builder.clone().build()?))
    }

    fn properties(&self, message: &Message) -> Value {
        let prefix = self.table.cloud_events.then_some(CLOUD_EVENTS_PREFIX);
        let headers = BTreeMap::from_iter(broker::headers(message, prefix).unwrap_or_default());
        json!({
            "content_type": message.content_type(), "key": message.routing_key(),
            "headers": headers,
        })
    }

    async fn nodes(&self) -> Result<Vec<NodeStatus>> {
        let client = &self.builder.client;
        let checks = client
            .brokers
            .iter()
            .map(|it| probe::check_node(client, it));
        try_join_all(checks).await
    }

    async fn check(&self, check: &Check<'_>) -> Result<Vec<Finding>> {
        if !check.nodes.iter().any(NodeStatus::is_reachable) {
            return Ok(Vec::new());
        }
        let (client, sink) = (self.builder.client.clone(), check.sink.to_owned());
        let topics = check.destinations.clone();
        let task =
            tokio::task::spawn_blocking(move || probe::check_topics(&client, &sink, &topics));
        let result = task.await;
        let mut findings =
            result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
        let prefixes = check.prefixes.iter();
        findings.extend(prefixes.map(|prefix| probe::unchecked_topics(check.sink, prefix)));
        Ok(findings)
    }
}
