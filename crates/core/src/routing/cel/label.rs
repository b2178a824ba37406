//! The conditions and payloads of labels.

use std::sync::Arc;

use super::{
    as_bool,
    expression::{Variables, decode, eval_constant, evaluate, parse},
    payload::eval_payload,
};
use crate::{
    model::{entity_fields::EntityFields, raw_event::RawEvent},
    routing::label::{ConditionFn, PayloadFn},
};

/// Compiles a boolean expression. A constant one is evaluated now, to report errors early.
pub fn compile_condition(text: &str) -> Result<Arc<ConditionFn>, String> {
    let expression = parse(text, &[])?;
    if let Some(value) = eval_constant(&expression)? {
        as_bool(&value)?;
    }

    Ok(Arc::new(move |event: &RawEvent, fields: &EntityFields| {
        let event = decode(event)?;
        let is_match = evaluate(&expression, &Variables::new(&event, fields))
            .and_then(|value| as_bool(&value))
            .map_err(|error| format!("when: {error}"))?;
        Ok(is_match)
    }))
}

/// Compiles a payload expression. A constant one is evaluated now, to report errors early.
pub fn compile_payload(text: &str) -> Result<Arc<PayloadFn>, String> {
    let expression = parse(text, &[])?;
    eval_constant(&expression)?;

    Ok(Arc::new(move |event: &RawEvent, fields: &EntityFields| {
        let event = decode(event)?;
        let payload = eval_payload(&expression, &Variables::new(&event, fields))
            .map_err(|error| format!("payload: {error}"))?;
        Ok(Some(payload))
    }))
}
