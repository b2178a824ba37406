//! The plain JSON of SQL payloads and headers, in which keys such as `$date` have no meaning.

pub mod exact;

use std::{fmt, ops::Range};

use bson::{Decimal128, RawArrayBuf, RawBson, RawDocumentBuf, raw::CString};
use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

const NULL_IN_KEY: &str = "a key contains a null character";

/// Fails if [`parse`] would fail.
pub fn validate(json: &str) -> serde_json::Result<()> {
    serde_json::from_str(json).map(|ValidValue { .. }| ())
}

/// Converts JSON to BSON without rounding. See [`parse_number`].
pub fn parse(json: &[u8]) -> serde_json::Result<RawBson> {
    let mut input = serde_json::Deserializer::from_slice(json);
    let value = BsonSeed(json).deserialize(&mut input)?;
    input.end()?;
    Ok(value)
}

/// Removes the whitespace between the tokens of valid JSON, so that it fits on one line.
pub fn minify(json: &mut Vec<u8>) {
    // The first bytes usually give formatted JSON away.
    let head = json.get(..32).unwrap_or_default();
    if !may_have_whitespace(head) && !may_have_whitespace(json) {
        return;
    }

    let mut read = 0;
    let mut written = 0;
    while read < json.len() {
        let end = read + find_unquoted(&json[read..], u8::is_ascii_whitespace);
        json.copy_within(read..end, written);
        written += end - read;
        read = end + 1;
    }
    json.truncate(written);
}

/// Returns `false` only if valid JSON has no whitespace outside its strings. Such whitespace is at
/// an end, or next to punctuation. The loop has no branches, so that it is vectorized.
fn may_have_whitespace(json: &[u8]) -> bool {
    // Square brackets differ from braces in one bit.
    let is_punctuation = |byte, brace| (byte | 0x20 == brace) | (byte == b',') | (byte == b':');
    let is_padded = json.trim_ascii().len() < json.len();

    json.array_windows().fold(is_padded, |found, &[a, b]| {
        found | (is_punctuation(a, b'{') & (b <= b' ')) | ((a <= b' ') & is_punctuation(b, b'}'))
    })
}

/// Counts the values of valid JSON. An empty array or object counts twice.
#[cfg(feature = "cel")]
pub(crate) fn count_values(json: &[u8]) -> usize {
    let mut index = 0;
    let mut count = 0;
    while index < json.len() {
        index += 1 + find_unquoted(&json[index..], |byte| b",[{".contains(byte));
        count += 1;
    }
    count
}

/// Returns the index of the first byte outside a string that `is_match` accepts, or the length.
fn find_unquoted(json: &[u8], is_match: impl Fn(&u8) -> bool) -> usize {
    let mut index = 0;
    while index < json.len() && !is_match(&json[index]) {
        // Skip to the closing quote of a string.
        if json[index] == b'"' {
            index += 1;
            while index < json.len() && json[index] != b'"' {
                index += if json[index] == b'\\' { 2 } else { 1 };
            }
        }
        index += 1;
    }
    index.min(json.len())
}

/// Returns the position of the first number.
fn find_number(json: &[u8]) -> Range<usize> {
    let start = find_unquoted(json, |byte| matches!(byte, b'-' | b'0'..=b'9'));
    let is_part = |byte: &&u8| matches!(byte, b'-' | b'+' | b'.' | b'e' | b'E' | b'0'..=b'9');
    start..start + json[start..].iter().take_while(is_part).count()
}

/// Returns the first type that keeps every digit of a JSON number: an int32, an int64, a double
/// (unless it is an integer), a decimal128 or a string.
fn parse_number(text: &str) -> RawBson {
    if let Ok(number) = text.parse::<i64>() {
        return i32::try_from(number).map_or(number.into(), RawBson::Int32);
    }

    if text.contains(['.', 'e', 'E'])
        && let Ok(double) = text.parse()
        && is_printed_as(double, text)
    {
        return RawBson::Double(double);
    }
    text.parse::<Decimal128>()
        .map_or_else(|_| text.into(), RawBson::Decimal128)
}

/// Returns `true` if `text` is `double` in its shortest form, or at the precision of `text`.
fn is_printed_as(double: f64, text: &str) -> bool {
    /// Enough to identify any double.
    const MAX_DIGITS: usize = 17;

    let expected = significant_digits(text);
    if significant_digits(&format!("{double:e}")) == expected {
        return true;
    }

    (1..=MAX_DIGITS).contains(&expected.len())
        && significant_digits(&format!("{double:.*e}", expected.len() - 1)) == expected
}

/// Returns the digits of a number's mantissa, without leading and trailing zeros.
fn significant_digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa
        .replace(['-', '.'], "")
        .trim_matches('0')
        .to_owned()
}

/// Any value that BSON can represent. Its contents are discarded.
#[derive(Default)]
struct ValidValue {
    /// Whether the value is a string with a null character, which cannot be a key.
    has_null: bool,
}

impl<'de> Deserialize<'de> for ValidValue {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(Self::default())
    }
}

impl<'de> Visitor<'de> for ValidValue {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    /// A string is borrowed if it has no escapes, and a null character needs one.
    fn visit_borrowed_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, text: &str) -> Result<Self, E> {
        let has_null = text.contains('\0');
        Ok(Self { has_null })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<Self, A::Error> {
        while values.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self, A::Error> {
        while let Some((key, _)) = fields.next_entry::<Self, Self>()? {
            if key.has_null {
                return Err(Error::custom(NULL_IN_KEY));
            }
        }
        Ok(self)
    }
}

/// Builds BSON. serde rounds numbers, so their text is read from the input, of which this holds the
/// part after the last number visited.
struct BsonSeed<'a>(&'a [u8]);

impl BsonSeed<'_> {
    fn next_number(&mut self) -> RawBson {
        let range = find_number(self.0);
        let text = String::from_utf8_lossy(&self.0[range.clone()]);
        self.0 = &self.0[range.end..];
        parse_number(&text)
    }
}

impl<'de> DeserializeSeed<'de> for &mut BsonSeed<'_> {
    type Value = RawBson;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<RawBson, D::Error> {
        input.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut BsonSeed<'_> {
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

    fn visit_i64<E>(self, _: i64) -> Result<RawBson, E> {
        Ok(self.next_number())
    }

    fn visit_u64<E>(self, _: u64) -> Result<RawBson, E> {
        Ok(self.next_number())
    }

    fn visit_f64<E>(self, _: f64) -> Result<RawBson, E> {
        Ok(self.next_number())
    }

    fn visit_str<E>(self, value: &str) -> Result<RawBson, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<RawBson, A::Error> {
        let mut array = RawArrayBuf::new();
        while let Some(value) = values.next_element_seed(&mut *self)? {
            array.push(value);
        }
        Ok(array.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<RawBson, A::Error> {
        let mut document = RawDocumentBuf::new();
        while let Some(key) = fields.next_key::<String>()? {
            let value = fields.next_value_seed(&mut *self)?;
            let key = CString::try_from(key).map_err(|_| Error::custom(NULL_IN_KEY))?;
            document.append(key, value);
        }
        Ok(document.into())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn minified(json: &str) -> String {
        let mut bytes = json.into();
        minify(&mut bytes);
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn minify_keeps_strings_and_numbers() {
        let json = concat!(r#" { "é \" \\" :"#, "\r\n\t[ 1.10 , 1e2 ] } ");
        assert_eq!(minified(json), r#"{"é \" \\":[1.10,1e2]}"#);
    }

    #[test]
    fn minify_finds_whitespace_between_any_tokens() {
        let tokens: Vec<_> = r#"{ "a" : [ 1 , [ ] , { } , null ] , "b" : "c" }"#
            .split(' ')
            .collect();
        for position in 0..=tokens.len() {
            for whitespace in [" ", "\t", "\n", "\r", "  "] {
                let mut spaced = tokens.clone();
                spaced.insert(position, whitespace);
                assert_eq!(minified(&spaced.concat()), tokens.concat());
            }
        }
    }

    #[test]
    fn minify_finds_the_end_of_each_string() {
        let pieces = ["", "\"", "\\", " "];
        for n in 0..256 {
            let text = [0, 2, 4, 6].map(|shift| pieces[(n >> shift) & 3]).concat();
            let value = serde_json::json!({ &text: [&text, 1] });
            assert_eq!(minified(&format!("{value:#}")), value.to_string());
        }
    }

    #[test]
    fn extended_json_is_not_interpreted() {
        let expected = bson::rawbson!({ "$date": "2\"3", "n": [1, 5_000_000_000_i64, -0.5] });
        let json = br#"{"$date":"2\"3","n":[1,5000000000,-0.5]}"#;
        assert_eq!(parse(json).unwrap(), expected);
    }

    #[test]
    fn numbers_are_not_rounded() {
        for (text, double) in [("1.10", 1.1), ("0.10000000000000001", 0.1), ("0.0", 0.0)] {
            assert_eq!(parse_number(text), RawBson::Double(double));
        }

        for text in ["18446744073709551615", "999999999999999.99", "1E-400"] {
            let decimal = RawBson::Decimal128(text.parse().unwrap());
            assert_eq!(parse_number(text), decimal);
        }

        let text = i128::MAX.to_string();
        assert_eq!(parse_number(&text), RawBson::String(text));
    }

    proptest! {
        #[test]
        fn doubles_survive(double in prop::num::f64::NORMAL | prop::num::f64::SUBNORMAL) {
            let json = serde_json::to_vec(&double).unwrap();
            prop_assert_eq!(parse(&json).unwrap(), RawBson::Double(double));
        }

        #[test]
        fn validate_agrees_with_parse(
            json in r#"(\{"(a|\\u0000|\\ud800|\\n)":|\[){0,3}(1|1e999|"\\u0000"|-| )[\]},]{0,3}"#,
        ) {
            let expected = parse(json.as_bytes()).err().map(|error| error.to_string());
            prop_assert_eq!(validate(&json).err().map(|error| error.to_string()), expected);
        }
    }
}
