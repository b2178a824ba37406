//! The problems of a sink, as health reports and cursors record them.

use toa_outbox_core::model::{failure::Fault, row::Date, sink::IssueScope};

/// A problem, other than a pause, that keeps a sink from delivering.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedIssue {
    pub(crate) sink: String,
    /// The affected outbox, or `None` for all.
    pub(crate) outbox: Option<String>,
    pub(crate) scope: IssueScope,
    pub reason: String,
    pub(crate) fault: Option<Fault>,
    pub(crate) since: Option<Date>,
    /// The instances that report it. Empty if a cursor records it.
    pub(crate) reporters: Vec<String>,
}

impl ReportedIssue {
    /// Returns `true` if the issue does not block the whole sink in the outboxes it affects.
    pub(crate) fn is_partial(&self) -> bool {
        use IssueScope::{Outbox, Results, Sink};
        !matches!(self.scope, Sink | Outbox(_) | Results(_))
    }
}
