//! Where a list continues, and the text that stands for it.

use std::{collections::BTreeMap, fmt, str::FromStr};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bson::Bson;

use super::{Place, PrimaryKey, RowQuery};
use crate::{
    error::{Error, Result},
    model::{
        canonical,
        row::{Date, RowId},
    },
    store::StoredId,
};

/// Stands for an outbox. It is shorter than the name, since a URL may have many.
type OutboxHash = [u8; 6];

/// The position after a page of a list. See [`Admin::list_after`](crate::admin::Admin::list_after).
///
/// It converts to and from opaque, URL-safe text, which contains a row id but nothing of an event.
/// It holds nothing open in the database, and does not expire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// Identifies the order of the list, without which a place has no meaning.
    order: u8,
    /// When the first page was read, by the server's clock.
    pub(crate) started: Date,
    /// Primary keys cannot be compared across outboxes, so each has its own position.
    marks: BTreeMap<OutboxHash, Mark>,
}

/// The position of a list in one outbox. The default is its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    /// The list is complete up to and including this place.
    pub(super) after: Option<Place>,
    /// Set within the rows of a key, which are sorted once they were all found.
    pub(super) in_key: Option<KeyMark>,
}

/// A position among the rows of a key that lie between [`Mark::after`] and `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyMark {
    /// Where the search for them stopped, unless it was complete.
    pub(super) end: Option<Place>,
    pub(super) last: KeyPlace,
}

/// A place in sequence order. Rows without a number follow, in the order they became due.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyPlace {
    pub(super) seq: i64,
    pub(super) due: Place,
}

impl Mark {
    /// Returns `true` if this is among rows of a key whose search stopped early, so that rows which
    /// precede them in sequence order may follow.
    pub(crate) fn is_in_partial_key(&self) -> bool {
        self.in_key.as_ref().is_some_and(|mark| mark.end.is_some())
    }
}

impl Cursor {
    /// Returns the start of the list that `filter` selects.
    pub(crate) fn new(filter: &RowQuery, started: Date) -> Self {
        Self {
            order: order_code(filter),
            started,
            marks: BTreeMap::new(),
        }
    }

    /// Fails if the cursor is from a list with another order than that of `filter`.
    pub(crate) fn check(&self, filter: &RowQuery) -> Result<()> {
        if self.order == order_code(filter) {
            return Ok(());
        }
        Err(invalid("it belongs to another search"))
    }

    pub(crate) fn mark(&self, outbox: &str) -> Mark {
        self.marks.get(&hash(outbox)).cloned().unwrap_or_default()
    }

    pub(crate) fn advance(&mut self, outbox: &str, mark: Mark) {
        self.marks.insert(hash(outbox), mark);
    }
}

fn order_code(filter: &RowQuery) -> u8 {
    (filter.order() as u8) << 2 | u8::from(filter.key.is_some()) << 1 | u8::from(filter.newest)
}

fn hash(outbox: &str) -> OutboxHash {
    let digest = canonical::digest(outbox.as_bytes());
    std::array::from_fn(|index| digest[index])
}

fn invalid(problem: &str) -> Error {
    let expected =
        format!("{problem}; pass the cursor of the previous page, or none to start over");
    Error::setting("after", "argument", "…", expected)
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut writer = Writer(vec![self.order]);
        writer.number(self.started.0);
        writer.number(self.marks.len() as i64);
        for (outbox, mark) in &self.marks {
            writer.0.extend(outbox);
            writer.mark(mark);
        }
        f.write_str(&URL_SAFE_NO_PAD.encode(writer.0))
    }
}

impl FromStr for Cursor {
    type Err = Error;

    /// Returns [`Error::Setting`] unless `text` is that of a cursor.
    fn from_str(text: &str) -> Result<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok();
        let cursor = bytes.and_then(|bytes| Reader(&bytes).cursor());
        cursor.ok_or_else(|| invalid("it is not a whole cursor"))
    }
}

/// The first byte of an encoded [`PrimaryKey`].
mod tag {
    pub(super) const SERIAL: u8 = 0;
    pub(super) const UUID: u8 = 1;
    pub(super) const TEXT: u8 = 2;
    pub(super) const EXTENDED_JSON: u8 = 3;
}

struct Writer(Vec<u8>);

impl Writer {
    fn number(&mut self, number: i64) {
        self.0.extend(number.to_be_bytes());
    }

    fn text(&mut self, tag: u8, text: &str) {
        self.0.push(tag);
        self.0.extend((text.len() as u32).to_be_bytes());
        self.0.extend(text.as_bytes());
    }

    fn optional<T>(&mut self, value: Option<&T>, write: impl FnOnce(&mut Self, &T)) {
        self.0.push(value.is_some().into());
        if let Some(value) = value {
            write(self, value);
        }
    }

    fn place(&mut self, place: &Place) {
        self.number(place.time);
        match &place.key {
            PrimaryKey::Serial(id) => {
                self.0.push(tag::SERIAL);
                self.number(*id);
            }
            PrimaryKey::Stored(StoredId::Valid(RowId::Uuid(id))) => {
                self.0.push(tag::UUID);
                self.0.extend(id.as_bytes());
            }
            PrimaryKey::Stored(StoredId::Valid(RowId::Text(id))) => self.text(tag::TEXT, id),
            PrimaryKey::Stored(id) => {
                let json = id.to_bson().into_canonical_extjson();
                self.text(tag::EXTENDED_JSON, &json.to_string());
            }
        }
    }

    fn mark(&mut self, mark: &Mark) {
        self.optional(mark.after.as_ref(), Self::place);
        self.optional(mark.in_key.as_ref(), |writer, mark| {
            writer.optional(mark.end.as_ref(), Self::place);
            writer.number(mark.last.seq);
            writer.place(&mark.last.due);
        });
    }
}

/// Each method returns `None` if the bytes are not what [`Writer`] produces.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn bytes<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    fn byte(&mut self) -> Option<u8> {
        self.bytes().map(u8::from_be_bytes)
    }

    fn number(&mut self) -> Option<i64> {
        self.bytes().map(i64::from_be_bytes)
    }

    fn text(&mut self) -> Option<&'a str> {
        let length = u32::from_be_bytes(self.bytes()?);
        str::from_utf8(self.0.split_off(..length as usize)?).ok()
    }

    fn optional<T>(&mut self, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<Option<T>> {
        match self.byte()? {
            0 => Some(None),
            _ => read(self).map(Some),
        }
    }

    fn place(&mut self) -> Option<Place> {
        let time = self.number()?;
        let key: Bson = match self.byte()? {
            tag::SERIAL => self.number()?.into(),
            tag::UUID => bson::Uuid::from_bytes(self.bytes()?).into(),
            tag::TEXT => self.text()?.into(),
            tag::EXTENDED_JSON => {
                let json: serde_json::Value = serde_json::from_str(self.text()?).ok()?;
                json.try_into().ok()?
            }
            _ => return None,
        };
        let key = PrimaryKey::from_bson(key);
        Some(Place { time, key })
    }

    fn mark(&mut self) -> Option<Mark> {
        let after = self.optional(Self::place)?;
        let in_key = self.optional(|reader| {
            let end = reader.optional(Self::place)?;
            let last = KeyPlace {
                seq: reader.number()?,
                due: reader.place()?,
            };
            Some(KeyMark { end, last })
        })?;
        Some(Mark { after, in_key })
    }

    fn cursor(mut self) -> Option<Cursor> {
        let mut cursor = Cursor {
            order: self.byte()?,
            started: Date(self.number()?),
            marks: BTreeMap::new(),
        };
        for _ in 0..self.number()? {
            cursor.marks.insert(self.bytes()?, self.mark()?);
        }
        self.0.is_empty().then_some(cursor)
    }
}

#[cfg(test)]
mod tests {
    use bson::{doc, oid::ObjectId};

    use super::*;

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
