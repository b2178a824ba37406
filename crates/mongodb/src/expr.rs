//! Aggregation expressions that several queries and updates share.
//!
//! <https://www.mongodb.com/docs/manual/reference/operator/aggregation/>

use bson::{Bson, Document, doc};

/// Returns whether the value at `path` has the BSON type `name`.
pub(super) fn has_type(path: &str, name: &str) -> Document {
    doc! { "$eq": [{ "$type": path }, name] }
}

/// Returns the elements of `array` that meet `condition`, in which `$$this` is the element.
pub(super) fn filter_array(array: impl Into<Bson>, condition: &Document) -> Document {
    doc! { "$filter": { "input": array, "cond": condition } }
}

/// Returns `value` for each element of `array`. In `value`, `$$this` is the element.
pub(super) fn map_array(array: impl Into<Bson>, value: impl Into<Bson>) -> Document {
    doc! { "$map": { "input": array, "in": value } }
}

/// Returns the array at `path`, or an empty one if the value is missing or has another type.
pub(super) fn array_or_empty(path: &str) -> Document {
    doc! { "$cond": [{ "$isArray": path }, path, []] }
}

/// Returns `input` as a 64-bit integer, or `fallback` if it is missing or invalid.
pub(super) fn long_or(input: impl Into<Bson>, fallback: impl Into<Bson>) -> Document {
    let fallback = fallback.into();
    doc! { "$convert": { "input": input, "to": "long", "onError": &fallback, "onNull": fallback } }
}

/// Returns the value at `path` as a 64-bit integer, or null if it is missing or invalid.
pub(super) fn long_or_null(path: &str) -> Document {
    doc! { "$convert": { "input": path, "to": "long", "onError": null } }
}

/// Returns whether `$$this` is an entry of `sink`.
pub(super) fn matches_sink(sink: &str) -> Document {
    doc! { "$eq": ["$$this.sink", { "$literal": sink }] }
}
