//! Sink metadata that the relay and the registry share.

pub mod endpoint;

use serde::{Deserialize, Serialize};

use super::{failure::Reason, transition::PARKED};

/// A sink's ordering mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Order {
    #[default]
    None,
    Key,
    Commit,
    Audit,
}

impl Order {
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Key => "key",
            Self::Commit => "commit",
            Self::Audit => "audit",
        }
    }

    /// Returns `true` if a cursor tracks the sink's progress.
    pub fn has_cursor(self) -> bool {
        matches!(self, Self::Commit | Self::Audit)
    }

    /// Returns `true` if a poll at `now` picks up a delivery with this `nextAttemptAt`.
    ///
    /// A delivery without one belongs to the sink's cursor, and a parked one to the owner of its
    /// key. If the sink has neither, they were written under another mode and are due.
    pub fn is_due(self, next_attempt_at: Option<i64>, now: i64) -> bool {
        match next_attempt_at {
            None => !self.has_cursor(),
            Some(PARKED) => self != Self::Key,
            Some(time) => time <= now,
        }
    }
}

/// Returns `true` if `partition` is `destination`, or one of its routing keys.
pub fn is_part_of(partition: &str, destination: &str) -> bool {
    let key = partition.strip_prefix(destination);
    key.is_some_and(|key| key.is_empty() || key.starts_with('/'))
}

/// A problem that `status`, the console and `/readyz` show for a sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthIssue {
    #[doc(hidden)]
    pub scope: IssueScope,
    #[doc(hidden)]
    pub reason: Reason,
}

impl HealthIssue {
    /// Creates an issue of the whole sink from a one-line explanation without secrets.
    pub fn new(reason: impl Into<Reason>) -> Self {
        Self {
            scope: IssueScope::Sink,
            reason: reason.into(),
        }
    }

    /// Creates the issue of a sink that goes on with its previous credentials.
    #[doc(hidden)]
    pub fn credentials(reason: String) -> Self {
        let scope = IssueScope::Credentials;
        Self {
            scope,
            reason: reason.into(),
        }
    }
}

/// The part of a sink that a health issue affects.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum IssueScope {
    Sink,
    /// The rows of one outbox, which cannot be read for the sink.
    Outbox(String),
    /// The results of the sink, which cannot be recorded in one outbox.
    Results(String),
    /// The registry or the sink's lease, which the database does not let an instance maintain.
    Coordination,
    /// Work in one outbox, or in all, that fails in the database while delivery goes on.
    Maintenance(Option<String>),
    /// Database requests that no delivery depends on, such as for statistics or subscribers.
    Auxiliary,
    /// An outbox that a sidecar cannot attach or, without a name, the discovery of outboxes.
    Unattached(Option<String>),
    /// The sharding of one outbox, which is not supported.
    Sharding(String),
    /// One partition, such as an exchange, or one event, whose messages stay outstanding.
    Partition(String),
    /// The throughput of a sink that still delivers everything.
    Throughput,
    /// The renewal of a sink's credentials. The previous ones may still work.
    Credentials,
    /// The size limits of the destination, which the sink needs but may not read.
    Limits,
    /// The order of delivery, which fell back from commit order to id order.
    Order,
    /// The rows of Toa that were deleted before an ordered sink had them.
    Deleted,
    /// A key of a key-ordered sink, whose first row cannot be delivered.
    Key,
    /// The rows that a key-ordered sink delivers in no order, because they lack a sequence number.
    Unnumbered,
}

impl IssueScope {
    /// Returns the outbox that the scope is limited to.
    pub fn outbox(&self) -> Option<&str> {
        match self {
            Self::Outbox(name) | Self::Results(name) | Self::Sharding(name) => Some(name),
            Self::Maintenance(name) | Self::Unattached(name) => name.as_deref(),
            _ => None,
        }
    }
}
