//! The place of a row in a list, whose time depends on the [order](super::ListOrder).

use std::cmp::Ordering;

use bson::Bson;
use serde::{Deserialize, Serialize};

use crate::store::StoredId;

/// A place in the list of one outbox.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct Place {
    /// In Unix milliseconds, or [`UNDATED`](Self::UNDATED).
    pub time: i64,
    pub key: PrimaryKey,
}

impl Place {
    /// The time of a malformed row that has none. It counts as older than any other.
    pub const UNDATED: i64 = -i64::MAX;
}

/// The `id` of a SQL row or the `_id` of a MongoDB row, ordered as the server orders it.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(untagged)]
pub enum PrimaryKey {
    Serial(i64),
    Stored(StoredId),
}

impl PrimaryKey {
    pub fn from_bson(key: Bson) -> Self {
        match key {
            Bson::Int64(id) => Self::Serial(id),
            other => Self::Stored(StoredId::from_bson(other)),
        }
    }

    /// Text that is not UTF-8 is approximated, so no query matches the result.
    pub fn to_bson(&self) -> Bson {
        match self {
            Self::Serial(id) => Bson::Int64(*id),
            Self::Stored(StoredId::Opaque(encoded)) => {
                // A type byte and a length precede the text.
                let text = encoded.get(5..).unwrap_or_default();
                String::from_utf8_lossy(text).into_owned().into()
            }
            Self::Stored(id) => id.to_bson(),
        }
    }

    /// Returns the encoded key if it is not UTF-8.
    pub fn as_opaque(&self) -> Option<&[u8]> {
        match self {
            Self::Stored(StoredId::Opaque(encoded)) => Some(encoded),
            _ => None,
        }
    }
}

impl Ord for PrimaryKey {
    fn cmp(&self, other: &Self) -> Ordering {
        if let (Self::Serial(ours), Self::Serial(theirs)) = (self, other) {
            return ours.cmp(theirs);
        }
        compare_values(&self.to_bson(), &other.to_bson())
            .then_with(|| self.as_opaque().cmp(&other.as_opaque()))
    }
}

impl PartialOrd for PrimaryKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for PrimaryKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for PrimaryKey {}

/// Compares values as MongoDB does, without a collation. See
/// <https://www.mongodb.com/docs/manual/reference/bson-type-comparison-order/>.
fn compare_values(a: &Bson, b: &Bson) -> Ordering {
    let by_type = type_rank(a).cmp(&type_rank(b));
    by_type.then_with(|| match (a, b) {
        (Bson::String(a), Bson::String(b)) => a.cmp(b),
        (Bson::ObjectId(a), Bson::ObjectId(b)) => a.cmp(b),
        (Bson::Binary(a), Bson::Binary(b)) => {
            let header = |value: &bson::Binary| (value.bytes.len(), u8::from(value.subtype));
            (header(a), &a.bytes).cmp(&(header(b), &b.bytes))
        }
        (Bson::DateTime(a), Bson::DateTime(b)) => a.cmp(b),
        (Bson::Timestamp(a), Bson::Timestamp(b)) => a.cmp(b),
        (Bson::Document(a), Bson::Document(b)) => {
            let mut fields = a.iter().zip(b).map(|((a_name, a), (b_name, b))| {
                let by_name = (type_rank(a), a_name).cmp(&(type_rank(b), b_name));
                by_name.then_with(|| compare_values(a, b))
            });
            let difference = fields.find(|order| order.is_ne());
            difference.unwrap_or(a.len().cmp(&b.len()))
        }
        _ => match (as_number(a), as_number(b)) {
            (Some(a), Some(b)) => a.total_cmp(&b),
            _ => a.to_string().cmp(&b.to_string()),
        },
    })
}

fn as_number(value: &Bson) -> Option<f64> {
    match value {
        Bson::Int32(number) => Some(f64::from(*number)),
        Bson::Int64(number) => Some(*number as f64),
        Bson::Double(number) => Some(*number),
        Bson::Decimal128(number) => number.to_string().parse().ok(),
        _ => None,
    }
}

fn type_rank(value: &Bson) -> u8 {
    match value {
        Bson::MinKey => 0,
        Bson::Null | Bson::Undefined => 1,
        Bson::Int32(_) | Bson::Int64(_) | Bson::Double(_) | Bson::Decimal128(_) => 2,
        Bson::String(_) | Bson::Symbol(_) => 3,
        Bson::Document(_) => 4,
        Bson::Array(_) => 5,
        Bson::Binary(_) => 6,
        Bson::ObjectId(_) => 7,
        Bson::Boolean(_) => 8,
        Bson::DateTime(_) => 9,
        Bson::Timestamp(_) => 10,
        Bson::MaxKey => 12,
        _ => 11,
    }
}

#[cfg(test)]
mod tests {
    use bson::{doc, oid::ObjectId};

    use super::*;

    #[test]
    fn keys_are_ordered_by_type_and_then_by_value() {
        let keys = [
            Bson::MinKey,
            Bson::Int32(2),
            Bson::Double(2.5),
            Bson::Int64(10),
            "B".into(),
            "a".into(),
            StoredId::Opaque(b"\x02\x03\0\0\0a\xfe\0".into()).to_bson(),
            StoredId::Opaque(b"\x02\x03\0\0\0a\xff\0".into()).to_bson(),
            "b".into(),
            doc! { "shop": 2 }.into(),
            doc! { "shop": 10 }.into(),
            bson::Uuid::from_bytes([1; 16]).into(),
            bson::Uuid::from_bytes([200; 16]).into(),
            ObjectId::from_bytes([0; 12]).into(),
            Bson::MaxKey,
        ];
        for pair in keys.map(PrimaryKey::from_bson).windows(2) {
            assert!(pair[0] < pair[1], "{pair:?}");
        }
    }
}
