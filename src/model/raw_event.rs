//! Events in their stored form.
//!
//! A decoded document with many small fields is 10 to 20 times larger than its BSON, and decoding
//! it costs more than the rest of a delivery. The relay therefore keeps events raw, and decodes
//! them only for user code and CEL expressions.

use std::{
    fmt,
    ops::Deref,
    sync::{Arc, Mutex, OnceLock, Weak},
};

use bson::{
    Bson, Document, RawBson, RawBsonRef, RawDocument, RawDocumentBuf,
    error::Error as BsonError,
    raw::{CStr, cstr},
};

use super::{
    entity_fields::EntityFields,
    lock::lock,
    row::{Change, EventData, EventKind, NamedEvent, event_name_error},
};

/// The assumed size of decoded headers, as a multiple of their BSON.
const DECODED_SIZE_FACTOR: usize = 16;

/// A validated event. Only the fields that every delivery needs are decoded.
pub(crate) struct RawEvent {
    /// The row's `event` document.
    fields: RawDocumentBuf,
    /// `None` for an entity change.
    name: Option<Arc<str>>,
    headers: Document,
    /// The payload as its writer encoded it, if that was JSON. `fields` may have rounded numbers.
    payload_json: Option<Box<str>>,
    size: usize,
    /// Shared by the live [`Decoded`] handles.
    shared: Mutex<Weak<OnceLock<EventData>>>,
    /// Set by [`change`](Self::change).
    retained: OnceLock<Box<EventData>>,
}

/// Dereferences to the decoded event, decoding it on first use.
pub(crate) struct Decoded<'a> {
    raw: &'a RawEvent,
    event: Arc<OnceLock<EventData>>,
}

impl RawEvent {
    /// Encodes `event`. Fails on data that BSON cannot represent, such as a NUL in a key.
    pub(crate) fn encode(event: &EventData) -> Result<Self, BsonError> {
        let mut fields = RawDocumentBuf::new();
        let name = match event {
            EventData::Change(change) => {
                let origin = change.origin.as_ref().map(RawDocumentBuf::try_from);
                let origin = origin.transpose()?.map_or(RawBson::Null, RawBson::Document);
                fields.append(cstr!("origin"), origin);
                fields.append(cstr!("state"), RawDocumentBuf::try_from(&change.state)?);
                fields.append(cstr!("trailers"), to_raw(&change.trailers)?);
                fields.append(cstr!("input"), to_raw(&change.input)?);
                None
            }
            EventData::Named(named) => {
                fields.append(cstr!("name"), named.name.as_str());
                fields.append(cstr!("payload"), to_raw(&named.payload)?);
                fields.append(cstr!("key"), to_raw(&named.key)?);
                Some(named.name.as_str())
            }
        };
        let headers = RawDocumentBuf::try_from(event.headers())?;
        Self::new(fields, name, Some(&headers))
    }

    /// Validates and copies a row's `event` and `headers`. The error describes the problem.
    pub(crate) fn parse(
        fields: &RawDocument,
        headers: Option<&RawDocument>,
    ) -> Result<Self, String> {
        validate(RawBsonRef::Document(fields))
            .map_err(|error| format!("event is invalid BSON: {error}"))?;
        let name = match get(fields, "state") {
            RawBsonRef::Document(_) => match get(fields, "origin") {
                RawBsonRef::Document(_) | RawBsonRef::Null => None,
                _ => return Err("event.origin is neither a document nor null".into()),
            },
            RawBsonRef::Null => Some(parse_name(get(fields, "name"))?),
            _ => return Err("event.state is not a document".into()),
        };
        // The event is valid, so only the headers can fail.
        Self::new(fields.to_owned(), name, headers)
            .map_err(|error| format!("headers is invalid BSON: {error}"))
    }

    fn new(
        fields: RawDocumentBuf,
        name: Option<&str>,
        headers: Option<&RawDocument>,
    ) -> Result<Self, BsonError> {
        let headers_size = headers.map_or(0, |headers| headers.as_bytes().len());
        let headers = headers.map(Document::try_from).transpose()?;
        Ok(Self {
            name: name.map(Arc::from),
            headers: headers.unwrap_or_default(),
            size: fields.as_bytes().len() + headers_size * DECODED_SIZE_FACTOR,
            fields,
            payload_json: None,
            shared: Mutex::default(),
            retained: OnceLock::new(),
        })
    }

    #[cfg(feature = "sql")]
    pub(crate) fn set_payload_json(&mut self, json: &str) {
        self.size += json.len();
        self.payload_json = Some(json.into());
    }

    /// Returns the payload or the `full_event` as JSON, if the payload was stored as JSON.
    pub(crate) fn original_json(&self, full_event: bool) -> Option<String> {
        let payload = self.payload_json.as_deref()?;
        if !full_event {
            return Some(payload.to_owned());
        }
        let [name, key] =
            ["name", "key"].map(|field| serde_json::json!(get(&self.fields, field).as_str()));
        Some(format!(
            r#"{{"name":{name},"payload":{payload},"key":{key}}}"#
        ))
    }

    pub(crate) fn kind(&self) -> EventKind {
        match self.name {
            None => EventKind::Change,
            Some(_) => EventKind::Named,
        }
    }

    /// Returns the name of a named event, or `None` for an entity change.
    pub(crate) fn name(&self) -> Option<&Arc<str>> {
        self.name.as_ref()
    }

    /// Returns the identity of the changed entity or the key of a named event, or null.
    pub(crate) fn entity_id(&self, names: &EntityFields) -> Bson {
        let id = match get(&self.fields, "state") {
            RawBsonRef::Document(state) => get(state, &names.id),
            _ => get(&self.fields, "key"),
        };
        // The conversion cannot fail, because the event was validated.
        Bson::try_from(id).unwrap_or_default()
    }

    pub(crate) fn headers(&self) -> &Document {
        &self.headers
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// Returns the row's `event` document as it is stored.
    pub(crate) fn fields(&self) -> &RawDocument {
        &self.fields
    }

    /// Returns the default payload, which a label can override.
    pub(crate) fn payload(&self) -> RawBsonRef<'_> {
        match self.kind() {
            EventKind::Change => get(&self.fields, "state"),
            EventKind::Named => get(&self.fields, "payload"),
        }
    }

    /// Returns `true` if the entity existed before this change.
    pub(crate) fn has_origin(&self) -> bool {
        get(&self.fields, "origin").as_document().is_some()
    }

    /// Returns `true` if the new state has a deletion field that is not null or `false`.
    pub(crate) fn is_deleted(&self, names: &EntityFields) -> bool {
        let state = get(&self.fields, "state").as_document();
        let flag = state.map_or(RawBsonRef::Null, |state| get(state, &names.deleted));
        !matches!(flag, RawBsonRef::Null | RawBsonRef::Boolean(false))
    }

    /// Returns all fields except the headers, in the order in which they are published.
    pub(crate) fn to_document(&self) -> RawDocumentBuf {
        let keys: &[&CStr] = match self.kind() {
            EventKind::Change => &[
                cstr!("origin"),
                cstr!("state"),
                cstr!("trailers"),
                cstr!("input"),
            ],
            EventKind::Named => &[cstr!("name"), cstr!("payload"), cstr!("key")],
        };
        let keys = keys.iter();
        keys.map(|key| (*key, get(&self.fields, key.as_str())))
            .collect()
    }

    /// Returns a handle to the decoded event. Handles that exist at the same time share one copy,
    /// which is freed with the last of them.
    pub(crate) fn decoded(&self) -> Decoded<'_> {
        let mut shared = lock(&self.shared);
        let event = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&event);
        Decoded { raw: self, event }
    }

    /// Returns the entity change, which then stays decoded until the row is dropped.
    pub(crate) fn change(&self) -> Option<&Change> {
        if self.kind() == EventKind::Named {
            return None;
        }
        match &**self.retained.get_or_init(|| Box::new(self.decode())) {
            EventData::Change(change) => Some(change),
            EventData::Named(_) => None,
        }
    }

    fn decode(&self) -> EventData {
        // The conversions cannot fail, because the event was validated.
        let value = |key| Bson::try_from(get(&self.fields, key)).unwrap_or_default();
        let document = |key| Document::try_from(get(&self.fields, key).as_document()?).ok();
        let headers = self.headers.clone();
        match &self.name {
            None => EventData::Change(Change {
                origin: document("origin"),
                state: document("state").unwrap_or_default(),
                trailers: value("trailers"),
                input: value("input"),
                headers,
            }),
            Some(name) => EventData::Named(NamedEvent {
                name: name.to_string(),
                payload: value("payload"),
                key: value("key"),
                headers,
            }),
        }
    }
}

impl Deref for Decoded<'_> {
    type Target = EventData;

    fn deref(&self) -> &EventData {
        self.event.get_or_init(|| self.raw.decode())
    }
}

impl fmt::Debug for RawEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.decoded().fmt(f)
    }
}

/// Converts a value to raw BSON, without cloning it first if it is a document.
pub(crate) fn to_raw(value: &Bson) -> Result<RawBson, BsonError> {
    match value {
        Bson::Document(document) => RawDocumentBuf::try_from(document).map(RawBson::Document),
        other => other.clone().try_into(),
    }
}

/// Returns a field of a validated document, or null if it is missing.
fn get<'a>(document: &'a RawDocument, key: &str) -> RawBsonRef<'a> {
    document.get(key).ok().flatten().unwrap_or(RawBsonRef::Null)
}

fn parse_name(name: RawBsonRef<'_>) -> Result<&str, String> {
    match name {
        RawBsonRef::String(name) => match event_name_error(name) {
            Some(problem) => Err(format!("invalid event.name {name:?}: {problem}")),
            None => Ok(name),
        },
        RawBsonRef::Null => Err(
            "event has neither state (for an entity change) nor name (for a named event)".into(),
        ),
        _ => Err("event.name is not a string".into()),
    }
}

/// Fails if decoding `value` would fail. The server limits the depth of the recursion.
pub(crate) fn validate(value: RawBsonRef<'_>) -> Result<(), BsonError> {
    let document = match value {
        RawBsonRef::Array(values) => return values.into_iter().try_for_each(|it| validate(it?)),
        RawBsonRef::Document(document) => document,
        RawBsonRef::JavaScriptCodeWithScope(code) => code.scope,
        _ => return Ok(()),
    };
    document.iter().try_for_each(|field| validate(field?.1))
}

#[cfg(test)]
mod tests;
