//! Field-by-field diff of two entity states.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::{Map, Value};

#[derive(Debug, PartialEq, Serialize)]
pub struct FieldChange {
    /// The dot-separated path.
    pub field: String,
    /// `None` if the field was added.
    pub before: Option<Value>,
    /// `None` if the field was removed.
    pub after: Option<Value>,
}

/// Returns the changed fields, sorted by name. Arrays are compared as single values.
pub(crate) fn diff(before: &Value, after: &Value) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    compare(String::new(), Some(before), Some(after), &mut changes);
    changes
}

/// Appends the differences under the path `field` to `changes`, descending into documents.
///
/// `field` is a dotted path, and empty for the whole entity. `None` means that the field is absent.
fn compare(
    field: String,
    before: Option<&Value>,
    after: Option<&Value>,
    changes: &mut Vec<FieldChange>,
) {
    if before == after {
        return;
    }

    let empty = Map::new();
    let (before, after) = match (before.and_then(as_document), after.and_then(as_document)) {
        (Some(before), Some(after)) => (before, after),
        // For a created or deleted entity, list each top-level field.
        (None, Some(after)) if field.is_empty() => (&empty, after),
        (Some(before), None) if field.is_empty() => (before, &empty),
        // At least one side is not a document, so report the value as a whole.
        _ => {
            return changes.push(FieldChange {
                field,
                before: before.cloned(),
                after: after.cloned(),
            });
        }
    };

    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    for name in names {
        let path = if field.is_empty() {
            name.clone()
        } else {
            format!("{field}.{name}")
        };
        compare(path, before.get(name), after.get(name), changes);
    }
}

/// Returns `None` for non-objects and for Extended JSON scalars such as `{ "$date": ... }`.
fn as_document(value: &Value) -> Option<&Map<String, Value>> {
    let fields = value.as_object()?;
    let is_scalar = fields.keys().next().is_some_and(|key| key.starts_with('$'));
    (!is_scalar).then_some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn change(field: &str, before: Option<Value>, after: Option<Value>) -> FieldChange {
        FieldChange {
            field: field.into(),
            before,
            after,
        }
    }

    #[test]
    fn fields_are_compared_by_path() {
        let before =
            json!({ "a": 1, "b": { "c": 2, "d": [1] }, "e": { "$date": "x" }, "gone": null });
        let after =
            json!({ "a": 1, "b": { "c": 3, "d": [1, 2] }, "e": { "$date": "y" }, "new": {} });

        assert_eq!(
            diff(&before, &after),
            [
                change("b.c", Some(json!(2)), Some(json!(3))),
                change("b.d", Some(json!([1])), Some(json!([1, 2]))),
                change(
                    "e",
                    Some(json!({ "$date": "x" })),
                    Some(json!({ "$date": "y" }))
                ),
                change("gone", Some(json!(null)), None),
                change("new", None, Some(json!({}))),
            ]
        );
        assert_eq!(diff(&before, &before), []);
    }

    #[test]
    fn new_record_lists_every_field() {
        let changes = diff(&json!(null), &json!({ "a": 1, "b": { "c": 2 } }));
        assert_eq!(
            changes,
            [
                change("a", None, Some(json!(1))),
                change("b", None, Some(json!({ "c": 2 })))
            ]
        );
    }
}
