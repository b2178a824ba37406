//! The kinds of sinks that the configuration file can declare.
//!
//! A kind is a folder with a [`Table`] for its keys, and the [`Target`] that is built from it. To
//! add one, list its table in [`KINDS`].

use std::{collections::BTreeSet, sync::Arc};

use async_trait::async_trait;
use config::{Map, Value as RawValue};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{
    DynSink,
    common::{content::Content, limits::Batching, secret::Login, tls::Tls},
    file,
    findings::{Finding, NodeStatus},
    http, stdout,
};
use crate::{
    error::Result,
    routing::{format::Format, message::Message, template::Template},
    settings::{Settings, de, section::Section},
};

pub(crate) const KINDS: &[Kind] = &[
    #[cfg(feature = "amqp")]
    Kind::of::<super::amqp::config::AmqpTable>(),
    Kind::of::<http::builder::HttpConfig>(),
    Kind::of::<file::config::FileTable>(),
    Kind::of::<stdout::config::StdoutTable>(),
    #[cfg(feature = "kafka")]
    Kind::of::<super::kafka::builder::KafkaConfig>(),
    #[cfg(feature = "nats")]
    Kind::of::<super::nats::builder::NatsConfig>(),
];

/// The kinds that are Cargo features of the same name.
pub(crate) const OPTIONAL_KINDS: &[&str] = &["amqp", "kafka", "nats"];

const GROUPS: &[Group] = &[
    Group::of::<Content>("<content>"),
    Group::of::<Login>("<login>"),
    Group::of::<Tls>("<tls>"),
    Group::of::<Batching>("<batching>"),
    #[cfg(feature = "kafka")]
    Group::of::<super::kafka::oauth::OAuth>("<oauth>"),
];

/// Keys that several kinds share. A [`Table`] includes them with a field that is renamed to the
/// group's name. With `serde(flatten)`, its keys could not be listed, and errors would name none.
struct Group {
    name: &'static str,
    keys: fn() -> &'static [&'static str],
    /// Deserializes the group from a sink's table, so that an error has the path of its key.
    check: fn(RawValue, &Section<'_>) -> Result<()>,
}

impl Group {
    const fn of<T: DeserializeOwned>(name: &'static str) -> Self {
        Self {
            name,
            keys: de::keys::<T>,
            check: |table, section| {
                let Section { layer, path } = section;
                layer.deserialize_value::<T>(path, table).map(drop)
            },
        }
    }

    fn named(name: &str) -> Option<&'static Self> {
        GROUPS.iter().find(|group| group.name == name)
    }
}

/// The keys of a `[[sink]]` table that belong to one kind.
pub(super) trait Table: DeserializeOwned {
    /// The value of the `kind` key.
    const KIND: &'static str;

    /// For a message broker, its word for a destination, such as `exchange`.
    const DESTINATION: Option<&'static str> = None;

    /// Whether `order` has no default, because the destination's users would assume one.
    const REQUIRES_ORDER: bool = false;

    /// The `tracing` targets of a client library that logs secrets. Their events are dropped, so
    /// the sink must log the relevant errors itself.
    const SECRET_LOG_TARGETS: &'static [&'static str] = &[];

    /// Validates the keys. Every command does this, so it should not need credential files.
    fn build(self, context: &Context<'_>) -> Result<Box<dyn Target>>;
}

/// What a [`Table`] is built with.
pub(crate) struct Context<'a> {
    /// The sink's name.
    pub(crate) name: &'a str,
    pub(crate) section: &'a Section<'a>,
    pub(crate) settings: &'a Settings,
}

/// A [`Table`] type, as a value.
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    /// See [`Table::DESTINATION`].
    pub(crate) destination: Option<&'static str>,
    /// See [`Table::REQUIRES_ORDER`].
    pub(crate) requires_order: bool,
    /// See [`Table::SECRET_LOG_TARGETS`].
    pub(crate) secret_log_targets: &'static [&'static str],
    pub(crate) keys: fn() -> Vec<&'static str>,
    /// Deserializes and builds a table, ignoring other keys than these.
    pub(crate) load: fn(RawValue, &Context<'_>) -> Result<Box<dyn Target>>,
}

impl Kind {
    const fn of<T: Table>() -> Self {
        Self {
            name: T::KIND,
            destination: T::DESTINATION,
            requires_order: T::REQUIRES_ORDER,
            secret_log_targets: T::SECRET_LOG_TARGETS,
            keys: keys::<T>,
            load: load::<T>,
        }
    }

    pub(crate) fn is_broker(&self) -> bool {
        self.destination.is_some()
    }
}

fn keys<T: Table>() -> Vec<&'static str> {
    let expand = |field: &'static str| {
        Group::named(field).map_or(vec![field], |group| (group.keys)().to_vec())
    };
    de::keys::<T>().iter().copied().flat_map(expand).collect()
}

fn load<T: Table>(table: RawValue, context: &Context<'_>) -> Result<Box<dyn Target>> {
    let Section { layer, path } = context.section;
    let mut fields: Map<String, RawValue> = layer.deserialize_value(path, table.clone())?;
    for group in de::keys::<T>().iter().copied().filter_map(Group::named) {
        (group.check)(table.clone(), context.section)?;
        fields.insert(group.name.to_owned(), table.clone());
    }
    layer
        .deserialize_value::<T>(path, fields.into())?
        .build(context)
}

/// A configured sink that has not been started.
///
/// Errors about a key are [`Error::Setting`](crate::Error::Setting) with the bare key as the name,
/// and the caller adds where it was set. Nothing that is returned may contain a secret.
#[async_trait]
pub(crate) trait Target: Send + Sync {
    /// Returns the effective settings for the `config` command, as an object. Its `to` says where
    /// messages go.
    fn summary(&self) -> Value;

    /// Returns what [`Sink::format`](super::Sink::format) will.
    fn format(&self) -> Format;

    /// Returns the value of [`SinkOptions::mandatory`](crate::SinkOptions::mandatory), if the kind
    /// has that setting.
    fn mandatory(&self) -> Option<bool> {
        None
    }

    /// Returns `false` if the sink's settings keep an event's header from being sent.
    fn forwards_header(&self, _name: &str) -> bool {
        true
    }

    /// Validates the credential and certificate files, without connecting.
    fn validate(&self) -> Result<()> {
        Ok(())
    }

    /// Starts the sink without waiting for its destination.
    fn start(&self) -> Result<Arc<dyn DynSink>>;

    /// Returns what is sent with the body of `message`, for `show` and the console.
    fn properties(&self, message: &Message) -> Value {
        message.properties()
    }

    /// Connects once to each server. `status` and `check` call this, so it must end within seconds.
    async fn nodes(&self) -> Result<Vec<NodeStatus>> {
        Ok(Vec::new())
    }

    /// Looks for anything else that would keep messages from being delivered. Changes nothing.
    async fn check(&self, _: &Check<'_>) -> Result<Vec<Finding>> {
        Ok(Vec::new())
    }
}

/// The input of [`Target::check`].
pub(crate) struct Check<'a> {
    /// The sink's name.
    pub(crate) sink: &'a str,
    /// The result of [`Target::nodes`].
    pub(crate) nodes: &'a [NodeStatus],
    /// The distinct destinations that do not depend on the name or the content of an event.
    pub(crate) destinations: Vec<String>,
    /// What the other destinations start with.
    #[cfg_attr(not(feature = "broker"), expect(dead_code))]
    pub(crate) prefixes: Vec<String>,
    /// The destinations that have had a consumer.
    pub(crate) consumed: &'a BTreeSet<String>,
}

/// Parses the template that `key` is set to, if any.
pub(super) fn template(
    section: &Section<'_>,
    key: &'static str,
    source: Option<&str>,
) -> Result<Option<Template>> {
    let template = source
        .map(Template::parse)
        .transpose()
        .map_err(|problem| section.error(key, problem))?;
    Ok(template.map(|template| template.named(key)))
}

/// Fails if a key of [`Login`] or [`Tls`] is set without the one that it needs.
pub(super) fn check_pairs(section: &Section<'_>) -> Result<()> {
    section.check_requires("password", "username")?;
    section.check_requires("password_file", "username")?;
    section.check_requires("cert", "key")?;
    section.check_requires("key", "cert")
}
