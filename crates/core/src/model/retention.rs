//! Retention of published rows.

use std::{fmt, str::FromStr, time::Duration};

use crate::{
    error::{Error, Result},
    util::clock::{format_duration, parse_duration},
};

/// How long published rows are kept. See
/// [`Settings::retention`](crate::settings::Settings::retention).
///
/// ```
/// # use std::time::Duration;
/// use toa_outbox::Retention;
///
/// assert_eq!("1h".parse::<Retention>().unwrap(), Retention::For(Duration::from_secs(3600)));
/// assert_eq!("forever".parse::<Retention>().unwrap(), Retention::Forever);
/// assert!("0".parse::<Retention>().is_err(), "zero is ambiguous");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retention {
    /// Deletes rows after this duration, in whole seconds from 1 to 2,147,483,647.
    For(Duration),
    /// Keeps rows indefinitely. The outbox has no TTL index.
    Forever,
}

const FOREVER: &str = "forever";

/// MongoDB's maximum for `expireAfterSeconds`.
const MAX_SECONDS: u64 = i32::MAX as u64;

pub(crate) const EXPECTED: &str =
    "`forever`, or a duration such as \"7d\" in whole seconds from 1s to 2147483647s";

impl Retention {
    /// Returns `None` if rows are kept forever.
    #[doc(hidden)]
    pub fn period(self) -> Option<Duration> {
        match self {
            Self::For(period) => Some(period),
            Self::Forever => None,
        }
    }

    #[doc(hidden)]
    pub fn is_valid(self) -> bool {
        match self {
            Self::For(duration) => {
                duration.subsec_nanos() == 0 && (1..=MAX_SECONDS).contains(&duration.as_secs())
            }
            Self::Forever => true,
        }
    }

    /// Formats it for a person, such as `7 days`. `Display` gives the stored form, in seconds.
    #[doc(hidden)]
    pub fn describe(self) -> String {
        match self {
            Self::For(duration) => format_duration(duration),
            Self::Forever => FOREVER.into(),
        }
    }
}

impl FromStr for Retention {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if text.eq_ignore_ascii_case(FOREVER) {
            return Ok(Self::Forever);
        }

        let invalid = |expected| Error::parse("retention", text, expected);
        let duration =
            parse_duration(text).map_err(|problem| invalid(problem.expected(EXPECTED)))?;
        Some(Self::For(duration))
            .filter(|retention| retention.is_valid())
            .ok_or_else(|| invalid(EXPECTED))
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::For(duration) => write!(f, "{}s", duration.as_secs_f64()),
            Self::Forever => f.write_str(FOREVER),
        }
    }
}
