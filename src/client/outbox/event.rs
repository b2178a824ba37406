//! [`Event`], and deduplication of events with a caller-supplied id.

use std::time::SystemTime;

use bson::{Bson, Document};
use mongodb::ClientSession;
use serde::Serialize;

use super::{Outbox, StagedRow};
use crate::{
    error::{Error, Result},
    model::{
        canonical,
        clock::millis,
        row::{Change, EventData, NamedEvent, RowId, event_name_error, now_millis},
    },
    store::decode,
};

/// An event to write to the outbox: either an entity change or a named payload.
///
/// States and payloads can be any [`Serialize`] type, including [`Document`]. Encoding errors are
/// returned as [`Error::Unencodable`] when the event is [emitted](crate::Transaction::emit).
///
/// ```
/// use toa_outbox::Event;
///
/// #[derive(serde::Serialize)]
/// struct Order { country: String }
///
/// let order = Order { country: "de".into() };
/// let placed = Event::named("placed", &order).key(7).header("tenant", "t1");
/// let created = Event::created(&order);
/// ```
#[derive(Clone, Debug)]
pub struct Event {
    /// Errors are deferred until the event is emitted.
    pub(super) content: Result<EventData, String>,
    pub(super) id: Option<RowId>,
    not_before: Option<SystemTime>,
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
    pub fn named(name: impl Into<String>, payload: impl Serialize) -> Self {
        let name = name.into();
        if let Some(problem) = event_name_error(&name) {
            return Self::from_content(Err(format!("invalid event name {name:?}: {problem}")));
        }
        let payload = bson::serialize_to_bson(&payload);
        let payload = payload.map_err(|error| format!("invalid payload of {name}: {error}"));
        Self::from_content(payload.map(|payload| {
            EventData::Named(NamedEvent {
                name,
                payload,
                key: Bson::Null,
                headers: Document::new(),
            })
        }))
    }

    fn from_content(content: Result<EventData, String>) -> Self {
        Self {
            content,
            id: None,
            not_before: None,
        }
    }

    /// Sets the entity id of a named event. Ignored for changes, which use the state's `_id`.
    pub fn key(mut self, key: impl Into<Bson>) -> Self {
        if let Ok(EventData::Named(named)) = &mut self.content {
            named.key = key.into();
        }
        self
    }

    /// Attaches the input of the operation for labels to use. Ignored for named events.
    pub fn input(mut self, input: impl Into<Bson>) -> Self {
        if let Ok(EventData::Change(change)) = &mut self.content {
            change.input = input.into();
        }
        self
    }

    /// Attaches metadata about the change for labels to use. Ignored for named events.
    pub fn trailers(mut self, trailers: impl Into<Bson>) -> Self {
        if let Ok(EventData::Change(change)) = &mut self.content {
            change.trailers = trailers.into();
        }
        self
    }

    /// Sets a header, such as a tenant or `traceparent`, on every message of this event.
    ///
    /// Replaces any header with the same name. Null is omitted, and values other than strings,
    /// numbers and booleans are sent as JSON.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bson>) -> Self {
        if let Ok(content) = &mut self.content {
            content.headers_mut().insert(name.into(), value.into());
        }
        self
    }

    /// Sets the row id, which acts as an idempotency key while the row is
    /// [retained](crate::Settings::retention).
    ///
    /// If the row exists with the same event, ignoring headers and field order, nothing is written.
    /// If its event differs, emitting fails with [`Error::IdTaken`].
    pub fn id(self, id: RowId) -> Self {
        Self {
            id: Some(id),
            ..self
        }
    }

    /// Schedules delivery for `time`, normally within one [interval](crate::Settings::interval).
    ///
    /// A time in the past has no effect. Ordered sinks ignore the schedule and keep commit order.
    pub fn not_before(self, time: SystemTime) -> Self {
        Self {
            not_before: Some(time),
            ..self
        }
    }

    /// Returns `not_before` in Unix milliseconds if it is in the future.
    pub(super) fn delayed_until(&self) -> Option<i64> {
        let since_epoch = self.not_before?.duration_since(SystemTime::UNIX_EPOCH);
        let due_at = millis(since_epoch.ok()?);
        (due_at > now_millis()).then_some(due_at)
    }
}

fn to_document(subject: &str, value: impl Serialize) -> Result<Document, String> {
    bson::serialize_to_document(&value)
        .map_err(|error| format!("{subject} is not a document: {error}"))
}

impl Outbox {
    /// Looks up a caller-supplied id first, because a duplicate key would abort the transaction.
    pub(super) async fn find_duplicate(
        &self,
        session: &mut ClientSession,
        id: &RowId,
        event: &EventData,
    ) -> Result<Option<StagedRow>> {
        let store = &self.inner.store;
        let Some(stored) = store.find_by_id(session, id).await? else {
            return Ok(None);
        };
        match decode(&stored) {
            // The original writer publishes it.
            Ok(row) if is_same_event(&row.event.decoded(), event) => Ok(Some(StagedRow {
                row,
                publish_now: false,
                guard: None,
            })),
            _ => Err(Error::IdTaken {
                id: id.to_string(),
                collection: store.name(),
            }),
        }
    }
}

/// Compares events, ignoring headers and field order. Numbers of different BSON types differ.
fn is_same_event(a: &EventData, b: &EventData) -> bool {
    let encode = canonical::encode_without_headers;
    matches!((encode(a), encode(b)), (Ok(a), Ok(b)) if a == b)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bson::{Binary, DateTime, Decimal128, Timestamp, doc, oid::ObjectId, spec::BinarySubtype};

    use super::*;

    #[test]
    fn only_future_not_before_delays() {
        let event = || Event::created(doc! {});
        let (minute, time) = (Duration::from_secs(60), SystemTime::now());
        assert_eq!(event().delayed_until(), None);
        assert_eq!(event().not_before(time - minute).delayed_until(), None);
        assert_eq!(
            event()
                .not_before(SystemTime::UNIX_EPOCH - minute)
                .delayed_until(),
            None
        );
        let due_at = event().not_before(time + minute).delayed_until().unwrap();
        assert!(
            (59_000..=60_000).contains(&(due_at - now_millis())),
            "{due_at}"
        );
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
        let Ok(EventData::Change(change)) = Event::created(&document).content else {
            panic!("expected a change event");
        };
        assert_eq!(change.state, document);
        let Ok(EventData::Named(named)) = Event::named("placed", &document).content else {
            panic!("expected a named event");
        };
        assert_eq!(named.payload, document.into());
    }

    #[test]
    fn invalid_event_reports_reason() {
        for (event, expected) in [
            (Event::created(7), "the state is not a document"),
            (Event::named("order placed", 7), "invalid event name"),
        ] {
            let error = event.header("a", 1).content.unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
