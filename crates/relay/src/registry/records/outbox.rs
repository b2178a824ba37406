//! The record of an outbox: its [manifest](crate::registry::manifest) and its discovery state.

use std::mem;

use bson::Document;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};
use toa_outbox_core::{
    model::retention::Retention,
    store::{DEFAULT_RETENTION, migration::LATEST},
};

use super::{
    Lossless, Nullable, Record,
    fields::{is_default, lenient, present},
    readable_fields,
};

/// The document `{ _id: { outbox } }`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OutboxRecord {
    #[serde(flatten)]
    pub(crate) manifest: Manifest,
    /// The [ids](toa_outbox_core::store::Database::outbox_uuids) of the collections that have had
    /// its name.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(crate) ids: Option<Vec<String>>,
    /// Whether a relay or a writer has declared it.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) declared: bool,
    /// The discovering sinks that were active on it while it was not embedded. They keep it.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(crate) discovered_by: Option<Vec<String>>,
    /// `false` if an operator may have cleared the flag, which recovery must not undo.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(crate) embedded: Option<bool>,
    /// Set by a writer without sinks: for how many milliseconds after reading the registry it may
    /// omit rows.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(crate) omit_window: Option<i64>,
    /// Until when an operator may be making rows outstanding again, in Unix milliseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) replaying_until: i64,
}

impl Record for OutboxRecord {
    /// In a record of a newer format, skips the fields whose type has changed.
    fn open(document: Document) -> bson::error::Result<Lossless<Self>> {
        let Some(newer) = Manifest::parse_newer(&document) else {
            return Lossless::decode(document);
        };

        let mut record: Self = bson::deserialize_from_document(readable_fields::<Self>(&document))?;
        record.manifest.version = newer.version;
        record.manifest.min_version = newer.min_version;
        Ok(Lossless::from_parts(document, record))
    }
}

impl OutboxRecord {
    /// Decodes a record for a snapshot. One of a newer format has only its versions.
    pub(crate) fn parse(document: Document) -> bson::error::Result<Self> {
        if let Some(manifest) = Manifest::parse_newer(&document) {
            return Ok(Self {
                manifest,
                ..Self::default()
            });
        }
        bson::deserialize_from_document(document)
    }

    pub(crate) fn ids(&self) -> &[String] {
        self.ids.as_deref().unwrap_or_default()
    }

    pub(crate) fn discovered_by(&self) -> &[String] {
        self.discovered_by.as_deref().unwrap_or_default()
    }

    pub(crate) fn omit_window(&self) -> i64 {
        self.omit_window.unwrap_or(0)
    }

    /// Returns `true` if a service relays the outbox itself, which excludes it from discovery.
    pub fn is_embedded(&self) -> bool {
        self.embedded == Some(true)
    }

    /// Returns `true` if a relay or a writer has used the outbox, rather than only `init`.
    pub(crate) fn is_used(&self) -> bool {
        self.is_embedded() || self.declared || !self.discovered_by().is_empty()
    }

    /// Returns `true` if the outbox is in the scope of the discovering `sink`.
    pub(crate) fn is_discoverable_by(&self, sink: &str) -> bool {
        !self.is_embedded() || self.discovered_by().iter().any(|name| name == sink)
    }

    pub(crate) fn add_ids(&mut self, ids: &[impl AsRef<str>]) {
        add_sorted(self.ids.get_or_insert_default(), ids);
    }

    pub(crate) fn add_discoverers(&mut self, sinks: &[impl AsRef<str>]) {
        add_sorted(self.discovered_by.get_or_insert_default(), sinks);
    }

    pub(crate) fn widen_omit_window(&mut self, millis: i64) {
        self.omit_window = self.omit_window.max(Some(millis));
    }
}

fn add_sorted(set: &mut Vec<String>, names: &[impl AsRef<str>]) {
    set.extend(names.iter().map(|name| name.as_ref().to_owned()));
    set.sort();
    set.dedup();
}

/// The component name, retention and format version of an outbox.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Manifest {
    /// Printed DDL leaves it to the first relay, unless one was chosen. Null if none could be
    /// derived.
    #[serde(skip_serializing_if = "Nullable::is_absent")]
    pub(crate) name: Nullable<String>,
    /// Counts the changes of `name`, which tells a new name from one that replaces a lost manifest.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) renames: i64,
    /// The name before the last change. It serves only to refuse a declaration that is out of date.
    #[serde(skip_serializing_if = "Nullable::is_absent")]
    pub(crate) former_name: Nullable<String>,
    /// The namespace that the discovery rule used when the manifest was written. It outlives a
    /// change of the database's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) namespace: Option<String>,
    /// The [identity](toa_outbox_core::store::Database::identity) of the database that the rows
    /// belong to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) database: Option<String>,
    /// The name that it had in the database that this one is a copy of.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) original_name: Option<String>,
    /// Whether any relay may set the retention. `false` if the rows may be someone's history, and
    /// absent if the outbox has not been examined yet, as after printed DDL.
    #[serde(skip_serializing_if = "Nullable::is_absent")]
    pub(crate) adopted: Nullable<bool>,
    /// `None` stands for the default, so that restoring a chosen retention can replace it.
    #[serde(deserialize_with = "parse_retention")]
    #[serde(serialize_with = "format_retention")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retention: Option<Retention>,
    /// The last migration that was applied, or 0 if there is no manifest.
    #[serde(skip_serializing_if = "is_default")]
    pub version: i64,
    /// A release whose latest format is older must leave the outbox alone.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) min_version: i64,
}

/// The fields of a manifest that every format has. They may be any type of number, in case the
/// document was edited by hand.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Versions {
    #[serde(deserialize_with = "lenient")]
    version: Option<f64>,
    #[serde(deserialize_with = "lenient")]
    min_version: Option<f64>,
}

impl Manifest {
    /// Returns the component name.
    pub fn name(&self) -> Option<&String> {
        self.name.get()
    }

    /// Returns `None` if no row may be deleted. An outbox that is not adopted has a retention only
    /// if the server was applying one already.
    pub fn retention(&self) -> Option<Retention> {
        let default = self.is_adopted().then_some(DEFAULT_RETENTION);
        self.retention.or(default)
    }

    pub(crate) fn is_adopted(&self) -> bool {
        self.adopted == Nullable::Value(true)
    }

    /// Returns `false` if the retention still depends on the outbox's
    /// [`FinishedRows`](toa_outbox_core::store::FinishedRows).
    pub(crate) fn is_settled(&self) -> bool {
        self.adopted.get().is_some()
    }

    /// Reads only the versions of a record whose other fields may have changed their meaning.
    pub(crate) fn parse_newer(record: &Document) -> Option<Self> {
        let versions: Versions = bson::deserialize_from_document(record.clone()).ok()?;
        let min_version = versions.min_version?;
        let manifest = Self {
            version: versions.version.unwrap_or(min_version) as i64,
            min_version: min_version as i64,
            ..Self::default()
        };
        manifest.is_too_new().then_some(manifest)
    }

    pub(crate) fn is_too_new(&self) -> bool {
        self.min_version > LATEST.version
    }

    /// Sets the name, and records the change if it is one.
    pub(crate) fn rename(&mut self, name: &str) {
        if self.name().is_none_or(|current| current != name) {
            self.former_name = mem::replace(&mut self.name, Nullable::Value(name.to_owned()));
            self.renames += 1;
        }
    }

    /// Returns `true` if `new` lacks something that no command removes.
    pub(crate) fn is_lost_in(&self, new: &Self) -> bool {
        self.is_name_lost_in(new)
            // `adopted` only ever advances from absent over `false` to `true`.
            || self.adopted.get() > new.adopted.get()
            || (self.retention.is_some() && new.retention.is_none())
            || (self.database.is_some() && new.database.is_none())
            || (self.version != 0 && new.version == 0)
    }

    fn is_name_lost_in(&self, new: &Self) -> bool {
        let is_renamed = new.name().is_some() && new.renames > self.renames;
        self.name().is_some() && new.name() != self.name() && !is_renamed
    }

    /// Writes back what `stored` [has lost](Self::is_lost_in).
    pub(crate) fn restore(&self, stored: &mut Self) {
        if self.is_name_lost_in(stored) {
            // A relay that has seen the other name takes this for a rename, and leaves it.
            stored.name = self.name.clone();
            stored.renames = self.renames + 1;
        }

        if self.namespace.is_some() {
            stored.namespace = self.namespace.clone();
        }
        if stored.database.is_none() {
            stored.database = self.database.clone();
        }
        if self.adopted.get() > stored.adopted.get() {
            stored.adopted = self.adopted;
        }
        stored.retention = stored.retention.or(self.retention);

        if stored.version == 0 {
            stored.version = self.version;
        }
        if self.version != 0 && stored.min_version == 0 {
            stored.min_version = self.min_version;
        }
    }
}

fn parse_retention<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Retention>, D::Error> {
    let text = Option::<String>::deserialize(input)?;
    text.map(|text| text.parse().map_err(Error::custom))
        .transpose()
}

fn format_retention<S: Serializer>(
    retention: &Option<Retention>,
    output: S,
) -> Result<S::Ok, S::Error> {
    let text = retention.as_ref().map(Retention::to_string);
    text.serialize(output)
}
