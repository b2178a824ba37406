//! [`Event`], and the result of cancelling one.

use std::time::SystemTime;

use bson::{Binary, Bson, DateTime, Document, spec::BinarySubtype};
use serde::Serialize;
use toa_outbox_core::{
    error::{BoxError, Result},
    model::{
        event::{Change, EventData, NamedEvent, event_name_error},
        payload::check_content_type,
        row::{RowId, now_millis},
    },
    routing::{
        component::Component,
        redact::Redact,
        tenant::{TENANT_HEADER, Tenant},
    },
    telemetry::trace,
};

use super::value::Value;

/// In bytes, the limit of an AMQP `message_id`.
const MAX_ID_LEN: usize = 255;

/// An event to write to the outbox: either an entity change or a named payload.
///
/// States and payloads can be any [`Serialize`] type, including [`Document`]. Encoding errors are
/// returned as [`Error::Unencodable`](crate::Error::Unencodable) when the event is
/// [emitted](crate::Transaction::emit).
///
/// ```
/// use toa_outbox::Event;
///
/// #[derive(serde::Serialize)]
/// struct Order { country: String }
///
/// let order = Order { country: "de".into() };
/// let placed = Event::named("placed", &order).key(7).tenant("acme");
/// let created = Event::created(&order);
/// ```
#[derive(Clone, Debug)]
pub struct Event {
    /// Errors are deferred until the event is emitted.
    pub(super) content: Result<Content, String>,
    pub(super) id: Option<RowId>,
    /// In Unix milliseconds.
    pub(super) not_before: Option<i64>,
}

/// The result of [cancelling](crate::Transaction::cancel) a scheduled event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Cancellation {
    /// The event is never delivered, provided that the transaction commits.
    Cancelled,
    /// The event is due soon or already, is not scheduled, or is unknown. Consumers may receive it,
    /// or may have received it.
    MayBeDelivered,
}

#[derive(Clone, Debug)]
pub(super) struct Content {
    pub(super) data: EventData,
    /// The payload of [`Event::named`], which is null in `data` until the store is known.
    pub(super) payload: Option<Value>,
}

impl Content {
    pub(super) fn into_bson(mut self) -> Result<EventData, BoxError> {
        if let (EventData::Named(named), Some(payload)) = (&mut self.data, self.payload) {
            payload.require_finite("payload")?;
            named.payload = payload.into_bson("payload")?;
        }
        Ok(self.data)
    }
}

impl From<Change> for Event {
    fn from(change: Change) -> Self {
        Self::from_content(Ok(change.into()))
    }
}

impl Event {
    /// Creates the change event of a new entity.
    ///
    /// Set `_id` before inserting the entity, or the event has no entity id. Use [`bson::Uuid`] for
    /// UUIDs: the driver stores a `uuid::Uuid` as binary, but the event would hold a string.
    pub fn created(state: impl Serialize) -> Self {
        let state = to_document("the state", state);
        Self::from_content(state.map(|state| Change::created(state).into()))
    }

    /// Creates a change event from the previous state (`origin`) and the new one.
    ///
    /// The notes on ids in [`created`](Self::created) apply to both.
    pub fn changed(origin: impl Serialize, state: impl Serialize) -> Self {
        let origin = to_document("the origin", origin);
        let state = to_document("the state", state);
        let content = origin.and_then(|origin| Ok(Change::changed(origin, state?).into()));
        Self::from_content(content)
    }

    /// Creates a named event, whose payload is published unchanged.
    ///
    /// The name acts as the label: `placed` in the component `shop.orders` goes to the exchange
    /// `shop.orders.placed` and to sinks with a matching pattern. It must have 1 to 128 characters
    /// and no whitespace, `*` or `/`.
    ///
    /// The payload is stored as BSON on MongoDB, and as JSON on SQL. An `f32` keeps its decimal
    /// digits, map keys become strings, and keys such as `$date` have no special meaning. Emitting
    /// fails, and names the field, on NaN or infinity, and on MongoDB on an integer beyond `i64`.
    /// On SQL, bytes and BSON types become [plain values](crate::Encoding).
    pub fn named(name: impl Into<String>, payload: impl Serialize) -> Self {
        let name = name.into();
        let payload =
            Value::new(payload).map_err(|error| format!("invalid payload of {name}: {error}"));
        Self::new(named_data(name, Bson::Null, None).and_then(|data| {
            let payload = Some(payload?);
            Ok(Content { data, payload })
        }))
    }

    /// Creates a named event whose payload is opaque bytes, such as Protobuf or Avro.
    ///
    /// The bytes arrive unchanged with this content type, whatever the component's
    /// [encoding](crate::Encoding), or as base64 inside a JSON envelope. The content type must have
    /// 1 to 255 printable ASCII characters, including a `/`. See [`named`](Self::named) for names.
    ///
    /// Emitting fails if the component [redacts](crate::Component::redact) a field of `payload`.
    ///
    /// ```
    /// use toa_outbox::Event;
    ///
    /// let placed = Event::binary("placed", "application/x-protobuf", [0x08, 0x07]).key(7);
    /// ```
    pub fn binary(
        name: impl Into<String>,
        content_type: impl Into<String>,
        data: impl Into<Vec<u8>>,
    ) -> Self {
        let subtype = BinarySubtype::Generic;
        let bytes = data.into();
        let content_type = content_type.into();
        let payload = Binary { subtype, bytes }.into();
        let is_valid = check_content_type(&content_type);
        Self::from_content(
            is_valid.and_then(|()| named_data(name.into(), payload, Some(content_type))),
        )
    }

    fn from_content(data: Result<EventData, String>) -> Self {
        Self::new(data.map(|data| Content {
            data,
            payload: None,
        }))
    }

    fn new(content: Result<Content, String>) -> Self {
        Self {
            content,
            id: None,
            not_before: None,
        }
    }

    fn data_mut(&mut self) -> Option<&mut EventData> {
        self.content.as_mut().ok().map(|content| &mut content.data)
    }

    /// Sets the entity id of a named event. Ignored for changes, which use the state's `_id`.
    ///
    /// An [ordered](crate::Component::ordered) outbox numbers the events of each key.
    pub fn key(mut self, key: impl Into<Bson>) -> Self {
        if let Some(EventData::Named(named)) = self.data_mut() {
            named.key = key.into();
        }
        self
    }

    /// Attaches the input of the operation for labels to use. Ignored for named events.
    pub fn input(mut self, input: impl Into<Bson>) -> Self {
        if let Some(EventData::Change(change)) = self.data_mut() {
            change.input = input.into();
        }
        self
    }

    /// Attaches metadata about the change for labels to use. Ignored for named events.
    pub fn trailers(mut self, trailers: impl Into<Bson>) -> Self {
        if let Some(EventData::Change(change)) = self.data_mut() {
            change.trailers = trailers.into();
        }
        self
    }

    /// Names the customer whose event this is, in the header `toa-tenant`. A sink with `endpoints`
    /// sends it only to that customer's.
    ///
    /// The name must have 1 to 63 bytes, without `/`, `*`, `,` or quotes. A sidecar that knows the
    /// tenant of the whole database uses that instead.
    pub fn tenant(mut self, tenant: impl ToString) -> Self {
        let tenant = tenant.to_string();
        if !Tenant::is_valid(&tenant) {
            self.content = Err(format!("invalid tenant: expected {}", Tenant::EXPECTED));
        }
        self.header(TENANT_HEADER, tenant)
    }

    /// Sets a header, such as `traceparent`, on every message of this event.
    ///
    /// Replaces any header with the same name. Null is omitted, and values other than strings,
    /// numbers and booleans are sent as JSON.
    pub fn header(mut self, name: impl Into<String>, value: impl Serialize) -> Self {
        let name = name.into();
        let Some(data) = self.data_mut() else {
            return self;
        };

        let value = Value::new(value).and_then(|value| {
            value.require_finite("value")?;
            value.into_bson("value")
        });
        match value {
            Ok(value) => drop(data.headers_mut().insert(name, value)),
            Err(error) => self.content = Err(format!("invalid header {name}: {error}")),
        }
        self
    }

    /// Sets the row id, which acts as an idempotency key while the row is
    /// [retained](crate::Settings::retention).
    ///
    /// If the row exists with the same event and [tenant](Self::tenant), ignoring other headers,
    /// schedule and field order, nothing is written. If its event differs, emitting fails with
    /// [`Error::IdTaken`](crate::Error::IdTaken), after which the transaction can continue. A text
    /// id must have 1 to 255 bytes.
    pub fn id(mut self, id: RowId) -> Self {
        if let RowId::Text(text) = &id
            && !(1..=MAX_ID_LEN).contains(&text.len())
        {
            let len = text.len();
            self.content = Err(format!(
                "invalid id: expected 1 to {MAX_ID_LEN} bytes, found {len}"
            ));
        }
        self.id = Some(id);
        self
    }

    /// Schedules delivery for `time`, normally within one [interval](crate::Settings::interval).
    ///
    /// No sink receives the event earlier, by the database server's clock. Give it an
    /// [`id`](Self::id) to be able to [cancel](crate::Transaction::cancel) it.
    ///
    /// A scheduled event bypasses ordering, even if `time` is in the past and it is due at once.
    pub fn not_before(self, time: SystemTime) -> Self {
        Self {
            not_before: Some(DateTime::from_system_time(time).timestamp_millis()),
            ..self
        }
    }

    /// Returns `true` if the event is scheduled for the future.
    pub(super) fn is_delayed(&self) -> bool {
        self.not_before.is_some_and(|time| time > now_millis())
    }
}

/// Adds the trace context to the headers, and then applies the redactions, which may cover it.
pub(super) fn trace_and_redact(
    component: &Component,
    mut data: EventData,
) -> Result<EventData, BoxError> {
    trace::inject(data.headers_mut());
    Redact::apply(&component.redactions, data)
}

fn named_data(
    name: String,
    payload: Bson,
    content_type: Option<String>,
) -> Result<EventData, String> {
    if let Some(problem) = event_name_error(&name) {
        return Err(format!("invalid event name {name:?}: {problem}"));
    }
    Ok(EventData::Named(NamedEvent {
        name,
        payload,
        content_type,
        key: Bson::Null,
        headers: Document::new(),
    }))
}

fn to_document(subject: &str, value: impl Serialize) -> Result<Document, String> {
    match Value::new(value).and_then(|value| value.into_bson("entity")) {
        Ok(Bson::Document(document)) => Ok(document),
        Ok(other) => Err(format!(
            "{subject} is not a document: found {:?}",
            other.element_type()
        )),
        Err(error) => Err(format!("{subject} is not a document: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bson::{Decimal128, Timestamp, doc, oid::ObjectId};

    use super::*;

    fn stored(event: Event) -> Result<EventData, BoxError> {
        event.content?.into_bson()
    }

    #[test]
    fn only_future_not_before_delays() {
        let event = || Event::created(doc! {});
        let minute = Duration::from_secs(60);
        let time = SystemTime::now();
        assert!(!event().is_delayed());
        assert!(!event().not_before(time - minute).is_delayed());
        assert!(event().not_before(time + minute).is_delayed());
        let before_epoch = event().not_before(SystemTime::UNIX_EPOCH - minute);
        assert!(!before_epoch.is_delayed());
    }

    #[test]
    fn document_keeps_bson_types() {
        let binary = Binary {
            subtype: BinarySubtype::Generic,
            bytes: vec![0, 255],
        };
        let document = doc! {
            "id": ObjectId::new(), "uuid": bson::Uuid::new(), "bytes": binary, "at": DateTime::now(), "int": 1, "long": 1_i64,
            "double": 0.5, "price": "9.99".parse::<Decimal128>().unwrap(), "stamp": Timestamp { time: 7, increment: 8 },
            "null": null, "list": [1, "a", { "deep": true }],
        };
        let Ok(EventData::Change(change)) = stored(Event::created(&document)) else {
            panic!("expected a change event");
        };
        assert_eq!(change.state, document);
        let Ok(EventData::Named(named)) = stored(Event::named("placed", &document)) else {
            panic!("expected a named event");
        };
        assert_eq!(named.payload, document.into());
    }

    #[test]
    fn invalid_event_reports_reason() {
        for (event, expected) in [
            (Event::created(7), "the state is not a document"),
            (Event::named("order placed", 7), "invalid event name"),
            (Event::binary("a b", "a/b", []), "invalid event name"),
            (Event::binary("a", "protobuf", []), "invalid content type"),
            (Event::binary("a", "a/b\r\n", []), "invalid content type"),
            (
                Event::named("a", 7).id(RowId::Text("".into())),
                "invalid id",
            ),
            (
                Event::named("a", 7).id(RowId::Text("é".repeat(128))),
                "invalid id",
            ),
        ] {
            let error = event.header("a", 1).content.unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
