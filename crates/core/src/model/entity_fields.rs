//! The names of the entity fields that have a meaning to the outbox.

use std::{borrow::Cow, fmt};

use bson::{Document, RawDocument};

/// MongoDB's primary key.
const PRIMARY_KEY: &str = "_id";

/// The names that the Toa framework uses.
pub(crate) static TOA_FIELDS: EntityFields = EntityFields {
    id: Cow::Borrowed("id"),
    version: Cow::Borrowed("VERSION"),
    deleted: Cow::Borrowed("DELETED"),
};

/// The names of an entity's identity, version and deletion fields.
///
/// | Field | Default | Used by |
/// | --- | --- | --- |
/// | Identity | `_id` | [`Message::entity_id`](crate::routing::message::Message::entity_id), the CloudEvents subject and the [ordering key](crate::routing::component::Component::ordered) |
/// | Version | `_version` | Entity helpers such as `Outbox::transit` |
/// | Deletion | `_deleted` | The `updated` and `deleted` [labels](crate::routing::label::Label), and `Outbox::terminate` |
///
/// The entity helpers store and look up entities by `_id`, whatever the identity field is. If an
/// entity lacks that field, their events carry its `_id` under that name instead.
///
/// With the defaults, an entity that has `VERSION` and no `_id` is taken for one of the Toa
/// framework, and its events are read with `id`, `VERSION` and `DELETED`.
///
/// ```
/// use toa_outbox::{Component, EntityFields};
///
/// let fields = EntityFields::new("id", "VERSION", "DELETED");
/// let pots = Component::new("tea", "pots").entity_fields(fields);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntityFields {
    pub(crate) id: Cow<'static, str>,
    #[doc(hidden)]
    pub version: Cow<'static, str>,
    #[doc(hidden)]
    pub deleted: Cow<'static, str>,
}

impl Default for EntityFields {
    fn default() -> Self {
        Self::new(PRIMARY_KEY, "_version", "_deleted")
    }
}

/// Formats the names as the sidecar's `entity_fields` setting, such as `id VERSION DELETED`.
impl fmt::Display for EntityFields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.id, self.version, self.deleted)
    }
}

impl EntityFields {
    /// The rule that [`is_valid`](Self::is_valid) checks, for error messages.
    #[doc(hidden)]
    pub const EXPECTED: &str = "three different top-level field names (identity, version \
        and deletion) such as \"id VERSION DELETED\", of which only the first may be _id";

    /// Creates a set of names.
    ///
    /// They must be three different top-level fields without whitespace, `.` or `$`, and only `id`
    /// may be `_id`. Otherwise, opening the outbox fails with
    /// [`Error::Component`](crate::error::Error::Component).
    pub fn new(
        id: impl Into<Cow<'static, str>>,
        version: impl Into<Cow<'static, str>>,
        deleted: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self {
            id: id.into(),
            version: version.into(),
            deleted: deleted.into(),
        }
    }

    /// Returns the names that apply to `entity`. Unless others were set, those are Toa's for an
    /// entity in Toa's shape, whether or not Toa still manages its row.
    pub(crate) fn of(&self, entity: &RawDocument) -> &Self {
        let has = |field: &str| matches!(entity.get(field), Ok(Some(_)));
        if !has(PRIMARY_KEY) && has(&TOA_FIELDS.version) && *self == Self::default() {
            &TOA_FIELDS
        } else {
            self
        }
    }

    /// Parses the [`Display`](fmt::Display) format. Returns `None` if the names are invalid.
    #[doc(hidden)]
    pub fn parse(text: &str) -> Option<Self> {
        let names: Vec<String> = text
            .replace(',', " ")
            .split_whitespace()
            .map(str::to_owned)
            .collect();
        let [id, version, deleted] = <[String; 3]>::try_from(names).ok()?;
        Some(Self::new(id, version, deleted)).filter(Self::is_valid)
    }

    pub(crate) fn is_valid(&self) -> bool {
        let id = &*self.id;
        let version = &*self.version;
        let deleted = &*self.deleted;

        let is_reserved = |c: char| c.is_whitespace() || ".$\0".contains(c);
        let is_name = |name: &str| !name.is_empty() && !name.contains(is_reserved);
        let is_identity = |name: &str| name == id || name == PRIMARY_KEY;

        [id, version, deleted].into_iter().all(is_name)
            && ![version, deleted].into_iter().any(is_identity)
            && version != deleted
    }

    /// Converts a stored entity to its form in an event, by renaming `_id` to the identity field
    /// unless the entity already has that field.
    #[doc(hidden)]
    pub fn rename_id(&self, entity: Document) -> Document {
        if entity.contains_key(&*self.id) {
            return entity;
        }

        let rename = |name: String| match name.as_str() {
            PRIMARY_KEY => self.id.to_string(),
            _ => name,
        };
        entity
            .into_iter()
            .map(|(name, value)| (rename(name), value))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use bson::doc;

    use super::*;

    #[test]
    fn parses_three_distinct_top_level_names() {
        for text in ["id VERSION DELETED", "_id _version _deleted"] {
            assert_eq!(EntityFields::parse(text).unwrap().to_string(), text);
        }
        for text in [
            "a b", "a b c d", "a a c", "a b b", "a _id c", "a.x b c", "a $b c",
        ] {
            assert_eq!(EntityFields::parse(text), None, "{text}");
        }
    }

    #[test]
    fn rename_never_overwrites_a_field() {
        let fields = EntityFields::new("id", "VERSION", "DELETED");
        assert_eq!(fields.rename_id(doc! { "_id": 1 }), doc! { "id": 1 });
        let both = doc! { "_id": 1, "id": 2 };
        assert_eq!(fields.rename_id(both.clone()), both);
    }
}
