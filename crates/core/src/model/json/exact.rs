//! JSON for display, in which every number keeps the digits that it was written with.
//!
//! A [`Value`] rounds numbers to 64 bits. serde_json's `arbitrary_precision` would prevent that,
//! but would also change how the application's own code parses JSON.

use std::{collections::BTreeMap, fmt};

use serde::Serialize;
use serde_json::{Value, value::RawValue};

/// The deepest nesting that is parsed, as for a [`Value`].
const MAX_DEPTH: usize = 128;

/// Displays like a [`Value`]: on one line, or indented with `{:#}`. Converting it to one rounds.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum ExactJson {
    Object(BTreeMap<String, Self>),
    Array(Vec<Self>),
    Number(Box<RawValue>),
    /// Neither an object nor an array.
    Scalar(Value),
}

impl ExactJson {
    /// Returns `None` unless `json` is valid.
    pub fn parse(json: &[u8]) -> Option<Self> {
        Self::from_raw(serde_json::from_slice(json).ok()?, MAX_DEPTH)
    }

    fn from_raw(raw: &RawValue, max_depth: usize) -> Option<Self> {
        let text = raw.get();
        let child = |raw| Self::from_raw(raw, max_depth.checked_sub(1)?);
        match text.as_bytes().first()? {
            b'{' => serde_json::from_str::<BTreeMap<String, &RawValue>>(text)
                .ok()?
                .into_iter()
                .map(|(name, raw)| Some((name, child(raw)?)))
                .collect::<Option<_>>()
                .map(Self::Object),
            b'[' => serde_json::from_str::<Vec<&RawValue>>(text)
                .ok()?
                .into_iter()
                .map(child)
                .collect::<Option<_>>()
                .map(Self::Array),
            b'-' | b'0'..=b'9' => Some(Self::Number(raw.to_owned())),
            _ => serde_json::from_str(text).ok().map(Self::Scalar),
        }
    }

    /// Returns a field, if this is an object that has it.
    pub fn get(&self, name: &str) -> Option<&Self> {
        match self {
            Self::Object(fields) => fields.get(name),
            _ => None,
        }
    }

    /// Sets the field at `path`, if the object that holds it exists.
    pub fn set(&mut self, path: &[&str], value: Self) {
        let Self::Object(fields) = self else { return };
        match path {
            [] => {}
            [name] => {
                fields.insert((*name).to_owned(), value);
            }
            [name, rest @ ..] => {
                if let Some(field) = fields.get_mut(*name) {
                    field.set(rest, value);
                }
            }
        }
    }
}

impl From<Value> for ExactJson {
    fn from(value: Value) -> Self {
        match value {
            Value::Object(fields) => {
                let fields = fields.into_iter();
                Self::Object(fields.map(|(name, value)| (name, value.into())).collect())
            }
            Value::Array(values) => Self::Array(values.into_iter().map(Self::from).collect()),
            scalar => Self::Scalar(scalar),
        }
    }
}

impl fmt::Display for ExactJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = if f.alternate() {
            serde_json::to_string_pretty(self)
        } else {
            serde_json::to_string(self)
        };
        f.write_str(&text.map_err(|_| fmt::Error)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_their_digits() {
        let json = r#"{"a":[12345678901234567.89,-0,1.10,1E400],"b":{"c":18446744073709551616}}"#;
        let spaced = json.replace(',', " ,\n");
        assert_eq!(
            ExactJson::parse(spaced.as_bytes()).unwrap().to_string(),
            json
        );
    }

    #[test]
    fn everything_else_is_displayed_like_a_value() {
        let json = br#" {"b":[{}, [], null, true], "a":"\u0416\n", "a":{"c":1}} "#;
        let value: Value = serde_json::from_slice(json).unwrap();
        for exact in [ExactJson::parse(json).unwrap(), value.clone().into()] {
            assert_eq!(format!("{exact} {exact:#}"), format!("{value} {value:#}"));
        }
    }

    #[test]
    fn invalid_or_too_deep_json_is_refused() {
        let deep = "[".repeat(10_000) + &"]".repeat(10_000);
        for json in ["", "01", "[1,]", r#""\ud800""#, &deep] {
            assert!(ExactJson::parse(json.as_bytes()).is_none());
        }
    }
}
