//! Throttling of repeated log messages, and escaping of the data in them.

use std::{collections::HashMap, fmt};

/// Displays a value on one line, with JSON escapes for the characters that control a terminal.
///
/// Ids, keys and errors come from other programs, and must not be able to forge output.
pub struct Escaped<T>(pub T);

impl<T: fmt::Display> fmt::Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.0.to_string();
        let mut start = 0;
        for (index, c) in text.char_indices().filter(|&(_, c)| needs_escape(c)) {
            f.write_str(&text[start..index])?;
            start = index + c.len_utf8();
            match c {
                '\n' => f.write_str("\\n")?,
                '\r' => f.write_str("\\r")?,
                '\t' => f.write_str("\\t")?,
                _ => write!(f, "\\u{:04x}", u32::from(c))?,
            }
        }
        f.write_str(&text[start..])
    }
}

/// Matches control characters, line separators, and the overrides that reorder text.
fn needs_escape(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// All counts are reset when this many distinct keys are exceeded.
const MAX_KEYS: usize = 1000;

#[derive(Default)]
pub struct LogThrottle {
    counts: HashMap<String, u64>,
}

impl LogThrottle {
    /// Like [`log`](Self::log), but keyed by the [`fingerprint`] of an external error message.
    pub fn log_similar(&mut self, message: &str, emit: impl FnOnce(u64)) {
        self.log(&fingerprint(message), emit);
    }

    /// Calls `emit` with the count on the 1st, 10th, 100th, ... occurrence of `key`.
    pub fn log(&mut self, key: &str, emit: impl FnOnce(u64)) {
        if self.counts.len() >= MAX_KEYS && !self.counts.contains_key(key) {
            self.counts.clear();
        }

        let count = self.counts.entry(key.to_owned()).or_default();
        *count += 1;

        if *count == 10_u64.pow(count.ilog10()) {
            emit(*count);
        }
    }
}

/// Strips the parts of an error that vary between occurrences: numbers, ids, and text in braces,
/// such as a command that the server echoes.
fn fingerprint(text: &str) -> String {
    let mut depth = 0_usize;
    let mut stripped = String::new();
    for c in text.chars() {
        match c {
            '{' => depth += 1,
            '}' => depth = depth.saturating_sub(1),
            _ => {
                if depth == 0 {
                    stripped.push(c);
                }
            }
        }
    }

    let stable_words: Vec<_> = stripped
        .split(|c: char| !c.is_alphanumeric() && !"-_".contains(c))
        .filter(|word| !is_number(word))
        .collect();
    stable_words.join(" ")
}

/// Matches decimals with an optional unit, hexadecimal numbers and UUIDs.
fn is_number(word: &str) -> bool {
    let is_hex = |c: char| c.is_ascii_hexdigit() || c == '-';
    let has_digit = word.contains(|c: char| c.is_ascii_digit());
    word.starts_with(|c: char| c.is_ascii_digit()) || (has_digit && word.chars().all(is_hex))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let text = "ü\n\x1b[2J\u{9b}\u{202e}.";
        let expected = r"ü\n\u001b[2J\u009b\u202e.";
        assert_eq!(Escaped(text).to_string(), expected);
    }

    #[test]
    fn logs_at_powers_of_ten() {
        let mut throttle = LogThrottle::default();
        let mut logged = Vec::new();
        for _ in 0..1000 {
            throttle.log("x", |count| logged.push(count));
        }

        assert_eq!(logged, [1, 10, 100, 1000]);
    }

    #[test]
    fn fingerprint_ignores_variable_parts() {
        let error = |time: u32, id: &str| {
            format!(
                "on tea.pots_1: code 13 (Unauthorized): not authorized to execute command {{ update: {{ $set: {{}} }}, \
                 $clusterTime: {{ clusterTime: Timestamp({time}, 4), hash: BinData(0, {id}) }} }}, for {id} after {time}ms"
            )
        };

        let first = fingerprint(&error(1_797_499_241, "a07c7a5d-f449-4897"));
        assert_eq!(first, fingerprint(&error(1_797_499_242, "018431db-65d0")));
        assert!(first.contains("pots_1") && first.contains("not authorized"));
        assert_ne!(first, fingerprint("on tea.pots_2: code 13 (Unauthorized)"));
        assert_eq!(fingerprint("a list {that never ends"), "a list ");
    }

    #[test]
    fn key_count_is_bounded() {
        let mut throttle = LogThrottle::default();
        for key in 0..5000 {
            throttle.log(&key.to_string(), |_| {});
        }
        assert!(throttle.counts.len() <= MAX_KEYS);
    }
}
