//! Formats text for logs, errors and reports.

use std::{borrow::Cow, fmt::Display};

/// Returns `text`, or its first `max_chars` characters and an ellipsis. Keeps text that comes from
/// a row from flooding a log or an error.
pub fn abbreviate(text: &str, max_chars: usize) -> Cow<'_, str> {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]).into(),
        None => text.into(),
    }
}

/// The length of an escape such as `\u0416`.
pub(crate) const ESCAPE_LEN: usize = 6;

/// Returns `false` for whitespace, and for what could disguise text: terminal escapes,
/// bidirectional controls and hidden characters. Joiners are part of many scripts.
pub fn is_visible(c: char) -> bool {
    let is_hidden = matches!(c,
        '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{ffff}' | '\u{e0000}'..);
    !c.is_control() && !c.is_whitespace() && !is_hidden
}

/// Returns the UTF-16 code unit of the JSON escape that `text` starts with.
pub(crate) fn escaped_unit(text: &str) -> Option<u16> {
    let digits = text.get(..ESCAPE_LEN)?.strip_prefix("\\u")?;
    let mut bytes = [0; 2];
    hex::decode_to_slice(digits, &mut bytes).ok()?;
    Some(u16::from_be_bytes(bytes))
}

/// Decodes the `\u` escapes of [visible](is_visible) characters, which many JSON encoders write for
/// everything but ASCII. The text may be truncated. JSON stays valid.
pub fn unescape(text: &str) -> String {
    let mut decoded = String::new();
    let mut rest = text;
    while let Some(start) = rest.find('\\') {
        decoded.push_str(&rest[..start]);
        rest = &rest[start..];

        let units = [0, ESCAPE_LEN]
            .into_iter()
            .map_while(|offset| escaped_unit(rest.get(offset..)?));
        let len = match char::decode_utf16(units).next() {
            Some(Ok(c)) if is_visible(c) && !matches!(c, '"' | '\\') => {
                decoded.push(c);
                c.len_utf16() * ESCAPE_LEN
            }
            _ => {
                // An escaped backslash starts no further escape.
                let len = if rest.starts_with("\\\\") { 2 } else { 1 };
                decoded.push_str(&rest[..len]);
                len
            }
        };
        rest = &rest[len..];
    }
    decoded + rest
}

/// Returns `count` and a regular `noun` that agrees with it: `1 row`, `2 deliveries`.
pub fn plural(count: impl Display, noun: &str) -> String {
    let many = if let Some(stem) = noun.strip_suffix('y')
        && !stem.ends_with(['a', 'e', 'o', 'u'])
    {
        format!("{stem}ies")
    } else if noun.ends_with(['s', 'x']) || noun.ends_with("ch") {
        format!("{noun}es")
    } else {
        format!("{noun}s")
    };
    counted(count, noun, &many)
}

/// Returns `count` and the phrase that agrees with it: `1 row is`, `2 rows are`.
pub fn counted(count: impl Display, one: &str, many: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { one } else { many })
}

/// Formats a count that may have been capped: `3`, or `10000 or more`.
pub fn at_least(count: impl Display, is_capped: bool) -> String {
    format!("{count}{}", if is_capped { " or more" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_escapes_of_visible_characters_are_decoded() {
        assert_eq!(unescape(r"\u0416\u00E9 \ud83e\uded6\u0027"), "Жé 🫖'");
        for kept in [
            r"\\u0416",
            r"\u0022\u005c\u001b\u202e\n",
            r"\ud83e",
            r"\u04",
            r"\u04é\",
        ] {
            assert_eq!(unescape(kept), kept);
        }
    }

    #[test]
    fn words_agree_with_their_count() {
        assert_eq!(plural(0, "row"), "0 rows");
        assert_eq!(plural(1, "delivery"), "1 delivery");
        assert_eq!(plural(11, "delivery"), "11 deliveries");
        assert_eq!(plural(2, "key"), "2 keys");
        assert_eq!(plural(2, "outbox"), "2 outboxes");
        assert_eq!(plural(2, "batch"), "2 batches");
        assert_eq!(plural(at_least(1, true), "row"), "1 or more rows");
        assert_eq!(counted(at_least(1, false), "is", "are"), "1 is");
    }
}
