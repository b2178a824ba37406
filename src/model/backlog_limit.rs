//! How much may wait before nothing more is taken.

use std::{fmt, str::FromStr};

use bytesize::ByteSize;

use crate::error::{Error, Result};

/// How much an outbox holds before it refuses more: see [`Settings::backlog_limit`](crate::Settings::backlog_limit).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ceiling {
    /// So many rows.
    Rows(u64),
    /// Rows of so many bytes together, as BSON.
    Bytes(u64),
}

/// What a text has to be.
pub(crate) const EXPECTED: &str = "a positive row count such as 100000, or a size such as 64MiB";

impl Ceiling {
    /// In its unit.
    pub(crate) fn most(self) -> u64 {
        match self {
            Self::Rows(most) | Self::Bytes(most) => most,
        }
    }

    /// Whether the server can count as far.
    pub(crate) fn is_usable(self) -> bool {
        (1..=i64::MAX.unsigned_abs()).contains(&self.most())
    }

    /// For people.
    pub(crate) fn in_words(self) -> String {
        match self {
            Self::Rows(_) => format!("{self} rows"),
            Self::Bytes(_) => self.to_string(),
        }
    }

    /// What a row of so many bytes counts for.
    pub(crate) fn weight(self, size: usize) -> u64 {
        match self {
            Self::Rows(_) => 1,
            Self::Bytes(_) => u64::try_from(size).unwrap_or(u64::MAX),
        }
    }
}

impl FromStr for Ceiling {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let bytes = || Some(Self::Bytes(text.parse::<ByteSize>().ok()?.as_u64()));
        let ceiling = text.parse().ok().map(Self::Rows).or_else(bytes);
        ceiling
            .filter(|ceiling| ceiling.is_usable())
            .ok_or_else(|| Error::text("backlog_limit", text, EXPECTED))
    }
}

/// As it is read.
impl fmt::Display for Ceiling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rows(rows) => rows.fmt(f),
            Self::Bytes(bytes) => ByteSize(*bytes).fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_and_bytes_are_told_apart() {
        let read = |text: &str| text.parse::<Ceiling>().ok();
        assert_eq!(read("100000"), Some(Ceiling::Rows(100_000)));
        assert_eq!(read("64MiB"), Some(Ceiling::Bytes(64 << 20)));
        assert_eq!(read("1 GiB"), Some(Ceiling::Bytes(1 << 30)));
        assert_eq!(read("3KiB"), Some(Ceiling::Bytes(3072)));
        for text in [
            "",
            "0",
            "0MiB",
            "-1",
            "1.5",
            "64XB",
            "MiB",
            "1e5",
            "99999999999999999999",
            "18014398509481984KiB",
        ] {
            assert_eq!(read(text), None, "{text}");
        }
    }

    #[test]
    fn what_is_shown_can_be_read() {
        for text in ["100000", "64.0 MiB", "1.0 GiB", "3.0 KiB", "500 B"] {
            assert_eq!(text.parse::<Ceiling>().unwrap().to_string(), text);
        }
    }
}
