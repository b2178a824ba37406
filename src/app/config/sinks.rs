//! The `[[sink]]` tables, the keys that every kind of sink has, and the table that the top-level
//! `amqp` setting stands for.
//!
//! A sink's *kind* is its type, such as `amqp` or `http`, and has keys of its own. Its *target* is
//! the result of loading those keys, and can start the sink. The `amqp` setting configures the
//! [default sink](super::default_sink).

mod fan_out;

use std::{sync::Arc, time::Duration};

use config::{Map, Value as RawValue};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use toa_outbox_core::{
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
        DEFAULT_SINK, default_selector, name_error,
        options::{AfterOutage, START_NEEDS_CURSOR, SinkOptions},
    },
    util::clock::format_duration,
};
use toa_outbox_relay::admin::preview::Preview;
use toa_outbox_sinks::{
    config::{Context, Target},
    kinds::{KINDS, Kind, OPTIONAL_KINDS},
};

use super::expressions::compile_filter;

/// The kind of the default sink.
const DEFAULT_KIND: &str = "amqp";

const DEFAULT_RATE_WINDOW: Duration = Duration::from_secs(60);

const ORDER_REQUIRED: &str = "this sink requires `order`, because sharing a partition or a \
    message group does not order events; set \"key\" for the order of each key (needs an ordered \
    outbox), \"commit\" for the order of the whole outbox (one instance sends), \"audit\" for that \
    without dead letters, or \"none\" if consumers accept any order (the fastest)";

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
    #[serde(deserialize_with = "de::duration")]
    dead_letter_ttl: Option<Duration>,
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
    fn build(&self, section: &Section<'_>) -> Result<RateLimit> {
        if self.requests.is_none() && self.bytes.is_none() {
            let problem = "expected `requests`, `bytes` or both; omit the key for no limit";
            return Err(section.error("rate_limit", problem));
        }

        let per = self.per.unwrap_or(DEFAULT_RATE_WINDOW);
        if per.is_zero() || per > MAX_WINDOW {
            let problem = "expected a duration above zero and at most 24h";
            return Err(section.error("rate_limit.per", problem));
        }

        Ok(RateLimit::per(per)
            .requests(self.requests.map_or(u64::MAX, u64::from))
            .bytes(self.bytes.unwrap_or(u64::MAX)))
    }

    fn summary(&self) -> Value {
        let per = format_duration(self.per.unwrap_or(DEFAULT_RATE_WINDOW));
        json!({ "requests": self.requests, "bytes": self.bytes, "per": per })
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
        let mut sink = build(table, &section, settings)?;
        let mut fan_out = None;
        if let Some(parts) = sink.target.endpoints() {
            let mut others = sinks.iter().filter_map(|other| other.target.endpoints());
            if others.any(|other| other.table == parts.table) {
                return Err(section.error("endpoints", "another sink has these endpoints"));
            }
            fan_out = Some(fan_out::split_off(&mut sink, parts, &section)?);
        }

        for sink in fan_out.into_iter().chain([sink]) {
            if sinks.iter().any(|other| other.name == sink.name) {
                return Err(section.error("name", "duplicate sink name; names must be unique"));
            }
            sinks.push(sink);
        }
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
    let table: Map<_, _> = keys
        .into_iter()
        .map(|(key, value)| (key.to_owned(), RawValue::from(value)))
        .collect();
    build(table.into(), root, settings)
}

/// Fails if a pattern can match no event, with a correction for one of the `known` components.
pub(crate) fn validate_patterns(
    sinks: &[SinkConfig],
    known: &[Component],
    layer: &Layer,
) -> Result<()> {
    // The fan-out has the patterns of a sink with endpoints.
    for sink in sinks.iter().filter(|it| it.target.endpoints().is_none()) {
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
        sink.target
            .validate()
            .map_err(|error| layer.locate(&sink.table, error))
    })
}

/// Finds the kind of a `[[sink]]` table, rejects the keys that it does not have, and builds it.
fn build(table: RawValue, section: &Section<'_>, settings: &Settings) -> Result<SinkConfig> {
    let layer = section.layer;
    let path = &section.path;
    // Read the table twice: for the values of the common keys, and for the names of all keys.
    let mut common: SinkTable = layer.deserialize_value(path, table.clone())?;
    common.kind.make_ascii_lowercase();
    let keys: Map<String, RawValue> = layer.deserialize_value(path, table.clone())?;

    let kind = KINDS.iter().find(|kind| kind.name == common.kind);
    // The kind exists, but its Cargo feature is disabled.
    let optional = OPTIONAL_KINDS.iter().find(|(name, _)| *name == common.kind);
    if let (None, Some((name, feature))) = (kind, optional) {
        let problem = format!(
            "this build does not include the {name} sink; use a released binary, or build with \
             `--features {feature}`"
        );
        return Err(section.error("kind", problem));
    }

    // Check the keys even if `kind` is missing, so that a typo such as `knid` is reported as one.
    // With an unknown kind, the valid keys are unknown too.
    if kind.is_some() || common.kind.is_empty() {
        // Sort the keys, so that the same error is reported on every run.
        let mut keys: Vec<_> = keys.keys().collect();
        keys.sort();
        for key in keys {
            check_key(key, kind, section)?;
        }
    }

    section.require("name", &common.name)?;
    let kind = kind.ok_or_else(|| {
        let names: Vec<_> = KINDS
            .iter()
            .map(|kind| format!("`{}`", kind.name))
            .collect();
        section.error("kind", format!("expected one of {}", names.join(", ")))
    })?;
    if section.is_set("endpoints") {
        common.apply_endpoint_defaults();
    }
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

    let owners: Vec<_> = KINDS
        .iter()
        .filter(|kind| (kind.keys)().contains(&key))
        .map(|kind| format!("{:?}", kind.name))
        .collect();
    if owners.is_empty() {
        return Err(section.error(key, unknown_name(key, &known)));
    }
    Err(section.error(key, format!("requires kind = {}", owners.join(" or "))))
}

impl SinkTable {
    fn apply_endpoint_defaults(&mut self) {
        // Audit order is refused later, with a better message than its retry policy would get.
        if self.order() != Order::Audit
            && *self.retry.get_or_insert(Retry::Webhook) != Retry::Forever
        {
            self.dead_letter_ttl.get_or_insert(fan_out::DEAD_LETTER_TTL);
        }
    }

    /// Validates the common keys, and has `kind` load its own from the whole `table`.
    fn build(
        &self,
        kind: &'static Kind,
        table: RawValue,
        section: &Section<'_>,
        settings: &Settings,
    ) -> Result<SinkConfig> {
        // `name_error` rejects the name `amqp`, which is reserved for the default sink.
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
            // `TOA_EVENTS_*` variables can restrict the events of the default sink.
            None if is_default => default_selector(settings),
            None => Selector::all(),
        };

        let context = Context {
            name: &self.name,
            section,
            settings,
        };
        let target = (kind.load)(table, &context)?;
        if let Some(problem) = target.order_support().error(self.order, ORDER_REQUIRED) {
            return Err(section.error("order", problem));
        }

        let start = self.start(section)?;
        let retry = self.retry(kind, section)?;
        let mut options = self.options(start, retry, section)?;
        options.mandatory = target.mandatory();
        if let Some(problem) = options.mandatory_error(kind.name) {
            return Err(section.error("mandatory", problem));
        }

        let mut sink = SinkConfig {
            name: self.name.clone(),
            kind,
            selector,
            options,
            target: target.into(),
            table: section.path.clone(),
            order_origin: section.location("order"),
            summary: Value::Null,
        };
        sink.summary = self.summarize(&sink, start, retry, section);
        Ok(sink)
    }

    fn order(&self) -> Order {
        self.order.unwrap_or(Order::None)
    }

    fn default_options(&self) -> SinkOptions {
        match self.order() {
            Order::None => SinkOptions::new(),
            Order::Key => SinkOptions::key_order(),
            Order::Commit => SinkOptions::commit_order(),
            Order::Audit => SinkOptions::audit(),
        }
    }

    /// Returns the effective `start`. Only `now` may differ from the default for the order.
    fn start(&self, section: &Section<'_>) -> Result<Start> {
        let has_cursor = self.order().has_cursor();
        let default = if has_cursor {
            Start::Beginning
        } else {
            Start::Backlog
        };
        let start = self.start.unwrap_or(default);

        if start == Start::Now && !has_cursor {
            return Err(section.error("start", START_NEEDS_CURSOR));
        }
        if start != Start::Now && start != default {
            let problem = format!(
                "expected {}, the default with order = {}",
                json!(default),
                json!(self.order())
            );
            return Err(section.error("start", problem));
        }
        Ok(start)
    }

    /// Returns the effective `retry`, whose default depends on `kind` and the order.
    fn retry(&self, kind: &Kind, section: &Section<'_>) -> Result<Retry> {
        let defaults = self.default_options().or(SinkOptions::for_kind(kind.name));
        let retry = self
            .retry
            .unwrap_or(if defaults.retry == RetryPolicy::forever() {
                Retry::Forever
            } else {
                Retry::Backoff
            });

        if self.order() == Order::Audit && retry != Retry::Forever {
            let problem = "expected \"forever\": an audit sink never dead-letters a message";
            return Err(section.error("retry", problem));
        }
        for (key, is_set) in [
            ("max_attempts", self.max_attempts.is_some()),
            ("dead_letter_ttl", self.dead_letter_ttl.is_some()),
        ] {
            if is_set && retry == Retry::Forever {
                let problem = "this sink retries forever; remove the key, or change `retry`";
                return Err(section.error(key, problem));
            }
        }
        Ok(retry)
    }

    /// Returns the sink's options: the defaults for its `order`, overridden by the common keys.
    /// `start` and `retry` are the validated values of those keys, with their defaults applied.
    fn options(&self, start: Start, retry: Retry, section: &Section<'_>) -> Result<SinkOptions> {
        let mut options = self.default_options();
        // With `start = "now"`, a new sink skips the rows that already exist.
        options.starts_now = start == Start::Now;
        options.after_outage = self.after_outage.unwrap_or_default();

        match retry {
            // Keep the default number of attempts, which depends on the order.
            Retry::Backoff => {}
            Retry::Webhook => options.retry = RetryPolicy::webhook(),
            Retry::Forever => options.retry = RetryPolicy::forever(),
        }
        if let Some(attempts) = self.max_attempts {
            options.retry = options.retry.max_attempts(attempts);
        }
        if let Some(ttl) = self.dead_letter_ttl {
            options.retry = options.retry.dead_letter_ttl(ttl);
        }

        options.rate_limit = self
            .rate_limit
            .as_ref()
            .map(|table| table.build(section))
            .transpose()?;

        if self.max_in_flight_per_key.is_some() && self.order() != Order::Key {
            return Err(section.error("max_in_flight_per_key", "requires order = \"key\""));
        }
        options.max_in_flight_per_key = self.max_in_flight_per_key.map(|rows| rows as usize);

        let filter = self.filter.as_deref().map(compile_filter).transpose();
        options.filter = filter.map_err(|problem| section.error("filter", problem))?;
        Ok(options)
    }

    /// Describes `sink` for the `config` command: the common keys, and then those of its kind.
    fn summarize(
        &self,
        sink: &SinkConfig,
        start: Start,
        retry: Retry,
        section: &Section<'_>,
    ) -> Value {
        let mut summary = json!({
            "name": self.name,
            "kind": self.kind,
            "events": sink.selector.as_patterns(),
            "filter": self.filter,
            "order": self.order(),
            "start": start,
            "retry": retry,
            "max_attempts": sink.options.retry.attempt_limit(),
            "rate_limit": self.rate_limit.as_ref().map(RateLimitTable::summary),
            "after_outage": sink.options.after_outage,
            "encoding": sink.target.format().encoding,
            "origin": section.location("name"),
        });
        if let Some(rows) = self.max_in_flight_per_key {
            summary["max_in_flight_per_key"] = rows.into();
        }
        if let Some(ttl) = self.dead_letter_ttl {
            summary["dead_letter_ttl"] = format_duration(ttl).into();
        }

        for (key, value) in sink.target.summary().as_object().into_iter().flatten() {
            summary[key] = value.clone();
        }
        summary
    }
}
