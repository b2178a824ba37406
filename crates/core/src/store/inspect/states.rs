//! The states that users see, in the CLI, the console and the library.

use serde::Serialize;

/// How far a `Delivery` has come. It is in exactly one state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum DeliveryState {
    /// It is scheduled for later.
    Scheduled,
    /// It is due, and has not failed yet.
    Pending,
    /// It has failed or was throttled, and will be attempted again.
    Retrying,
    /// It failed, and is kept but no longer retried.
    Dead,
    /// The sink has acknowledged it.
    Delivered,
    /// It ended without reaching the sink, for a reason.
    Skipped,
    /// Its row is malformed, altered or too large, so it cannot be sent.
    Unreadable,
}

impl DeliveryState {
    /// Returns `true` if it is pending or retrying.
    pub fn is_backlog(self) -> bool {
        matches!(self, Self::Pending | Self::Retrying)
    }

    /// Returns the state of a delivery in the backlog whose last error is `error`.
    #[doc(hidden)]
    pub fn in_backlog(error: Option<&str>) -> Self {
        error.map_or(Self::Pending, |_| Self::Retrying)
    }

    /// Returns the name of the filter that selects it, so that every printed state is accepted.
    #[doc(hidden)]
    pub fn as_str(self) -> &'static str {
        StateFilter::from(self).as_str()
    }
}

/// Selects one [`DeliveryState`], or several, in a `Filter`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum StateFilter {
    /// Pending or retrying.
    Backlog,
    /// Scheduled for later.
    Scheduled,
    /// Due, and not failed yet.
    Pending,
    /// Failed, and to be attempted again.
    Retrying,
    /// Dead-lettered.
    Dead,
    /// Delivered to every sink that wants it, or to the one that the filter names.
    Delivered,
    /// Ended without reaching the sink.
    Skipped,
    /// Malformed, altered or too large.
    Unreadable,
    /// Any state.
    All,
}

impl From<DeliveryState> for StateFilter {
    fn from(state: DeliveryState) -> Self {
        match state {
            DeliveryState::Scheduled => Self::Scheduled,
            DeliveryState::Pending => Self::Pending,
            DeliveryState::Retrying => Self::Retrying,
            DeliveryState::Dead => Self::Dead,
            DeliveryState::Delivered => Self::Delivered,
            DeliveryState::Skipped => Self::Skipped,
            DeliveryState::Unreadable => Self::Unreadable,
        }
    }
}

impl StateFilter {
    #[doc(hidden)]
    pub const VALUES: [Self; 9] = [
        Self::Backlog,
        Self::Scheduled,
        Self::Pending,
        Self::Retrying,
        Self::Dead,
        Self::Delivered,
        Self::Skipped,
        Self::Unreadable,
        Self::All,
    ];

    #[doc(hidden)]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Backlog => "backlog",
            Self::Scheduled => "scheduled",
            Self::Pending => "pending",
            Self::Retrying => "retrying",
            Self::Dead => "dead",
            Self::Delivered => "delivered",
            Self::Skipped => "skipped",
            Self::Unreadable => "unreadable",
            Self::All => "all",
        }
    }

    /// Returns `true` if it selects only pending or retrying deliveries.
    #[doc(hidden)]
    pub fn is_backlog(self) -> bool {
        matches!(self, Self::Backlog | Self::Pending | Self::Retrying)
    }
}
