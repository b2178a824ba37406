//! What a service says, and how it is to be written.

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

/// What a service says in its own transaction: that an entity changed, or a message by a name of its own.
///
/// Records and payloads are anything that `serde` can serialize, a [`Document`] too. What cannot be written is an [`Error::Unencodable`] once the
/// event is [emitted](crate::Transaction::emit).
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
    /// What it says, or why that cannot be written.
    pub(super) content: Result<EventData, String>,
    /// The id that was chosen for its row.
    pub(super) id: Option<RowId>,
    not_before: Option<SystemTime>,
}

impl From<Change> for Event {
    fn from(change: Change) -> Self {
        Self::from_content(Ok(change.into()))
    }
}

impl Event {
    /// An entity that did not exist before.
    ///
    /// In types of your own, use [`bson::Uuid`]: the driver stores a `uuid::Uuid` as binary data, and the event has it as text. Set `_id`
    /// before you insert the entity, or the event has none.
    pub fn created(state: impl Serialize) -> Self {
        Self::from_content(
            to_document("the state", state).map(|state| Change::created(state).into()),
        )
    }

    /// A change of an entity from `origin` to `state`. What [`created`](Self::created) says of ids is true of both.
    pub fn changed(origin: impl Serialize, state: impl Serialize) -> Self {
        let origin = to_document("the origin", origin);
        let state = to_document("the state", state);
        let content = origin.and_then(|origin| Ok(Change::changed(origin, state?).into()));
        Self::from_content(content)
    }

    /// A message as it is. It needs no label: its name stands where the messages of changes have theirs, so that `placed` of the component
    /// `shop.orders` goes to the exchange `shop.orders.placed`, and to every sink with a pattern that fits `shop.orders.placed`. At most 128 letters without
    /// blanks, stars and slashes.
    pub fn named(name: impl Into<String>, payload: impl Serialize) -> Self {
        let name = name.into();
        if let Some(problem) = event_name_error(&name) {
            return Self::from_content(Err(format!(
                "the name of a message cannot be {name:?}: {problem}"
            )));
        }
        let payload = bson::serialize_to_bson(&payload);
        let payload = payload.map_err(|error| format!("the payload of {name}: {error}"));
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

    /// Which entity a message by name is about. Of a change, that is the `_id` of its state anyway.
    pub fn key(mut self, key: impl Into<Bson>) -> Self {
        if let Ok(EventData::Named(named)) = &mut self.content {
            named.key = key.into();
        }
        self
    }

    /// With the input of the operation that made the change, for the labels to look at. A message by name has none.
    pub fn input(mut self, input: impl Into<Bson>) -> Self {
        if let Ok(EventData::Change(change)) = &mut self.content {
            change.input = input.into();
        }
        self
    }

    /// With what the operation attached to the change, for the labels to look at. A message by name has none.
    pub fn trailers(mut self, trailers: impl Into<Bson>) -> Self {
        if let Ok(EventData::Change(change)) = &mut self.content {
            change.trailers = trailers.into();
        }
        self
    }

    /// With a header that every message of it carries, to RabbitMQ and to all other sinks: a tenant, or `traceparent`, by which
    /// consumers go on with the trace of this operation. A text, a number or a boolean; anything else is sent as its JSON, and null to nobody. One that
    /// was there by the same name is replaced.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bson>) -> Self {
        if let Ok(content) = &mut self.content {
            content.headers_mut().insert(name.into(), value.into());
        }
        self
    }

    /// Under this id, which says that it is the same event: where the row is there already, and holds the same event
    /// whatever the order of its fields, nothing is written. For as long as the row is kept; see
    /// [`Settings::retention`](crate::Settings::retention).
    pub fn id(self, id: RowId) -> Self {
        Self {
            id: Some(id),
            ..self
        }
    }

    /// To be published at this time and not before, by whoever delivers its lane then. At most an
    /// [interval](crate::Settings::interval) later while all is well. Past, it is of no meaning. A sink to which the order of the
    /// commits is kept is given it in that order, and does not wait.
    pub fn not_before(self, time: SystemTime) -> Self {
        Self {
            not_before: Some(time),
            ..self
        }
    }

    /// When it is due, in milliseconds since the epoch, where that is still to come.
    pub(super) fn delayed_until(&self) -> Option<i64> {
        let since_epoch = self
            .not_before?
            .duration_since(SystemTime::UNIX_EPOCH)
            .ok()?;
        // A later time than that does not come.
        let due_at = millis(since_epoch);
        (due_at > now_millis()).then_some(due_at)
    }
}

fn to_document(subject: &str, value: impl Serialize) -> Result<Document, String> {
    bson::serialize_to_document(&value)
        .map_err(|error| format!("{subject} is no document: {error}"))
}

impl Outbox {
    /// What is there already of a row whose id the caller has chosen. Looked for first, since inserting it a second time
    /// would abort the caller's transaction.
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
            // The call that wrote it sees to its publication.
            Ok(row) if is_same_event(&row.event, event) => Ok(Some(StagedRow {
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

/// Whatever the order of fields, in which writers differ. A number of another type is another value.
fn is_same_event(a: &EventData, b: &EventData) -> bool {
    let encode = canonical::encode_without_headers;
    // What BSON cannot hold is not stored.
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
            panic!("it is a change");
        };
        assert_eq!(change.state, document);
        let Ok(EventData::Named(named)) = Event::named("placed", &document).content else {
            panic!("it is a message by name");
        };
        assert_eq!(named.payload, document.into());
    }

    #[test]
    fn invalid_event_reports_reason() {
        for (event, expected) in [
            (Event::created(7), "the state is no document"),
            (Event::named("order placed", 7), "it has a blank"),
        ] {
            let error = event.header("a", 1).content.unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
