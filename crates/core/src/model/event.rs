//! Decoded events: an entity change, or a named payload.

pub mod source_record;

use bson::{Bson, Document, doc};

/// An entity change, the input of a label's condition and payload.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Change {
    /// The complete entity before the change, or `None` if it was just created.
    pub origin: Option<Document>,
    /// The entity after the change, including its
    /// [version](crate::model::entity_fields::EntityFields).
    pub state: Document,
    /// Extra data that the operation attached to the event. Not stored in the entity.
    pub trailers: Bson,
    /// The input of the operation.
    pub input: Bson,
    /// Headers for every message rendered from this change.
    pub headers: Document,
}

impl Change {
    #[doc(hidden)]
    pub fn created(state: Document) -> Self {
        Self {
            origin: None,
            state,
            trailers: Bson::Null,
            input: Bson::Null,
            headers: Document::new(),
        }
    }

    #[doc(hidden)]
    pub fn changed(origin: Document, state: Document) -> Self {
        Self {
            origin: Some(origin),
            ..Self::created(state)
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct NamedEvent {
    /// The event name, which `Message::label` returns.
    pub name: String,
    pub payload: Bson,
    /// Set if the payload is opaque bytes. It is then a [`Bson::Binary`].
    pub content_type: Option<String>,
    /// The id of the related entity, or null.
    pub key: Bson,
    pub headers: Document,
}

/// In characters. Leaves room for the component prefix in an exchange name.
pub const MAX_NAME_LEN: usize = 128;

/// The characters that [`event_name_error`] refuses, for the databases to refuse them too.
pub const NOT_IN_NAME: &str = "*/ \t\n\u{b}\u{c}\r\u{85}\u{a0}\u{1680}\u{2000}\u{2001}\
    \u{2002}\u{2003}\u{2004}\u{2005}\u{2006}\u{2007}\u{2008}\u{2009}\u{200a}\u{2028}\u{2029}\
    \u{202f}\u{205f}\u{3000}";

/// Returns why `name` is not a valid event name, if it is not.
pub fn event_name_error(name: &str) -> Option<&'static str> {
    if name.is_empty() {
        Some("it is empty")
    } else if name.contains(char::is_whitespace) {
        Some("it contains whitespace")
    } else if name.contains('*') {
        Some("it contains `*`, which is the wildcard in patterns")
    } else if name.contains('/') {
        Some("it contains `/`, which separates sink and label")
    } else if name.chars().count() > MAX_NAME_LEN {
        Some("it is longer than 128 characters")
    } else {
        None
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum EventData {
    Change(Change),
    Named(NamedEvent),
}

/// The top-level fields available to CEL expressions and redaction paths.
pub(crate) const EVENT_FIELDS: [&str; 7] = [
    "origin", "state", "trailers", "input", "payload", "key", "headers",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventKind {
    Change,
    Named,
}

impl From<Change> for EventData {
    fn from(change: Change) -> Self {
        Self::Change(change)
    }
}

impl EventData {
    pub fn headers(&self) -> &Document {
        match self {
            Self::Change(change) => &change.headers,
            Self::Named(named) => &named.headers,
        }
    }

    pub fn headers_mut(&mut self) -> &mut Document {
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
