//! Converts the JSON of payloads and headers.

use std::fmt;

use bson::{RawArrayBuf, RawBson, RawDocumentBuf, raw::CString};
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// Parses plain JSON. Unlike the `bson` crate, gives no meaning to keys such as `$date`.
pub(super) fn parse(json: &str) -> serde_json::Result<RawBson> {
    serde_json::from_str(json).map(|Plain(value)| value)
}

/// Removes the whitespace between the tokens of valid JSON, so that it fits on one line.
pub(super) fn minify(json: &str) -> String {
    let (mut minified, mut start) = (String::with_capacity(json.len()), 0);
    let (mut is_quoted, mut is_escaped) = (false, false);
    for (index, byte) in json.bytes().enumerate() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_quoted = !is_quoted,
            b' ' | b'\t' | b'\r' | b'\n' if !is_quoted => {
                minified.push_str(&json[start..index]);
                start = index + 1;
            }
            _ => {}
        }
    }
    minified + &json[start..]
}

struct Plain(RawBson);

impl<'de> Deserialize<'de> for Plain {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(PlainVisitor).map(Self)
    }
}

struct PlainVisitor;

impl<'de> Visitor<'de> for PlainVisitor {
    type Value = RawBson;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<RawBson, E> {
        Ok(RawBson::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<RawBson, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<RawBson, E> {
        Ok(i32::try_from(value).map_or(value.into(), RawBson::Int32))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<RawBson, E> {
        i64::try_from(value).map_or(Ok((value as f64).into()), |value| self.visit_i64(value))
    }

    fn visit_f64<E>(self, value: f64) -> Result<RawBson, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<RawBson, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<RawBson, A::Error> {
        let mut array = RawArrayBuf::new();
        while let Some(Plain(value)) = values.next_element()? {
            array.push(value);
        }
        Ok(array.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<RawBson, A::Error> {
        let mut document = RawDocumentBuf::new();
        while let Some((key, Plain(value))) = fields.next_entry::<String, _>()? {
            let key = CString::try_from(key);
            let key = key.map_err(|_| Error::custom("a key contains a null character"))?;
            document.append(key, value);
        }
        Ok(document.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minify_keeps_strings_and_numbers() {
        let json = concat!(r#" { "é \" \\" :"#, "\r\n\t[ 1.10 , 1e2 ] } ");
        assert_eq!(minify(json), r#"{"é \" \\":[1.10,1e2]}"#);
    }

    #[test]
    fn extended_json_is_not_interpreted() {
        let expected = bson::rawbson!({ "$date": "soon", "n": [1, 5_000_000_000_i64, 0.5] });
        assert_eq!(
            parse(r#"{"$date":"soon","n":[1,5000000000,0.5]}"#).unwrap(),
            expected
        );
    }
}
