//! The `[[component]]` and `[[component.label]]` tables.
//!
//! A label is either built in, such as `created`, or custom, with a condition and a payload.
//! *Entity fields* name an entity's id, version and deletion marker. A component with `toa_events`
//! is *taken over* from the Toa framework, and must keep publishing the same events.
//!
//! See the [glossary](toa_outbox_core::glossary) for *component* and *label*.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use toa_outbox_core::{
    error::{Error, Result},
    model::entity_fields::EntityFields,
    routing::{
        component::{Component, Origin},
        label::Label,
        selector::Selector,
    },
    settings::section::Section,
};

use super::{
    expressions::{compile_condition, compile_payload},
    process::entity_fields,
};

/// The declaration of a component, for the `config` command.
pub(crate) struct Source {
    pub(crate) origin: String,
    /// The keys that a [`Component`] holds only in compiled form.
    pub(crate) raw_keys: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a [[component]] table")]
pub(super) struct ComponentTable {
    namespace: String,
    name: String,
    collection: Option<String>,
    outbox: Option<String>,
    #[serde(deserialize_with = "entity_fields")]
    entity_fields: Option<EntityFields>,
    integrity: bool,
    labels: Option<Vec<String>>,
    label: Vec<LabelTable>,
    toa_events: Option<Vec<String>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(
    default,
    deny_unknown_fields,
    expecting = "a [[component.label]] table"
)]
pub(super) struct LabelTable {
    name: String,
    when: Option<String>,
    payload: Option<String>,
}

/// Builds a component from each `[[component]]` table, and records where it was declared. Fails if
/// one is invalid, does not fit `env_selector`, or shares its id or its outbox with another.
///
/// `env_selector` has the events that `TOA_EVENTS_*` variables list for each component.
pub(super) fn build_all(
    tables: &[ComponentTable],
    root: &Section<'_>,
    env_selector: &Selector,
    default_fields: &EntityFields,
) -> Result<(Vec<Component>, Vec<Source>)> {
    let mut ids = HashSet::new();
    let mut outboxes = HashSet::new();

    let build = |(index, table): (usize, &ComponentTable)| {
        let section = root.element("component", index);
        let mut component = table.build(&section, default_fields)?;
        let origin = section.location("name");
        let invalid =
            |problem: &str| Error::component(component.id(), format!("{problem} ({origin})"));

        if !ids.insert(component.id()) {
            return Err(invalid("declared twice; remove one declaration"));
        }
        let outbox = component.outbox_name();
        if !outboxes.insert(outbox.clone()) {
            return Err(invalid(&format!(
                "another component uses {outbox}; give each its own outbox"
            )));
        }
        match component
            .validate()
            .and_then(|()| env_selector.check_labels(&component))
        {
            // Add the location in the file to the error.
            Err(Error::Component { problem, .. }) => return Err(invalid(&problem)),
            result => result?,
        }

        // Label expressions are compiled, so keep their source text. The `config` command prints
        // it, and it is part of the digest by which instances compare their declarations.
        let raw_keys = json!({ "label": table.label });
        if !table.label.is_empty() {
            let expressions = raw_keys.to_string();
            component.origin = Origin::Declared { expressions };
        }
        Ok((component, Source { origin, raw_keys }))
    };

    tables.iter().enumerate().map(build).collect()
}

impl ComponentTable {
    /// Builds the component that this table declares. Its entity fields are `default_fields`,
    /// unless the table sets its own or takes the component over from Toa.
    fn build(&self, section: &Section<'_>, default_fields: &EntityFields) -> Result<Component> {
        section.require("namespace", &self.namespace)?;
        section.require("name", &self.name)?;

        let custom = self
            .label
            .iter()
            .enumerate()
            .map(|(index, table)| table.build(&section.element("label", index)))
            .collect::<Result<Vec<_>>>()?;

        // With `integrity`, rows must carry a digest of their event.
        let mut component = Component::new(&self.namespace, &self.name).integrity(self.integrity);
        component = match &self.toa_events {
            Some(events) => self.take_over(component, events, custom, section)?,
            None => component
                .entity_fields(default_fields.clone())
                .labels([self.system_labels(section)?, custom].concat()),
        };

        if let Some(fields) = self.entity_fields.clone() {
            component = component.entity_fields(fields);
        }
        if let Some(name) = self.collection.clone() {
            component = component.collection(name);
        }
        if let Some(name) = self.outbox.clone() {
            component = component.outbox(name);
        }
        Ok(component)
    }

    /// Takes `component` over from Toa, provided that its labels are exactly the listed `events`.
    ///
    /// `events` is the user's list of all events that the component has in Toa. Rows do not name
    /// their events, so this list is the only way to notice that one would no longer be published.
    fn take_over(
        &self,
        component: Component,
        events: &[String],
        custom: Vec<Label>,
        section: &Section<'_>,
    ) -> Result<Component> {
        // A takeover always has Toa's built-in labels, so `labels` cannot choose others.
        section.check_exclusive("toa_events", "labels")?;
        let component = component.take_over_from_toa(custom);
        let labels = component.label_names();

        // Toa defines custom events in JavaScript, so each needs an equivalent label here.
        if let Some(name) = events.iter().find(|name| !labels.contains(&name.as_str())) {
            let problem = format!(
                "the event {name:?} would be lost, because its JavaScript cannot run here; declare \
                 its condition and payload in a [[component.label]] table"
            );
            return Err(section.error("toa_events", problem));
        }

        // A list that lacks a known label may also lack custom events, so it cannot be trusted.
        let mut missing = labels;
        missing.retain(|label| events.iter().all(|name| name != label));
        if !missing.is_empty() {
            let problem = format!(
                "the list is incomplete, it lacks {missing:?}; list Toa's built-in events and \
                 every event in the component's manifest and `events` folder"
            );
            return Err(section.error("toa_events", problem));
        }
        Ok(component)
    }

    fn system_labels(&self, section: &Section<'_>) -> Result<Vec<Label>> {
        let Some(names) = &self.labels else {
            return Ok(Label::defaults().into());
        };

        let label = |name: &String| match name.as_str() {
            "created" => Ok(Label::created()),
            "updated" => Ok(Label::updated()),
            "deleted" => Ok(Label::deleted()),
            "sync" => Ok(Label::sync()),
            _ => Err(section.error(
                "labels",
                "expected created, updated, deleted or sync; declare others in [[component.label]]",
            )),
        };
        names.iter().map(label).collect()
    }
}

impl LabelTable {
    fn build(&self, section: &Section<'_>) -> Result<Label> {
        section.require("name", &self.name)?;

        let mut label = Label::new(self.name.clone());
        if let Some(text) = &self.when {
            label.condition =
                compile_condition(text).map_err(|error| section.error("when", error))?;
        }
        if let Some(text) = &self.payload {
            label.payload =
                compile_payload(text).map_err(|error| section.error("payload", error))?;
        }
        Ok(label)
    }
}
