//! The evidence of why deliveries fail.

use std::{
    fmt::{self, Display},
    ops::Deref,
    sync::Arc,
};

use serde::{Serialize, Serializer};

use super::row::Date;

/// The error of a dead letter of an abandoned handler, if it was never attempted.
pub const ABANDONED: &str = "no instance ran the handler for its grace period";

/// Separates a reason from the excerpt of the destination's response that ends it.
pub const EXCERPT_PREFIX: &str = "; response:";

/// Returns `reason` without the excerpt of a response, which may echo the payload.
pub fn without_excerpt(reason: &str) -> &str {
    let parts = reason.split_once(EXCERPT_PREFIX);
    parts.map_or(reason, |(reason, _)| reason)
}

/// Why the relay failed before it sent a message. This says nothing about the destination.
///
/// Rows, cursors and health reports store it in a `fault` field, next to the error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// A template, filter or other expression fails on the event, or yields an unusable value.
    Configuration,
    /// The row cannot be decoded.
    Row,
    /// No instance ran the handler.
    Abandoned,
    /// An ordered sink's cursor has left the delivery to the pump.
    PassedOver,
}

impl Fault {
    const ALL: [Self; 4] = [
        Self::Configuration,
        Self::Row,
        Self::Abandoned,
        Self::PassedOver,
    ];

    /// Returns the stored form.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Configuration => "configuration",
            Self::Row => "row",
            Self::Abandoned => "abandoned",
            Self::PassedOver => "passedOver",
        }
    }

    /// Reads the stored form.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|fault| fault.as_str() == name)
    }
}

/// A one-line explanation of a failure. It is logged and stored, so it must not contain secrets.
///
/// It converts from a string, dereferences to one, and is cheap to clone.
///
/// ```
/// use toa_outbox::{Outcome, Reason};
///
/// let reason = Reason::from("no such account");
/// assert!(reason.contains("account"));
/// let outcome = Outcome::Reject(reason);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reason {
    text: Arc<str>,
    /// Only the relay sets this, so no response of a destination can pass for a fault.
    #[doc(hidden)]
    pub fault: Option<Fault>,
    /// Marks a rejection that the sink infers from a general status such as HTTP 400, whose cause
    /// may also be the destination's configuration. The retry policy decides whether it is final.
    #[doc(hidden)]
    pub is_inferred: bool,
}

impl Reason {
    #[doc(hidden)]
    pub fn new(text: impl Into<Arc<str>>, fault: Option<Fault>) -> Self {
        Self {
            text: text.into(),
            fault,
            is_inferred: false,
        }
    }

    /// Returns the reason for a message that the configuration cannot produce.
    #[doc(hidden)]
    pub fn unbuildable(problem: impl Display) -> Self {
        let text = format!("cannot build the message: {problem}");
        Self::new(text, Some(Fault::Configuration))
    }

    /// Returns the reason for a row that cannot be decoded.
    #[doc(hidden)]
    pub fn unreadable(problem: impl Display) -> Self {
        Self::new(
            format!("the row is unreadable: {problem}"),
            Some(Fault::Row),
        )
    }

    /// Returns the reason for a delivery to an abandoned handler that was never attempted.
    #[doc(hidden)]
    pub fn abandoned() -> Self {
        Self::new(ABANDONED, Some(Fault::Abandoned))
    }

    /// Returns the reason for a delivery that an ordered sink's cursor has left to the pump. It
    /// lasts only if the pump cannot read the row either.
    #[doc(hidden)]
    pub fn passed_over() -> Self {
        let text = "passed over in commit order, probably as unreadable";
        Self::new(text, Some(Fault::PassedOver))
    }

    /// Returns the same failure in other words, such as with added context.
    #[doc(hidden)]
    pub fn with_text(&self, text: impl Into<Arc<str>>) -> Self {
        Self::new(text, self.fault)
    }

    /// Returns the stored form of the fault.
    #[doc(hidden)]
    pub fn fault_name(&self) -> Option<&'static str> {
        self.fault.map(Fault::as_str)
    }
}

impl From<String> for Reason {
    fn from(text: String) -> Self {
        Self::new(text, None)
    }
}

impl From<&str> for Reason {
    fn from(text: &str) -> Self {
        Self::new(text, None)
    }
}

impl Deref for Reason {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text.fmt(f)
    }
}

/// Serializes as its text.
impl Serialize for Reason {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self)
    }
}

/// The messages of a sink that have failed since it last delivered one.
///
/// Only first attempts count, because a failed retry may be due to a poison message. So neither
/// retries nor the passing of time change a streak.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Streak {
    /// Whether a delivery precedes the failures.
    pub has_delivered: bool,
    /// At most [`Self::OUTAGE`].
    pub failures: u32,
    /// When the first of them failed.
    pub since: Option<Date>,
}

impl Streak {
    /// This many failures in a row indicate an outage.
    pub const OUTAGE: u32 = 5;

    pub const DELIVERED: Self = Self {
        has_delivered: true,
        failures: 0,
        since: None,
    };

    pub fn failed(at: Date) -> Self {
        Self {
            has_delivered: false,
            failures: 1,
            since: Some(at),
        }
    }

    /// Returns the streak after the `later` results.
    pub fn then(self, later: Self) -> Self {
        if later.has_delivered {
            return later;
        }
        Self {
            has_delivered: self.has_delivered,
            failures: Self::OUTAGE.min(self.failures.saturating_add(later.failures)),
            since: self.since.or(later.since),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_does_not_depend_on_the_text() {
        let own = Reason::unbuildable("no such field");
        let response = Reason::from(format!("HTTP 500; response: {own}"));

        assert_eq!(response.fault, None);
        assert_eq!(own.with_text("masked").fault, Some(Fault::Configuration));
    }

    #[test]
    fn stored_fault_is_read_back() {
        for fault in Fault::ALL {
            assert_eq!(Fault::parse(fault.as_str()), Some(fault));
        }
        assert_eq!(Fault::parse("unknown"), None);
    }
}
