//! What has changed between two states of a record, field by field.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::{Map, Value};

/// A field that is another than before.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct Change {
    /// Its path, with dots.
    pub(crate) field: String,
    /// None: there was none.
    pub(crate) before: Option<Value>,
    /// None: there is none any more.
    pub(crate) after: Option<Value>,
}

/// The fields that differ, by name. Lists are compared as a whole.
pub(crate) fn changes(before: &Value, after: &Value) -> Vec<Change> {
    let mut changes = Vec::new();
    compare(String::new(), Some(before), Some(after), &mut changes);
    changes
}

fn compare(field: String, before: Option<&Value>, after: Option<&Value>, to: &mut Vec<Change>) {
    if before == after {
        return;
    }
    let nothing = Map::new();
    let (before, after) = match (before.and_then(fields), after.and_then(fields)) {
        (Some(before), Some(after)) => (before, after),
        // Of a record that is new, or gone, each field is told.
        (None, Some(after)) if field.is_empty() => (&nothing, after),
        (Some(before), None) if field.is_empty() => (before, &nothing),
        _ => {
            return to.push(Change {
                field,
                before: before.cloned(),
                after: after.cloned(),
            });
        }
    };
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    for name in names {
        let path = match field.is_empty() {
            true => name.clone(),
            false => format!("{field}.{name}"),
        };
        compare(path, before.get(name), after.get(name), to);
    }
}

/// None for a value, such as a date, which Extended JSON writes as an object too.
fn fields(value: &Value) -> Option<&Map<String, Value>> {
    let fields = value.as_object()?;
    let is_value = fields.keys().next().is_some_and(|key| key.starts_with('$'));
    (!is_value).then_some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn change(field: &str, before: Option<Value>, after: Option<Value>) -> Change {
        Change {
            field: field.into(),
            before,
            after,
        }
    }

    #[test]
    fn fields_are_compared_by_their_paths() {
        let before =
            json!({ "a": 1, "b": { "c": 2, "d": [1] }, "e": { "$date": "x" }, "gone": null });
        let after =
            json!({ "a": 1, "b": { "c": 3, "d": [1, 2] }, "e": { "$date": "y" }, "new": {} });
        assert_eq!(
            changes(&before, &after),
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
        assert_eq!(changes(&before, &before), []);
    }

    #[test]
    fn each_field_of_a_new_record_is_told() {
        let new = changes(&json!(null), &json!({ "a": 1, "b": { "c": 2 } }));
        assert_eq!(
            new,
            [
                change("a", None, Some(json!(1))),
                change("b", None, Some(json!({ "c": 2 })))
            ]
        );
    }
}
