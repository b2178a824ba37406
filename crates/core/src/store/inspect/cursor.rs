//! Where a list continues, and the text that stands for it.

use std::{collections::BTreeMap, fmt, str::FromStr};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};

use super::{Place, RowQuery};
use crate::{
    error::{Error, Result},
    model::{canonical, row::Date},
};

/// Stands for an outbox. It is shorter than the name, since a URL may have many.
type OutboxHash = u64;

/// The position after a page of a list. See `Admin::list_after`.
///
/// It converts to and from opaque, URL-safe text, which contains a row id but nothing of an event.
/// It holds nothing open in the database, and does not expire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// Identifies the order of the list, without which a place has no meaning.
    order: u8,
    /// When the first page was read, by the server's clock.
    #[doc(hidden)]
    pub started: Date,
    /// Primary keys cannot be compared across outboxes, so each has its own position.
    marks: BTreeMap<OutboxHash, Mark>,
}

/// The position of a list in one outbox. The default is its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Mark {
    /// The list is complete up to and including this place.
    pub(super) after: Option<Place>,
    /// Set within the rows of a key, which are sorted once they were all found.
    pub(super) in_key: Option<KeyMark>,
}

/// A position among the rows of a key that lie between [`Mark::after`] and `end`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct KeyMark {
    /// Where the search for them stopped, unless it was complete.
    pub(super) end: Option<Place>,
    pub(super) last: KeyPlace,
}

/// A place in sequence order. Rows without a number follow, in the order they became due.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(super) struct KeyPlace {
    pub(super) seq: i64,
    pub(super) due: Place,
}

impl Mark {
    /// Returns `true` if this is among rows of a key whose search stopped early, so that rows which
    /// precede them in sequence order may follow.
    pub fn is_in_partial_key(&self) -> bool {
        self.in_key.as_ref().is_some_and(|mark| mark.end.is_some())
    }
}

impl Cursor {
    /// Returns the start of the list that `filter` selects.
    #[doc(hidden)]
    pub fn new(filter: &RowQuery, started: Date) -> Self {
        Self {
            order: order_code(filter),
            started,
            marks: BTreeMap::new(),
        }
    }

    /// Fails if the cursor is from a list with another order than that of `filter`.
    #[doc(hidden)]
    pub fn check(&self, filter: &RowQuery) -> Result<()> {
        if self.order == order_code(filter) {
            return Ok(());
        }
        Err(invalid("it belongs to another search"))
    }

    #[doc(hidden)]
    pub fn mark(&self, outbox: &str) -> Mark {
        self.marks.get(&hash(outbox)).cloned().unwrap_or_default()
    }

    #[doc(hidden)]
    pub fn advance(&mut self, outbox: &str, mark: Mark) {
        self.marks.insert(hash(outbox), mark);
    }
}

fn order_code(filter: &RowQuery) -> u8 {
    (filter.order() as u8) << 2 | u8::from(filter.key.is_some()) << 1 | u8::from(filter.newest)
}

fn hash(outbox: &str) -> OutboxHash {
    let digest = canonical::digest(outbox.as_bytes());
    u64::from_be_bytes(std::array::from_fn(|index| digest[index]))
}

fn invalid(problem: &str) -> Error {
    let expected =
        format!("{problem}; pass the cursor of the previous page, or none to start over");
    Error::setting("after", "argument", "…", expected)
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fields = (self.order, self.started.0, &self.marks);
        let bytes = rmp_serde::to_vec(&fields).map_err(|_| fmt::Error)?;
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Cursor {
    type Err = Error;

    /// Returns [`Error::Setting`] unless `text` is that of a cursor.
    fn from_str(text: &str) -> Result<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok();
        let fields = bytes.and_then(|bytes| rmp_serde::from_slice(&bytes).ok());
        let (order, started, marks) = fields.ok_or_else(|| invalid("it is not a whole cursor"))?;
        Ok(Self {
            order,
            started: Date(started),
            marks,
        })
    }
}

#[cfg(test)]
mod tests {
    use bson::{Bson, doc, oid::ObjectId};

    use super::*;
    use crate::store::{StoredId, inspect::PrimaryKey};

    #[test]
    fn text_round_trips_only_if_it_is_whole() {
        let keys = [
            Bson::Int64(7),
            Bson::Int32(7),
            "чай".into(),
            bson::Uuid::new().into(),
            ObjectId::new().into(),
            doc! { "shop": 1 }.into(),
            StoredId::Opaque(vec![2, 2, 0, 0, 0, 0xff, 0]).to_bson(),
            Bson::MaxKey,
        ];
        let mut cursor = Cursor::new(&RowQuery::default(), Date(1000));
        for (time, key) in (0..).zip(keys.map(PrimaryKey::from_bson)) {
            let place = Place { time, key };
            let in_key = KeyMark {
                end: Some(place.clone()),
                last: KeyPlace {
                    seq: 3,
                    due: place.clone(),
                },
            };
            let mark = Mark {
                after: Some(place),
                in_key: Some(in_key).filter(|_| time % 2 == 0),
            };
            cursor.advance(&format!("outbox{time}"), mark);
        }

        let text = cursor.to_string();
        assert_eq!(text.parse::<Cursor>().unwrap(), cursor);
        for length in 0..text.len() {
            assert!(text[..length].parse::<Cursor>().is_err(), "{length}");
        }
    }
}
