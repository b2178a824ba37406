//! The ids of stored rows, and their BSON and text forms.

use std::fmt;

use bson::{Bson, Document, doc, spec::BinarySubtype};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use crate::model::{
    extended_json,
    row::{RowId, RowRef},
};

/// Marks the BSON stand-in for an [opaque](StoredId::Opaque) id.
const OPAQUE: BinarySubtype = BinarySubtype::UserDefined(0x80);

/// The id of any stored row. Operators and cleanup must also reach rows with an invalid one.
#[derive(Clone, Debug, PartialEq)]
pub enum StoredId {
    Valid(RowId),
    /// It contains text that is not UTF-8. Only the store that returned it knows what the bytes
    /// mean.
    Opaque(Vec<u8>),
    /// A MongoDB `_id` of an unsupported type.
    Unsupported(Box<Bson>),
}

impl StoredId {
    /// Returns every id that `text` may denote.
    pub fn candidates(text: &str) -> Vec<Self> {
        value_candidates(text)
            .into_iter()
            .map(Self::from_bson)
            .collect()
    }

    pub fn from_bson(id: Bson) -> Self {
        match id {
            Bson::String(text) => Self::Valid(RowId::Text(text)),
            Bson::ObjectId(id) => Self::Valid(RowId::ObjectId(id)),
            Bson::Binary(binary) => match (binary.subtype, uuid::Uuid::from_slice(&binary.bytes)) {
                (BinarySubtype::Uuid, Ok(id)) => Self::Valid(RowId::Uuid(id)),
                (OPAQUE, _) => Self::Opaque(binary.bytes),
                _ => Self::Unsupported(Box::new(binary.into())),
            },
            other => Self::Unsupported(Box::new(other)),
        }
    }

    pub fn to_bson(&self) -> Bson {
        match self {
            Self::Valid(id) => to_bson(id),
            Self::Opaque(bytes) => Bson::Binary(bson::Binary {
                subtype: OPAQUE,
                bytes: bytes.clone(),
            }),
            Self::Unsupported(id) => (**id).clone(),
        }
    }

    pub fn into_valid(self) -> Option<RowId> {
        match self {
            Self::Valid(id) => Some(id),
            Self::Opaque(_) | Self::Unsupported(_) => None,
        }
    }
}

impl From<RowId> for StoredId {
    fn from(id: RowId) -> Self {
        Self::Valid(id)
    }
}

/// Writes the bytes of a BSON document, since only BSON keeps the type of every id.
impl Serialize for StoredId {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        let bytes = doc! { "": self.to_bson() }.to_vec();
        output.serialize_bytes(&bytes.map_err(ser::Error::custom)?)
    }
}

impl<'de> Deserialize<'de> for StoredId {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let bytes = <&[u8]>::deserialize(input)?;
        let mut document = Document::from_reader(bytes).map_err(de::Error::custom)?;
        let id = document.remove("").ok_or(de::Error::missing_field("id"))?;
        Ok(Self::from_bson(id))
    }
}

/// Formats the id so that an operator can pass it back as an argument.
impl fmt::Display for StoredId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Valid(id) => id.fmt(f),
            _ => extended_json::relaxed(self.to_bson()).fmt(f),
        }
    }
}

pub fn to_bson(id: &RowId) -> Bson {
    match id {
        RowId::Uuid(uuid) => bson::Uuid::from_bytes(*uuid.as_bytes()).into(),
        RowId::ObjectId(id) => (*id).into(),
        RowId::Text(text) => text.as_str().into(),
    }
}

pub fn stored_refs(rows: &[RowRef]) -> Vec<RowRef<StoredId>> {
    let convert = |row: &RowRef| RowRef {
        id: row.id.clone().into(),
        stamp: row.stamp,
    };
    rows.iter().map(convert).collect()
}

/// Refers to whichever rows have these ids; see [`RowRef::any`].
pub fn any_rows(ids: impl IntoIterator<Item = StoredId>) -> Vec<RowRef<StoredId>> {
    ids.into_iter().map(RowRef::any).collect()
}

/// Returns every BSON value that `text` may denote as an `_id` or a key.
///
/// An operator's input does not tell the stored type, so a query matches all of these with `$in`.
pub fn value_candidates(text: &str) -> Vec<Bson> {
    use serde_json::Value;

    let mut values = vec![Bson::from(text)];

    // The CLI prints control characters as JSON escapes.
    let unescaped = serde_json::from_str::<String>(&format!("\"{}\"", text.replace('"', "\\\"")));
    if let Ok(unescaped) = unescaped
        && unescaped != text
    {
        values.push(unescaped.into());
    }

    // A writer may have stored a UUID as binary, or as a string with or without hyphens.
    if let Ok(uuid) = uuid::Uuid::try_parse(text.trim()) {
        values.push(bson::Uuid::from_bytes(*uuid.as_bytes()).into());
        values.push(uuid.to_string().into());
        values.push(uuid.simple().to_string().into());
    }
    if let Ok(id) = bson::oid::ObjectId::parse_str(text.trim()) {
        values.push(id.into());
        values.push(id.to_hex().into());
    }

    if let Ok(number) = text.parse::<i64>() {
        values.push(number.into());
    } else if let Ok(value @ (Value::Object(_) | Value::Number(_) | Value::Bool(_))) =
        serde_json::from_str(text)
    {
        // Extended JSON. `is_literal` drops what `$in` would take for a pattern or an operator.
        values.extend(Bson::try_from(value).ok().filter(is_literal));
    }
    values
}

/// Returns `false` if `$in` would run `value` as a pattern, or reject it as an operator.
fn is_literal(value: &Bson) -> bool {
    match value {
        Bson::RegularExpression(_) => false,
        Bson::Document(fields) => {
            let first = fields.keys().next();
            first.is_none_or(|name| !name.starts_with('$') || name == "$ref")
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use bson::oid::ObjectId;

    use super::*;

    #[test]
    fn displayed_id_round_trips() {
        let uuid = bson::Uuid::new();
        for value in [
            Bson::from(uuid),
            Bson::from(uuid.to_string()),
            Bson::from("0190163d8694739b8f0c1d3a9d2b6c11"),
            Bson::from(ObjectId::new()),
            Bson::from("anything at all"),
            Bson::Int64(7),
            Bson::Double(1.5),
            Bson::Boolean(true),
            Bson::from(bson::DateTime::from_millis(1_700_000_000_000)),
            StoredId::Opaque(vec![0xff]).to_bson(),
        ] {
            let id = StoredId::from_bson(value.clone());
            assert_eq!(id.to_bson(), value);
            assert!(StoredId::candidates(&id.to_string()).contains(&id), "{id}");
        }
    }

    #[test]
    fn operators_and_patterns_are_only_text() {
        let pattern = r#"{"$regularExpression": {"pattern": "", "options": ""}}"#;
        for text in [r#"{"$gt": ""}"#, r#"{"$regex": "."}"#, pattern] {
            assert_eq!(value_candidates(text), [Bson::from(text)]);
        }
    }

    #[test]
    fn uuid_matches_with_or_without_hyphens() {
        let uuid = bson::Uuid::new();
        let simple = uuid.to_string().replace('-', "");
        assert!(value_candidates(&simple).contains(&uuid.into()));
        assert!(value_candidates(&uuid.to_string()).contains(&simple.into()));
    }
}
