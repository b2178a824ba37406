//! Bounds text that comes from a row, so that it cannot flood a log or an error.

use std::borrow::Cow;

/// Returns `text`, or its first `max_chars` characters and an ellipsis.
pub(crate) fn abbreviate(text: &str, max_chars: usize) -> Cow<'_, str> {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]).into(),
        None => text.into(),
    }
}
