//! Reduces an error to its cause, by replacing the values that differ from message to message.
//!
//! Errors are free text from sinks and destinations, so this is a heuristic. It runs when rows are
//! read: each row keeps its own error, and the rules can change without a migration.

mod brief;
mod words;

use crate::store::state::MAX_ERROR_LEN;
use words::{MAX_ID_LEN, SEPARATORS, find_word, first_word, is_name, is_value, is_word_char};

pub use brief::brief;

/// Stands for a value.
const WILDCARD: char = '*';

/// Ends the cause of an error that was truncated when it was stored.
const ELLIPSIS: char = '…';

/// Precedes the body of a webhook's response.
const RESPONSE_MARKER: &str = "; response:";

/// Precedes the status code of a webhook's response.
pub const HTTP_STATUS_PREFIX: &str = "the destination returned HTTP ";

/// A short number after one of these words names the kind of an error, as in `HTTP 422`.
const CODE_WORDS: [&str; 7] = [
    "http",
    "status",
    "statuscode",
    "code",
    "error",
    "errorcode",
    "errno",
];
const MAX_CODE_LEN: usize = 6;

/// Returns `error` with `*` in place of ids, numbers, times, email addresses and quoted values.
pub fn of(error: &str) -> String {
    // An empty cause would be no filter at all.
    if error.is_empty() {
        return WILDCARD.into();
    }

    // A stored error is cut at `MAX_ERROR_LEN`. It is also trimmed, so it may be one shorter.
    let is_truncated = error.chars().count() >= MAX_ERROR_LEN - 1;
    let mut rest = if is_truncated {
        without_fragment(error)
    } else {
        error
    };

    let mut cause = String::new();
    // The word before the current one. It can show that a word is a value, or an error code.
    let mut previous = "";
    while let Some(start) = find_word(rest) {
        let (gap, text) = rest.split_at(start);
        cause.push_str(gap);

        // A value is recognized by its context, such as quotes or `id=`, and may then span several
        // words. Or it is one word that looks like a value, unless it is a code, as in `HTTP 422`.
        let word = first_word(text);
        let value_len = delimited_value(&cause, previous, gap, text);
        if value_len.is_some() {
            push_wildcard(&mut cause);
        } else if is_value(word) && !is_code(previous, gap, text) {
            push_masked(&mut cause, word);
        } else {
            cause.push_str(word);
        }
        (previous, rest) = text.split_at(value_len.unwrap_or(word.len()));
    }

    cause.push_str(rest);
    if is_truncated {
        cause.push(ELLIPSIS);
    }
    cause
}

/// Drops the last word or escape of a truncated error. It may be the start of an id, too short to
/// be recognized as one.
fn without_fragment(error: &str) -> &str {
    let error = error.trim_end_matches(ELLIPSIS);
    let stem = error.trim_end_matches(is_word_char);
    let fragment_len = error[stem.len()..].chars().count();
    if fragment_len > MAX_ID_LEN {
        return error;
    }
    stem.trim_end_matches('\\')
}

/// Returns the status code of the webhook's response that `error` reports.
pub fn http_status(error: &str) -> Option<&str> {
    Some(first_word(error.split_once(HTTP_STATUS_PREFIX)?.1))
}

/// Returns `true` if `other` is the same cause, or continues where `cause` was truncated.
pub fn leads_to(cause: &str, other: &str) -> bool {
    let stem = cause.strip_suffix(ELLIPSIS);
    stem.map_or(cause == other, |stem| other.starts_with(stem))
}

/// Returns `true` if `other` belongs to the group of `cause`: it is the same, or was only truncated
/// later. Values of different lengths move the point of truncation.
pub(crate) fn covers(cause: &str, other: &str) -> bool {
    cause.ends_with(ELLIPSIS) == other.ends_with(ELLIPSIS) && leads_to(cause, other)
}

/// Returns `true` if `reason` is `error` or its cause, whole or in the [`brief`] form of a list.
pub(crate) fn selects(reason: &str, error: &str) -> bool {
    if error == reason {
        return true;
    }

    let cause = of(error);
    let is_shown_as = |text| is_brief(reason) && brief(text) == reason;
    covers(reason, &cause) || is_shown_as(error) || is_shown_as(&cause)
}

fn is_brief(reason: &str) -> bool {
    reason.starts_with("HTTP ")
}

/// Returns a key by which a cause sorts directly before those that it [`covers`].
pub(super) fn sort_key(cause: &str) -> (bool, &str) {
    let stem = cause.strip_suffix(ELLIPSIS);
    (stem.is_some(), stem.unwrap_or(cause))
}

/// Returns the text that all errors with this cause start with, or `None` if it has only one error.
pub fn literal_prefix(cause: &str) -> Option<&str> {
    if is_brief(cause) {
        return Some("");
    }
    Some(cause.split_once([WILDCARD, ELLIPSIS])?.0)
}

/// Returns the length of the value that `text` starts with, if its context shows that it is one.
fn delimited_value(cause: &str, previous: &str, gap: &str, text: &str) -> Option<usize> {
    let until = |is_end: fn(char) -> bool| Some(text.find(is_end).unwrap_or(text.len()));
    let is_assigned = gap.contains([':', '=']) && gap.chars().all(|c| ":= \\\"'".contains(c));
    if is_assigned && is_id_field(previous) {
        return until(|c| " \\\"',;&<)]}".contains(c) || !(c.is_ascii() || is_word_char(c)));
    }

    // Rust and CEL quote values like this. A response is as likely to quote the name of a field.
    let is_quoted = [" \"", "(\""].contains(&gap) && cause.matches('"').count() % 2 == 1;
    if is_quoted && !cause.contains(RESPONSE_MARKER) {
        return until(|c| c == '"');
    }
    None
}

/// Matches `id`, `request_id` and `traceId`, but not `invalid`.
fn is_id_field(name: &str) -> bool {
    let last = name.rsplit(['_', '-', '.']).next().unwrap_or(name);
    let is_id = |id: &&str| last.eq_ignore_ascii_case(id);
    ["id", "uuid", "ref", "reference"].iter().any(is_id)
        || name.ends_with("Id")
        || (name.ends_with("ID") && name.contains(char::is_lowercase))
}

/// Returns `true` if `text` starts with a status or an error code.
fn is_code(previous: &str, gap: &str, text: &str) -> bool {
    // Text in a script without spaces, or in escapes, is part of the gap.
    if gap.contains(char::is_alphabetic) {
        return false;
    }

    let word = first_word(text);
    let is_short = word.len() <= MAX_CODE_LEN;
    // Nothing else tells such errors apart.
    let is_whole_error = word == text && ["", "response"].contains(&previous);
    if is_short && is_whole_error {
        return true;
    }
    if previous.is_empty() {
        return word
            .parse()
            .is_ok_and(|status: u16| (400..600).contains(&status));
    }

    let name = previous.to_ascii_lowercase().replace(['_', '-'], "");
    // In `"error": "17 is unknown"`, the number only starts a sentence.
    let starts_sentence = text[word.len()..].starts_with(|c: char| c == ' ' || c.is_alphabetic());
    CODE_WORDS.contains(&&*name) && is_short && (gap == " " || !starts_sentence)
}

/// Adds a wildcard for `word`. Of a compound such as `shop.v2.OrderNotFound`, it keeps the names.
fn push_masked(cause: &mut String, word: &str) {
    let names = word.split(SEPARATORS).filter(|part| is_name(part)).count();
    if names < 2 || word.contains('@') {
        return push_wildcard(cause);
    }

    for piece in word.split_inclusive(SEPARATORS) {
        let part = piece.trim_end_matches(SEPARATORS);
        let joined = cause.trim_end_matches(SEPARATORS);
        if is_name(part) {
            cause.push_str(part);
        } else if joined.ends_with(WILDCARD) {
            cause.truncate(joined.len());
        } else {
            cause.push(WILDCARD);
        }
        cause.push_str(&piece[part.len()..]);
    }
}

/// Adjacent values, such as the parts of a time or the items of a list, share one wildcard.
fn push_wildcard(cause: &mut String) {
    let joined = cause.trim_end_matches([':', '/', '+', ',', ' ']);
    if joined.ends_with(WILDCARD) {
        cause.truncate(joined.len());
    } else {
        cause.push(WILDCARD);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::state::sanitize_error;

    #[test]
    fn values_are_replaced() {
        for (error, expected) in [
            (
                "HTTP 422; response: no order 17.",
                "HTTP 422; response: no order *.",
            ),
            (
                r#"; response: {"code":1001,"requestId":"qwerty/z=","at":"2026-01-02T03:04:05+01:00"}"#,
                r#"; response: {"code":1001,"requestId":"*","at":"*"}"#,
            ),
            (
                "row 0198c0de-7f00-7abc-8def-0123456789ab failed",
                "row * failed",
            ),
            ("see req_XkPqRzLmAbTw or fadecb", "see * or *"),
            (
                "anna@example.com has no items [1, 2, 3]",
                "* has no items [*]",
            ),
            (
                "GET /orders/17?trace_id=abc&x",
                "GET /orders/*?trace_id=*&x",
            ),
            (
                r#"invalid type: string "zwölf Äpfel", expected"#,
                r#"invalid type: string "*", expected"#,
            ),
            (
                r#"when: cannot add String("anna")"#,
                r#"when: cannot add String("*")"#,
            ),
            ("error 0198c0de7f00", "error *"),
            ("订单404不存在，id=a7已过期", "订单*不存在，id=*已过期"),
            (
                r#"{"error":"订单17","reason":"17件"}"#,
                r#"{"error":"订单*","reason":"*件"}"#,
            ),
            (r#"{"error":"17件"}"#, r#"{"error":"*件"}"#),
            ("주문17을 찾을 수 없음", "주문*을 찾을 수 없음"),
            (
                r"\u041d\u0435\u0442 17\u0027",
                r"\u041d\u0435\u0442 *\u0027",
            ),
            ("jürgen7@example.com", "*"),
            ("shop.v2.OrderNotFound", "shop.*.OrderNotFound"),
            ("order_line_0198c0de-7f00-abcd-8def", "order_line_*"),
            ("17 is unknown", "* is unknown"),
            (
                r#"{"error":"A-17 is unknown","zip_code":10115}"#,
                r#"{"error":"* is unknown","zip_code":*}"#,
            ),
        ] {
            assert_eq!(of(error), expected);
            assert_eq!(of(expected), expected);
            assert!(error.starts_with(literal_prefix(expected).unwrap()));
        }
    }

    #[test]
    fn words_that_tell_causes_apart_are_kept() {
        for error in [
            "503",
            "; response: E1001",
            "InvalidOAuth2Token",
            &"Ledger7".repeat(20),
            "the destination returned HTTP 500",
            "Connection refused (os error 111)",
            r#"; response: {"error": "missing field", "type": "InvalidRequestError"}"#,
            r#"; response: missing field "email"..."#,
            "invalid: PRECONDITION_FAILED - no exchange 'tea.pots'",
        ] {
            assert_eq!(of(error), error);
            assert_eq!(literal_prefix(error), None);
        }
    }

    #[test]
    fn truncated_cause_covers_its_continuations() {
        let cause =
            |id: &str, text: &str| of(&sanitize_error(&format!("order {id}: {}", text.repeat(50))));
        let short = cause("1234567890123", "no tea ");
        let long = cause("1", "no tea ");
        assert!(short != long && covers(&short, &long));
        assert!(sort_key(&short) < sort_key(&long));
        assert!(!covers(&short, &cause("1", "no cup ")));
        assert!(!covers("no tea", "no tea left"));
        assert!(!covers("no tea…", "no tea left") && leads_to("no tea…", "no tea left"));
    }

    #[test]
    fn truncation_keeps_what_tells_causes_apart() {
        let cause = |text: &str| of(&sanitize_error(&format!("17: {}", text.repeat(300))));
        for (one, other) in [
            ("a", "b"),
            ("Tea7", "Cup7"),
            ("没茶", "没杯"),
            (r"\u041d", r"\u0416"),
        ] {
            assert!(cause(one).contains(&one.repeat(9)), "{}", cause(one));
            assert!(!covers(&cause(one), &cause(other)), "{one}");
        }
    }

    #[test]
    fn cause_is_never_empty() {
        assert_eq!(of(""), "*");
    }
}
