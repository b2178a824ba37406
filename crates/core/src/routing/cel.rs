//! Label conditions and payloads, filters and template expressions in the
//! [Common Expression Language](https://cel.dev).
//!
//! A change provides `origin`, `state`, `trailers`, `input` and `headers`, plus `payload` (its
//! `state`) and `key` (its identity field, by default `state._id`). A named event provides
//! `payload`, `key` and `headers`. Reading a binary `payload` is an error, even in `has`. Filters
//! and templates also have the strings `id` (of the row), `component` and `label`.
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
//! Numbers of all types compare by value, except that an int above 2^53 is rounded to compare it
//! with a double. Arithmetic needs operands of the same type, and a decimal must first be converted
//! with `double`, `int` or `string`, so it is never rounded implicitly. A number in a JSON payload
//! is a string if it has more than the 34 significant digits of a decimal.
//!
//! `string` formats a timestamp with exactly three fractional digits. `quote` formats a string or
//! null as JSON.
//!
//! A missing field, or a field of a null `origin`, is an error that fails the delivery. Guard such
//! fields: `origin != null && has(origin.size) && origin.size > 1`.
//!
//! An evaluation also fails if it exceeds its [budget].

mod ast;
mod budget;
mod decimal;
mod expression;
mod functions;
mod label;
mod message;
mod payload;
mod regex;
mod scope;
mod value;

use bson::Bson;

pub(crate) use self::message::Expression;
pub use self::{
    label::{compile_condition, compile_payload},
    message::compile_filter,
};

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
