//! Payload evaluation.

use bson::{Bson, Document};
use cel::{
    IdedExpr,
    common::ast::{EntryExpr, Expr, LiteralValue, MapExpr, operators},
};

use super::{
    as_bool,
    budget::unmetered,
    expression::{FieldRef, Variables, evaluate},
};

/// Evaluates an expression whose result is published.
///
/// Maps, lists and conditionals are evaluated outside CEL, so that plain paths inside them keep
/// their BSON type and field order.
pub(super) fn eval_payload(payload: &IdedExpr, variables: &Variables<'_>) -> Result<Bson, String> {
    // `unmetered` strips the call that charges a path to the evaluation's budget. Whatever is not
    // handled here goes to `evaluate`, the CEL interpreter.
    match &unmetered(payload).expr {
        Expr::Map(map) => {
            // A map with a computed key or an optional entry is left to CEL.
            let Some(fields) = literal_fields(map) else {
                return evaluate(payload, variables);
            };

            let mut document = Document::new();
            for &(key, value) in &fields {
                document.insert(key, eval_payload(value, variables)?);
            }

            if document.len() < fields.len() {
                // Let CEL report the duplicate key.
                return evaluate(payload, variables);
            }
            Ok(document.into())
        }
        // So is a list with an optional element, as in `[?a]`, which may be omitted.
        Expr::List(list) if list.optional_indices.is_empty() => list
            .elements
            .iter()
            .map(|value| eval_payload(value, variables))
            .collect::<Result<_, _>>()
            .map(Bson::Array),
        Expr::Call(call) if call.func_name == operators::CONDITIONAL => {
            // The arguments of `a ? b : c`, in that order.
            let condition = as_bool(&evaluate(&call.args[0], variables)?)?;
            let branch = if condition {
                &call.args[1]
            } else {
                &call.args[2]
            };
            eval_payload(branch, variables)
        }
        // A plain path, such as `state.total`, is copied straight from the BSON.
        other => match FieldRef::from_expr(variables, other) {
            Some(FieldRef::Value(value)) => Ok(value.clone()),
            Some(FieldRef::Document(document)) => Ok(document.clone().into()),
            Some(FieldRef::Text(text)) => Ok(text.into()),
            // A computed value, or a missing field that CEL will report.
            None => evaluate(payload, variables),
        },
    }
}

/// Returns the entries of `map`, or `None` if one is optional or its key is not a string literal.
fn literal_fields(map: &MapExpr) -> Option<Vec<(&str, &IdedExpr)>> {
    let mut fields = Vec::new();
    for entry in &map.entries {
        let EntryExpr::MapEntry(entry) = &entry.expr else {
            return None;
        };
        let Expr::Literal(LiteralValue::String(key)) = &entry.key.expr else {
            return None;
        };

        if entry.optional {
            return None;
        }
        fields.push((key.inner(), &entry.value));
    }
    Some(fields)
}
