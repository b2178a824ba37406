//! Formats text for logs, errors and reports.

use std::{borrow::Cow, fmt::Display};

/// Returns `text`, or its first `max_chars` characters and an ellipsis. Keeps text that comes from
/// a row from flooding a log or an error.
pub(crate) fn abbreviate(text: &str, max_chars: usize) -> Cow<'_, str> {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]).into(),
        None => text.into(),
    }
}

/// Returns `count` and a regular `noun` that agrees with it: `1 row`, `2 deliveries`.
pub(crate) fn plural(count: impl Display, noun: &str) -> String {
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
pub(crate) fn counted(count: impl Display, one: &str, many: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { one } else { many })
}

/// Formats a count that may have been capped: `3`, or `10000 or more`.
pub(crate) fn at_least(count: impl Display, is_capped: bool) -> String {
    format!("{count}{}", if is_capped { " or more" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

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
