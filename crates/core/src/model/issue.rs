//! The entries of the health report.

use std::fmt;

use serde::Serialize;

use super::{failure::Fault, row::Date};
use crate::telemetry::log::Escaped;

/// Something that an operator should know, and what to do about it.
///
/// It displays as one line, and serializes like the issues of `toa-outbox status --json`. Its
/// texts can quote event data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Issue {
    #[doc(hidden)]
    pub kind: IssueKind,
    #[doc(hidden)]
    pub severity: Severity,
    /// What the issue is about, as shown to the operator.
    #[doc(hidden)]
    pub subject: String,
    /// The affected sink. Without an `outbox`, it is affected in every outbox.
    #[doc(hidden)]
    pub sink: Option<String>,
    /// The sink whose destination this process has probed. Its state is unaffected, because a relay
    /// may have other credentials or another network.
    #[serde(skip)]
    #[doc(hidden)]
    pub probed_sink: Option<String>,
    /// The affected outbox. Without a `sink`, all of its sinks are affected.
    #[doc(hidden)]
    pub outbox: Option<String>,
    /// The affected part of the sink, such as an exchange, if the remedy applies only to that.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub partition: Option<String>,
    #[doc(hidden)]
    pub cause: String,
    /// The fault of the failure that `cause` quotes.
    #[serde(skip)]
    #[doc(hidden)]
    pub fault: Option<Fault>,
    #[doc(hidden)]
    pub remedy: String,
    #[doc(hidden)]
    pub since: Option<Date>,
}

/// How urgent an [`Issue`] is, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Severity {
    /// Needs no action, and leaves every sink's state unchanged.
    Note,
    /// Needs attention, such as a failing destination.
    Warning,
    /// Fails `check` and `/readyz`.
    Error,
}

/// The class of an [`Issue`]. Its name is stable, and appears in JSON and in metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum IssueKind {
    // Sinks.
    Paused,
    /// The whole sink cannot send.
    SinkFailing,
    PartitionFailing,
    /// Messages wait for a consumer.
    Unroutable,
    /// Someone else finished rows that the sink should have had.
    Unconfirmed,
    /// Toa manages rows that the sink cannot read, because it has no cursor.
    ToaManaged,
    KeyBlocked,
    Unnumbered,
    OrderLost,
    Retrying,
    DeadLetters,
    /// Rows were skipped for a handler that no instance ran, and can still be replayed.
    Abandoned,
    Lagging,
    /// No instance serves a registered sink.
    Unserved,
    /// No instance serves some events of a registered sink.
    Orphaned,
    /// A configured sink or event that no instance has registered.
    Unregistered,
    /// A sink, pattern or variable that selects no event.
    Unmatched,
    /// Names in `TOA_EVENTS_*` select nothing, while other events are finished without a message.
    Unselected,
    DeclarationConflict,

    // Instances.
    NoRelay,
    Unresponsive,
    Rebalancing,
    /// An instance holds a lease, but does not report that its operations succeed.
    Unverified,
    PollFailing,
    RecordingFailing,
    /// One of this instance's own operations fails or makes no progress.
    OperationFailing,
    /// One of this instance's own tasks has died.
    Crashed,
    IncompatibleInstances,
    Starting,
    Draining,

    // Outboxes.
    NoOutbox,
    NoSink,
    Skipped,
    Unattached,
    /// The outbox is in another database than the one that it belongs to.
    Moved,
    /// Several outboxes have one component name.
    NameConflict,
    /// Finished rows do not expire, because the retention is unknown.
    Unadopted,
    /// A table has lost the trigger that copies its inserts to the outbox.
    SourceDetached,
    /// The database can delete unfinished rows, as through a TTL index.
    RowsAtRisk,
    /// A query that the report depends on failed.
    Unobservable,
    Schema,
    Sharding,
    UnreadableRows,
    PostdatedRows,
    UnknownSink,

    // Servers and the host.
    Database,
    Privileges,
    ClockSkew,
    OldSnapshot,
    Broker,
    /// An exchange, topic or stream.
    Destination,
    File,
    Listener,
    OrderConflict,
}

/// The state of a sink in one outbox: the greatest that any of its issues causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum SinkState {
    /// No issue affects it.
    Healthy,
    /// The sink gets the events of no outbox.
    Idle,
    /// Nothing fails, but the backlog is large or old.
    Lagging,
    /// Some deliveries fail or are not attempted, or there is no evidence that they succeed.
    Degraded,
    /// Nothing is delivered.
    Down,
    /// Nothing is sent until it is resumed.
    Paused,
}

impl SinkState {
    /// The states of a sink that has an outbox.
    #[doc(hidden)]
    pub const OF_OUTBOX: [Self; 5] = [
        Self::Healthy,
        Self::Lagging,
        Self::Degraded,
        Self::Down,
        Self::Paused,
    ];
}

impl Issue {
    /// Returns the stable name of the issue's class, such as `sink_failing` or `crashed`.
    pub fn kind(&self) -> String {
        self.kind.to_string()
    }

    /// Returns how urgent the issue is.
    pub fn severity(&self) -> Severity {
        self.severity
    }

    /// Returns the name of the affected sink, if the issue is limited to one.
    pub fn sink(&self) -> Option<&str> {
        self.sink.as_deref()
    }

    /// Returns what is wrong.
    pub fn cause(&self) -> &str {
        &self.cause
    }

    /// Returns what to do about it.
    pub fn remedy(&self) -> &str {
        &self.remedy
    }

    /// Creates an issue that affects no sink.
    #[doc(hidden)]
    pub fn new(
        kind: IssueKind,
        severity: Severity,
        subject: impl Into<String>,
        cause: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            severity,
            subject: subject.into(),
            sink: None,
            probed_sink: None,
            outbox: None,
            partition: None,
            cause: cause.into(),
            fault: None,
            remedy: remedy.into(),
            since: None,
        }
    }

    /// Returns `true` if the issue affects `sink` in `outbox`.
    #[doc(hidden)]
    pub fn affects(&self, sink: &str, outbox: Option<&str>) -> bool {
        let own_sink = self.sink.as_deref();
        let own_outbox = self.outbox.as_deref();
        (own_sink.is_some() || own_outbox.is_some())
            && own_sink.is_none_or(|own| own == sink)
            && own_outbox.is_none_or(|own| Some(own) == outbox)
    }

    /// Returns `true` if the issue can be why outstanding rows wait.
    #[doc(hidden)]
    pub fn may_delay_rows(&self) -> bool {
        use IssueKind::*;
        let is_about_past = matches!(
            self.kind,
            DeadLetters
                | Abandoned
                | Unroutable
                | Unconfirmed
                | Unselected
                | OrderLost
                | Unnumbered
        );
        let is_only_risk = matches!(self.kind, RowsAtRisk | SourceDetached | Privileges);
        self.state() >= SinkState::Degraded && !is_about_past && !is_only_risk
    }

    /// Ranks the issue for an operator. A sink that is down counts as an error, although the
    /// relay itself is in order.
    #[doc(hidden)]
    pub fn urgency(&self) -> (Severity, SinkState) {
        match self.state() {
            SinkState::Down => (Severity::Error, SinkState::Down),
            state => (self.severity, state),
        }
    }

    /// Returns the state that this issue causes in the sinks that it affects.
    #[doc(hidden)]
    pub fn state(&self) -> SinkState {
        use IssueKind::*;
        if self.severity == Severity::Note {
            return SinkState::Healthy;
        }

        match self.kind {
            Unmatched | DeclarationConflict => SinkState::Healthy,
            Lagging => SinkState::Lagging,
            SinkFailing | Unserved | Unregistered | Moved | PollFailing | RecordingFailing => {
                SinkState::Down
            }
            Paused => SinkState::Paused,
            _ => SinkState::Degraded,
        }
    }
}

/// Formats the issue as one line, without its severity.
impl fmt::Display for Issue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Server errors may contain newlines.
        let cause = self.cause.replace('\n', " ");
        write!(f, "{}: {}", Escaped(&self.subject), Escaped(cause))?;
        if let Some(since) = self.since {
            write!(f, " (since {since})")?;
        }
        write!(f, "; {}", Escaped(&self.remedy))
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for IssueKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for SinkState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
