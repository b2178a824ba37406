//! The expressions of filters and templates, which are evaluated on a message.

use std::sync::Arc;

use bson::Bson;
use cel::IdedExpr;

use super::{
    as_bool,
    expression::{FieldRef, Variables, decode, eval_constant, parse},
    payload::eval_payload,
    scope::{self, MESSAGE_FIELDS},
};
use crate::routing::{filter::Condition, message::Message, tenant::NO_TENANT};

/// Compiles a sink's filter. A constant one must be a boolean.
pub fn compile_filter(source: &str) -> Result<Condition, String> {
    let expression = Expression::parse(source)?;
    if let Some(value) = eval_constant(&expression.parsed)? {
        as_bool(&value)?;
    }

    let condition = Arc::new(move |message: &Message| {
        let value = expression.eval(message).map_err(with_filter_hint)?;
        Ok(as_bool(&value)?)
    });
    Ok(Condition {
        condition,
        source: Some(source.to_owned()),
    })
}

/// Adds advice to the errors that filters commonly run into.
fn with_filter_hint(error: String) -> String {
    if error.starts_with("No such key") {
        format!("{error}; guard optional fields, as in has(payload.a) && payload.a > 1")
    } else if error.contains("no matching overload") {
        format!(
            "{error}; guard against null and convert other types, as in \
             payload.a != null && double(payload.a) > 1"
        )
    } else {
        error
    }
}

pub(crate) struct Expression {
    pub(crate) source: String,
    parsed: IdedExpr,
    reads_tenant: bool,
}

impl Expression {
    /// Parses `source`. A constant is evaluated now, to report errors early.
    pub(crate) fn parse(source: &str) -> Result<Self, String> {
        let parsed = parse(source, &MESSAGE_FIELDS)?;
        eval_constant(&parsed)?;
        Ok(Self {
            source: source.to_owned(),
            reads_tenant: scope::reads_tenant(&parsed),
            parsed,
        })
    }

    /// Returns `true` if `source` is a valid expression that references the event.
    pub(crate) fn reads_event(source: &str) -> bool {
        parse(source, &[]).is_ok_and(|parsed| scope::has_variables(&parsed))
    }

    pub(crate) fn depends_only_on_name(&self) -> bool {
        scope::depends_only_on_name(&self.parsed)
    }

    pub(crate) fn eval(&self, message: &Message) -> Result<Bson, String> {
        // `||` and `&&` could absorb CEL's own error, and a filter would then drop the event.
        if self.reads_tenant && message.tenant().is_none() {
            return Err(NO_TENANT.into());
        }

        let event = decode(&message.row.event)?;
        let variables = Variables {
            message: Some(message),
            ..Variables::new(&event, &message.message_type.entity_fields)
        };

        eval_payload(&self.parsed, &variables)
            .map_err(|error| missing_field_hint(&self.source, &variables).unwrap_or(error))
    }

    /// Returns the error for a null result where text is needed.
    pub(crate) fn null_error(&self) -> String {
        let source = &self.source;
        let example = with_default(source);
        format!("`{source}` is null in this row; supply a default, as in {example}")
    }
}

fn is_path(source: &str) -> bool {
    source
        .chars()
        .all(|c| c.is_alphanumeric() || "_.".contains(c))
}

/// Returns a template with a default for `source`, or for an example unless that is a plain path.
fn with_default(source: &str) -> String {
    let path = if is_path(source) { source } else { "payload.a" };
    let guard = if path.contains('.') {
        format!("has({path}) && ")
    } else {
        String::new()
    };
    format!("{{{guard}{path} != null ? {path} : 'none'}}")
}

/// Returns a better error than CEL's if `source` is a plain path to a field that is missing.
fn missing_field_hint(source: &str, variables: &Variables<'_>) -> Option<String> {
    let (variable, path) = source.split_once('.')?;
    let is_binary = variable == "payload" && variables.has_binary_payload();
    if is_binary || !is_path(source) {
        return None;
    }

    if FieldRef::from_path(variables, variable).is_none() {
        return Some(format!(
            "`{variable}` is not available in named events; write {{payload.{path}}}, which also works for changes"
        ));
    }

    FieldRef::from_path(variables, source).is_none().then(|| {
        format!(
            "`{source}` is missing in this row; check its spelling, write {{{}}} to omit a header or \
             property, or supply a default, as in {}",
            source.replace('.', ".?"),
            with_default(source)
        )
    })
}
