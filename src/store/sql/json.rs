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
    let (mut minified, mut is_quoted) = (String::with_capacity(json.len()), false);
    for part in json.split_inclusive('"') {
        if is_quoted {
            minified.push_str(part);
            // An odd number of backslashes escapes the quote.
            let before_quote = part.bytes().rev().skip(1);
            is_quoted = before_quote.take_while(|&byte| byte == b'\\').count() % 2 == 1;
        } else {
            minified.extend(part.split_ascii_whitespace());
            is_quoted = true;
        }
    }
    minified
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
    fn minify_finds_the_end_of_each_string() {
        let pieces = ["", "\"", "\\", " "];
        for n in 0..256 {
            let text = [0, 2, 4, 6].map(|shift| pieces[(n >> shift) & 3]).concat();
            let value = serde_json::json!({ &text: [&text, 1] });
            assert_eq!(minify(&format!("{value:#}")), value.to_string());
        }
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
