//! Payloads: what is computed in them, and what is carried as it is.

use bson::{Bson, Document};
use cel::{
    IdedExpr,
    common::ast::{EntryExpr, Expr, LiteralValue, MapExpr, operators},
};

use super::{
    expression::{Found, evaluate},
    truth,
};
use crate::model::row::Content;

/// What a payload makes of an event. The maps, lists and choices it is made of are taken apart, so that what is not computed keeps its
/// type and its order.
pub(super) fn fill(payload: &IdedExpr, event: &Content) -> Result<Bson, String> {
    match &payload.expr {
        Expr::Map(map) => match fields(map) {
            Some(fields) => {
                let mut document = Document::new();
                for &(key, value) in &fields {
                    document.insert(key, fill(value, event)?);
                }
                match document.len() == fields.len() {
                    true => Ok(document.into()),
                    // CEL refuses a repeated key.
                    false => evaluate(payload, event),
                }
            }
            None => evaluate(payload, event),
        },
        Expr::List(list) if list.optional_indices.is_empty() => {
            let values = list.elements.iter().map(|value| fill(value, event));
            let values: Result<Vec<Bson>, String> = values.collect();
            values.map(Bson::Array)
        }
        // `condition ? then : otherwise`.
        Expr::Call(call) if call.func_name == operators::CONDITIONAL => {
            let holds = truth(&evaluate(&call.args[0], event)?)?;
            fill(&call.args[if holds { 1 } else { 2 }], event)
        }
        other => match Found::by(event, other) {
            Some(Found::Value(value)) => Ok(value.clone()),
            Some(Found::Document(document)) => Ok(document.clone().into()),
            // It is computed, or a path that leads nowhere: CEL knows what to say of that.
            None => evaluate(payload, event),
        },
    }
}

/// Those of a map whose keys are texts.
fn fields(map: &MapExpr) -> Option<Vec<(&str, &IdedExpr)>> {
    let mut fields: Vec<(&str, &IdedExpr)> = Vec::new();
    for entry in &map.entries {
        let EntryExpr::MapEntry(entry) = &entry.expr else {
            return None;
        };
        let Expr::Literal(LiteralValue::String(key)) = &entry.key.expr else {
            return None;
        };
        let key = key.inner();
        if entry.optional {
            return None;
        }
        fields.push((key, &entry.value));
    }
    Some(fields)
}
