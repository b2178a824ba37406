//! The registration of a sink, for one outbox or for all discovered ones.
//!
//! For discovered outboxes, the matcher of each `route` is a [`Selector`] instead.
//!
//! [`Selector`]: toa_outbox_core::routing::selector::Selector

use bson::{Bson, DateTime, Document};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};
use toa_outbox_core::model::{route::RouteId, sink::Order};

use super::{
    Lossless, Record, encode,
    fields::{is_default, present},
};

/// Stands for a time that was not recorded.
const EARLIEST: DateTime = DateTime::from_millis(0);

/// Identifies a registration. The stores search by its fields, in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct RegistrationId {
    /// The declared outbox, or `None` for all discovered outboxes, present and future.
    #[serde(rename = "collection")]
    pub(crate) outbox: Option<String>,
    pub(crate) sink: String,
}

impl RegistrationId {
    pub fn new(outbox: Option<&str>, sink: &str) -> Self {
        Self {
            outbox: outbox.map(str::to_owned),
            sink: sink.to_owned(),
        }
    }

    /// Returns `true` if `outbox` can be in this registration's scope.
    pub(crate) fn covers(&self, outbox: &str) -> bool {
        self.outbox.as_ref().is_none_or(|own| own == outbox)
    }

    pub(crate) fn encode(&self) -> Document {
        encode(self)
    }
}

/// The document `{ _id: { collection, sink } }`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StoredSink {
    #[serde(rename = "_id")]
    pub(crate) id: RegistrationId,
    #[serde(default, deserialize_with = "present")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kind: Option<String>,
    /// The name of an [`Order`], which may be one that only a newer release knows.
    #[serde(default, deserialize_with = "present")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) order: Option<String>,
    /// Whether a message that has no consumer is retried.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mandatory: Option<bool>,
    /// The grace period of a handler, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) abandon_after: Option<i64>,
    /// The grace period according to earlier releases. It is ignored, because they also stored
    /// defaults in it that nobody chose.
    #[serde(rename = "grace")]
    #[serde(default, deserialize_with = "present")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) legacy_grace: Option<Bson>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) abandoned: bool,
    /// From this time on, every instance writes and keeps rows for the sink.
    #[serde(default, deserialize_with = "present")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) active_at: Option<DateTime>,
    #[serde(default)]
    pub(crate) routes: Vec<Lossless<StoredRoute>>,
    #[serde(default, deserialize_with = "present")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) since: Option<DateTime>,
    #[serde(default)]
    pub(crate) removed: Vec<Lossless<Tombstone>>,
}

impl Record for StoredSink {}

impl StoredSink {
    pub(crate) fn kind(&self) -> &str {
        self.kind.as_deref().unwrap_or_default()
    }

    /// Returns `None` if the order is missing or unknown.
    pub(crate) fn known_order(&self) -> Option<Order> {
        bson::deserialize_from_bson(self.order.as_deref()?.into()).ok()
    }

    pub(crate) fn order(&self) -> Order {
        self.known_order().unwrap_or_default()
    }

    /// Describes the setting that only a newer release knows, if there is one.
    pub(crate) fn unknown_setting(&self) -> Option<String> {
        let name = self.order.as_ref()?;
        let is_unknown = self.known_order().is_none();
        is_unknown.then(|| format!("the order \"{name}\""))
    }

    pub(crate) fn since(&self) -> DateTime {
        self.since.unwrap_or(EARLIEST)
    }

    pub(crate) fn active_at(&self) -> DateTime {
        self.active_at.unwrap_or(EARLIEST)
    }

    /// Returns when an instance last registered one of the routes.
    pub(crate) fn registered_at(&self) -> Option<DateTime> {
        self.routes.iter().map(|entry| entry.at).max()
    }

    pub(crate) fn route(&self, route: &RouteId) -> Option<&StoredRoute> {
        self.routes
            .iter()
            .map(|entry| &**entry)
            .find(|entry| entry.route == *route)
    }
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct StoredRoute {
    #[serde(deserialize_with = "parse_route", serialize_with = "format_route")]
    pub(crate) route: RouteId,
    /// When an instance last registered it, as each does at startup.
    pub(crate) at: DateTime,
    /// When it was first registered.
    #[serde(default, deserialize_with = "present")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) since: Option<DateTime>,
}

impl StoredRoute {
    pub(crate) fn since(&self) -> DateTime {
        self.since.unwrap_or(EARLIEST)
    }
}

/// Records that a route was removed. Only registering the route again deletes it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Tombstone {
    #[serde(deserialize_with = "parse_route", serialize_with = "format_route")]
    pub(crate) route: RouteId,
    pub(crate) at: DateTime,
    /// The [`at`](StoredRoute::at) of each selector that no longer yields this route for this
    /// outbox. Registering the selector again therefore brings the route back.
    #[serde(default, deserialize_with = "present")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) masks: Option<Vec<DateTime>>,
    /// Set once no row lists the route as outstanding.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) cleaned: bool,
}

impl Tombstone {
    /// Returns `true` if `selector` no longer yields the route.
    pub(crate) fn masks(&self, selector: &StoredRoute) -> bool {
        self.masks.iter().flatten().any(|at| *at == selector.at)
    }
}

fn parse_route<'de, D: Deserializer<'de>>(input: D) -> Result<RouteId, D::Error> {
    RouteId::parse(&String::deserialize(input)?).ok_or_else(|| Error::custom("expected sink/label"))
}

fn format_route<S: Serializer>(route: &RouteId, output: S) -> Result<S::Ok, S::Error> {
    output.collect_str(route)
}
