//! Shortens an error for a list.

use super::{ELLIPSIS, HTTP_STATUS_PREFIX, RESPONSE_MARKER};
use crate::util::text::{ESCAPE_LEN, is_visible, unescape};

/// The fields in which JSON APIs describe an error, most specific first.
const MESSAGE_FIELDS: [&str; 8] = [
    "detail",
    "message",
    "msg",
    "errmsg",
    "error_description",
    "error",
    "reason",
    "title",
];

/// Returns the gist of `error`, with its JSON escapes decoded. Of a webhook's error, it keeps the
/// status and the message in the response, as in `HTTP 422: unknown carrier`.
pub fn brief(error: &str) -> String {
    let error = unescape(error);
    let Some((before, rest)) = error.split_once(HTTP_STATUS_PREFIX) else {
        return error;
    };
    let (head, body) = rest.split_once(RESPONSE_MARKER).unwrap_or((rest, ""));
    let status = head.split(';').next().unwrap_or(head);
    let body = body.trim();

    // The body may be truncated or contain wildcards, so only the one string is parsed.
    let field = |name: &&str| {
        let (_, value) = body.split_once(&format!("\"{name}\":"))?;
        leading_string(value).filter(|message| !message.is_empty())
    };

    if let Some(message) = MESSAGE_FIELDS.iter().find_map(field) {
        let message = message.replace(|c| !is_visible(c), " ");
        format!("{before}HTTP {status}: {message}")
    } else if body.is_empty() || body.starts_with('<') {
        format!("{before}HTTP {status}")
    } else {
        format!("{before}HTTP {status}: {body}")
    }
}

/// Parses the string that `json` starts with, as far as it goes.
fn leading_string(json: &str) -> Option<String> {
    let mut strings = serde_json::Deserializer::from_str(json).into_iter();
    if let Ok(whole) = strings.next()? {
        return Some(whole);
    }

    // The cut may be within an escape, or between the two of a surrogate pair.
    let json = json.trim_end_matches(ELLIPSIS);
    let ends = json
        .char_indices()
        .rev()
        .map(|(index, c)| index + c.len_utf8());
    let start: String = ends
        .take(2 * ESCAPE_LEN)
        .find_map(|end| serde_json::from_str(&format!("{}\"", &json[..end])).ok())?;
    Some(format!("{start}{ELLIPSIS}"))
}

#[cfg(test)]
mod tests {
    use super::*;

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
            (r#"400; response: {"error":"trunc"#, "HTTP 400: trunc…"),
            (r#"400; response: {"msg":"\u041d\u04"#, "HTTP 400: Н…"),
            (
                r#"400; response: {"why":"\u041d"}"#,
                r#"HTTP 400: {"why":"Н"}"#,
            ),
        ] {
            assert_eq!(brief(&format!("{HTTP_STATUS_PREFIX}{rest}")), expected);
        }
        assert_eq!(brief("timed out; retrying"), "timed out; retrying");
    }
}
