//! Finds the words of an error, and tells the values among them by their looks.

use crate::util::text::{ESCAPE_LEN, escaped_unit};

/// In characters: the length of a SHA-256 in hex. A longer word is text without spaces.
pub(super) const MAX_ID_LEN: usize = 64;

/// Join the parts of a compound word.
pub(super) const SEPARATORS: [char; 3] = ['_', '-', '.'];

pub(super) fn is_word_char(c: char) -> bool {
    (c.is_alphanumeric() && !is_unspaced(c)) || SEPARATORS.contains(&c) || c == '@'
}

/// Returns `true` for the scripts that put no space around a value, and so end a word: Thai to
/// Myanmar, Khmer, and Chinese, Japanese and Korean.
fn is_unspaced(c: char) -> bool {
    matches!(c, '\u{e00}'..='\u{109f}' | '\u{1780}'..='\u{17ff}' | '\u{2e80}'..)
}

/// Returns where the first word starts. The digits of a JSON escape are not part of one.
pub(super) fn find_word(text: &str) -> Option<usize> {
    let mut start = 0;
    loop {
        start += text[start..].find(|c| is_word_char(c) || c == '\\')?;
        if escaped_unit(&text[start..]).is_some() {
            start += ESCAPE_LEN;
        } else if text[start..].starts_with('\\') {
            start += 1;
        } else {
            return Some(start);
        }
    }
}

/// Leaves out a full stop, unless there is nothing else.
pub(super) fn first_word(text: &str) -> &str {
    let word = text.split(|c| !is_word_char(c)).next().unwrap_or(text);
    let trimmed = word.trim_end_matches('.');
    if trimmed.is_empty() { word } else { trimmed }
}

/// Returns `true` if `word` is or contains a value.
pub(super) fn is_value(word: &str) -> bool {
    word.contains('@') || word.split(SEPARATORS).any(is_value_part)
}

/// Returns `true` if `part` of a compound word reads as language.
pub(super) fn is_name(part: &str) -> bool {
    let is_hex = part.chars().all(|c| c.is_ascii_hexdigit());
    part.chars().count() >= 3 && !is_hex && !is_value_part(part)
}

fn is_value_part(part: &str) -> bool {
    let has_digit = part.contains(|c: char| c.is_ascii_digit());
    (has_digit || is_random(part)) && part.chars().count() <= MAX_ID_LEN && !is_phrase(part)
}

/// Recognizes the random ids that happen to have no digit. Unlike those, names in camel case have
/// few capitals, and words have letters beyond `f`.
fn is_random(part: &str) -> bool {
    let is_hex = part.chars().all(|c| c.is_ascii_hexdigit());
    let capitals = part.chars().filter(char::is_ascii_uppercase).count();
    // Over a third are capitals, but not all.
    let is_mixed = capitals < part.len() && capitals >= 3 && capitals * 3 > part.len();
    (is_hex && part.len() >= 6) || (is_mixed && part.len() >= 8)
}

/// Recognizes a name in camel case despite a digit, such as `InvalidOAuth2Token`: two thirds of it
/// are capitalized words, and it ends with no number.
fn is_phrase(part: &str) -> bool {
    // Each piece follows a capital, except for the first.
    let lengths: Vec<_> = part
        .split(char::is_uppercase)
        .skip(1)
        .map(|piece| 1 + piece.chars().take_while(|c| c.is_lowercase()).count())
        .filter(|&length| length >= 4)
        .collect();
    let digits = part.chars().filter(char::is_ascii_digit).count();

    lengths.len() >= 2
        && lengths.iter().sum::<usize>() * 3 >= part.chars().count() * 2
        && digits <= 2
        && part.ends_with(char::is_alphabetic)
}
