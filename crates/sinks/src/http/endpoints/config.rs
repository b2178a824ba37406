//! Validates and describes a `[[sink]]` table that has `endpoints`.

use std::{
    net::IpAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use ipnet::IpNet;
use reqwest::{Proxy, Url, header::HeaderName};
use serde_json::{Value, json};
use toa_outbox_core::{
    error::Result,
    model::sink::endpoint::{FANOUT_SUFFIX, fanout_outbox},
    routing::{format::Format, message::Message},
    settings::section::Section,
    sink::{DynSink, Sink},
    util::clock::format_duration,
};

use super::{
    Source,
    client::{Clients, Egress},
    deliver::{Deliver, Policy},
    fan_out::FanOut,
};
use crate::{
    common::tls::Tls,
    config::{Databases, EndpointParts, Target},
    http::{
        ORIGIN,
        builder::{DEFAULT_TIMEOUT, HttpConfig},
        headers::is_reserved,
        invalid_setting,
    },
};

const DEFAULT_CONCURRENCY: usize = 256;
const DEFAULT_DISABLE_AFTER: Duration = Duration::from_hours(5 * 24);

/// An SQL table's name has at most 40 characters.
const MAX_TABLE_LEN: usize = 40 - FANOUT_SUFFIX.len();

/// The keys that only a sink with `endpoints` has.
pub(in crate::http) const OWN_KEYS: [&str; 4] = [
    "allowed_networks",
    "disable_after",
    "forward_headers",
    "proxy",
];

const NO_CREDENTIALS: &str = "it would be sent to every customer; remove it";
const FROM_RECORD: &str = "each endpoint has its own in its record; remove it";
const UNSUPPORTED: &str = "a sink with `endpoints` does not support it; remove it";

const REFUSED_KEYS: [(&str, &str); 15] = [
    ("url", FROM_RECORD),
    ("secret", FROM_RECORD),
    ("secret_file", FROM_RECORD),
    ("username", NO_CREDENTIALS),
    ("password", NO_CREDENTIALS),
    ("password_file", NO_CREDENTIALS),
    ("bearer_token_file", NO_CREDENTIALS),
    ("headers", NO_CREDENTIALS),
    ("header_files", NO_CREDENTIALS),
    ("cert", NO_CREDENTIALS),
    ("key", NO_CREDENTIALS),
    ("batch_size", UNSUPPORTED),
    ("cloud_events", UNSUPPORTED),
    ("capture_response", UNSUPPORTED),
    ("after_outage", UNSUPPORTED),
];

struct DeliverTarget {
    source: Arc<Source>,
    fan_out: Arc<FanOutTarget>,
    egress: Egress,
    tls: Tls,
    policy: Policy,
}

struct FanOutTarget(FanOut);

pub(in crate::http) fn build(
    config: HttpConfig,
    table: &str,
    section: &Section<'_>,
) -> Result<Box<dyn Target>> {
    if let Some((key, problem)) = REFUSED_KEYS.iter().find(|(key, _)| section.is_set(key)) {
        return Err(section.error(key, *problem));
    }
    if !section.is_set("events") {
        let problem = "`endpoints` requires it; list the events that customers may subscribe to";
        return Err(section.error("events", problem));
    }
    check_table(table).map_err(|problem| section.error("endpoints", problem))?;

    let source = Arc::new(Source {
        table: table.to_owned(),
        databases: OnceLock::new(),
    });
    let fan_out = FanOut {
        source: source.clone(),
        encoding: config.content.encoding.unwrap_or_default(),
        forwarded: forwarded(&config.forward_headers, section)?,
    };
    let policy = Policy {
        concurrency: config.batching.concurrency.unwrap_or(DEFAULT_CONCURRENCY),
        timeout: config.batching.timeout.unwrap_or(DEFAULT_TIMEOUT),
        disable_after: config.disable_after.unwrap_or(DEFAULT_DISABLE_AFTER),
    };
    for (key, value) in [
        ("timeout", policy.timeout),
        ("disable_after", policy.disable_after),
    ] {
        if value.is_zero() {
            return Err(section.error(key, "must be greater than zero"));
        }
    }

    Ok(Box::new(DeliverTarget {
        source,
        fan_out: Arc::new(FanOutTarget(fan_out)),
        egress: egress(&config, section)?,
        tls: config.tls,
        policy,
    }))
}

/// Accepts the same names on every store.
fn check_table(name: &str) -> Result<(), String> {
    let is_name_byte = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
    let is_valid = name.len() <= MAX_TABLE_LEN
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && name.bytes().all(is_name_byte)
        && !name.starts_with("outbox")
        && !name.ends_with("outbox");
    if is_valid {
        return Ok(());
    }
    Err(format!(
        "expected the name of a collection or table, such as \"webhook_endpoints\": up to \
         {MAX_TABLE_LEN} of a-z, 0-9 and _, without a schema, and without outbox at either end"
    ))
}

fn forwarded(names: &[String], section: &Section<'_>) -> Result<Vec<String>> {
    let is_free =
        |name: &HeaderName| !is_reserved(name) && name != "host" && name != "content-type";
    let parse = |name: &String| {
        let name = HeaderName::try_from(name).ok().filter(is_free)?;
        Some(name.as_str().to_owned()).filter(|name| !name.contains('*'))
    };
    let problem = "expected whole header names, other than those that the sink sets itself";
    let names: Option<_> = names.iter().map(parse).collect();
    names.ok_or_else(|| section.error("forward_headers", problem))
}

fn egress(config: &HttpConfig, section: &Section<'_>) -> Result<Egress> {
    section.check_exclusive("proxy", "allowed_networks")?;
    if let Some(proxy) = &config.proxy {
        let proxy = Url::parse(proxy)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"))
            .and_then(|url| Proxy::all(url).ok());
        let problem = "expected a URL such as http://proxy:4750";
        let proxy = proxy.ok_or_else(|| section.error("proxy", problem))?;
        return Ok(Egress::Proxy(Box::new(proxy)));
    }

    let parse = |text: &String| {
        let address = || text.parse::<IpAddr>().ok().map(IpNet::from);
        text.parse().ok().or_else(address)
    };
    let problem = "expected addresses or networks, such as \"127.0.0.0/8\" or \"::1\"";
    let networks: Option<_> = config.allowed_networks.iter().map(parse).collect();
    networks
        .map(Egress::Direct)
        .ok_or_else(|| section.error("allowed_networks", problem))
}

#[async_trait]
impl Target for DeliverTarget {
    fn summary(&self) -> Value {
        let allowed: Vec<_> = match &self.egress {
            Egress::Direct(networks) => networks.iter().map(IpNet::to_string).collect(),
            Egress::Proxy(_) => Vec::new(),
        };
        json!({
            "to": format!("the endpoints in {}", self.source.table),
            "allowed_networks": allowed,
            "proxy": matches!(self.egress, Egress::Proxy(_)),
            "concurrency": self.policy.concurrency,
            "timeout": format_duration(self.policy.timeout),
            "disable_after": format_duration(self.policy.disable_after),
        })
    }

    fn format(&self) -> Format {
        Format::default()
    }

    /// A row whose endpoint is deleted is unroutable, and nothing waits for one.
    fn mandatory(&self) -> Option<bool> {
        Some(false)
    }

    fn endpoints(&self) -> Option<EndpointParts> {
        Some(EndpointParts {
            table: self.source.table.clone(),
            fan_out: self.fan_out.clone(),
        })
    }

    fn bind(&self, databases: &Databases) {
        self.source.databases.get_or_init(|| databases.clone());
    }

    fn validate(&self) -> Result<()> {
        self.start().map(drop)
    }

    fn start(&self) -> Result<Arc<dyn DynSink>> {
        let tls = self.tls.load(ORIGIN, "")?;
        let clients = Clients::new(&self.egress, &tls, self.policy.timeout).map_err(|error| {
            invalid_setting("endpoints", format!("cannot create a client: {error}"))
        })?;
        Ok(Arc::new(Deliver::new(
            self.source.clone(),
            clients,
            self.policy,
        )))
    }

    fn properties(&self, message: &Message) -> Value {
        json!({ "content_type": message.content_type(), "headers": message.row.event.headers() })
    }
}

#[async_trait]
impl Target for FanOutTarget {
    fn summary(&self) -> Value {
        json!({ "to": fanout_outbox(&self.0.source.table), "forward_headers": self.0.forwarded })
    }

    fn format(&self) -> Format {
        Sink::format(&self.0)
    }

    fn forwards_header(&self, name: &str) -> bool {
        self.0.forwarded.contains(&name.to_ascii_lowercase())
    }

    fn start(&self) -> Result<Arc<dyn DynSink>> {
        Ok(Arc::new(self.0.clone()))
    }
}
