//! Reduces an error to its cause, by replacing the values that differ from message to message.
//!
//! Errors are free text from sinks and destinations, so this is a heuristic. It runs when rows are
//! read: each row keeps its own error, and the rules can change without a migration.

use crate::store::state::MAX_ERROR_LEN;

/// Stands for a value.
const WILDCARD: char = '*';

/// Ends the cause of an error that was truncated when it was stored.
const ELLIPSIS: char = '…';

/// Precedes the body of a webhook's response.
const RESPONSE_MARKER: &str = "; response:";

/// Precedes the status code of a webhook's response.
pub(crate) const HTTP_STATUS_PREFIX: &str = "the destination returned HTTP ";

/// The fields in which JSON APIs describe an error, most specific first.
const MESSAGE_FIELDS: [&str; 6] = [
    "detail",
    "message",
    "error_description",
    "error",
    "reason",
    "title",
];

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
pub(crate) fn of(error: &str) -> String {
    // A stored error is cut at `MAX_ERROR_LEN`. It is also trimmed, so it may be one shorter.
    let is_truncated = error.chars().count() >= MAX_ERROR_LEN - 1;
    let mut rest = error;
    if is_truncated {
        // Drop the last word: it may be the start of an id, too short to be recognized as one.
        rest = rest.trim_end_matches(|c| is_word_char(c) || c == ELLIPSIS);
    }

    let mut cause = String::new();
    // The word before the current one. It can show that a word is a value, or an error code.
    let mut previous = "";
    while let Some(start) = rest.find(is_word_char) {
        let (gap, text) = rest.split_at(start);
        cause.push_str(gap);

        // A value is recognized by its context, such as quotes or `id=`, and may then span several
        // words. Or it is one word that looks like a value, unless it is a code, as in `HTTP 422`.
        let word = first_word(text);
        let value_len = delimited_value(&cause, previous, gap, text);
        if value_len.is_some() || (is_value(word) && !is_code(previous, gap, text)) {
            push_wildcard(&mut cause);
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

/// Shortens `error` for a list. Of a webhook's error, it keeps the status and the message in the
/// response, as in `HTTP 422: unknown carrier`.
pub(crate) fn brief(error: &str) -> String {
    let Some((before, rest)) = error.split_once(HTTP_STATUS_PREFIX) else {
        return error.to_owned();
    };
    let (head, body) = rest.split_once(RESPONSE_MARKER).unwrap_or((rest, ""));
    let status = head.split(';').next().unwrap_or(head);
    let body = body.trim();

    // The body may be truncated or contain wildcards, so only the one string is parsed.
    let field = |name: &&str| {
        let (_, value) = body.split_once(&format!("\"{name}\":"))?;
        let mut strings = serde_json::Deserializer::from_str(value).into_iter::<String>();
        strings.next()?.ok()
    };
    let is_text = !body.is_empty() && !body.starts_with(['{', '[', '<']);

    if let Some(message) = MESSAGE_FIELDS.iter().find_map(field) {
        format!("{before}HTTP {status}: {message}")
    } else if is_text {
        format!("{before}HTTP {status}: {body}")
    } else {
        format!("{before}HTTP {status}")
    }
}

/// Returns the status code of the webhook's response that `error` reports.
pub(crate) fn http_status(error: &str) -> Option<&str> {
    Some(first_word(error.split_once(HTTP_STATUS_PREFIX)?.1))
}

/// Returns `true` if `other` is the same cause, or continues where `cause` was truncated. Values of
/// different lengths move the point of truncation.
pub(crate) fn covers(cause: &str, other: &str) -> bool {
    let stem = cause.strip_suffix(ELLIPSIS);
    stem.map_or(cause == other, |stem| other.starts_with(stem))
}

/// Returns a key by which a cause sorts directly before those that it [`covers`].
pub(super) fn sort_key(cause: &str) -> (&str, bool) {
    let stem = cause.strip_suffix(ELLIPSIS);
    (stem.unwrap_or(cause), stem.is_none())
}

/// Returns the text that all errors with this cause start with, or `None` if it has only one error.
pub(crate) fn literal_prefix(cause: &str) -> Option<&str> {
    Some(cause.split_once([WILDCARD, ELLIPSIS])?.0)
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || "-_.@".contains(c)
}

/// Leaves out a full stop, unless there is nothing else.
fn first_word(text: &str) -> &str {
    let word = text.split(|c| !is_word_char(c)).next().unwrap_or(text);
    let trimmed = word.trim_end_matches('.');
    if trimmed.is_empty() { word } else { trimmed }
}

/// Returns the length of the value that `text` starts with, if its context shows that it is one.
fn delimited_value(cause: &str, previous: &str, gap: &str, text: &str) -> Option<usize> {
    let until = |is_end: fn(char) -> bool| Some(text.find(is_end).unwrap_or(text.len()));
    let is_assigned = gap.contains([':', '=']) && gap.chars().all(|c| ":= \\\"'".contains(c));
    if is_assigned && is_id_field(previous) {
        return until(|c| " \\\"',;&<)]}".contains(c));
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

fn is_value(word: &str) -> bool {
    word.contains(|c: char| c.is_ascii_digit() || c == '@') || is_random(word)
}

/// Returns `true` if `text` starts with a status or an error code.
fn is_code(previous: &str, gap: &str, text: &str) -> bool {
    let word = first_word(text);
    if previous.is_empty() {
        return word
            .parse()
            .is_ok_and(|status: u16| (400..600).contains(&status));
    }

    let name = previous.to_ascii_lowercase().replace(['_', '-'], "");
    // In `"error": "17 is unknown"`, the number only starts a sentence.
    let is_whole = gap == " " || !text[word.len()..].starts_with(' ');
    CODE_WORDS.contains(&&*name) && word.len() <= MAX_CODE_LEN && is_whole
}

/// Recognizes the random ids that happen to have no digit. Unlike those, names in camel case have
/// few capitals, and words have letters beyond `f`.
fn is_random(word: &str) -> bool {
    word.split(['_', '-', '.']).any(|part| {
        let is_hex = part.chars().all(|c| c.is_ascii_hexdigit());
        let capitals = part.chars().filter(char::is_ascii_uppercase).count();
        // Over a third are capitals, but not all.
        let is_mixed = capitals < part.len() && capitals >= 3 && capitals * 3 > part.len();
        (is_hex && part.len() >= 6) || (is_mixed && part.len() >= 8)
    })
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
            "",
            "503",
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
    }

    #[test]
    fn brief_keeps_status_and_message() {
        for (rest, expected) in [
            ("503", "HTTP 503"),
            (
                "422; see the logs; response: no stock",
                "HTTP 422: no stock",
            ),
            ("502; response: <html>…", "HTTP 502"),
            (
                r#"500; response: {"id":*,"error": "a \"b\""}"#,
                r#"HTTP 500: a "b""#,
            ),
            (
                r#"400; response: {"error":{"message":"no"},"#,
                "HTTP 400: no",
            ),
            (r#"400; response: {"error":"trunc"#, "HTTP 400"),
        ] {
            assert_eq!(brief(&format!("{HTTP_STATUS_PREFIX}{rest}")), expected);
        }
        assert_eq!(brief("timed out; retrying"), "timed out; retrying");
    }
}
