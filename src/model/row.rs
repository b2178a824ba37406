//! Outbox rows and their events, independent of the storage format.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bson::{Bson, DateTime, Document, doc, oid::ObjectId};
use serde::{Serialize, Serializer};
use uuid::Uuid;

use super::{lane::LANES, raw_event::RawEvent};
use crate::telemetry::log::Escaped;

/// An entity change, the input of a label's condition and payload.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Change {
    /// The complete entity before the change, or `None` if it was just created.
    pub origin: Option<Document>,
    /// The entity after the change, including its [version](crate::EntityFields).
    pub state: Document,
    /// Extra data that the operation attached to the event. Not stored in the entity.
    pub trailers: Bson,
    /// The input of the operation.
    pub input: Bson,
    /// Headers for every message rendered from this change.
    pub headers: Document,
}

impl Change {
    pub(crate) fn created(state: Document) -> Self {
        Self {
            origin: None,
            state,
            trailers: Bson::Null,
            input: Bson::Null,
            headers: Document::new(),
        }
    }

    pub(crate) fn changed(origin: Document, state: Document) -> Self {
        Self {
            origin: Some(origin),
            ..Self::created(state)
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NamedEvent {
    /// Used as the message's label.
    pub(crate) name: String,
    pub(crate) payload: Bson,
    /// Set if the payload is opaque bytes. It is then a [`Bson::Binary`].
    pub(crate) content_type: Option<String>,
    /// The id of the related entity, or null.
    pub(crate) key: Bson,
    pub(crate) headers: Document,
}

/// In characters. Leaves room for the component prefix in an exchange name.
pub(crate) const MAX_NAME_LEN: usize = 128;

/// The characters that [`event_name_error`] refuses, for the databases to refuse them too.
pub(crate) const NOT_IN_NAME: &str = "*/ \t\n\u{b}\u{c}\r\u{85}\u{a0}\u{1680}\u{2000}\u{2001}\
    \u{2002}\u{2003}\u{2004}\u{2005}\u{2006}\u{2007}\u{2008}\u{2009}\u{200a}\u{2028}\u{2029}\
    \u{202f}\u{205f}\u{3000}";

pub(crate) fn event_name_error(name: &str) -> Option<&'static str> {
    match name {
        "" => Some("it is empty"),
        _ if name.contains(char::is_whitespace) => Some("it contains whitespace"),
        _ if name.contains('*') => Some("it contains `*`, which is the wildcard in patterns"),
        _ if name.contains('/') => Some("it contains `/`, which separates sink and label"),
        _ if name.chars().count() > MAX_NAME_LEN => Some("it is longer than 128 characters"),
        _ => None,
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum EventData {
    Change(Change),
    Named(NamedEvent),
}

/// The top-level fields available to CEL expressions and redaction paths.
pub(crate) const EVENT_FIELDS: [&str; 7] = [
    "origin", "state", "trailers", "input", "payload", "key", "headers",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum EventKind {
    Change,
    Named,
}

impl From<Change> for EventData {
    fn from(change: Change) -> Self {
        Self::Change(change)
    }
}

impl EventData {
    pub(crate) fn headers(&self) -> &Document {
        match self {
            Self::Change(change) => &change.headers,
            Self::Named(named) => &named.headers,
        }
    }

    pub(crate) fn headers_mut(&mut self) -> &mut Document {
        match self {
            Self::Change(change) => &mut change.headers,
            Self::Named(named) => &mut named.headers,
        }
    }

    /// Returns all fields except the headers, in the order in which they are published.
    pub(crate) fn into_document(self) -> Document {
        match self {
            Self::Change(change) => doc! {
                "origin": change.origin,
                "state": change.state,
                "trailers": change.trailers,
                "input": change.input,
            },
            Self::Named(named) => {
                let mut fields = doc! {
                    "name": named.name,
                    "payload": named.payload,
                    "key": named.key,
                };
                if let Some(content_type) = named.content_type {
                    fields.insert("contentType", content_type);
                }
                fields
            }
        }
    }
}

/// An event as stored in the outbox. Messages are rendered from it at delivery time.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone, PartialEq))]
pub(crate) struct Row {
    pub(crate) id: RowId,
    /// The partition, below [`LANES`]. It selects an instance and implies no order.
    pub(crate) lane: u8,
    /// Until this time, in Unix milliseconds, only the writer may publish the row.
    pub(crate) pending: i64,
    /// Set if the writer numbered the row. Always `None` for a scheduled row.
    pub(crate) sequence: Option<Sequence>,
    /// When a scheduled row is due, in Unix milliseconds. Never later than `pending`.
    pub(crate) not_before: Option<i64>,
    /// Set by a store that does not [derive](Stamp::derive) the stamp from `pending` and `lane`.
    pub(crate) stamp: Option<Stamp>,
    pub(crate) event: RawEvent,
    /// Whether Toa delivers and finishes the row, so that we must not modify it.
    pub(crate) is_toa_managed: bool,
    /// The calls and events that led Toa to write the row. Toa detects cycles by them.
    pub(crate) trail: Vec<String>,
}

/// The maximum length of an ordering key, in bytes.
pub(crate) const MAX_KEY_LEN: usize = 255;

/// A row's position among the rows of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sequence {
    pub(crate) key: Arc<str>,
    /// Starts at 1 and increases in commit order.
    pub(crate) number: i64,
}

impl Row {
    /// Returns the id's timestamp in Unix milliseconds, or `pending` if the id has none.
    pub(crate) fn created_at(&self) -> i64 {
        self.id.timestamp_millis().unwrap_or(self.pending)
    }

    pub(crate) fn to_ref(&self) -> RowRef {
        RowRef {
            id: self.id.clone(),
            stamp: self.stamp.or(Stamp::derive(self.pending, self.lane)),
        }
    }
}

/// Tells a row from other rows that had or will have its id, as after a failover or truncation.
///
/// It is computed from fields that are set when the row is inserted, and that we never update.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Stamp(pub(crate) i64);

impl Stamp {
    /// Returns `None` if `pending` is millions of years away.
    pub(crate) fn derive(pending: i64, lane: u8) -> Option<Self> {
        Some(Self(pending.checked_mul(LANES.into())? + i64::from(lane)))
    }

    /// Returns the `pending` and `lane` of a derived stamp.
    pub(crate) fn parts(self) -> (i64, i64) {
        let lanes = LANES.into();
        (self.0.div_euclid(lanes), self.0.rem_euclid(lanes))
    }
}

/// Refers to a row that was read. Ids can repeat, so remember this rather than the id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RowRef<Id = RowId> {
    pub(crate) id: Id,
    /// `None` refers to any row with the id. A row that can be delivered has a stamp.
    pub(crate) stamp: Option<Stamp>,
}

impl<Id: PartialEq> RowRef<Id> {
    /// Refers to whichever row has `id`, for an update that depends only on the row's own state.
    pub(crate) fn any(id: Id) -> Self {
        Self { id, stamp: None }
    }

    /// Returns `true` if this refers to the row that `current` was read from.
    pub(crate) fn matches(&self, current: &Self) -> bool {
        self.id == current.id && (self.stamp.is_none() || self.stamp == current.stamp)
    }
}

/// Formats the id for a log message, with control characters escaped.
impl fmt::Display for RowRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Escaped(&self.id).fmt(f)
    }
}

/// The `_id` of a row. This crate generates UUIDv7 ids; other writers may use any variant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum RowId {
    /// A UUID, BSON binary subtype 4.
    Uuid(Uuid),
    /// An ObjectId.
    ObjectId(ObjectId),
    /// An arbitrary string. It stays a string even if it looks like a UUID.
    Text(String),
}

impl RowId {
    /// Generates a UUIDv7 that sorts after all ids previously generated by this process.
    pub fn new() -> Self {
        Self::Uuid(Uuid::now_v7())
    }

    /// Returns the timestamp embedded in the id, in Unix milliseconds, if it has one.
    pub fn timestamp_millis(&self) -> Option<i64> {
        match self {
            Self::Uuid(id) => uuid_time(id),
            Self::ObjectId(id) => Some(id.timestamp().timestamp_millis()),
            Self::Text(text) => Uuid::try_parse(text).ok().as_ref().and_then(uuid_time),
        }
    }
}

fn uuid_time(id: &Uuid) -> Option<i64> {
    let (seconds, nanos) = id.get_timestamp()?.to_unix();
    i64::try_from(seconds * 1000 + u64::from(nanos / 1_000_000)).ok()
}

impl Default for RowId {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Display for RowId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Uuid(id) => id.fmt(f),
            Self::ObjectId(id) => id.fmt(f),
            Self::Text(text) => f.write_str(text),
        }
    }
}

/// A recorded instant, in Unix milliseconds. Displays and serializes as
/// [RFC 3339](Self::to_rfc3339), or as a number if out of range.
///
/// Scheduling arithmetic uses `i64`. [`DateTime`] is only for reading and writing BSON, which
/// includes the structs that are stored through serde.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Date(pub(crate) i64);

impl Date {
    pub(crate) fn now() -> Self {
        Self(now_millis())
    }

    /// Returns the time since `earlier`, or zero if that is later.
    pub(crate) fn duration_since(self, earlier: Self) -> Duration {
        let millis = self.0.saturating_sub(earlier.0);
        Duration::from_millis(millis.try_into().unwrap_or(0))
    }

    /// Formats as `2026-01-02T03:04:05.000Z`. The width is fixed, so text order is time order.
    ///
    /// Returns `None` outside the years 0 to 9999, which RFC 3339 cannot represent.
    pub(crate) fn to_rfc3339(self) -> Option<String> {
        if !(-62_167_219_200_000..=253_402_300_799_999).contains(&self.0) {
            return None;
        }
        let millis = self.0.rem_euclid(1000);
        let seconds = DateTime::from_millis(self.0 - millis)
            .try_to_rfc3339_string()
            .ok()?;
        Some(format!("{}.{millis:03}Z", seconds.strip_suffix('Z')?))
    }
}

impl From<DateTime> for Date {
    fn from(date: DateTime) -> Self {
        Self(date.timestamp_millis())
    }
}

impl From<SystemTime> for Date {
    fn from(time: SystemTime) -> Self {
        DateTime::from_system_time(time).into()
    }
}

impl From<Date> for SystemTime {
    fn from(date: Date) -> Self {
        DateTime::from_millis(date.0).to_system_time()
    }
}

impl From<Date> for Bson {
    fn from(date: Date) -> Self {
        DateTime::from_millis(date.0).into()
    }
}

impl fmt::Display for Date {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.to_rfc3339() {
            Some(date) => f.write_str(&date),
            None => self.0.fmt(f),
        }
    }
}

impl Serialize for Date {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

pub(crate) fn random_lane() -> u8 {
    rand::random_range(0..LANES)
}

pub(crate) fn now_millis() -> i64 {
    DateTime::now().timestamp_millis()
}
