//! What a kind of sink implements, so that the configuration file can declare it.

use std::{collections::BTreeSet, sync::Arc};

use async_trait::async_trait;
use serde::de::DeserializeOwned;
use serde_json::Value;
use toa_outbox_core::{
    error::Result,
    routing::{format::Format, message::Message, template::Template},
    settings::{Settings, section::Section},
    sink::{
        DynSink,
        findings::{Finding, NodeStatus},
        options::OrderSupport,
    },
    store::DatabaseRef,
};

/// The keys of a `[[sink]]` table that belong to one kind.
pub(super) trait Table: DeserializeOwned {
    /// The value of the `kind` key.
    const KIND: &'static str;

    /// For a message broker, its word for a destination, such as `exchange`.
    const DESTINATION: Option<&'static str> = None;

    /// The `tracing` targets of a client library that logs secrets. Their events are dropped, so
    /// the sink must log the relevant errors itself.
    const SECRET_LOG_TARGETS: &'static [&'static str] = &[];

    /// Validates the keys. Every command does this, so it should not need credential files.
    fn build(self, context: &Context<'_>) -> Result<Box<dyn Target>>;
}

/// What a [`Table`] is built with.
pub struct Context<'a> {
    /// The sink's name.
    pub name: &'a str,
    pub section: &'a Section<'a>,
    pub settings: &'a Settings,
}

/// A configured sink that has not been started.
///
/// Errors about a key are [`Error::Setting`](toa_outbox_core::error::Error::Setting) with the bare
/// key as the name, and the caller adds where it was set. Nothing that is returned may contain a
/// secret.
#[async_trait]
pub trait Target: Send + Sync {
    /// Returns the effective settings for the `config` command, as an object. Its `to` says where
    /// messages go.
    fn summary(&self) -> Value;

    /// Returns what [`Sink::format`](toa_outbox_core::sink::Sink::format) will.
    fn format(&self) -> Format;

    /// Returns which values the key `order` may have.
    fn order_support(&self) -> OrderSupport {
        OrderSupport::Optional
    }

    /// Returns the value of
    /// [`SinkOptions::mandatory`](toa_outbox_core::sink::options::SinkOptions::mandatory), if the
    /// kind has that setting.
    fn mandatory(&self) -> Option<bool> {
        None
    }

    /// Returns `false` if the sink's settings keep an event's header from being sent.
    fn forwards_header(&self, _name: &str) -> bool {
        true
    }

    /// Returns what else a sink consists of, if it sends to endpoints.
    fn endpoints(&self) -> Option<EndpointParts> {
        None
    }

    /// Gives the started sink the relay's databases, before its first message.
    fn bind(&self, _: &Databases) {}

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

pub struct EndpointParts {
    /// The collection or table of the endpoints.
    pub table: String,
    /// The sink that gets the events, and writes the rows which the sink itself gets.
    pub fan_out: Arc<dyn Target>,
}

#[derive(Clone)]
pub struct Databases {
    pub home: DatabaseRef,
    /// Whether the tenant of a message has a database of its own.
    pub has_tenants: bool,
}

/// The input of [`Target::check`].
pub struct Check<'a> {
    /// The sink's name.
    pub sink: &'a str,
    /// The result of [`Target::nodes`].
    pub nodes: &'a [NodeStatus],
    /// The distinct destinations that do not depend on the name or the content of an event.
    pub destinations: Vec<String>,
    /// What the other destinations start with.
    pub prefixes: Vec<String>,
    /// The destinations that have had a consumer.
    pub consumed: &'a BTreeSet<String>,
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

/// Fails if a key of `Login` or `Tls` is set without the one that it needs.
pub(super) fn check_pairs(section: &Section<'_>) -> Result<()> {
    section.check_requires("password", "username")?;
    section.check_requires("password_file", "username")?;
    section.check_requires("cert", "key")?;
    section.check_requires("key", "cert")
}
