//! The stored form of registrations and outboxes.
//!
//! ```js
//! { _id: { collection, sink },  // `collection` is null for a sink of all discovered outboxes
//!   kind, order, mandatory, since, activeAt,
//!   abandonAfter, abandoned,    // only for a handler with a grace period
//!   routes: [{ route, at, since }],
//!   removed: [{ route, at, masks, cleaned }] }
//!
//! { _id: { outbox },
//!   name, renames, formerName, namespace, adopted, retention, version, minVersion,
//!   database, originalName, ids, declared, embedded, discoveredBy, omitWindow, replayingUntil }
//! ```
//!
//! For discovered outboxes, the label of each `route` is a [`Selector`] instead.
//!
//! [`Selector`]: toa_outbox_core::routing::selector::Selector

use std::time::Duration;

use bson::{DateTime, Document, doc};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error},
};
use toa_outbox_core::{
    model::{retention::Retention, route::RouteId, sink::Order},
    store::{DEFAULT_RETENTION, migration::LATEST},
};

use super::edit::{get_number, set_default};

/// Identifies a registration.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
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
    /// The grace period of a handler, in milliseconds. The field `grace` of earlier releases is
    /// ignored, because they also stored defaults in it that nobody chose.
    #[serde(rename = "abandonAfter")]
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

/// The component name, retention and format version of an outbox. See [`super::manifest`].
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Manifest {
    /// The component name. Printed DDL leaves it to the first relay, unless one was chosen.
    pub name: Option<String>,
    /// Counts the changes of `name`, which tells a new name from one that replaces a lost manifest.
    pub(super) renames: i64,
    /// The name before the last change. It serves only to refuse a declaration that is out of date.
    pub(super) former_name: Option<String>,
    /// The namespace that the discovery rule used when the manifest was written. It outlives a
    /// change of the database's name.
    pub(super) namespace: Option<String>,
    /// The [identity](toa_outbox_core::store::Database::identity) of the database that the rows belong to.
    pub(super) database: Option<String>,
    /// The name that it had in the database that this one is a copy of.
    pub(super) original_name: Option<String>,
    /// Whether any relay may set the retention. `false` if the rows may be someone's history, and
    /// `None` if the outbox has not been examined yet, as after printed DDL.
    pub(super) adopted: Option<bool>,
    /// `None` stands for the default, so that restoring a chosen retention can replace it.
    #[serde(deserialize_with = "parse_retention")]
    pub(super) retention: Option<Retention>,
    /// The last migration that was applied, or 0 if there is no manifest.
    pub version: i64,
    /// A release whose latest format is older must leave the outbox alone.
    pub(super) min_version: i64,
}

impl Manifest {
    /// Returns `None` if no row may be deleted. An outbox that is not adopted has a retention only
    /// if the server was applying one already.
    pub fn retention(&self) -> Option<Retention> {
        let default = (self.adopted == Some(true)).then_some(DEFAULT_RETENTION);
        self.retention.or(default)
    }

    /// Returns `false` if the retention still depends on the outbox's [`FinishedRows`].
    pub(crate) fn is_settled(&self) -> bool {
        self.adopted.is_some()
    }

    /// Reads only the versions of a record whose other fields may have changed their meaning.
    pub(super) fn parse_newer(record: &Document) -> Option<Self> {
        let min_version =
            get_number(record, "minVersion").filter(|version| *version > LATEST.version)?;
        Some(Self {
            version: get_number(record, "version").unwrap_or(min_version),
            min_version,
            ..Self::default()
        })
    }

    pub(super) fn is_too_new(&self) -> bool {
        self.min_version > LATEST.version
    }

    /// Returns `true` if `new` lacks something that no command removes.
    pub(super) fn is_lost_in(&self, new: &Self) -> bool {
        self.is_name_lost(new.name.as_deref(), new.renames)
            // `adopted` only ever advances from `None` over `false` to `true`.
            || self.adopted > new.adopted
            || (self.retention.is_some() && new.retention.is_none())
            || (self.database.is_some() && new.database.is_none())
            || (self.version != 0 && new.version == 0)
    }

    fn is_name_lost(&self, new: Option<&str>, renames: i64) -> bool {
        let is_renamed = new.is_some() && renames > self.renames;
        self.name.is_some() && new != self.name.as_deref() && !is_renamed
    }

    /// Writes back what `record` [has lost](Self::is_lost_in).
    pub(super) fn restore(&self, record: &mut Document) {
        let renames = get_number(record, "renames").unwrap_or(0);
        if self.is_name_lost(record.get_str("name").ok(), renames) {
            // A relay that has seen the other name takes this for a rename, and leaves it.
            record.insert("name", &self.name);
            record.insert("renames", self.renames + 1);
        }

        if let Some(namespace) = &self.namespace {
            record.insert("namespace", namespace);
        }
        if let Some(database) = &self.database {
            set_default(record, "database", database);
        }
        if self.adopted > record.get_bool("adopted").ok() {
            record.insert("adopted", self.adopted);
        }
        if let Some(retention) = self.retention {
            set_default(record, "retention", retention.to_string());
        }
        if self.version != 0 {
            set_default(record, "version", self.version);
            set_default(record, "minVersion", self.min_version);
        }
    }
}

fn parse_retention<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Retention>, D::Error> {
    let text = Option::<String>::deserialize(input)?;
    text.map(|text| text.parse().map_err(Error::custom))
        .transpose()
}

/// The manifest and discovery state of an outbox.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OutboxRecord {
    #[serde(skip)]
    pub(super) manifest: Manifest,
    /// The [ids](toa_outbox_core::store::Database::outbox_uuids) of the collections that have had its name.
    pub(super) ids: Vec<String>,
    /// Whether a relay or a writer has declared it.
    pub(super) declared: bool,
    /// Whether a service relays it itself, which excludes it from discovery.
    pub embedded: bool,
    /// The discovering sinks that were active on it while it was not embedded. They keep it.
    pub(crate) discovered_by: Vec<String>,
    /// Set by a writer without sinks: for how many milliseconds after reading the registry it may
    /// omit rows.
    pub(super) omit_window: i64,
    /// Until when an operator may be making rows outstanding again, in Unix milliseconds.
    pub(super) replaying_until: i64,
}

impl OutboxRecord {
    pub(super) fn parse(document: Document) -> bson::error::Result<Self> {
        if let Some(manifest) = Manifest::parse_newer(&document) {
            return Ok(Self {
                manifest,
                ..Self::default()
            });
        }
        Ok(Self {
            manifest: bson::deserialize_from_document(document.clone())?,
            ..bson::deserialize_from_document(document)?
        })
    }

    /// Returns `true` if a relay or a writer has used the outbox, rather than only `init`.
    pub(crate) fn is_used(&self) -> bool {
        self.embedded || self.declared || !self.discovered_by.is_empty()
    }

    /// Returns `true` if the outbox is in the scope of the discovering `sink`.
    pub(crate) fn is_discoverable_by(&self, sink: &str) -> bool {
        !self.embedded || self.discovered_by.iter().any(|name| name == sink)
    }
}
