//! Label conditions and payloads in the [Common Expression Language](https://cel.dev).
//!
//! A change provides `origin`, `state`, `trailers`, `input` and `headers`, plus `payload` (its
//! `state`) and `key` (its identity field, by default `state._id`). A named event provides
//! `payload`, `key` and `headers`. Reading a binary `payload` is an error, even in `has`.
//!
//! A plain path such as `state._id` keeps its BSON type and field order, even inside a map, list or
//! conditional. Computed values are converted to CEL and back:
//!
//! | BSON | CEL | Back to BSON |
//! | --- | --- | --- |
//! | document | unordered map | document with sorted keys, converted to strings |
//! | array | list | array |
//! | string, symbol, code | string | string |
//! | int32, int64 | int | int64 |
//! | | uint | int64, or an error on overflow |
//! | double | double | double |
//! | boolean | bool | boolean |
//! | null, undefined, DBPointer | null | null |
//! | date | timestamp; int (Unix ms) outside the years 1–9999 | date, to the millisecond |
//! | ObjectId | string, 24 hexadecimal digits | string |
//! | UUID (binary subtype 4) | string, hyphenated | string |
//! | other binary | bytes | binary subtype 0 |
//! | decimal128 | decimal | decimal128 |
//! | timestamp | map `{'t': seconds, 'i': ordinal}` | document |
//! | regular expression | string `/pattern/options` | string |
//! | min key, max key | string | string |
//! | | optional | its value, or null |
//! | | duration, type | an error: use `string(…)` |
//!
//! Numbers of all types compare by value. Arithmetic needs operands of the same type, and a decimal
//! must first be converted with `double`, `int` or `string`, so it is never rounded implicitly.
//! `string` formats a timestamp with exactly three fractional digits.
//!
//! A missing field, or a field of a null `origin`, is an error that fails the delivery. Guard such
//! fields: `origin != null && has(origin.size) && origin.size > 1`.

mod decimal;
mod expression;
mod functions;
mod payload;
mod scope;
mod template;
mod value;

use std::sync::Arc;

use bson::Bson;

pub(crate) use self::template::Template;
use self::{
    expression::{Variables, eval_constant, evaluate, parse},
    payload::eval_payload,
};
use super::{ConditionFn, PayloadFn};
use crate::model::{entity_fields::EntityFields, raw_event::RawEvent};

/// Compiles a boolean expression. A constant one is evaluated now, to report errors early.
pub(crate) fn compile_condition(text: &str) -> Result<Arc<ConditionFn>, String> {
    let expression = parse(text)?;
    if let Some(value) = eval_constant(&expression)? {
        as_bool(&value)?;
    }
    Ok(Arc::new(move |event: &RawEvent, fields: &EntityFields| {
        let event = &*event.decoded();
        let value = evaluate(&expression, &Variables { event, fields });
        let result = value.and_then(|value| as_bool(&value));
        Ok(result.map_err(|error| format!("when: {error}"))?)
    }))
}

/// Compiles a payload expression. A constant one is evaluated now, to report errors early.
pub(crate) fn compile_payload(text: &str) -> Result<Arc<PayloadFn>, String> {
    let expression = parse(text)?;
    eval_constant(&expression)?;
    Ok(Arc::new(move |event: &RawEvent, fields: &EntityFields| {
        let event = &*event.decoded();
        let payload = eval_payload(&expression, &Variables { event, fields }).map(Some);
        Ok(payload.map_err(|error| format!("payload: {error}"))?)
    }))
}

fn as_bool(value: &Bson) -> Result<bool, String> {
    match value {
        Bson::Boolean(value) => Ok(*value),
        other => Err(format!(
            "expected true or false, found {:?}; compare it with a value",
            other.element_type()
        )),
    }
}

#[cfg(test)]
mod tests;
