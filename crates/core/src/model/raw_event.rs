//! Events in their stored form.
//!
//! A decoded document with many small fields is 10 to 20 times larger than its BSON, and decoding
//! it costs more than the rest of a delivery. The relay therefore keeps events raw, and decodes
//! them only for user code and CEL expressions.

pub mod fields;
#[cfg(any(test, feature = "test-util"))]
mod fixtures;

use std::{
    borrow::Cow,
    fmt,
    ops::Deref,
    sync::{Arc, Mutex, OnceLock, Weak},
};

use bson::{
    Bson, Document, RawBinaryRef, RawBson, RawBsonRef, RawDocument, RawDocumentBuf,
    error::Error as BsonError,
    raw::{CStr, cstr},
    spec::BinarySubtype,
};
use bytes::Bytes;

use super::{
    entity_fields::EntityFields,
    event::{
        Change, EventData, EventKind, MAX_NAME_LEN, NamedEvent, event_name_error,
        source_record::SourceRecord,
    },
    json,
    payload::{Payload, to_shared},
};
use crate::{
    error::BoxError,
    util::{lock::lock, text::abbreviate},
};
use fields::Fields;

/// The assumed size of decoded headers, as a multiple of their BSON.
const DECODED_SIZE_FACTOR: usize = 16;

/// The largest event whose payload is converted to JSON when it is read. For a sink with another
/// encoding, that copy only takes up memory.
const MAX_CONVERTED_BYTES: usize = 16 << 10;

/// Converts a value to plain JSON, and fails if [`validate`] would.
type ToJson = fn(RawBsonRef<'_>) -> Result<Vec<u8>, BoxError>;

/// A validated event. Only the fields that every delivery needs are decoded.
pub struct RawEvent {
    /// `None` for an entity change.
    name: Option<Arc<str>>,
    payload: Payload,
    /// The default payload of a [`Payload::Bson`] as plain JSON, if validating it has produced
    /// that.
    json: Option<Bytes>,
    /// Null for a [`Payload::Bson`], which contains its key.
    key: RawBson,
    headers: Document,
    source: Option<Box<SourceRecord>>,
    size: usize,
    /// Shared by the live [`Decoded`] handles.
    shared: Mutex<Weak<OnceLock<EventData>>>,
    /// Set by [`change`](Self::change).
    retained: OnceLock<Box<EventData>>,
}

/// Dereferences to the decoded event, decoding it on first use.
pub struct Decoded<'a> {
    raw: &'a RawEvent,
    event: Arc<OnceLock<EventData>>,
}

impl RawEvent {
    /// Encodes `event`. Fails on data that BSON cannot represent, such as a NUL in a key.
    pub fn encode(event: &EventData) -> Result<Self, BsonError> {
        let headers = RawDocumentBuf::try_from(event.headers())?;

        match event {
            EventData::Named(NamedEvent {
                name,
                payload: Bson::Binary(binary),
                content_type: Some(content_type),
                key,
                ..
            }) => {
                let payload = Payload::Binary {
                    content_type: content_type.as_str().into(),
                    data: binary.bytes.clone().into(),
                };
                Self::new(Some(name), payload, to_raw(key)?, Some(&headers))
            }
            EventData::Named(named) => {
                let payload = Payload::Bson(encode_named(named)?);
                Self::new(Some(&named.name), payload, RawBson::Null, Some(&headers))
            }
            EventData::Change(change) => {
                let payload = Payload::Bson(encode_change(change)?);
                Self::new(None, payload, RawBson::Null, Some(&headers))
            }
        }
    }

    /// Validates and copies a row's `event` and `headers`. The error describes the problem.
    ///
    /// Parsing BSON is most of the cost of both validating and encoding a payload, and most sinks
    /// send JSON. So a document is validated by converting it with `to_json`, and that is kept.
    pub fn parse(
        event: &RawDocument,
        headers: Option<&RawDocument>,
        to_json: ToJson,
    ) -> Result<Self, String> {
        let fields = Fields::read(event).map_err(invalid_bson)?;
        let is_small = event.as_bytes().len() <= MAX_CONVERTED_BYTES;
        let json = validate_fields(&fields, is_small.then_some(to_json)).map_err(invalid_bson)?;
        let get = |name| fields.get(name).unwrap_or(RawBsonRef::Null);

        // An entity change has no name, but the entity's new `state` and, unless the entity is new,
        // its previous one in `origin`. Anything else is a named event.
        let name = match get("state") {
            RawBsonRef::Document(_) => match get("origin") {
                RawBsonRef::Document(_) | RawBsonRef::Null => None,
                _ => return Err("event.origin is neither a document nor null".into()),
            },
            // Rows from before format version 1 mark a binary payload with this `state`.
            RawBsonRef::Null | RawBsonRef::String("binary") => Some(parse_name(get("name"))?),
            _ => return Err("event.state is not a document".into()),
        };

        // Only a named event with bytes and a content type has a binary payload, and stores its key
        // separately. Any other event is kept as the whole document, which contains the key.
        let binary = name.and_then(|_| get("payload").as_binary());
        let (payload, key) = match (binary, get("contentType")) {
            (None, _) | (_, RawBsonRef::Null) => (Payload::Bson(event.to_owned()), RawBson::Null),
            (Some(binary), RawBsonRef::String(content_type)) => {
                let payload = Payload::binary(content_type, binary.bytes.to_vec())?;
                (payload, get("key").into())
            }
            (Some(_), _) => return Err("event.contentType is not a string".into()),
        };

        // The event is valid, so only the headers can fail.
        let mut event = Self::new(name, payload, key, headers)
            .map_err(|error| format!("headers is invalid BSON: {error}"))?;
        event.size += json.as_ref().map_or(0, Bytes::len);
        event.json = json;
        Ok(event)
    }

    /// Validates a named event whose headers are JSON. The error describes the problem.
    pub fn named(
        name: &str,
        key: Option<&str>,
        payload: Payload,
        headers_json: Option<&str>,
    ) -> Result<Self, String> {
        let headers = headers_json
            .map(|text| json::parse(text.as_bytes()))
            .transpose()
            .map_err(|error| format!("headers is unsupported JSON: {error}"))?;
        let headers = match &headers {
            None | Some(RawBson::Null) => None,
            Some(RawBson::Document(headers)) => Some(&**headers),
            Some(_) => return Err("headers is neither a document nor null".into()),
        };

        let name = parse_name(RawBsonRef::String(name))?;
        let key = key.map_or(RawBson::Null, RawBson::from);
        Self::new(Some(name), payload, key, headers)
            .map_err(|error| format!("headers is invalid BSON: {error}"))
    }

    /// Decodes `headers`, which is all that can fail, and estimates the memory use of the event.
    fn new(
        name: Option<&str>,
        payload: Payload,
        key: RawBson,
        headers: Option<&RawDocument>,
    ) -> Result<Self, BsonError> {
        let headers_size = headers.map_or(0, |headers| headers.as_bytes().len());
        let key_size = match &key {
            RawBson::Null => 0,
            RawBson::String(key) => key.len(),
            // Measure any other type by encoding it.
            key => RawDocumentBuf::from_iter([(cstr!(""), key.as_raw_bson_ref())])
                .as_bytes()
                .len(),
        };
        let texts_size = name.map_or(0, str::len) + payload.content_type().map_or(0, str::len);
        // The headers are kept decoded, which takes a multiple of their BSON size.
        let size =
            payload.as_bytes().len() + key_size + texts_size + headers_size * DECODED_SIZE_FACTOR;

        Ok(Self {
            name: name.map(Arc::from),
            size,
            payload,
            json: None,
            key,
            headers: headers
                .map(Document::try_from)
                .transpose()?
                .unwrap_or_default(),
            source: None,
            // Two caches of the decoded event, filled on demand. `shared` lasts while a caller uses
            // it, and `retained` as long as the event.
            shared: Mutex::default(),
            retained: OnceLock::new(),
        })
    }

    /// Lets `restore` rewrite the headers and the payload of an event that was just read.
    pub fn restore_source(
        &mut self,
        restore: impl FnOnce(&mut Document, &mut Payload) -> Option<SourceRecord>,
    ) {
        self.source = restore(&mut self.headers, &mut self.payload).map(Box::new);
        self.size += self.source().map_or(0, SourceRecord::size);
    }

    /// Returns `None` unless `init --from` has copied the event.
    pub fn source(&self) -> Option<&SourceRecord> {
        self.source.as_deref()
    }

    pub fn kind(&self) -> EventKind {
        match self.name {
            None => EventKind::Change,
            Some(_) => EventKind::Named,
        }
    }

    /// Returns the name of a named event, or `None` for an entity change.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Like [`name`](Self::name), for a caller that keeps it.
    pub fn shared_name(&self) -> Option<&Arc<str>> {
        self.name.as_ref()
    }

    /// Returns the identity of the changed entity or the key of a named event, or null.
    pub fn entity_id(&self, names: &EntityFields) -> Bson {
        let id = match self.change_field("state") {
            Some(state) => get(state, &names.of(state).id),
            None => self.key(),
        };
        // The conversion cannot fail, because the event was validated.
        Bson::try_from(id).unwrap_or_default()
    }

    pub fn headers(&self) -> &Document {
        &self.headers
    }

    /// Returns the approximate memory use in bytes.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Returns `true` if decoding the event would produce more than about `limit` values.
    #[cfg(feature = "cel")]
    pub(crate) fn has_more_values_than(&self, limit: usize) -> bool {
        // Each value takes at least one byte.
        if self.size <= limit {
            return false;
        }

        match &self.payload {
            Payload::Json(text) => json::count_values(text) > limit,
            Payload::Bson(fields) => count_values(RawBsonRef::Document(fields)) > limit,
            Payload::Binary { .. } => false,
        }
    }

    /// Returns the key of a named event, or null.
    pub(crate) fn key(&self) -> RawBsonRef<'_> {
        match &self.payload {
            Payload::Bson(fields) => get(fields, "key"),
            Payload::Json(_) | Payload::Binary { .. } => self.key.as_raw_bson_ref(),
        }
    }

    pub fn payload(&self) -> &Payload {
        &self.payload
    }

    /// Returns the default payload as plain JSON, if that needs no conversion.
    pub(crate) fn json(&self) -> Option<&Bytes> {
        match &self.payload {
            Payload::Json(text) => Some(text),
            Payload::Bson(_) | Payload::Binary { .. } => self.json.as_ref(),
        }
    }

    /// Returns the event as the `event` document of a MongoDB row.
    pub fn fields(&self) -> Cow<'_, RawDocument> {
        match &self.payload {
            Payload::Bson(fields) => Cow::Borrowed(fields),
            Payload::Json(_) | Payload::Binary { .. } => Cow::Owned(self.to_document()),
        }
    }

    /// Calls `f` with the default payload as BSON. A label can override it.
    pub(crate) fn with_bson_payload<T>(&self, f: impl FnOnce(RawBsonRef<'_>) -> T) -> T {
        match &self.payload {
            Payload::Bson(fields) if self.name.is_none() => f(get(fields, "state")),
            Payload::Bson(fields) => f(get(fields, "payload")),
            // Parsing cannot fail, because the payload was validated.
            Payload::Json(text) => f(json::parse(text).unwrap_or(RawBson::Null).as_raw_bson_ref()),
            Payload::Binary { data, .. } => f(RawBsonRef::Binary(RawBinaryRef {
                subtype: BinarySubtype::Generic,
                bytes: data,
            })),
        }
    }

    /// Decodes the default payload.
    pub fn payload_value(&self) -> Bson {
        // The conversion cannot fail, because the event was validated.
        self.with_bson_payload(|payload| Bson::try_from(payload).unwrap_or_default())
    }

    /// Returns the `state` or `origin` of a change.
    fn change_field(&self, field: &str) -> Option<&RawDocument> {
        match &self.payload {
            Payload::Bson(fields) if self.name.is_none() => get(fields, field).as_document(),
            _ => None,
        }
    }

    /// Returns `true` if the entity existed before this change.
    pub(crate) fn has_origin(&self) -> bool {
        self.change_field("origin").is_some()
    }

    /// Returns `true` if the new state has a deletion field that is not null or `false`.
    pub(crate) fn is_deleted(&self, names: &EntityFields) -> bool {
        let state = self.change_field("state");
        let flag = state.map_or(RawBsonRef::Null, |state| {
            get(state, &names.of(state).deleted)
        });
        !matches!(flag, RawBsonRef::Null | RawBsonRef::Boolean(false))
    }

    /// Returns all fields except the headers, in the order in which they are published.
    pub(crate) fn to_document(&self) -> RawDocumentBuf {
        const CHANGE_FIELDS: [&CStr; 4] = [
            cstr!("origin"),
            cstr!("state"),
            cstr!("trailers"),
            cstr!("input"),
        ];
        if let (None, Payload::Bson(fields)) = (&self.name, &self.payload) {
            let fields = CHANGE_FIELDS.map(|key| (key, get(fields, key.as_str())));
            return fields.into_iter().collect();
        }

        let mut fields = RawDocumentBuf::new();
        fields.append(cstr!("name"), self.name.as_deref().unwrap_or_default());
        self.with_bson_payload(|payload| fields.append(cstr!("payload"), payload));
        fields.append(cstr!("key"), self.key());
        if let Some(content_type) = self.payload.content_type() {
            fields.append(cstr!("contentType"), content_type);
        }
        fields
    }

    /// Returns a handle to the decoded event. Handles that exist at the same time share one copy,
    /// which is freed with the last of them.
    pub fn decoded(&self) -> Decoded<'_> {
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
        let headers = self.headers.clone();
        if let Some(name) = &self.name {
            return EventData::Named(NamedEvent {
                name: name.to_string(),
                payload: self.payload_value(),
                content_type: self.payload.content_type().map(str::to_owned),
                key: Bson::try_from(self.key()).unwrap_or_default(),
                headers,
            });
        }

        let fields = self.fields();
        let value = |key| Bson::try_from(get(&fields, key)).unwrap_or_default();
        let document = |key| Document::try_from(self.change_field(key)?).ok();
        EventData::Change(Change {
            origin: document("origin"),
            state: document("state").unwrap_or_default(),
            trailers: value("trailers"),
            input: value("input"),
            headers,
        })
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

fn encode_named(named: &NamedEvent) -> Result<RawDocumentBuf, BsonError> {
    let mut fields = RawDocumentBuf::new();
    fields.append(cstr!("name"), named.name.as_str());
    fields.append(cstr!("payload"), to_raw(&named.payload)?);
    fields.append(cstr!("key"), to_raw(&named.key)?);
    Ok(fields)
}

fn encode_change(change: &Change) -> Result<RawDocumentBuf, BsonError> {
    let origin = match &change.origin {
        Some(origin) => RawBson::Document(RawDocumentBuf::try_from(origin)?),
        None => RawBson::Null,
    };

    let mut fields = RawDocumentBuf::new();
    fields.append(cstr!("origin"), origin);
    fields.append(cstr!("state"), RawDocumentBuf::try_from(&change.state)?);
    fields.append(cstr!("trailers"), to_raw(&change.trailers)?);
    fields.append(cstr!("input"), to_raw(&change.input)?);
    Ok(fields)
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

/// Counts a validated value and those that it contains.
#[cfg(feature = "cel")]
fn count_values(value: RawBsonRef<'_>) -> usize {
    1 + match value {
        RawBsonRef::Array(values) => values.into_iter().flatten().map(count_values).sum(),
        RawBsonRef::Document(fields) => fields
            .iter()
            .flatten()
            .map(|(_, value)| count_values(value))
            .sum(),
        _ => 0,
    }
}

fn parse_name(name: RawBsonRef<'_>) -> Result<&str, String> {
    match name {
        RawBsonRef::String(name) => match event_name_error(name) {
            Some(problem) => {
                let name = abbreviate(name, MAX_NAME_LEN);
                Err(format!("invalid event.name {name:?}: {problem}"))
            }
            None => Ok(name),
        },
        RawBsonRef::Null => Err(
            "event has neither state (for an entity change) nor name (for a named event)".into(),
        ),
        _ => Err("event.name is not a string".into()),
    }
}

/// Validates the `fields` of an event. Returns the default payload as JSON, if it is a document and
/// `to_json` is given.
fn validate_fields(
    fields: &Fields<'_>,
    to_json: Option<ToJson>,
) -> Result<Option<Bytes>, BoxError> {
    let payload = if fields.has("state") {
        "state"
    } else {
        "payload"
    };
    let is_document = matches!(fields.get(payload), Ok(RawBsonRef::Document(_)));
    let mut to_json = to_json.filter(|_| is_document);

    let mut json = None;
    for element in &fields.0 {
        match to_json.take_if(|_| element.key() == payload) {
            Some(to_json) => json = Some(to_shared(to_json(element.value()?)?)),
            None => validate(element.value()?)?,
        }
    }
    Ok(json)
}

fn invalid_bson(error: impl fmt::Display) -> String {
    format!("event is invalid BSON: {error}")
}

/// Fails if decoding `value` would fail. The server limits the depth of the recursion.
pub fn validate(value: RawBsonRef<'_>) -> Result<(), BsonError> {
    let document = match value {
        RawBsonRef::Array(values) => {
            return values.into_iter().try_for_each(|item| validate(item?));
        }
        RawBsonRef::Document(document) => document,
        RawBsonRef::JavaScriptCodeWithScope(code) => code.scope,
        _ => return Ok(()),
    };
    document.iter().try_for_each(|field| validate(field?.1))
}

#[cfg(test)]
mod tests;
