//! Evaluates [`RowQuery::condition`](toa_outbox_core::store::inspect::RowQuery::condition) on a
//! row's fields.
//!
//! The server cannot do that, because a payload may be text that it does not accept as JSON.

use bson::{Bson, Document};
use serde_json::Value;
use toa_outbox_core::{
    error::{Error, Result},
    model::extended_json,
};

/// Dotted paths, each with the values that it may have.
pub(crate) struct Condition(Vec<(String, Vec<Value>)>);

impl Condition {
    /// Fails if the MongoDB `filter` has another operator than `$in`.
    pub(super) fn new(filter: &Document) -> Result<Self> {
        let is_operator = |name: &String| name.starts_with('$');

        let mut clauses = Vec::new();
        for (path, value) in filter {
            let values = match value {
                Bson::Document(test) if test.keys().any(is_operator) => {
                    let values = test.get_array("$in").ok();
                    values.filter(|_| test.len() == 1).cloned()
                }
                _ => Some(vec![value.clone()]),
            };
            let Some(values) = values.filter(|_| !is_operator(path)) else {
                let problem = "a SQL store supports only equality and $in";
                return Err(Error::setting("--where", "argument", "…", problem));
            };

            let values = values.into_iter().map(extended_json::relaxed);
            clauses.push((path.clone(), values.collect()));
        }
        Ok(Self(clauses))
    }

    pub(super) fn matches(&self, fields: &Value) -> bool {
        self.0.iter().all(|(path, values)| {
            let path: Vec<_> = path.split('.').collect();
            values.iter().any(|value| has_value(fields, &path, value))
        })
    }
}

/// As in MongoDB, an array matches if any of its items does, and 42 equals 42.0.
fn has_value(value: &Value, path: &[&str], expected: &Value) -> bool {
    if let Value::Array(items) = value
        && items.iter().any(|item| has_value(item, path, expected))
    {
        return true;
    }

    let Some((name, rest)) = path.split_first() else {
        let has_float = value.is_f64() || expected.is_f64();
        return value == expected || (has_float && value.as_f64() == expected.as_f64());
    };
    let item = || value.get(name.parse::<usize>().ok()?);
    let child = value.get(*name).or_else(item);
    child.is_some_and(|child| has_value(child, rest, expected))
}
