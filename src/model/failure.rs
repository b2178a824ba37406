//! The evidence of why deliveries fail.

use std::fmt::Display;

use super::row::Date;

/// A failure that happens before a message is sent, and so says nothing about the destination.
///
/// Rows, cursors and health reports store an error as text. A fixed phrase in that text is the
/// stored form of its fault, which only this type writes and reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A template, filter or other expression fails on the event, or yields an unusable value.
    Configuration,
    /// The row cannot be decoded.
    Row,
}

impl Fault {
    fn phrase(self) -> &'static str {
        match self {
            Self::Configuration => "cannot build the message: ",
            Self::Row => "the row is unreadable: ",
        }
    }

    /// Returns the error to store for `problem`.
    pub(crate) fn error(self, problem: impl Display) -> String {
        format!("{}{problem}", self.phrase())
    }

    /// Returns the fault of a stored error, or of a text that quotes one.
    pub(crate) fn of(error: &str) -> Option<Self> {
        let mut all = [Self::Configuration, Self::Row].into_iter();
        all.find(|fault| error.contains(fault.phrase()))
    }
}

/// The messages of a sink that have failed since it last delivered one.
///
/// Only first attempts count, because a failed retry may be due to a poison message. So neither
/// retries nor the passing of time change a streak.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Streak {
    /// Whether a delivery precedes the failures.
    pub(crate) has_delivered: bool,
    /// At most [`Self::OUTAGE`].
    pub(crate) failures: u32,
    /// When the first of them failed.
    pub(crate) since: Option<Date>,
}

impl Streak {
    /// This many failures in a row indicate an outage.
    pub(crate) const OUTAGE: u32 = 5;

    pub(crate) const DELIVERED: Self = Self {
        has_delivered: true,
        failures: 0,
        since: None,
    };

    pub(crate) fn failed(at: Date) -> Self {
        Self {
            has_delivered: false,
            failures: 1,
            since: Some(at),
        }
    }

    /// Returns the streak after the `later` results.
    pub(crate) fn then(self, later: Self) -> Self {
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
