//! The kinds of sinks that the configuration file can declare.
//!
//! A kind is a folder with a [`Table`] for its keys, and the [`Target`] that is built from it. To
//! add one, list its table in [`KINDS`].

use config::{Map, Value as RawValue};
use serde::de::DeserializeOwned;
use toa_outbox_core::{
    error::Result,
    settings::{de, section::Section},
};

use super::{
    common::{content::Content, limits::Batching, secret::Login, tls::Tls},
    config::{Context, Table, Target},
    file, http, stdout,
};

pub const KINDS: &[Kind] = &[
    #[cfg(feature = "amqp")]
    Kind::of::<super::amqp::config::AmqpTable>(),
    Kind::of::<http::builder::HttpConfig>(),
    Kind::of::<file::config::FileTable>(),
    Kind::of::<stdout::config::StdoutTable>(),
    #[cfg(feature = "kafka")]
    Kind::of::<super::kafka::settings::KafkaConfig>(),
    #[cfg(feature = "nats")]
    Kind::of::<super::nats::settings::NatsConfig>(),
    #[cfg(feature = "aws")]
    Kind::of::<super::aws::config::SqsTable>(),
    #[cfg(feature = "aws")]
    Kind::of::<super::aws::config::SnsTable>(),
];

/// The kinds that a build may leave out, each with its Cargo feature.
pub const OPTIONAL_KINDS: &[(&str, &str)] = &[
    ("amqp", "amqp"),
    ("kafka", "kafka"),
    ("nats", "nats"),
    ("sqs", "aws"),
    ("sns", "aws"),
];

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

/// A [`Table`] type, as a value.
pub struct Kind {
    pub name: &'static str,
    /// See [`Table::DESTINATION`].
    pub destination: Option<&'static str>,
    /// See [`Table::SECRET_LOG_TARGETS`].
    pub secret_log_targets: &'static [&'static str],
    pub keys: fn() -> Vec<&'static str>,
    /// Deserializes and builds a table, ignoring other keys than these.
    pub load: fn(RawValue, &Context<'_>) -> Result<Box<dyn Target>>,
}

impl Kind {
    const fn of<T: Table>() -> Self {
        Self {
            name: T::KIND,
            destination: T::DESTINATION,
            secret_log_targets: T::SECRET_LOG_TARGETS,
            keys: keys::<T>,
            load: load::<T>,
        }
    }

    pub fn is_broker(&self) -> bool {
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
