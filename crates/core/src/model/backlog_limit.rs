//! The backlog size at which writes are rejected.

use std::{fmt, str::FromStr};

use bytesize::ByteSize;

use crate::{
    error::{Error, Result},
    util::text::plural,
};

/// The maximum backlog size. See
/// [`Settings::backlog_limit`](crate::settings::Settings::backlog_limit).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BacklogLimit {
    /// A number of rows.
    Rows(u64),
    /// The total BSON size of the rows, in bytes.
    Bytes(u64),
}

pub(crate) const EXPECTED: &str = "a positive row count such as 100000, or a size such as 64MiB";

impl BacklogLimit {
    #[doc(hidden)]
    pub fn value(self) -> u64 {
        match self {
            Self::Rows(value) | Self::Bytes(value) => value,
        }
    }

    /// The limit must be positive and fit in a BSON int64.
    pub(crate) fn is_valid(self) -> bool {
        (1..=i64::MAX.unsigned_abs()).contains(&self.value())
    }

    #[doc(hidden)]
    pub fn describe(self) -> String {
        match self {
            Self::Rows(rows) => plural(rows, "row"),
            Self::Bytes(_) => self.to_string(),
        }
    }

    /// Returns how much a row of `size` bytes counts towards the limit.
    #[doc(hidden)]
    pub fn weight(self, size: usize) -> u64 {
        match self {
            Self::Rows(_) => 1,
            Self::Bytes(_) => u64::try_from(size).unwrap_or(u64::MAX),
        }
    }
}

impl FromStr for BacklogLimit {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let limit = match text.parse() {
            Ok(rows) => Some(Self::Rows(rows)),
            Err(_) => text
                .parse::<ByteSize>()
                .ok()
                .map(|size| Self::Bytes(size.as_u64())),
        };
        limit
            .filter(|limit| limit.is_valid())
            .ok_or_else(|| Error::parse("backlog_limit", text, EXPECTED))
    }
}

impl fmt::Display for BacklogLimit {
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
    fn parses_rows_and_bytes() {
        let parse = |text: &str| text.parse::<BacklogLimit>().ok();
        assert_eq!(parse("100000"), Some(BacklogLimit::Rows(100_000)));
        assert_eq!(parse("64MiB"), Some(BacklogLimit::Bytes(64 << 20)));
        assert_eq!(parse("1 GiB"), Some(BacklogLimit::Bytes(1 << 30)));
        assert_eq!(parse("3KiB"), Some(BacklogLimit::Bytes(3072)));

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
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn display_round_trips() {
        for text in ["100000", "64.0 MiB", "1.0 GiB", "3.0 KiB", "500 B"] {
            assert_eq!(text.parse::<BacklogLimit>().unwrap().to_string(), text);
        }
    }
}
