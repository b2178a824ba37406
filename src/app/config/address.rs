//! The AMQP addressing keys that components and labels share.

use std::{collections::BTreeMap, fmt::Display, time::Duration};

use bson::Bson;
use secrecy::{ExposeSecret, SecretString};
use serde::{Deserialize, Serialize, Serializer};

use super::file::Section;
use crate::{
    error::{BoxError, Result},
    routing::{
        label::{
            address::{Address, ExchangeType},
            cel::Template,
        },
        message::Message,
    },
};

/// Header templates by name. Values may be credentials, so they serialize as `…`.
#[derive(Default, Deserialize)]
#[serde(transparent)]
pub(super) struct Headers(BTreeMap<String, SecretString>);

impl Serialize for Headers {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.collect_map(self.0.keys().map(|name| (name, "…")))
    }
}

/// The addressing keys of one table, as written.
pub(super) struct AddressKeys<'a> {
    pub(super) exchange_type: Option<ExchangeType>,
    pub(super) routing_key: Option<&'a str>,
    pub(super) headers: &'a Headers,
    pub(super) priority: Option<&'a str>,
    pub(super) expiration: Option<&'a str>,
}

pub(super) struct AddressTemplates {
    routing_key: Option<Template>,
    priority: Option<Template>,
    /// Evaluates to milliseconds.
    expiration: Option<Template>,
    headers: Vec<(String, Template)>,
}

impl AddressKeys<'_> {
    /// Compiles the templates and validates constant values.
    pub(super) fn compile(
        &self,
        namespace: &str,
        name: &str,
        section: &Section<'_>,
    ) -> Result<AddressTemplates> {
        let parse =
            |text: &str| Template::parse(text, &[("{namespace}", namespace), ("{name}", name)]);
        let compile = |key: &str, text: Option<&str>| {
            let template = text.map(parse).transpose();
            template.map_err(|problem| section.error(key, problem))
        };
        let routing_key = compile("routing_key", self.routing_key)?;
        if routing_key.is_some() && self.exchange_type.unwrap_or_default() == ExchangeType::Fanout {
            let problem = "a fanout exchange ignores routing keys; set exchange_type = \"topic\"";
            return Err(section.error("routing_key", problem));
        }
        let priority = compile("priority", self.priority)?;
        if let Some(text) = priority.as_ref().and_then(Template::as_literal) {
            to_integer::<u8>(text.into(), u8::MAX)
                .map_err(|error| section.error("priority", error))?;
        }
        let mut expiration = compile("expiration", self.expiration)?;
        if let Some(text) = expiration.as_ref().and_then(Template::as_literal) {
            let duration = humantime::parse_duration(text).ok();
            let millis = duration.and_then(|duration| u32::try_from(duration.as_millis()).ok());
            let expected = "expected a duration of at most 49 days, such as \"10m\"";
            let millis = millis.ok_or_else(|| section.error("expiration", expected))?;
            expiration = compile("expiration", Some(&millis.to_string()))?;
        }
        let mut headers = Vec::new();
        for (name, text) in &self.headers.0 {
            // The parser's message may quote the value.
            let expected = "expected text with valid CEL expressions in braces, such as {state.id}";
            let template = parse(text.expose_secret())
                .map_err(|_| section.error(&format!("headers.{name}"), expected))?;
            headers.push((name.clone(), template));
        }
        Ok(AddressTemplates {
            routing_key,
            priority,
            expiration,
            headers,
        })
    }
}

impl AddressTemplates {
    /// Fills the parts that a label leaves unset from its component.
    pub(super) fn inherit(self, mut component: Self) -> Self {
        component.take_fixed_headers();
        component.headers.extend(self.headers);
        Self {
            routing_key: self.routing_key.or(component.routing_key),
            priority: self.priority.or(component.priority),
            expiration: self.expiration.or(component.expiration),
            headers: component.headers,
        }
    }

    /// Removes and returns the constant headers, which the component adds to every message.
    pub(super) fn take_fixed_headers(&mut self) -> Vec<(String, Template)> {
        let is_fixed = |(_, value): &mut (String, Template)| value.as_literal().is_some();
        self.headers.extract_if(.., is_fixed).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.routing_key.is_none()
            && self.priority.is_none()
            && self.expiration.is_none()
            && self.headers.is_empty()
    }

    pub(super) fn render(&self, message: &Message) -> Result<Address, BoxError> {
        // Makes the templates share one decoded copy of the event.
        let _decoded = message.row.event.decoded();
        let key = self.routing_key.as_ref().map(|key| key.render(message));
        let key = key
            .transpose()
            .map_err(|error| format!("routing_key: {error}"))?;
        let mut address = Address::key(key.unwrap_or_default());
        if let Some(template) = &self.priority {
            let value = template.eval(message);
            let priority = value.and_then(|value| to_integer(value, u8::MAX));
            address.priority = priority.map_err(|error| format!("priority: {error}"))?;
        }
        if let Some(template) = &self.expiration {
            let value = template.eval(message);
            let millis = value.and_then(|value| to_integer(value, u32::MAX));
            let millis = millis.map_err(|error| format!("expiration: {error}"))?;
            address.expiration = millis.map(|millis| Duration::from_millis(millis.into()));
        }
        for (name, template) in &self.headers {
            let value = template.eval(message);
            let value = value.map_err(|error| format!("header {name}: {error}"))?;
            address = address.header(name, value);
        }
        Ok(address)
    }
}

/// Converts `value` to an unsigned integer whose type has the maximum `max`. Null becomes `None`.
fn to_integer<T: TryFrom<u64> + Display>(value: Bson, max: T) -> Result<Option<T>, String> {
    let number = match value {
        Bson::Null => return Ok(None),
        Bson::Int32(number) => u64::try_from(number).ok(),
        Bson::Int64(number) => u64::try_from(number).ok(),
        Bson::Double(number) if number.fract() == 0.0 && number >= 0.0 => Some(number as u64),
        Bson::String(text) => text.parse().ok(),
        _ => None,
    };
    let number = number.and_then(|number| T::try_from(number).ok());
    number
        .map(Some)
        .ok_or_else(|| format!("expected an integer from 0 to {max}"))
}
