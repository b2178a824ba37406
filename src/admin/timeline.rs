//! What happened to one delivery, in order.

use std::time::SystemTime;

use serde::{Serialize, Serializer};

use super::Date;

/// One step of a [`Delivery`](super::Delivery), or several repeats of it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TimelineEntry {
    pub(crate) kind: TimelineKind,
    pub(crate) at: Option<Date>,
    pub(crate) last_at: Option<Date>,
    pub(crate) count: u32,
    pub(crate) error: Option<String>,
    #[serde(rename = "approximate")]
    pub(crate) is_approximate: bool,
}

/// What a [`TimelineEntry`] records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TimelineKind {
    /// The event was written.
    Created,
    /// The [scheduled](crate::Event::not_before) time, which may be in the future.
    Due,
    /// An attempt failed, or the sink was unavailable.
    Failed,
    /// The last attempt failed.
    DeadLettered,
    /// An operator sent it again.
    Replayed,
    /// It ended without reaching the sink, as by a discard.
    Skipped,
    /// The sink acknowledged it.
    Delivered,
    /// Steps were dropped here, to bound the size of the row.
    Omitted,
}

impl TimelineKind {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Due => "due",
            Self::Failed => "failed",
            Self::DeadLettered => "dead-lettered",
            Self::Replayed => "replayed",
            Self::Skipped => "skipped",
            Self::Delivered => "delivered",
            Self::Omitted => "omitted",
        }
    }
}

impl Serialize for TimelineKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl TimelineEntry {
    /// Returns what happened.
    pub fn kind(&self) -> TimelineKind {
        self.kind
    }

    /// Returns when it first happened, if that is known.
    pub fn at(&self) -> Option<SystemTime> {
        self.at.map(Into::into)
    }

    /// Returns when it last happened, if it was repeated.
    pub fn last_at(&self) -> Option<SystemTime> {
        self.last_at.map(Into::into)
    }

    /// Returns how often it happened in a row, or how many steps were omitted.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns the error of a failure or dead letter, or the explanation of a skip.
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Returns `true` if it may have happened before [`at`](Self::at). A delivery that succeeds at
    /// once stores no time, so it has that of the row's last sink.
    pub fn is_approximate(&self) -> bool {
        self.is_approximate
    }

    pub(super) fn new(kind: TimelineKind, at: Option<Date>) -> Self {
        Self {
            kind,
            at,
            last_at: None,
            count: 1,
            error: None,
            is_approximate: false,
        }
    }
}
