//! Functions for `#[serde(deserialize_with)]`. Their errors never include the value.
//!
//! A function that returns `T: From<X>` works for both `X` and `Option<X>` fields.

use std::{str::FromStr, time::Duration};

use bytesize::ByteSize;
use config::{Value, ValueKind};
use serde::{Deserialize, Deserializer, de::Error as _};

use crate::{error::Error, util::clock::parse_duration};

/// Deserializes a string and converts it with `convert`, or fails with "expected `expected`".
pub fn parse<'de, D: Deserializer<'de>, X, T: From<X>>(
    input: D,
    expected: &str,
    convert: impl FnOnce(&str) -> Option<X>,
) -> Result<T, D::Error> {
    let text = String::deserialize(input).ok();
    let value = text.and_then(|text| convert(&text)).map(T::from);
    value.ok_or_else(|| D::Error::custom(format_args!("expected {expected}")))
}

pub fn duration<'de, D: Deserializer<'de>, T: From<Duration>>(input: D) -> Result<T, D::Error> {
    let text = String::deserialize(input).unwrap_or_default();
    parse_duration(&text).map(T::from).map_err(|problem| {
        let expected = problem.expected("a duration such as \"5s\"");
        D::Error::custom(format_args!("expected {expected}"))
    })
}

pub fn positive<'de, D: Deserializer<'de>, T: From<u32>>(input: D) -> Result<T, D::Error> {
    let convert = |text: &str| text.parse::<u32>().ok().filter(|number| *number > 0);
    parse(input, "a positive integer", convert)
}

/// Deserializes a nonzero size that has a unit.
pub fn size<'de, D: Deserializer<'de>, T: From<u64>>(input: D) -> Result<T, D::Error> {
    parse(input, "a size such as \"2MiB\"", |text| {
        let bytes = text.parse::<ByteSize>().ok()?.as_u64();
        (bytes > 0 && text.ends_with(char::is_alphabetic)).then_some(bytes)
    })
}

pub(super) fn from_str<'de, D: Deserializer<'de>, T: FromStr<Err = Error>>(
    input: D,
) -> Result<Option<T>, D::Error> {
    match String::deserialize(input)?.parse() {
        Ok(value) => Ok(Some(value)),
        Err(Error::Setting { expected, .. }) => Err(D::Error::custom(expected)),
        Err(error) => Err(D::Error::custom(error)),
    }
}

/// Accepts an array of strings or one whitespace-separated string.
pub fn words<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    let value = Value::deserialize(input)?;
    let words: Option<Vec<String>> = match &value.kind {
        ValueKind::String(text) => Some(text.split_whitespace().map(Into::into).collect()),
        _ => value.try_deserialize().ok(),
    };
    let words = words.filter(|words| !words.is_empty());
    words.ok_or_else(|| D::Error::custom("expected a string or a non-empty array of strings"))
}

/// Deserializes a unit enum from a string in any case. Unlike `config`, it lists the valid variants
/// on error.
pub fn variant<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    input: D,
) -> Result<Option<T>, D::Error> {
    use serde::de::IntoDeserializer;

    let text = String::deserialize(input)?;
    let named = |name: String| T::deserialize(name.into_deserializer()).map(Some);
    named(text.to_lowercase())
        .or_else(|_: D::Error| named(text.to_uppercase()))
        .or_else(|_| named(text))
}

/// Returns the field names of a struct that derives `Deserialize`.
///
/// The derived code passes them to `deserialize_struct`, so a stub deserializer can record them.
pub fn keys<T: serde::de::DeserializeOwned>() -> &'static [&'static str] {
    use serde::de::{Visitor, value};

    struct Recorder<'a>(&'a mut &'static [&'static str]);

    impl<'de> Deserializer<'de> for Recorder<'_> {
        type Error = value::Error;

        fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
            Err(value::Error::custom("there is no input"))
        }

        fn deserialize_struct<V: Visitor<'de>>(
            self,
            _: &'static str,
            fields: &'static [&'static str],
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            *self.0 = fields;
            self.deserialize_any(visitor)
        }

        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
            unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
        }
    }

    let mut keys: &[&str] = &[];
    // Always fails, after the keys are recorded.
    let _ = T::deserialize(Recorder(&mut keys));
    keys
}
