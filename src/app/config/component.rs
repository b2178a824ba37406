//! The `[[component]]` and `[[component.label]]` tables.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::expressions::{compile_condition, compile_payload};
use super::process::entity_fields;
use crate::{
    error::{Error, Result},
    model::entity_fields::EntityFields,
    routing::{
        component::{Component, Origin},
        label::Label,
        selector::Selector,
    },
    settings::section::Section,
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

/// Validates the components, individually and against each other and the `labels` listed for them.
pub(super) fn build_all(
    tables: &[ComponentTable],
    root: &Section<'_>,
    labels: &Selector,
    default_fields: &EntityFields,
) -> Result<(Vec<Component>, Vec<Source>)> {
    let (mut ids, mut outboxes) = (HashSet::new(), HashSet::new());
    let build = |(index, table): (usize, &ComponentTable)| {
        let section = root.element("component", index);
        let (mut component, origin) = (
            table.build(&section, default_fields)?,
            section.location("name"),
        );
        let problem = if !ids.insert(component.id()) {
            Some("declared twice; remove one declaration".to_owned())
        } else if !outboxes.insert(component.outbox_name()) {
            let outbox = component.outbox_name();
            Some(format!(
                "another component uses {outbox}; give each its own outbox"
            ))
        } else {
            match component
                .validate()
                .and_then(|()| labels.check_labels(&component))
            {
                Ok(()) => None,
                Err(Error::Component { problem, .. }) => Some(problem),
                Err(error) => return Err(error),
            }
        };
        if let Some(problem) = problem {
            let (component, problem) = (component.id(), format!("{problem} ({origin})"));
            return Err(Error::Component { component, problem });
        }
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
    fn build(&self, section: &Section<'_>, default_fields: &EntityFields) -> Result<Component> {
        section.require("namespace", &self.namespace)?;
        section.require("name", &self.name)?;
        let fields = self.entity_fields.as_ref().unwrap_or(default_fields);
        let mut component = Component::new(self.namespace.clone(), self.name.clone())
            .entity_fields(fields.clone())
            .integrity(self.integrity);
        if let Some(name) = self.collection.clone() {
            component = component.collection(name);
        }
        if let Some(name) = self.outbox.clone() {
            component = component.outbox(name);
        }
        let mut labels = self.system_labels(section)?;
        for (index, table) in self.label.iter().enumerate() {
            labels.push(table.build(&section.element("label", index))?);
        }
        Ok(component.labels(labels))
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
