//! What is stored, field by field. How it is spelled in the collection is the store's business.

use std::fmt;

use bson::{Bson, DateTime, Document, doc, oid::ObjectId};
use serde::{Serialize, Serializer};
use uuid::Uuid;

/// A change of an entity: all that the condition and the payload of a label may look at.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Change {
    /// The record before the change; none when the entity did not exist. Not a diff.
    pub origin: Option<Document>,
    /// The record after the change, `_version` included.
    pub state: Document,
    /// What the operation attached for its events; never stored in the entity.
    pub trailers: Bson,
    /// The operation's input, as it came.
    pub input: Bson,
    /// Headers of every message that is made of it, whatever its label and sink.
    pub headers: Document,
}

impl Change {
    /// Of an entity that did not exist before.
    pub(crate) fn created(state: Document) -> Self {
        Self {
            origin: None,
            state,
            trailers: Bson::Null,
            input: Bson::Null,
            headers: Document::new(),
        }
    }

    /// Of an entity from `origin` to `state`.
    pub(crate) fn changed(origin: Document, state: Document) -> Self {
        Self {
            origin: Some(origin),
            ..Self::created(state)
        }
    }
}

/// A message that a service sends by a name of its own.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NamedEvent {
    /// Stands where the messages of changes have their label.
    pub(crate) name: String,
    pub(crate) payload: Bson,
    /// The entity it is about; null where that is not said.
    pub(crate) key: Bson,
    pub(crate) headers: Document,
}

/// The longest name of a message, in letters: with the component before it, it still is the name of an exchange.
const MAX_NAME_LEN: usize = 128;

/// Why a message cannot have this name.
pub(crate) fn event_name_error(name: &str) -> Option<&'static str> {
    match name {
        "" => Some("it is empty"),
        _ if name.contains(char::is_whitespace) => Some("it has a blank"),
        _ if name.contains('*') => Some("it has a star, which stands for anything in patterns"),
        _ if name.contains('/') => Some("it has a slash, which parts a sink from a label"),
        _ if name.chars().count() > MAX_NAME_LEN => Some("it is longer than 128 letters"),
        _ => None,
    }
}

/// What an event says.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum EventData {
    /// An entity changed. Labels make messages of it.
    Change(Change),
    /// A message, as it is.
    Named(NamedEvent),
}

/// What an event has, as expressions and redactions call it.
pub(crate) const EVENT_FIELDS: [&str; 7] = [
    "origin", "state", "trailers", "input", "payload", "key", "headers",
];

/// Which of the two an event is. Changes owe the routes of labels, messages by name those of names.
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
    pub(crate) fn kind(&self) -> EventKind {
        match self {
            Self::Change(_) => EventKind::Change,
            Self::Named(_) => EventKind::Named,
        }
    }

    /// Headers of every message that is made of it.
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

    /// What a message carries of it, unless a label says otherwise.
    pub(crate) fn payload(&self) -> Bson {
        match self {
            Self::Change(change) => change.state.clone().into(),
            Self::Named(named) => named.payload.clone(),
        }
    }

    /// All that it says, but for its headers, in the order in which its fields are published.
    pub(crate) fn into_document(self) -> Document {
        match self {
            Self::Change(change) => doc! {
                "origin": change.origin,
                "state": change.state,
                "trailers": change.trailers,
                "input": change.input,
            },
            Self::Named(named) => doc! {
                "name": named.name,
                "payload": named.payload,
                "key": named.key,
            },
        }
    }

    /// The `_id` of the entity it is about; null where nobody knows.
    pub(crate) fn entity_id(&self) -> &Bson {
        match self {
            Self::Change(change) => change.state.get("_id").unwrap_or(&Bson::Null),
            Self::Named(named) => &named.key,
        }
    }
}

/// One event as it stands in the outbox collection. It holds the event, not the messages that are made of it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Row {
    /// Its identity, and with the label the identity of every message that is made of it.
    pub(crate) id: RowId,
    /// Which replica delivers it, below [`LANES`](crate::LANES); not an ordering.
    pub(crate) lane: u8,
    /// Milliseconds since the epoch: nobody but its writer publishes it before. Not when it was
    /// written.
    pub(crate) pending: i64,
    /// What happened.
    pub(crate) event: EventData,
}

impl Row {
    /// When it was made, in milliseconds since the epoch, by its writer's clock; its `pending` where its id does not tell.
    pub(crate) fn created_at(&self) -> i64 {
        self.id.timestamp_millis().unwrap_or(self.pending)
    }
}

/// The `_id` of a row. Ours are v7 UUIDs; rows of other writers are taken as they come.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RowId {
    /// A UUID, BSON binary subtype 4.
    Uuid(Uuid),
    /// An ObjectId.
    ObjectId(ObjectId),
    /// A string of any content, 32 hexadecimal digits included.
    Text(String),
}

impl RowId {
    /// A new one, later than every one this process made before.
    pub fn new() -> Self {
        Self::Uuid(Uuid::now_v7())
    }

    /// When the row was made according to its id, in milliseconds since the epoch; none if the id
    /// does not tell.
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

/// A moment, in milliseconds since the epoch; as text it is as RFC 3339 has it, or a number where it is beyond every calendar.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Date(pub(crate) i64);

impl From<DateTime> for Date {
    fn from(date: DateTime) -> Self {
        Self(date.timestamp_millis())
    }
}

impl From<Date> for Bson {
    fn from(date: Date) -> Self {
        DateTime::from_millis(date.0).into()
    }
}

impl fmt::Display for Date {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match DateTime::from_millis(self.0).try_to_rfc3339_string() {
            Ok(date) => f.write_str(&date),
            Err(_) => self.0.fmt(f),
        }
    }
}

impl Serialize for Date {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Milliseconds since the epoch by this machine's clock.
pub(crate) fn now_millis() -> i64 {
    DateTime::now().timestamp_millis()
}
