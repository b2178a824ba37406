//! Labels: the names under which an event is published, when, and with what content.

pub(crate) mod address;
#[cfg(feature = "sidecar")]
pub(crate) mod cel;
mod encoding;
pub(crate) mod pattern;

use std::{borrow::Cow, fmt, sync::Arc};

use bson::{Bson, Document};

use crate::{
    error::BoxError,
    model::row::{Change, EventData},
    routing::message::Message,
};
use address::{Address, ExchangeType};

pub use encoding::Encoding;
pub(crate) use encoding::to_text;

type ConditionFn = dyn Fn(&EventData) -> Result<bool, BoxError> + Send + Sync;
type PayloadFn = dyn Fn(&EventData) -> Result<Option<Bson>, BoxError> + Send + Sync;
/// Computes the address of a message.
pub(crate) type AddressFn = dyn Fn(&Message) -> Result<Address, BoxError> + Send + Sync;

/// A name under which changes are published, with the condition on which they are and the payload they
/// carry.
///
/// Conditions and payloads see the change as it is stored, whether it is published at once or days
/// later by another process, so they must not depend on anything else. They run between publications,
/// so they must be quick. One that fails or panics has failed for that label alone: the row says why, and when it is tried again; its
/// other labels go out.
///
/// ```
/// use toa_outbox::Label;
///
/// let boiled = Label::new("boiled")
///     .when(|change| Ok(change.state.get_i32("temperature")? >= 100))
///     .payload(|change| Ok(change.state.get_object_id("_id")?.into()));
/// # assert_eq!(boiled.name(), "boiled");
/// ```
#[derive(Clone)]
pub struct Label {
    name: Cow<'static, str>,
    pub(crate) condition: Arc<ConditionFn>,
    /// What its messages carry; none: the new state.
    pub(crate) payload: Arc<PayloadFn>,
    /// Where its messages go on RabbitMQ, where that is another place than the component's.
    pub(crate) exchange: Option<String>,
    pub(crate) exchange_type: Option<ExchangeType>,
    pub(crate) address: Option<Arc<AddressFn>>,
}

impl Label {
    /// A label of the caller's own: every change, carrying the new state, until told otherwise.
    pub fn new(name: impl Into<Cow<'static, str>>) -> Self {
        Self {
            name: name.into(),
            condition: Arc::new(|_| Ok(true)),
            payload: Arc::new(|_| Ok(None)),
            exchange: None,
            exchange_type: None,
            address: None,
        }
    }

    /// `created`: the entity did not exist before.
    pub fn created() -> Self {
        Self::new("created").when(|change| Ok(change.origin.is_none()))
    }

    /// `updated`: the entity existed before and still does.
    pub fn updated() -> Self {
        Self::new("updated")
            .when(|change| Ok(change.origin.is_some() && !is_deleted(&change.state)))
    }

    /// `deleted`: the new state has `_deleted` set.
    pub fn deleted() -> Self {
        Self::new("deleted").when(|change| Ok(is_deleted(&change.state)))
    }

    /// `sync`: every change.
    pub fn sync() -> Self {
        Self::new("sync")
    }

    /// `created`, `updated` and `deleted`, of which exactly one fits a change of an entity whose
    /// creation is not its deletion.
    pub fn defaults() -> [Self; 3] {
        [Self::created(), Self::updated(), Self::deleted()]
    }

    /// Publishes only the changes for which `condition` holds.
    pub fn when(
        mut self,
        condition: impl Fn(&Change) -> Result<bool, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.condition = Arc::new(move |event: &EventData| match event {
            EventData::Change(change) => condition(change),
            EventData::Named(_) => Ok(false),
        });
        self
    }

    /// Carries what `payload` returns instead of the new state.
    pub fn payload(
        mut self,
        payload: impl Fn(&Change) -> Result<Bson, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.payload = Arc::new(move |event: &EventData| match event {
            EventData::Change(change) => payload(change).map(Some),
            EventData::Named(_) => Ok(None),
        });
        self
    }

    /// Goes to this exchange, instead of that of the [component](crate::Component::exchange).
    pub fn exchange(mut self, template: impl Into<String>) -> Self {
        self.exchange = Some(template.into());
        self
    }

    /// The type of its exchange, instead of that of the [component](crate::Component::exchange_type).
    pub fn exchange_type(mut self, exchange_type: ExchangeType) -> Self {
        self.exchange_type = Some(exchange_type);
        self
    }

    /// Has this routing key and the rest of an address, instead of those of the [component](crate::Component::address).
    pub fn address(
        mut self,
        address: impl Fn(&Message) -> Result<Address, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.address = Some(Arc::new(address));
        self
    }

    /// The name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether it makes a message of a change.
    pub(crate) fn matches(&self, event: &EventData) -> Result<bool, BoxError> {
        catch_panic(|| (self.condition)(event))
    }

    /// What that message carries instead of the new state, if anything.
    pub(crate) fn render_payload(&self, event: &EventData) -> Result<Option<Bson>, BoxError> {
        catch_panic(|| (self.payload)(event))
    }
}

/// Runs a closure of the user's. A panic counts as an error: the closure is given nothing that it could leave half-changed.
pub(crate) fn catch_panic<T>(f: impl FnOnce() -> Result<T, BoxError>) -> Result<T, BoxError> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(f))
        .unwrap_or_else(|panic| Err(panic_message(&*panic).into()))
}

impl fmt::Debug for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Label").field(&self.name).finish()
    }
}

fn is_deleted(state: &Document) -> bool {
    !matches!(
        state.get("_deleted"),
        None | Some(Bson::Null | Bson::Boolean(false))
    )
}

/// The message of a panic.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    format!("panicked: {}", text.unwrap_or("without a text"))
}

#[cfg(test)]
mod tests {
    use bson::doc;

    use super::*;

    fn is_match(label: &Label, event: &Change) -> bool {
        label.matches(&event.clone().into()).unwrap()
    }

    #[test]
    fn exactly_one_default_label_matches() {
        let events = [
            ("created", Change::created(doc! { "a": 1 })),
            ("updated", Change::changed(doc! {}, doc! { "a": 1 })),
            (
                "updated",
                Change::changed(doc! {}, doc! { "_deleted": null }),
            ),
            (
                "deleted",
                Change::changed(doc! {}, doc! { "_deleted": 1_i64 }),
            ),
        ];
        for (name, event) in events {
            let matching: Vec<_> = Label::defaults()
                .into_iter()
                .filter(|label| is_match(label, &event))
                .map(|label| label.name().to_owned())
                .collect();
            assert_eq!(matching, [name], "{event:?}");
        }
    }

    #[test]
    fn sync_matches_every_change() {
        assert!(is_match(&Label::sync(), &Change::created(doc! {})));
        assert!(is_match(
            &Label::sync(),
            &Change::changed(doc! {}, doc! { "_deleted": 1 })
        ));
    }

    #[test]
    fn closure_error_or_panic_keeps_its_message() {
        let failing = Label::new("failing").payload(|_| Err("no kettle".into()));
        let panicking = Label::new("panicking").when(|_| panic!("no tea"));
        for (label, text) in [(failing, "no kettle"), (panicking, "panicked: no tea")] {
            let change = EventData::from(Change::created(doc! {}));
            let payload = |_| label.render_payload(&change);
            let result = label.matches(&change).and_then(payload);
            assert_eq!(result.unwrap_err().to_string(), text);
        }
    }
}
