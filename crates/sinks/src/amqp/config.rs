//! The keys of a `[[sink]]` table with `kind = "amqp"`.

use std::{path::PathBuf, sync::Arc};

use async_trait::async_trait;
use bson::Bson;
use serde::Deserialize;
use serde_json::{Value, json};
use toa_outbox_core::{
    error::{Error, Result},
    model::{extended_json, issue::IssueKind},
    routing::{
        encoding::Encoding,
        envelope::Envelope,
        format::{EVENT_NAME, Format},
        message::Message,
        template::Template,
    },
    settings::{Settings, de, keys::key_for_var, layer::read_secret, mask_uris, section::Section},
    sink::{
        DEFAULT_SINK, DynSink, MANDATORY_REQUIRED,
        findings::{Finding, NodeStatus},
    },
    util::clock::{format_duration, parse_duration},
};

use super::{
    Amqp, ExchangeType,
    addressing::{Addressing, NO_QUEUE_NAME, to_integer},
    connection::Node,
    probe,
    properties::PERSISTENT,
};
use crate::{
    common::{content::Headers, limits::Batching, tls::Tls},
    config::{Check, Context, Table, Target, template},
};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct AmqpTable {
    #[serde(deserialize_with = "de::words")]
    url: Vec<String>,
    url_file: Option<PathBuf>,
    exchange: Option<String>,
    #[serde(deserialize_with = "de::variant")]
    exchange_type: Option<ExchangeType>,
    routing_key: Option<String>,
    headers: Headers,
    priority: Option<String>,
    expiration: Option<String>,
    correlation_id: Option<String>,
    #[serde(deserialize_with = "de::variant")]
    encoding: Option<Encoding>,
    #[serde(deserialize_with = "de::variant")]
    envelope: Option<Envelope>,
    cloud_events: bool,
    mandatory: Option<bool>,
    #[serde(rename = "<tls>")]
    tls: Tls,
    #[serde(rename = "<batching>")]
    batching: Batching,
}

struct Broker {
    /// The process's settings, with this sink's URIs, certificates and confirm timeout. Only the
    /// default sink may lack a URI, so that operator commands work without the broker's password.
    settings: Settings,
    addressing: Addressing,
    table: AmqpTable,
}

impl Table for AmqpTable {
    const KIND: &'static str = "amqp";
    const DESTINATION: Option<&'static str> = Some("exchange");
    // They log raw frames, including payloads and the password.
    const SECRET_LOG_TARGETS: &'static [&'static str] = &["lapin", "amq_protocol"];

    fn build(self, context: &Context<'_>) -> Result<Box<dyn Target>> {
        let broker = Broker {
            settings: self.settings(context)?,
            addressing: self.addressing(context.section)?,
            table: self,
        };

        if broker.addressing.routes_by_content() && broker.mandatory().is_none() {
            return Err(context.section.error("mandatory", MANDATORY_REQUIRED));
        }
        Ok(Box::new(broker))
    }
}

#[async_trait]
impl Target for Broker {
    fn summary(&self) -> Value {
        let table = &self.table;
        let uris: Vec<_> = self
            .settings
            .amqp_uris()
            .into_iter()
            .map(mask_uris)
            .collect();
        json!({
            "to": uris.join(" "),
            "exchange": table.exchange.as_deref().unwrap_or(EVENT_NAME),
            "exchange_type": self.addressing.assumed_type(), "routing_key": table.routing_key,
            "headers": table.headers, "priority": table.priority, "expiration": table.expiration,
            "correlation_id": table.correlation_id,
            "cloud_events": table.cloud_events, "mandatory": self.mandatory(),
            "envelope": self.addressing.format.envelope,
            "concurrency": table.batching.concurrency, "batch_size": table.batching.batch_size,
            "timeout": table.batching.timeout.map(format_duration),
        })
    }

    fn format(&self) -> Format {
        self.addressing.message_format()
    }

    fn mandatory(&self) -> Option<bool> {
        self.table.mandatory.or(self.settings.mandatory)
    }

    fn start(&self) -> Result<Arc<dyn DynSink>> {
        let mut amqp = Amqp::start(&self.settings)?;
        amqp.addressing = self.addressing.clone();
        amqp.batching = self.table.batching;
        Ok(Arc::new(amqp))
    }

    fn properties(&self, message: &Message) -> Value {
        let headers = self.addressing.headers(message).unwrap_or_default();
        json!({
            "message_id": message.row_id(),
            "type": message.label(),
            "app_id": message.component(),
            "content_type": message.content_type(),
            "timestamp": message.timestamp(),
            "delivery_mode": PERSISTENT,
            "exchange_type": self.addressing.assumed_type(),
            "routing_key": message.routing_key().unwrap_or_default(),
            "priority": self.addressing.priority(message).unwrap_or_default(),
            "expiration": self.addressing.expiration(message).unwrap_or_default(),
            "correlation_id": self.addressing.correlation_id(message).unwrap_or_default(),
            "headers": extended_json::relaxed(Bson::Document(headers)),
        })
    }

    async fn nodes(&self) -> Result<Vec<NodeStatus>> {
        if self.settings.amqp.is_empty() {
            return Ok(Vec::new());
        }
        probe::check_nodes(&self.settings).await
    }

    async fn check(&self, check: &Check<'_>) -> Result<Vec<Finding>> {
        if self.settings.amqp.is_empty() {
            let cause = "no broker is configured";
            let remedy = "set TOA_OUTBOX_AMQP, or pass --amqp";
            let finding = Finding::error(IssueKind::Broker, "broker", cause, remedy);
            return Ok(vec![finding]);
        }
        probe::check_destinations(&self.settings, &self.addressing, check).await
    }
}

impl AmqpTable {
    /// Builds the rules for each message's exchange, routing key and properties. Compiles the
    /// templates, and validates those that are constant.
    fn addressing(&self, section: &Section<'_>) -> Result<Addressing> {
        let mut addressing = Addressing::default();
        addressing.exchange_type = self.exchange_type;
        addressing.cloud_events = self.cloud_events;
        addressing.format.headers = self.headers.compile(section)?;
        addressing.format.encoding = self.encoding.unwrap_or_default();
        addressing.format.envelope = self.envelope.unwrap_or(addressing.format.envelope);
        // The envelope of the Toa framework, which wraps the payload, exists only as JSON.
        if self.envelope == Some(Envelope::Toa) && !addressing.format.encoding.is_json() {
            return Err(section.error("encoding", "envelope = \"toa\" requires JSON"));
        }

        if let Some(exchange) = template(section, "exchange", self.exchange.as_deref())? {
            addressing.set_exchange(exchange);
        }
        if let Some(key) = template(section, "routing_key", self.routing_key.as_deref())? {
            if addressing.exchange_type == Some(ExchangeType::Fanout) {
                let problem =
                    "a fanout exchange ignores routing keys; set exchange_type = \"topic\"";
                return Err(section.error("routing_key", problem));
            }
            addressing.set_routing_key(key);
        } else if addressing.is_default_exchange() {
            // The default exchange delivers to the queue that the routing key names.
            return Err(section.error("exchange", NO_QUEUE_NAME));
        }

        addressing.correlation_id =
            template(section, "correlation_id", self.correlation_id.as_deref())?;

        addressing.priority = template(section, "priority", self.priority.as_deref())?;
        // A constant priority is checked now. A template is checked for each message.
        if let Some(text) = addressing.priority.as_ref().and_then(Template::as_literal) {
            to_integer(&text.into(), u8::MAX)
                .map_err(|error| section.error("priority", error.to_string()))?;
        }

        // A constant expiration is written as a duration, but sent as 32-bit milliseconds.
        addressing.expiration = template(section, "expiration", self.expiration.as_deref())?;
        if let Some(text) = addressing
            .expiration
            .as_ref()
            .and_then(Template::as_literal)
        {
            let usual = "a duration of at most 49 days, such as \"10m\"";
            let invalid = |expected| section.error("expiration", format!("expected {expected}"));
            let duration =
                parse_duration(text).map_err(|problem| invalid(problem.expected(usual)))?;
            let millis = u32::try_from(duration.as_millis()).map_err(|_| invalid(usual))?;
            addressing.expiration = Some(Template::literal(millis.to_string()));
        }
        Ok(addressing)
    }

    /// Returns the process's settings, with the URIs, certificates and timeout of this table.
    ///
    /// Only the default sink, which is named `amqp`, inherits the top-level `amqp*` settings, so
    /// that one broker's credentials are never sent to another.
    fn settings(&self, context: &Context<'_>) -> Result<Settings> {
        let section = context.section;
        let mut settings = context.settings.clone();
        if context.name != DEFAULT_SINK {
            settings.amqp.clear();
            settings.amqp_ca = None;
            settings.amqp_cert = None;
            settings.amqp_key = None;
        }

        section.check_exclusive("url", "url_file")?;
        // `url_key` is the key that errors refer to. Only the default sink may omit the URL.
        let (url_key, url) = match &self.url_file {
            Some(path) => {
                let url =
                    read_secret(path).map_err(|problem| section.error("url_file", problem))?;
                ("url_file", Some(url))
            }
            None if !self.url.is_empty() => ("url", Some(self.url.join(" "))),
            None if context.name == DEFAULT_SINK => ("url", None),
            None => return Err(section.error("url", "set this key or `url_file`")),
        };

        if let Some(url) = url {
            // Only the default sink can have inherited a URL, and it must not have two.
            if !settings.amqp.is_empty() {
                let other = section.layer.location("amqp");
                let problem = format!(
                    "the top-level `amqp` setting ({other}) is also set; remove one of them, or \
                     rename this sink"
                );
                return Err(section.error(url_key, problem));
            }
            settings.amqp = url.split_whitespace().map(str::to_owned).collect();
            // Keep the path, so that the file can be read again when the credentials rotate.
            settings.amqp_file = self.url_file.clone();
        }

        settings.amqp_ca = self.tls.ca.clone().or(settings.amqp_ca);
        settings.amqp_cert = self.tls.cert.clone().or(settings.amqp_cert);
        settings.amqp_key = self.tls.key.clone().or(settings.amqp_key);
        settings.confirm_timeout = self.batching.timeout.unwrap_or(settings.confirm_timeout);

        // Check the values, URIs and certificates now. `locate` makes an error refer to this
        // table's key instead of the top-level setting.
        let locate = |error| locate(error, section, url_key);
        settings.validate("settings").map_err(locate)?;
        if !settings.amqp.is_empty() {
            Node::from_settings(&settings).map_err(locate)?;
        }
        Ok(settings)
    }
}

/// Attributes an error about a top-level setting to the sink's key that overrides it, if any.
fn locate(error: Error, section: &Section<'_>, url_key: &str) -> Error {
    if let Error::Setting { name, expected, .. } = &error {
        let key = match key_for_var(name).unwrap_or(name) {
            "amqp" | "amqp_file" => url_key,
            "confirm_timeout" => "timeout",
            key => key.trim_start_matches("amqp_"),
        };
        if !section.path.is_empty() && section.is_set(key) {
            return section.error(key, expected);
        }
    }
    section.layer.locate("", error)
}
