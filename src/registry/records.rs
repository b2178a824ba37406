//! The stored form of registrations and outboxes.
//!
//! ```js
//! { _id: { collection, sink },  // `collection` is null for a sink of all discovered outboxes
//!   kind, order, mandatory, since, activeAt,
//!   grace, abandoned,           // only for a handler
//!   routes: [{ route, at, since }],
//!   removed: [{ route, at, masks, cleaned }] }
//!
//! { _id: { outbox },
//!   name, renames, formerName, namespace, adopted, retention, version, minVersion,
//!   ids, declared, embedded, discoveredBy, omitWindow }
//! ```
//!
//! For discovered outboxes, the label of each `route` is a [`Selector`] instead.
//!
//! [`Selector`]: crate::routing::selector::Selector

use std::time::Duration;

use bson::{DateTime, Document, doc};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error},
};

use crate::model::{route::RouteId, sink::Order};

/// Identifies a registration.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) struct RegistrationId {
    /// The declared outbox, or `None` for all discovered outboxes, present and future.
    #[serde(rename = "collection")]
    pub(crate) outbox: Option<String>,
    pub(crate) sink: String,
}

impl RegistrationId {
    pub(crate) fn new(outbox: Option<&str>, sink: &str) -> Self {
        Self {
            outbox: outbox.map(str::to_owned),
            sink: sink.to_owned(),
        }
    }

    /// Returns `true` if `outbox` can be in this registration's scope.
    pub(crate) fn covers(&self, outbox: &str) -> bool {
        self.outbox.as_ref().is_none_or(|own| own == outbox)
    }

    pub(super) fn encode(&self) -> Document {
        doc! { "collection": &self.outbox, "sink": &self.sink }
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StoredSink {
    #[serde(rename = "_id")]
    pub(super) id: RegistrationId,
    #[serde(default)]
    pub(super) kind: String,
    #[serde(default)]
    pub(super) order: Order,
    pub(super) mandatory: Option<bool>,
    #[serde(default = "earliest")]
    pub(super) since: DateTime,
    /// From this time on, every instance writes and keeps rows for the sink.
    #[serde(default = "earliest")]
    pub(super) active_at: DateTime,
    #[serde(default)]
    pub(super) routes: Vec<StoredRoute>,
    #[serde(default)]
    pub(super) removed: Vec<Tombstone>,
    /// The grace period of a handler, in milliseconds.
    pub(super) grace: Option<i64>,
    #[serde(default)]
    pub(super) abandoned: bool,
}

impl StoredSink {
    pub(super) fn route(&self, route: &RouteId) -> Option<&StoredRoute> {
        self.routes.iter().find(|entry| entry.route == *route)
    }
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct StoredRoute {
    #[serde(deserialize_with = "parse_route", serialize_with = "format_route")]
    pub(super) route: RouteId,
    /// When an instance last registered it, as each does at startup.
    pub(super) at: DateTime,
    #[serde(default = "earliest")]
    pub(super) since: DateTime,
}

/// Records that a route was removed. Only registering the route again deletes it.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Tombstone {
    #[serde(deserialize_with = "parse_route")]
    pub(super) route: RouteId,
    pub(super) at: DateTime,
    /// The [`at`](StoredRoute::at) of each selector that no longer yields this route for this
    /// outbox. Registering the selector again therefore brings the route back.
    #[serde(default)]
    pub(super) masks: Vec<DateTime>,
    /// Set once no row lists the route as outstanding.
    #[serde(default)]
    pub(super) cleaned: bool,
}

/// Removes `field` and describes it, if it is the name of a variant that `T` does not have.
pub(super) fn take_unknown<T: DeserializeOwned>(
    sink: &mut Document,
    field: &str,
) -> Option<String> {
    let name = sink.get_str(field).ok()?;
    bson::deserialize_from_bson::<T>(name.into()).err()?;
    sink.remove(field).map(|name| format!("the {field} {name}"))
}

pub(super) fn duration(millis: i64) -> Duration {
    Duration::from_millis(millis.try_into().unwrap_or(0))
}

fn earliest() -> DateTime {
    DateTime::from_millis(0)
}

fn parse_route<'de, D: Deserializer<'de>>(input: D) -> Result<RouteId, D::Error> {
    RouteId::parse(&String::deserialize(input)?).ok_or_else(|| Error::custom("expected sink/label"))
}

fn format_route<S: Serializer>(route: &RouteId, output: S) -> Result<S::Ok, S::Error> {
    output.collect_str(route)
}
