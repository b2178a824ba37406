//! What a sink finds out about its destination, for the health report.

use crate::model::issue::{Issue, IssueKind, Severity};

pub struct NodeStatus {
    pub address: String,
    pub state: NodeState,
}

pub enum NodeState {
    /// The node accepts a connection, which does not show that it accepts messages.
    Up,
    Unreachable {
        cause: String,
        remedy: &'static str,
    },
    /// This process has no credentials to log in with, for the given reason. A relay may have some.
    Unchecked(String),
}

impl NodeStatus {
    pub fn is_reachable(&self) -> bool {
        matches!(self.state, NodeState::Up)
    }
}

/// A result of checking a configured sink.
pub enum Finding {
    Passed { subject: String, message: String },
    Issue(Issue),
}

impl Finding {
    pub fn error(
        kind: IssueKind,
        subject: impl Into<String>,
        cause: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self::Issue(Issue::new(kind, Severity::Error, subject, cause, remedy))
    }
}
