//! Recognizes a value whose quotes were meant for a shell.

pub(super) const QUOTES: [char; 7] = ['"', '\'', '`', '“', '”', '‘', '’'];

pub(super) const REMOVE_QUOTES: &str =
    "remove the quotes, which `docker --env-file` and the like pass on literally";

/// Fails if `value` is one quoted string. The error does not include it.
pub fn require_unquoted(value: &str) -> Result<(), &'static str> {
    let inner = value.trim().strip_prefix(QUOTES);
    match inner.and_then(|inner| inner.strip_suffix(QUOTES)) {
        Some(inner) if !inner.contains(QUOTES) => Err(REMOVE_QUOTES),
        _ => Ok(()),
    }
}
