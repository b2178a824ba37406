//! The `[[sink]]` tables.

mod amqp;
mod http;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use humantime::format_duration;
use secrecy::SecretString;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{file::Section, variant};
use crate::{
    error::Result,
    model::{
        rate_limit::{MAX_WINDOW, RateLimit},
        retry::{AfterOutage, RetryPolicy, SinkOptions},
        settings::{Settings, de, layer::Layer, mask_uris},
        sink::{AMQP, Order},
    },
    routing::component::Component,
    sink::{DynSink, file::JsonLines, name_error, stdout::Stdout},
};

const DEFAULT_MAX_FILES: u32 = 5;
const DEFAULT_RATE_WINDOW: Duration = Duration::from_secs(60);

/// A validated sink that has not been opened yet.
pub(crate) struct SinkConfig {
    pub(crate) name: String,
    /// `None` for the default sink without `events`, which follows the `TOA_EVENTS_*` variables.
    pub(crate) patterns: Option<Vec<String>>,
    pub(crate) options: SinkOptions,
    pub(crate) target: SinkTarget,
    /// Location of the `order` key, for errors about a conflicting registration.
    pub(crate) order_origin: String,
    /// What the `config` command prints. Contains no secrets.
    pub(crate) summary: Value,
}

pub(crate) enum SinkTarget {
    Amqp(Box<amqp::Broker>),
    Http(Box<http::Webhook>),
    File {
        path: PathBuf,
        /// Maximum file size in bytes, and the number of rotated files to keep.
        rotation: Option<(u64, usize)>,
    },
    Stdout,
}

impl SinkTarget {
    /// Starts the sink without waiting for its destination. Errors cite origins from `layer`.
    pub(crate) fn start(&self, layer: &Layer) -> Result<Arc<dyn DynSink>> {
        Ok(match self {
            Self::Amqp(broker) => Arc::new(broker.start()?),
            Self::Http(webhook) => Arc::new(webhook.load(layer)?),
            Self::Stdout => Arc::new(Stdout::new()),
            Self::File { path, rotation } => {
                let file = JsonLines::new(path);
                match rotation {
                    Some((bytes, files)) => Arc::new(file.rotate(*bytes, *files)),
                    None => Arc::new(file),
                }
            }
        })
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a [[sink]] table")]
pub(super) struct SinkTable {
    name: String,
    #[serde(deserialize_with = "variant")]
    kind: Option<Kind>,
    events: Option<Vec<String>>,
    #[serde(deserialize_with = "variant")]
    order: Option<Order>,
    #[serde(deserialize_with = "variant")]
    start: Option<Start>,
    #[serde(deserialize_with = "variant")]
    retry: Option<Retry>,
    #[serde(deserialize_with = "de::positive")]
    max_attempts: Option<u32>,
    rate_limit: Option<RateLimitTable>,
    #[serde(deserialize_with = "variant")]
    after_outage: Option<AfterOutage>,
    #[serde(deserialize_with = "amqp::urls")]
    url: Option<SecretString>,
    url_file: Option<PathBuf>,
    #[serde(deserialize_with = "de::words")]
    secret: Vec<String>,
    secret_file: Option<PathBuf>,
    headers: BTreeMap<String, SecretString>,
    header_files: BTreeMap<String, PathBuf>,
    bearer_token_file: Option<PathBuf>,
    username: Option<String>,
    password: Option<SecretString>,
    password_file: Option<PathBuf>,
    capture_response: bool,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    #[serde(deserialize_with = "de::positive")]
    concurrency: Option<u32>,
    #[serde(deserialize_with = "de::duration")]
    timeout: Option<Duration>,
    #[serde(deserialize_with = "de::positive")]
    batch_size: Option<u32>,
    mandatory: Option<bool>,
    cloud_events: bool,
    path: PathBuf,
    #[serde(deserialize_with = "de::size")]
    max_size: Option<u64>,
    #[serde(deserialize_with = "de::positive")]
    max_files: Option<u32>,
}

/// The keys that do not apply to every kind of sink.
const KIND_KEYS: [(Kind, &[&str]); 3] = [
    (Kind::Amqp, amqp::KEYS),
    (Kind::Http, http::KEYS),
    (Kind::File, &["path", "max_size", "max_files"]),
];

#[derive(Clone, Copy, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Amqp,
    Http,
    File,
    Stdout,
}

#[derive(Clone, Copy, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Start {
    Backlog,
    Beginning,
    Now,
}

#[derive(Clone, Copy, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Retry {
    Backoff,
    Webhook,
    Forever,
}

#[derive(Default, Deserialize)]
#[serde(
    default,
    deny_unknown_fields,
    expecting = "a table such as { requests = 30, per = \"1m\" }"
)]
struct RateLimitTable {
    #[serde(deserialize_with = "de::positive")]
    requests: Option<u32>,
    #[serde(deserialize_with = "de::size")]
    bytes: Option<u64>,
    #[serde(deserialize_with = "de::duration")]
    per: Option<Duration>,
}

impl RateLimitTable {
    /// Returns the limit, and its description for the `config` command.
    fn build(&self, section: &Section<'_>) -> Result<(RateLimit, Value)> {
        if self.requests.is_none() && self.bytes.is_none() {
            let problem = "expected `requests`, `bytes` or both; omit the key for no limit";
            return Err(section.error("rate_limit", problem));
        }
        let per = self.per.unwrap_or(DEFAULT_RATE_WINDOW);
        if per.is_zero() || per > MAX_WINDOW {
            let problem = "expected a duration above zero and at most 24h";
            return Err(section.error("rate_limit.per", problem));
        }
        let limit = RateLimit::per(per)
            .requests(self.requests.map_or(u64::MAX, u64::from))
            .bytes(self.bytes.unwrap_or(u64::MAX));
        let per = format_duration(per).to_string();
        let summary = json!({ "requests": self.requests, "bytes": self.bytes, "per": per });
        Ok((limit, summary))
    }
}

/// Validates the sinks, individually and against each other and the components.
///
/// The top-level `amqp` setting adds the default sink, unless a table declares it.
pub(super) fn build_all(
    tables: &[SinkTable],
    root: &Section<'_>,
    components: &[Component],
    settings: &Settings,
) -> Result<Vec<SinkConfig>> {
    let mut sinks: Vec<SinkConfig> = Vec::new();
    if !settings.amqp.is_empty() && tables.iter().all(|table| table.name != AMQP) {
        let table = SinkTable {
            name: AMQP.into(),
            kind: Some(Kind::Amqp),
            ..SinkTable::default()
        };
        let mut sink = table.build(root, settings)?;
        sink.order_origin = root.location("amqp");
        sink.summary["origin"] = json!(sink.order_origin);
        sinks.push(sink);
    }
    for (index, table) in tables.iter().enumerate() {
        let section = root.element("sink", index);
        let sink = table.build(&section, settings)?;
        if sinks.iter().any(|other| other.name == sink.name) {
            return Err(section.error("name", "duplicate sink name; names must be unique"));
        }
        // A pattern that matches nothing may be meant for a future outbox, so reject only typos.
        for pattern in sink.patterns.iter().flatten() {
            let suggest = |component: &Component| component.suggest_prefix(pattern);
            if let Some(suggestion) = components.iter().find_map(suggest) {
                let problem = format!("{pattern:?} matches no event; did you mean {suggestion}?");
                return Err(section.error("events", problem));
            }
        }
        sinks.push(sink);
    }
    Ok(sinks)
}

/// Validates webhook credentials, headers and certificates, which [`build_all`] does not load.
pub(crate) fn validate_webhooks(sinks: &[SinkConfig], layer: &Layer) -> Result<()> {
    for sink in sinks {
        if let SinkTarget::Http(webhook) = &sink.target {
            webhook.load(layer)?;
        }
    }
    Ok(())
}

impl SinkTable {
    fn build(&self, section: &Section<'_>, settings: &Settings) -> Result<SinkConfig> {
        section.require("name", &self.name)?;
        let is_broker = self.kind == Some(Kind::Amqp);
        let is_default = is_broker && self.name == AMQP;
        if !is_default && let Some(problem) = name_error(&self.name) {
            return Err(section.error("name", problem));
        }
        let all_events = (!is_default).then(|| vec!["*".into()]);
        let patterns = self.events.clone().or(all_events);
        if patterns.as_ref().is_some_and(Vec::is_empty) {
            let problem = "expected at least one pattern; omit the key to match all events";
            return Err(section.error("events", problem));
        }
        let (target, address) = self.target(section, settings)?;
        let order = self.order.unwrap_or(Order::None);
        let (mut options, default_start, default_retry) = match order {
            Order::None if is_broker => (SinkOptions::new(), Start::Backlog, Retry::Forever),
            Order::None => (SinkOptions::new(), Start::Backlog, Retry::Backoff),
            Order::Key if is_broker => (SinkOptions::key_order(), Start::Backlog, Retry::Forever),
            Order::Key => (SinkOptions::key_order(), Start::Backlog, Retry::Backoff),
            Order::Commit => (
                SinkOptions::commit_order(),
                Start::Beginning,
                Retry::Backoff,
            ),
            Order::Audit => (SinkOptions::audit(), Start::Beginning, Retry::Forever),
        };
        let start = self.start.unwrap_or(default_start);
        options.starts_now = start == Start::Now;
        if start != default_start && start != Start::Now {
            let (default, order) = (json!(default_start), json!(order));
            let problem = format!("expected {default} or \"now\" with order = {order}");
            return Err(section.error("start", problem));
        }
        let retry = self.retry.unwrap_or(default_retry);
        if order == Order::Audit && retry != Retry::Forever {
            let problem = "expected \"forever\": an audit sink never dead-letters a message";
            return Err(section.error("retry", problem));
        }
        match retry {
            // Keep the default number of attempts, which depends on the order.
            Retry::Backoff => {}
            Retry::Webhook => options.retry = RetryPolicy::webhook(),
            Retry::Forever => options.retry = RetryPolicy::forever(),
        }
        if let Some(attempts) = self.max_attempts {
            if retry == Retry::Forever {
                let problem = "this sink retries forever; remove the key, or change `retry`";
                return Err(section.error("max_attempts", problem));
            }
            options.retry = options.retry.max_attempts(attempts);
        }
        let rate_limit = self.rate_limit.as_ref().map(|table| table.build(section));
        let (rate_limit, rate_summary) = rate_limit.transpose()?.unzip();
        options.rate_limit = rate_limit;
        options.after_outage = self.after_outage.unwrap_or_default();
        options.mandatory = self.mandatory.or(settings.mandatory).filter(|_| is_broker);
        let summary = json!({
            "name": self.name, "kind": self.kind, "to": address, "events": patterns,
            "order": order, "start": start, "retry": retry,
            "max_attempts": options.retry.attempt_limit(), "rate_limit": rate_summary,
            "after_outage": options.after_outage, "concurrency": self.concurrency,
            "batch_size": self.batch_size, "mandatory": options.mandatory,
            "timeout": self.timeout.map(|timeout| format_duration(timeout).to_string()),
            "origin": section.location("name"),
        });
        Ok(SinkConfig {
            name: self.name.clone(),
            patterns,
            options,
            target,
            order_origin: section.location("order"),
            summary,
        })
    }

    /// Returns the destination and a description of it that contains no secrets.
    fn target(&self, section: &Section<'_>, settings: &Settings) -> Result<(SinkTarget, String)> {
        let missing = || section.error("kind", "expected one of `amqp`, `http`, `file`, `stdout`");
        let kind = self.kind.ok_or_else(missing)?;
        let keys = KIND_KEYS.iter().flat_map(|(_, keys)| *keys);
        for key in keys.filter(|key| section.is_set(key)) {
            let owners = KIND_KEYS.iter().filter(|(_, keys)| keys.contains(key));
            if owners.clone().all(|(owner, _)| *owner != kind) {
                let owners: Vec<_> = owners.map(|(owner, _)| json!(owner).to_string()).collect();
                return Err(section.error(key, format!("requires kind = {}", owners.join(" or "))));
            }
        }
        if kind != Kind::Amqp && section.is_set("url[0]") {
            return Err(section.error("url", "expected a string; a list requires kind = \"amqp\""));
        }
        match kind {
            Kind::Amqp => {
                let broker = self.broker(section, settings)?;
                let uris = broker.settings.amqp.iter().map(|uri| mask_uris(uri));
                let address = uris.collect::<Vec<_>>().join(" ");
                Ok((SinkTarget::Amqp(Box::new(broker)), address))
            }
            Kind::Http => {
                let (webhook, address) = http::build(self, section)?;
                Ok((SinkTarget::Http(Box::new(webhook)), address))
            }
            Kind::File if self.path.as_os_str().is_empty() => {
                Err(section.error("path", "this key is required"))
            }
            Kind::File => {
                let files = self.max_files.unwrap_or(DEFAULT_MAX_FILES) as usize;
                let (path, rotation) = (self.path.clone(), self.max_size.map(|max| (max, files)));
                let address = path.display().to_string();
                Ok((SinkTarget::File { path, rotation }, address))
            }
            Kind::Stdout => Ok((SinkTarget::Stdout, "standard output".into())),
        }
    }
}
