//! Issues of the running instance itself. An error means that it is not ready.

use std::time::Duration;

use toa_outbox_core::{
    model::{
        failure::Reason,
        issue::{Issue, IssueKind, Severity},
        lane::LANES,
        sink::IssueScope,
    },
    util::clock::format_secs,
};

use super::{DELIVERY_GOES_ON, RESUMES, Report, error, sink::reported, warning};

const WAIT: &str = "wait; if it lasts, read the log";

#[derive(Clone, Default)]
pub struct Instance {
    /// The product's name, such as `mongodb`.
    pub database: &'static str,
    /// For how long pings have failed, and the latest cause.
    pub outage: Option<(Duration, String)>,
    pub sinks: Vec<LocalSink>,
    /// Whether it was opened to relay an outbox, but has no sink configured.
    pub lacks_sink: bool,
    /// Whether every instance keeps rows for the sinks.
    pub is_active: bool,
    /// Whether it has held all of its leases at some point. A later loss is in `failures`.
    pub has_leased: bool,
    /// The most lanes that it owns in any outbox, or `None` if it has attached none.
    pub lanes: Option<usize>,
    pub attached: usize,
    pub attach_errors: Vec<String>,
    /// Why each operation that is failing or stalled does not succeed.
    pub failures: Vec<String>,
    /// The same for the operations that delivery does not depend on.
    pub warnings: Vec<String>,
    /// The issues that only the rows show, as of the last time that it counted them.
    pub row_issues: Vec<Issue>,
    pub is_draining: bool,
    /// Whether one of its own tasks has died.
    pub has_crashed: bool,
}

#[derive(Clone)]
pub struct LocalSink {
    pub(crate) name: String,
    pub is_connected: bool,
    pub problems: Vec<(IssueScope, Reason)>,
}

impl Instance {
    /// Adds to `report` the issues of this instance's sinks, database connection, startup and
    /// background operations. A crashed relay is reported alone.
    pub(super) fn assess(&self, report: &mut Report) {
        if self.has_crashed {
            let cause = "a task of the relay has died, so this instance delivers nothing";
            let remedy = "restart the process; rows stay in the outbox, and the log has the cause";
            return report.add(error(IssueKind::Crashed, "relay", cause, remedy));
        }

        if self.lacks_sink {
            report.add(missing_sink());
        }
        for sink in &self.sinks {
            sink.assess(report);
        }
        if let Some((duration, reason)) = &self.outage {
            let duration = format_secs(duration.as_secs());
            let cause = format!("unreachable for {duration}: {reason}");
            report.add(error(IssueKind::Database, self.database, cause, RESUMES));
        } else {
            report.pass(self.database, "reachable");
        }
        self.assess_startup(report);

        // `failures` are background operations that delivery depends on. `warnings` are those that
        // it does not, so they leave the instance ready.
        for cause in &self.failures {
            report.add(error(IssueKind::OperationFailing, "relay", cause, RESUMES));
        }
        for cause in &self.warnings {
            report.add(warning(
                IssueKind::Database,
                "maintenance",
                cause,
                DELIVERY_GOES_ON,
            ));
        }

        report.add_all(self.row_issues.iter().cloned());

        if self.is_draining {
            let cause = "shutting down";
            let remedy = "other instances take over its lanes";
            report.add(error(IssueKind::Draining, "draining", cause, remedy));
        }
    }

    /// Reports whether the sinks are active, the lanes leased and the outboxes attached.
    fn assess_startup(&self, report: &mut Report) {
        if !self.is_active {
            report.add(error(IssueKind::Starting, "sinks", "not active yet", WAIT));
        }

        if !self.has_leased {
            report.add(error(IssueKind::Starting, "lanes", "no lease yet", WAIT));
        } else if let Some(lanes) = self.lanes {
            report.pass("lanes", format!("{lanes} of {LANES}"));
        } else {
            report.pass("lanes", "none: no outbox is attached yet");
        }

        let severity = match self.attached {
            0 => Severity::Error,
            _ => Severity::Warning,
        };
        for cause in &self.attach_errors {
            let remedy = "run `toa-outbox check`";
            report.add(Issue::new(
                IssueKind::Unattached,
                severity,
                "outboxes",
                cause,
                remedy,
            ));
        }
    }
}

/// Creates the issue of a service that has no sink. It is an error, so that a deploy that has lost
/// its broker's URL does not replace the instances that deliver.
pub fn missing_sink() -> Issue {
    error(
        IssueKind::NoSink,
        "relay",
        "no broker or other sink is configured, so events are stored and wait in the outbox",
        "set TOA_OUTBOX_AMQP or add a sink, and restart; to leave delivery to a sidecar, use \
         `writer` instead of `open`, as docs/guides/rust.md describes",
    )
}

impl LocalSink {
    /// Only a missing connection is an error. With a failing exchange or webhook, the instance
    /// still delivers everything else, and a slow broker still delivers.
    fn assess(&self, report: &mut Report) {
        if self.problems.is_empty() && self.is_connected {
            return report.pass(format!("sink {}", self.name), "ready");
        }

        let has_problem = |scope| self.problems.iter().any(|(other, _)| *other == scope);
        let is_slow = has_problem(IssueScope::Throughput) && !has_problem(IssueScope::Sink);
        let severity = if self.is_connected || is_slow {
            Severity::Warning
        } else {
            Severity::Error
        };

        let mut problems = self.problems.clone();
        if problems.is_empty() {
            problems.push((IssueScope::Sink, "not connected".into()));
        }
        for (scope, reason) in &problems {
            report.add(Issue {
                severity,
                ..reported(&self.name, scope, reason, reason.fault)
            });
        }
    }
}
