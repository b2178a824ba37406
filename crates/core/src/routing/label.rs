//! Labels, which decide when an entity change is published and with what payload.

pub mod pattern;

use std::{borrow::Cow, fmt, sync::Arc};

use bson::Bson;

use crate::{
    error::BoxError,
    model::{
        entity_fields::EntityFields,
        event::{Change, EventData},
        raw_event::RawEvent,
    },
    util::panic::catch_panic,
};

pub(super) type ConditionFn =
    dyn Fn(&RawEvent, &EntityFields) -> Result<bool, BoxError> + Send + Sync;
pub(super) type PayloadFn =
    dyn Fn(&RawEvent, &EntityFields) -> Result<Option<Bson>, BoxError> + Send + Sync;

/// A name under which entity changes are published, with a condition and a payload.
///
/// Conditions and payloads must depend only on the change, because another process may evaluate
/// them days later. They run on the delivery path, so they must be fast. If one fails or panics,
/// the row records the error and that label is retried. Other labels are not affected.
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
    #[doc(hidden)]
    pub condition: Arc<ConditionFn>,
    /// Returns `None` to publish the entity's new state.
    #[doc(hidden)]
    pub payload: Arc<PayloadFn>,
}

impl Label {
    /// Creates a label that matches every change and publishes the entity's new state.
    pub fn new(name: impl Into<Cow<'static, str>>) -> Self {
        Self {
            name: name.into(),
            condition: Arc::new(|_, _| Ok(true)),
            payload: Arc::new(|_, _| Ok(None)),
        }
    }

    /// Returns the `created` label, which matches if the entity did not exist before.
    pub fn created() -> Self {
        Self::built_in("created", |event, _| !event.has_origin())
    }

    /// Returns the `updated` label, which matches if the entity existed and is not deleted.
    pub fn updated() -> Self {
        Self::built_in("updated", |event, fields| {
            event.has_origin() && !event.is_deleted(fields)
        })
    }

    /// Returns the `deleted` label, which matches if the [deletion field](EntityFields), by default
    /// `_deleted`, is set and not null or `false`.
    pub fn deleted() -> Self {
        Self::built_in("deleted", RawEvent::is_deleted)
    }

    /// Creates a label whose condition does not decode the change.
    fn built_in(name: &'static str, condition: fn(&RawEvent, &EntityFields) -> bool) -> Self {
        Self {
            condition: Arc::new(move |event, fields| Ok(condition(event, fields))),
            ..Self::new(name)
        }
    }

    /// Returns the `sync` label, which matches every change.
    pub fn sync() -> Self {
        Self::new("sync")
    }

    /// Returns `created`, `updated` and `deleted`.
    ///
    /// Exactly one matches each change, unless the entity is already deleted when created.
    pub fn defaults() -> [Self; 3] {
        [Self::created(), Self::updated(), Self::deleted()]
    }

    /// Returns the events that Toa raises for every component. Its `updated` includes deletions.
    pub(crate) fn toa_defaults() -> [Self; 4] {
        let updated = Self::built_in("updated", |event, _| event.has_origin());
        [Self::created(), updated, Self::deleted(), Self::sync()]
    }

    /// Publishes only the changes for which `condition` returns `true`.
    pub fn when(
        mut self,
        condition: impl Fn(&Change) -> Result<bool, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.condition = Arc::new(move |event: &RawEvent, _: &_| match &*event.decoded() {
            EventData::Change(change) => condition(change),
            EventData::Named(_) => Ok(false),
        });
        self
    }

    /// Publishes the result of `payload` instead of the entity's new state.
    pub fn payload(
        mut self,
        payload: impl Fn(&Change) -> Result<Bson, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.payload = Arc::new(move |event: &RawEvent, _: &_| match &*event.decoded() {
            EventData::Change(change) => payload(change).map(Some),
            EventData::Named(_) => Ok(None),
        });
        self
    }

    /// Returns the label's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn matches(
        &self,
        event: &RawEvent,
        fields: &EntityFields,
    ) -> Result<bool, BoxError> {
        catch_panic(|| (self.condition)(event, fields))
    }

    pub(super) fn render_payload(
        &self,
        event: &RawEvent,
        fields: &EntityFields,
    ) -> Result<Option<Bson>, BoxError> {
        catch_panic(|| (self.payload)(event, fields))
    }
}

impl fmt::Debug for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Label").field(&self.name).finish()
    }
}

#[cfg(test)]
mod tests {
    use bson::doc;

    use super::*;

    fn is_match(label: &Label, event: &Change) -> bool {
        label
            .matches(&event.clone().into(), &EntityFields::default())
            .unwrap()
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
            let change = RawEvent::from(Change::created(doc! {}));
            let fields = EntityFields::default();
            let payload = |_| label.render_payload(&change, &fields);
            let result = label.matches(&change, &fields).and_then(payload);
            assert_eq!(result.unwrap_err().to_string(), text);
        }
    }
}
