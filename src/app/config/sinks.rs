//! The `[[sink]]` tables, the keys that every kind of sink has, and the table that the top-level
//! `amqp` setting stands for.

use std::{sync::Arc, time::Duration};

use config::{Map, Value as RawValue};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::expressions::compile_filter;
use crate::{
    admin::preview::Preview,
    error::Result,
    model::{
        rate_limit::{MAX_WINDOW, RateLimit},
        retry::RetryPolicy,
        sink::Order,
    },
    routing::{
        component::{Component, pattern_form_error},
        format::Renderer,
        selector::Selector,
    },
    settings::{
        Settings,
        de::{self, variant},
        layer::{Layer, unknown_name},
        section::Section,
    },
    sink::{
        DEFAULT_SINK,
        config::{Context, Target},
        default_selector,
        kinds::{KINDS, Kind, OPTIONAL_KINDS},
        name_error,
        options::{AfterOutage, START_NEEDS_CURSOR, SinkOptions},
    },
    util::clock::format_duration,
};

/// The kind of the default sink.
const DEFAULT_KIND: &str = "amqp";

const DEFAULT_RATE_WINDOW: Duration = Duration::from_secs(60);

const ORDER_REQUIRED: &str = "this kind of sink requires `order`, because sharing a partition \
    does not order events; set \"key\" for the order of each key (needs an ordered outbox), \
    \"commit\" for the order of the whole outbox (one instance sends), \"audit\" for that without \
    dead letters, or \"none\" if consumers accept any order (the fastest)";

/// A validated `[[sink]]` table.
pub(crate) struct SinkConfig {
    pub(crate) name: String,
    pub(crate) kind: &'static Kind,
    pub(crate) selector: Selector,
    pub(crate) options: SinkOptions,
    pub(crate) target: Arc<dyn Target>,
    /// The path of the table, such as `sink[0]`, for errors about its keys.
    pub(crate) table: String,
    /// Location of the `order` key, for errors about a conflicting registration.
    pub(crate) order_origin: String,
    /// What the `config` command prints. Contains no secrets.
    pub(crate) summary: Value,
}

impl SinkConfig {
    pub(super) fn preview(&self) -> Preview {
        let target = self.target.clone();
        Preview {
            renderer: Renderer {
                format: target.format(),
                filter: self.options.filter.clone(),
                full_event: false,
            },
            destination_kind: self.kind.destination,
            properties: Box::new(move |message| target.properties(message)),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, expecting = "a [[sink]] table")]
pub(super) struct SinkTable {
    name: String,
    kind: String,
    events: Option<Vec<String>>,
    filter: Option<String>,
    #[serde(deserialize_with = "variant")]
    order: Option<Order>,
    #[serde(deserialize_with = "de::positive")]
    max_in_flight_per_key: Option<u32>,
    #[serde(deserialize_with = "variant")]
    start: Option<Start>,
    #[serde(deserialize_with = "variant")]
    retry: Option<Retry>,
    #[serde(deserialize_with = "de::positive")]
    max_attempts: Option<u32>,
    rate_limit: Option<RateLimitTable>,
    #[serde(deserialize_with = "variant")]
    after_outage: Option<AfterOutage>,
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
        let per = format_duration(per);
        let summary = json!({ "requests": self.requests, "bytes": self.bytes, "per": per });
        Ok((limit, summary))
    }
}

/// Validates the sinks, individually and against each other and the components.
///
/// The top-level `amqp` setting adds the default sink, unless a table declares it.
pub(super) fn build_all(
    tables: Vec<RawValue>,
    root: &Section<'_>,
    components: &[Component],
    settings: &Settings,
) -> Result<Vec<SinkConfig>> {
    let mut sinks: Vec<SinkConfig> = Vec::new();
    for (index, table) in tables.into_iter().enumerate() {
        let section = root.element("sink", index);
        let sink = build(table, &section, settings)?;
        if sinks.iter().any(|other| other.name == sink.name) {
            return Err(section.error("name", "duplicate sink name; names must be unique"));
        }
        sinks.push(sink);
    }

    // Without components, the error can name an outbox only once the database is connected.
    if !components.is_empty() {
        validate_patterns(&sinks, components, root.layer)?;
    }

    if !settings.amqp.is_empty() && sinks.iter().all(|sink| sink.name != DEFAULT_SINK) {
        let mut sink = build_default(root, settings)?;
        sink.order_origin = root.location("amqp");
        sink.summary["origin"] = json!(sink.order_origin);
        sinks.insert(0, sink);
    }
    Ok(sinks)
}

/// Builds the default sink from a table that has only its name and kind.
pub(super) fn build_default(root: &Section<'_>, settings: &Settings) -> Result<SinkConfig> {
    let keys = [("name", DEFAULT_SINK), ("kind", DEFAULT_KIND)];
    let table = Map::from_iter(keys.map(|(key, value)| (key.to_owned(), RawValue::from(value))));
    build(table.into(), root, settings)
}

/// Fails if a pattern can match no event, with a correction for one of the `known` components.
pub(crate) fn validate_patterns(
    sinks: &[SinkConfig],
    known: &[Component],
    layer: &Layer,
) -> Result<()> {
    for sink in sinks {
        let mut patterns = sink.selector.as_patterns().into_iter().flatten();
        if let Some(problem) = patterns.find_map(|pattern| pattern_form_error(pattern, known)) {
            let path = sink.table.clone();
            return Err(Section { layer, path }.error("events", problem));
        }
    }
    Ok(())
}

/// Validates the credential and certificate files, which [`build_all`] does not load.
pub(crate) fn validate_files(sinks: &[SinkConfig], layer: &Layer) -> Result<()> {
    sinks.iter().try_for_each(|sink| {
        let result = sink.target.validate();
        result.map_err(|error| layer.locate(&sink.table, error))
    })
}

fn build(table: RawValue, section: &Section<'_>, settings: &Settings) -> Result<SinkConfig> {
    let layer = section.layer;
    let path = &section.path;
    let common: SinkTable = layer.deserialize_value(path, table.clone())?;
    let keys: Map<String, RawValue> = layer.deserialize_value(path, table.clone())?;

    let kind = KINDS.iter().find(|kind| kind.name == common.kind);
    if kind.is_none() && OPTIONAL_KINDS.contains(&&*common.kind) {
        let problem = format!(
            "this build does not include the {0} sink; use a released binary, or build with \
             `--features {0}`",
            common.kind
        );
        return Err(section.error("kind", problem));
    }

    // A misspelled `kind` key is reported as such, not as a missing one.
    if kind.is_some() || common.kind.is_empty() {
        let mut keys: Vec<_> = keys.keys().collect();
        keys.sort();
        keys.into_iter()
            .try_for_each(|key| check_key(key, kind, section))?;
    }

    section.require("name", &common.name)?;
    let kind = kind.ok_or_else(|| {
        let names: Vec<_> = KINDS
            .iter()
            .map(|kind| format!("`{}`", kind.name))
            .collect();
        section.error("kind", format!("expected one of {}", names.join(", ")))
    })?;
    common.build(kind, table, section, settings)
}

/// Fails unless `key` is common or belongs to `kind`. Without a kind, any kind's key is accepted.
fn check_key(key: &str, kind: Option<&Kind>, section: &Section<'_>) -> Result<()> {
    let kinds = kind.map_or(KINDS, std::slice::from_ref);
    let mut known = de::keys::<SinkTable>().to_vec();
    for key in kinds.iter().flat_map(|kind| (kind.keys)()) {
        if !known.contains(&key) {
            known.push(key);
        }
    }

    if known.contains(&key) {
        return Ok(());
    }

    let owners = KINDS.iter().filter(|kind| (kind.keys)().contains(&key));
    let owners = Vec::from_iter(owners.map(|kind| format!("{:?}", kind.name)));
    if owners.is_empty() {
        return Err(section.error(key, unknown_name(key, &known)));
    }
    Err(section.error(key, format!("requires kind = {}", owners.join(" or "))))
}

impl SinkTable {
    fn build(
        &self,
        kind: &'static Kind,
        table: RawValue,
        section: &Section<'_>,
        settings: &Settings,
    ) -> Result<SinkConfig> {
        let is_default = kind.name == DEFAULT_KIND && self.name == DEFAULT_SINK;
        if !is_default && let Some(problem) = name_error(&self.name) {
            return Err(section.error("name", problem));
        }

        let selector = match &self.events {
            Some(patterns) if patterns.is_empty() => {
                let problem = "expected at least one pattern; omit the key to match all events";
                return Err(section.error("events", problem));
            }
            Some(patterns) => Selector::Patterns(patterns.clone()),
            None if is_default => default_selector(settings),
            None => Selector::all(),
        };

        let context = Context {
            name: &self.name,
            section,
            settings,
        };
        let target = (kind.load)(table, &context)?;
        if kind.requires_order && self.order.is_none() {
            return Err(section.error("order", ORDER_REQUIRED));
        }

        let order = self.order.unwrap_or(Order::None);
        let (mut options, start, retry) = self.options(kind, order, section)?;
        let rate_limit = self.rate_limit.as_ref().map(|table| table.build(section));
        let (rate_limit, rate_summary) = rate_limit.transpose()?.unzip();
        options.rate_limit = rate_limit;
        if self.max_in_flight_per_key.is_some() && order != Order::Key {
            return Err(section.error("max_in_flight_per_key", "requires order = \"key\""));
        }
        options.max_in_flight_per_key = self.max_in_flight_per_key.map(|rows| rows as usize);
        options.after_outage = self.after_outage.unwrap_or_default();
        options.mandatory = target.mandatory();
        let filter = self.filter.as_deref().map(compile_filter).transpose();
        options.filter = filter.map_err(|problem| section.error("filter", problem))?;
        let mut summary = json!({
            "name": self.name, "kind": self.kind, "events": selector.as_patterns(),
            "filter": self.filter, "order": order, "start": start, "retry": retry,
            "max_attempts": options.retry.attempt_limit(), "rate_limit": rate_summary,
            "after_outage": options.after_outage, "encoding": target.format().encoding,
            "origin": section.location("name"),
        });
        if let Some(rows) = self.max_in_flight_per_key {
            summary["max_in_flight_per_key"] = rows.into();
        }
        for (key, value) in target.summary().as_object().into_iter().flatten() {
            summary[key] = value.clone();
        }

        Ok(SinkConfig {
            name: self.name.clone(),
            kind,
            selector,
            options,
            target: target.into(),
            table: section.path.clone(),
            order_origin: section.location("order"),
            summary,
        })
    }

    /// Applies `start`, `retry` and `max_attempts` to the defaults for `kind` and `order`.
    fn options(
        &self,
        kind: &Kind,
        order: Order,
        section: &Section<'_>,
    ) -> Result<(SinkOptions, Start, Retry)> {
        let (mut options, default_start) = match order {
            Order::None => (SinkOptions::new(), Start::Backlog),
            Order::Key => (SinkOptions::key_order(), Start::Backlog),
            Order::Commit => (SinkOptions::commit_order(), Start::Beginning),
            Order::Audit => (SinkOptions::audit(), Start::Beginning),
        };
        let defaults = options.clone().or(SinkOptions::for_kind(kind.name));
        let default_retry = if defaults.retry == RetryPolicy::forever() {
            Retry::Forever
        } else {
            Retry::Backoff
        };

        let start = self.start.unwrap_or(default_start);
        options.starts_now = start == Start::Now;
        if options.starts_now && !order.has_cursor() {
            return Err(section.error("start", START_NEEDS_CURSOR));
        }
        if start != default_start && start != Start::Now {
            let default = json!(default_start);
            let order = json!(order);
            let problem = format!("expected {default}, the default with order = {order}");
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
        Ok((options, start, retry))
    }
}
