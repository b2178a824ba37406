//! The expressions of filters and templates, which are evaluated on a message.

use bson::Bson;
use cel::IdedExpr;

use super::{
    expression::{FieldRef, Variables, eval_constant, parse},
    payload::eval_payload,
    scope::{self, MESSAGE_FIELDS},
};
use crate::routing::message::Message;
#[cfg(feature = "sidecar")]
use crate::routing::{cel::as_bool, format::Filter};

pub(crate) struct Expression {
    pub(crate) source: String,
    parsed: IdedExpr,
}

impl Expression {
    /// Parses `source`. A constant is evaluated now, to report errors early.
    pub(crate) fn parse(source: &str) -> Result<Self, String> {
        let parsed = parse(source, &MESSAGE_FIELDS)?;
        eval_constant(&parsed)?;
        let source = source.to_owned();
        Ok(Self { source, parsed })
    }

    /// Parses a condition. A constant one must be a boolean.
    #[cfg(feature = "sidecar")]
    pub(crate) fn parse_filter(source: &str) -> Result<Filter, String> {
        let expression = Self::parse(source)?;
        if let Some(value) = eval_constant(&expression.parsed)? {
            as_bool(&value)?;
        }
        let condition = std::sync::Arc::new(move |message: &Message| {
            let value = expression.eval(message).map_err(|error| {
                if error.starts_with("No such key") {
                    format!("{error}; guard optional fields, as in has(payload.a) && payload.a > 1")
                } else {
                    error
                }
            })?;
            Ok(as_bool(&value)?)
        });
        let source = Some(source.to_owned());
        Ok(Filter { condition, source })
    }

    /// Returns `true` if `source` is a valid expression that references the event.
    pub(crate) fn reads_event(source: &str) -> bool {
        parse(source, &[]).is_ok_and(|parsed| scope::has_variables(&parsed))
    }

    pub(crate) fn eval(&self, message: &Message) -> Result<Bson, String> {
        let event = message.row.event.decoded();
        let variables = Variables {
            message: Some(message),
            ..Variables::new(&event, &message.message_type.entity_fields)
        };
        let result = eval_payload(&self.parsed, &variables);
        result.map_err(|error| missing_field_hint(&self.source, &variables).unwrap_or(error))
    }
}

fn missing_field_hint(source: &str, variables: &Variables<'_>) -> Option<String> {
    let is_path = |c: char| c.is_alphanumeric() || "_.".contains(c);
    let (variable, path) = source.split_once('.')?;
    if !source.chars().all(is_path) || variable == "payload" && variables.has_binary_payload() {
        return None;
    }
    if FieldRef::from_path(variables, variable).is_none() {
        return Some(format!(
            "`{variable}` is not available in named events; write {{payload.{path}}}, which also works for changes"
        ));
    }
    FieldRef::from_path(variables, source).is_none().then(|| {
        format!("`{source}` is missing in this row; write {{has({source}) ? {source} : 'none'}}")
    })
}
