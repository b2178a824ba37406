//! The `[[component]]` and `[[component.label]]` tables.

use std::collections::{BTreeMap, HashSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    address::{AddressKeys, AddressTemplates, Headers},
    file::Section,
    process::entity_fields,
    variant,
};
use crate::{
    error::{Error, Result},
    model::{entity_fields::EntityFields, settings::Settings},
    routing::{
        component::{Component, Origin, template_error},
        label::{Encoding, Label, address::ExchangeType, cel},
    },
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
    #[serde(deserialize_with = "variant")]
    encoding: Option<Encoding>,
    cloud_events: bool,
    integrity: bool,
    labels: Option<Vec<String>>,
    label: Vec<LabelTable>,
    exchange: Option<String>,
    #[serde(deserialize_with = "variant")]
    exchange_type: Option<ExchangeType>,
    routing_key: Option<String>,
    headers: Headers,
    priority: Option<String>,
    expiration: Option<String>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(
    default,
    deny_unknown_fields,
    expecting = "a [[component.label]] table"
)]
struct LabelTable {
    name: String,
    when: Option<String>,
    payload: Option<String>,
    exchange: Option<String>,
    #[serde(deserialize_with = "variant")]
    exchange_type: Option<ExchangeType>,
    routing_key: Option<String>,
    headers: Headers,
    priority: Option<String>,
    expiration: Option<String>,
}

/// Validates the components, individually and against each other.
pub(super) fn build_all(
    tables: &[ComponentTable],
    root: &Section<'_>,
    settings: &Settings,
    default_fields: &EntityFields,
) -> Result<(Vec<Component>, Vec<Source>)> {
    let (mut ids, mut outboxes, mut exchanges) = (HashSet::new(), HashSet::new(), BTreeMap::new());
    let build = |(index, table): (usize, &ComponentTable)| {
        let section = root.element("component", index);
        let (mut component, origin) = (
            table.build(&section, default_fields)?,
            section.location("name"),
        );
        let consumed = settings.events.get(&component.events_env_var());
        let problem = if !ids.insert(component.id()) {
            Some("declared twice; remove one declaration".to_owned())
        } else if !outboxes.insert(component.outbox_collection()) {
            let outbox = component.outbox_collection();
            Some(format!(
                "another component uses {outbox}; give each its own outbox"
            ))
        } else {
            match component.broker_routes(consumed.map(Vec::as_slice)) {
                Ok(_) => component.exchange_conflict(&mut exchanges),
                Err(Error::Component { problem, .. }) => Some(problem),
                Err(error) => return Err(error),
            }
        };
        if let Some(problem) = problem {
            let (component, problem) = (component.id(), format!("{problem} ({origin})"));
            return Err(Error::Component { component, problem });
        }
        let raw_keys = table.raw_keys();
        if raw_keys != ComponentTable::default().raw_keys() {
            let expressions = raw_keys.to_string();
            component.origin = Origin::Declared { expressions };
        }
        Ok((component, Source { origin, raw_keys }))
    };
    tables.iter().enumerate().map(build).collect()
}

impl ComponentTable {
    fn raw_keys(&self) -> Value {
        json!({
            "routing_key": self.routing_key, "headers": self.headers, "priority": self.priority,
            "expiration": self.expiration, "label": self.label,
        })
    }

    fn build(&self, section: &Section<'_>, default_fields: &EntityFields) -> Result<Component> {
        section.require("namespace", &self.namespace)?;
        section.require("name", &self.name)?;
        let fields = self.entity_fields.as_ref().unwrap_or(default_fields);
        let mut component = Component::new(self.namespace.clone(), self.name.clone())
            .entity_fields(fields.clone())
            .encoding(self.encoding.unwrap_or_default())
            .cloud_events(self.cloud_events)
            .integrity(self.integrity);
        if let Some(name) = self.collection.clone() {
            component = component.collection(name);
        }
        if let Some(name) = self.outbox.clone() {
            component = component.outbox(name);
        }
        if let Some(template) = validate_exchange(&self.exchange, section)? {
            component = component.exchange(template);
        }
        if let Some(exchange_type) = self.exchange_type {
            component = component.exchange_type(exchange_type);
        }
        let mut labels = self.system_labels(section)?;
        for (index, table) in self.label.iter().enumerate() {
            labels.push(self.custom_label(table, &section.element("label", index), section)?);
        }
        let mut address = self.address(section)?;
        for (name, value) in address.take_fixed_headers() {
            component = component.header(name, value.as_literal().unwrap_or_default());
        }
        if !address.is_empty() {
            component = component.address(move |message| address.render(message));
        }
        Ok(component.labels(labels))
    }

    fn address(&self, section: &Section<'_>) -> Result<AddressTemplates> {
        let keys = AddressKeys {
            exchange_type: self.exchange_type,
            routing_key: self.routing_key.as_deref(),
            headers: &self.headers,
            priority: self.priority.as_deref(),
            expiration: self.expiration.as_deref(),
        };
        keys.compile(&self.namespace, &self.name, section)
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

    fn custom_label(
        &self,
        table: &LabelTable,
        section: &Section<'_>,
        parent: &Section<'_>,
    ) -> Result<Label> {
        section.require("name", &table.name)?;
        let mut label = Label::new(table.name.clone());
        label.exchange = validate_exchange(&table.exchange, section)?;
        label.exchange_type = table.exchange_type;
        if let Some(text) = &table.when {
            label.condition =
                cel::compile_condition(text).map_err(|error| section.error("when", error))?;
        }
        if let Some(text) = &table.payload {
            label.payload =
                cel::compile_payload(text).map_err(|error| section.error("payload", error))?;
        }
        let keys = AddressKeys {
            exchange_type: table.exchange_type.or(self.exchange_type),
            routing_key: table.routing_key.as_deref(),
            headers: &table.headers,
            priority: table.priority.as_deref(),
            expiration: table.expiration.as_deref(),
        };
        let address = keys.compile(&self.namespace, &self.name, section)?;
        if address.is_empty() {
            return Ok(label);
        }
        let address = address.inherit(self.address(parent)?);
        Ok(label.address(move |message| address.render(message)))
    }
}

fn validate_exchange(template: &Option<String>, section: &Section<'_>) -> Result<Option<String>> {
    match template.as_deref().and_then(template_error) {
        Some(problem) => Err(section.error("exchange", problem)),
        None => Ok(template.clone()),
    }
}
