//! The `[[sink]]` tables.

mod http;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use bytesize::ByteSize;
use secrecy::SecretString;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use super::{file::Section, variant};
use crate::{
    error::Result,
    model::{
        rate_limit::RateLimit,
        retry::{RetryPolicy, SinkOptions},
        settings::{de, layer::join},
        sink::Order,
    },
    routing::component::Component,
    sink::{DynSink, file::JsonLines, http::Http, name_error, stdout::Stdout},
};

const DEFAULT_MAX_FILES: u32 = 5;

/// A validated sink that has not been opened yet.
pub(crate) struct SinkConfig {
    pub(crate) name: String,
    pub(crate) patterns: Vec<String>,
    pub(crate) options: SinkOptions,
    pub(crate) target: SinkTarget,
    /// Location of the `order` key, for errors about a conflicting registration.
    pub(crate) order_origin: String,
    /// What the `config` command prints. Contains no secrets.
    pub(crate) summary: Value,
}

pub(crate) enum SinkTarget {
    Http(Arc<Http>),
    File {
        path: PathBuf,
        /// Maximum file size in bytes, and the number of rotated files to keep.
        rotation: Option<(u64, usize)>,
    },
    Stdout,
}

impl SinkTarget {
    pub(crate) async fn open(&self) -> Result<Arc<dyn DynSink>> {
        Ok(match self {
            Self::Http(http) => http.clone(),
            Self::Stdout => Arc::new(Stdout::new()),
            Self::File { path, rotation } => {
                let file = JsonLines::open(path).await?;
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
    /// A boolean or a [`RateLimitTable`].
    rate_limit: Option<config::Value>,
    url: Option<SecretString>,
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
    cloud_events: bool,
    path: PathBuf,
    #[serde(deserialize_with = "size")]
    max_size: Option<u64>,
    #[serde(deserialize_with = "de::positive")]
    max_files: Option<u32>,
}

/// The keys that apply to only one kind of sink.
const KIND_KEYS: [(Kind, &[&str]); 2] = [
    (Kind::Http, http::KEYS),
    (Kind::File, &["path", "max_size", "max_files"]),
];

#[derive(Clone, Copy, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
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

#[derive(Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a boolean, or a table with `requests` and `bytes`"
)]
struct RateLimitTable {
    #[serde(deserialize_with = "de::positive")]
    requests: u64,
    #[serde(deserialize_with = "size")]
    bytes: u64,
    #[serde(default, deserialize_with = "de::duration")]
    per: Option<Duration>,
}

/// Deserializes a nonzero size that has a unit.
fn size<'de, D: Deserializer<'de>, T: From<u64>>(input: D) -> Result<T, D::Error> {
    de::parse(input, "a size such as \"2MiB\"", |text| {
        let bytes = text.parse::<ByteSize>().ok()?.as_u64();
        (bytes > 0 && text.ends_with(char::is_alphabetic)).then_some(bytes)
    })
}

/// Validates the sinks, individually and against each other and the components.
pub(super) fn build_all(
    tables: &[SinkTable],
    root: &Section<'_>,
    components: &[Component],
) -> Result<Vec<SinkConfig>> {
    let mut sinks: Vec<SinkConfig> = Vec::new();
    for (index, table) in tables.iter().enumerate() {
        let section = root.element("sink", index);
        let sink = table.build(&section)?;
        if sinks.iter().any(|other| other.name == sink.name) {
            return Err(section.error("name", "duplicate sink name; names must be unique"));
        }
        // A pattern that matches nothing may be meant for a future outbox, so reject only typos.
        for pattern in &sink.patterns {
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

impl SinkTable {
    fn build(&self, section: &Section<'_>) -> Result<SinkConfig> {
        section.require("name", &self.name)?;
        if let Some(problem) = name_error(&self.name) {
            return Err(section.error("name", problem));
        }
        let patterns = self.events.clone().unwrap_or_else(|| vec!["*".into()]);
        if patterns.is_empty() {
            let problem = "expected at least one pattern; omit the key to match all events";
            return Err(section.error("events", problem));
        }
        let (target, address) = self.target(section)?;
        let order = self.order.unwrap_or(Order::None);
        let (mut options, default_start, default_retry) = match order {
            Order::None => (SinkOptions::new(), Start::Backlog, Retry::Backoff),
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
                let problem = "this sink retries forever; remove the key";
                return Err(section.error("max_attempts", problem));
            }
            options.retry = options.retry.max_attempts(attempts);
        }
        if let Some(value) = &self.rate_limit {
            options.rate_limit = parse_rate_limit(value, section)?;
        }
        let summary = json!({
            "name": self.name, "kind": self.kind, "to": address, "events": patterns,
            "order": order, "start": start, "retry": retry, "origin": section.location("name"),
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
    fn target(&self, section: &Section<'_>) -> Result<(SinkTarget, String)> {
        let missing = || section.error("kind", "expected one of `http`, `file`, `stdout`");
        let kind = self.kind.ok_or_else(missing)?;
        for (owner, keys) in KIND_KEYS.iter().filter(|(owner, _)| *owner != kind) {
            if let Some(key) = keys.iter().find(|key| section.is_set(key)) {
                return Err(section.error(key, format!("requires kind = {}", json!(owner))));
            }
        }
        match kind {
            Kind::Http => {
                let http = http::build(self, section)?;
                let address = http.address();
                Ok((SinkTarget::Http(Arc::new(http)), address))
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

/// Parses `rate_limit`: `false` for no limit, `true` for the default limit, or a table.
fn parse_rate_limit(value: &config::Value, section: &Section<'_>) -> Result<Option<RateLimit>> {
    let path = join(&section.path, "rate_limit");
    let limit: RateLimitTable = section.layer.deserialize_value(&path, value.clone())?;
    let per = limit.per.unwrap_or(Duration::from_secs(60));
    Ok(Some(
        RateLimit::per(per)
            .requests(limit.requests)
            .bytes(limit.bytes),
    ))
}
