//! Serialized payloads, before it is known whether they will be stored as JSON or as BSON.
//!
//! An [`Event`](crate::Event) borrows nothing and does not know its store, and neither format can
//! stand in for the other. The `bson` crate widens `f32`, interprets keys such as `$numberLong`,
//! and rejects integer keys. `serde_json` writes NaN as null, and a date as Extended JSON.

mod serializer;

use std::{borrow::Cow, fmt::Display};

use bson::{Bson, Document, RawBson};
use serde::Serialize;
use toa_outbox_core::{
    error::BoxError,
    model::json,
    routing::{encoding::Encoding, redact::Redact},
};

use serializer::ValueSerializer;

const NOT_FINITE: &str = "NaN or infinity, which JSON cannot represent; use null or a string";
const TOO_LARGE: &str = "does not fit in an int64; use a string or a decimal";

/// What a [`Serialize`] type wrote, without loss.
#[derive(Clone, Debug)]
pub(super) enum Value {
    /// Anything but a document or an array.
    Scalar(RawBson),
    /// The digits of an integer that does not fit in an `i64`.
    BigInteger(String),
    /// The text of a `serde_json` raw value or arbitrary-precision number.
    Json(String),
    Array(Vec<Value>),
    Object(Vec<(Cow<'static, str>, Value)>),
}

impl Value {
    pub(super) fn new(value: impl Serialize) -> Result<Self, BoxError> {
        Ok(value.serialize(ValueSerializer)?)
    }

    /// Fails if a number is NaN or infinite. The error names its field, from the root `name`.
    pub(super) fn require_finite(&self, name: &str) -> Result<(), BoxError> {
        let is_match = |value: &Self| matches!(value, Self::Scalar(RawBson::Double(number)) if !number.is_finite());
        match self.find(is_match) {
            Some(path) => Err(format!("{name}{path} is {NOT_FINITE}").into()),
            None => Ok(()),
        }
    }

    /// Fails on an integer that does not fit in an `i64`, and names its field from the root `name`.
    pub(super) fn into_bson(self, name: &str) -> Result<Bson, BoxError> {
        match self.find(|value| matches!(value, Self::BigInteger(_))) {
            Some(path) => Err(format!("{name}{path} {TOO_LARGE}").into()),
            None => self.convert(),
        }
    }

    /// Returns the path of the first part that matches, such as `.lines.0.price`.
    fn find(&self, is_match: fn(&Self) -> bool) -> Option<String> {
        let within = |name: &dyn Display, part: &Self| {
            let path = part.find(is_match)?;
            Some(format!(".{name}{path}"))
        };
        match self {
            Self::Array(values) => (0..)
                .zip(values)
                .find_map(|(index, part)| within(&index, part)),
            Self::Object(fields) => fields.iter().find_map(|(name, part)| within(name, part)),
            _ => is_match(self).then(String::new),
        }
    }

    fn convert(self) -> Result<Bson, BoxError> {
        Ok(match self {
            Self::Scalar(value) => value.try_into()?,
            Self::BigInteger(_) => return Err(format!("an integer {TOO_LARGE}").into()),
            Self::Json(text) => json::parse(text.as_bytes())?.try_into()?,
            Self::Array(values) => {
                let values = values.into_iter().map(Self::convert);
                Bson::Array(values.collect::<Result<_, _>>()?)
            }
            Self::Object(fields) => {
                let mut document = Document::new();
                for (name, value) in fields {
                    document.insert(name, value.convert()?);
                }
                document.into()
            }
        })
    }

    /// Writes what `serde_json` would, except that bytes and BSON types become [plain
    /// values](Encoding), and that a non-finite number is an error.
    pub(super) fn to_json(&self) -> Result<String, BoxError> {
        let mut json = Vec::new();
        self.write_json(&mut json)?;
        Ok(String::from_utf8(json)?)
    }

    /// Appends the value to `json` as `serde_json` would, except that bytes and BSON types become
    /// plain JSON values, and that a non-finite number is an error.
    fn write_json(&self, json: &mut Vec<u8>) -> Result<(), BoxError> {
        match self {
            Self::Scalar(RawBson::Double(number)) if !number.is_finite() => {
                return Err(format!("a number is {NOT_FINITE}").into());
            }
            Self::Scalar(RawBson::Double(number)) => serde_json::to_writer(json, number)?,
            Self::Scalar(RawBson::String(text)) => serde_json::to_writer(json, text)?,
            Self::Scalar(value) => json.extend(Encoding::Json.encode_raw(value.as_raw_bson_ref())?),
            // Both already hold valid JSON text.
            Self::BigInteger(text) | Self::Json(text) => json.extend(text.as_bytes()),
            Self::Array(values) => {
                json.push(b'[');
                for (index, value) in values.iter().enumerate() {
                    if index > 0 {
                        json.push(b',');
                    }
                    value.write_json(json)?;
                }
                json.push(b']');
            }
            Self::Object(fields) => {
                json.push(b'{');
                for (index, (name, value)) in fields.iter().enumerate() {
                    if index > 0 {
                        json.push(b',');
                    }
                    serde_json::to_writer(&mut *json, name)?;
                    json.push(b':');
                    value.write_json(json)?;
                }
                json.push(b'}');
            }
        }
        Ok(())
    }

    /// Applies the rules for `payload` as they apply to BSON, and leaves other values as they are.
    pub(super) fn redact(&mut self, rules: &[Redact]) -> Result<(), BoxError> {
        for rule in rules {
            // Null marks an absent payload, so it is not hashed.
            if let Some(path) = rule.payload_path()
                && !matches!(self, Self::Scalar(RawBson::Null))
            {
                self.redact_path(rule, &path)?;
            }
        }
        Ok(())
    }

    /// Applies `rule` to the field at `path`, in every element of the arrays on the way.
    fn redact_path(&mut self, rule: &Redact, path: &[&str]) -> Result<(), BoxError> {
        match (&mut *self, path) {
            (_, []) => {
                // Hash the JSON, so that equal numbers have equal hashes whatever their Rust type.
                let value = json::parse(self.to_json()?.as_bytes())?.try_into()?;
                *self = Self::Scalar(rule.replacement(&value)?.try_into()?);
            }
            (Self::Object(fields), [name]) if rule.is_removal() => {
                fields.retain(|(other, _)| other != name);
            }
            (Self::Object(fields), [name, tail @ ..]) => {
                for (_, value) in fields.iter_mut().filter(|(other, _)| other == name) {
                    value.redact_path(rule, tail)?;
                }
            }
            (Self::Array(values), _) => {
                for value in values {
                    value.redact_path(rule, path)?;
                }
            }
            (Self::Json(text), _) if text.trim_start().starts_with(['{', '[']) => {
                return Err("cannot redact the fields of a `RawValue`; parse it first".into());
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(Serialize)]
    struct Unit;

    #[derive(Serialize)]
    struct Pair(u8, char);

    #[derive(Serialize)]
    enum Shape {
        Unit,
        Newtype(Option<Unit>),
        Tuple(i16, Pair),
        Struct { price: f64, sizes: (u32, ()) },
    }

    fn shapes() -> [Shape; 4] {
        let price = 2.0;
        let sizes = (7, ());
        [
            Shape::Unit,
            Shape::Newtype(Some(Unit)),
            Shape::Tuple(-1, Pair(1, '"')),
            Shape::Struct { price, sizes },
        ]
    }

    #[test]
    fn json_matches_serde_json() {
        let keys = (BTreeMap::from([(7, 1)]), BTreeMap::from([(true, 1)]));
        let value = (shapes(), keys, 19.99_f32, u64::MAX, i128::MIN, u128::MAX);
        let json = Value::new(&value).unwrap().to_json().unwrap();
        assert_eq!(json, serde_json::to_string(&value).unwrap());
    }

    #[test]
    fn bson_matches_the_bson_crate() {
        let bson = Value::new(shapes()).unwrap().into_bson("payload").unwrap();
        assert_eq!(bson, bson::serialize_to_bson(&shapes()).unwrap());
    }
}
