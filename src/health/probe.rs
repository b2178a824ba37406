//! Observations that only operator commands make, because they are slow or need a configuration.

use super::{Report, error, sink::toa_conflict, warning};
use crate::{
    error::Error,
    model::{
        issue::{Issue, IssueKind, Severity},
        route::RouteId,
    },
    registry::discovery::SkipReason,
    routing::outbox_name::OutboxName,
    sink::findings::{Finding, NodeState, NodeStatus},
    store::{
        check::{Drift, DriftKind, ServerReport, Wording, Writers},
        inspect::{InvalidRows, MAX_UNREADABLE, UnreadableReport},
    },
    telemetry::command::CliCommand,
    util::{
        clock::format_secs,
        text::{at_least, counted},
    },
};

const WAITING: &str = "until then, its rows are not delivered from here";

pub(crate) enum Probe {
    /// `kind` is the product's name.
    Server {
        kind: &'static str,
        wording: Wording,
        result: Result<ServerReport, Error>,
    },
    /// A query about `subject` failed.
    Failed {
        subject: String,
        error: Error,
    },
    /// The change stream that a sidecar listens to cannot be opened.
    NoStream(Error),
    /// The database has no collection that is named like an outbox.
    NoOutbox {
        database: String,
    },
    Skipped {
        name: String,
        reason: SkipReason,
    },
    /// A `TOA_EVENTS_*` variable that names no component.
    UnusedVariable(String),
    Outbox(Box<OutboxProbe>),
    /// A sample of an outbox, for commands that cannot afford an [`OutboxProbe`].
    Unreadable(Box<UnreadableProbe>),
    /// What would keep `run` from starting, given this many outboxes.
    Startup {
        outboxes: usize,
        failures: Vec<StartupFailure>,
    },
    /// No broker is configured, and none is needed.
    NoBroker,
    /// No sink at all is configured, although the outboxes have some.
    NoLocalSink,
    Broker {
        sink: String,
        nodes: Vec<NodeStatus>,
    },
    /// What a sink's own check has found.
    Sink(Vec<Finding>),
}

/// A step of the relay's startup that fails.
pub(crate) struct StartupFailure {
    pub(crate) kind: IssueKind,
    pub(crate) outbox: Option<String>,
    pub(crate) cause: String,
}

/// The schema and the rows of one outbox.
pub(crate) struct OutboxProbe {
    pub(crate) name: OutboxName,
    pub(crate) wording: Wording,
    /// A sink with commit or audit order, if the database is a sharded cluster.
    pub(crate) ordered_across_shards: Option<String>,
    /// The configured sinks that have no cursor, or `None` unless Toa manages the outbox.
    pub(crate) toa_conflicts: Option<Vec<String>>,
    pub(crate) drift: Vec<Drift>,
    /// Whether the outbox has a hazard, which its own rules report.
    pub(crate) is_at_risk: bool,
    pub(crate) writers: Option<Writers>,
    /// The id of a row that is due later, although it is not scheduled.
    pub(crate) postdated: Option<String>,
    pub(crate) unreadable: Option<UnreadableProbe>,
    /// The routes that rows list but nothing knows, each with its number of rows.
    pub(crate) unknown_routes: Vec<(RouteId, u64)>,
    /// Why the inspection ended early.
    pub(crate) error: Option<Error>,
}

/// The undeliverable rows that a scan of one outbox has found.
pub(crate) struct UnreadableProbe {
    pub(crate) name: OutboxName,
    pub(crate) wording: Wording,
    pub(crate) report: UnreadableReport,
}

impl Probe {
    /// Returns how many undeliverable rows the probe has found in `outbox`.
    pub(super) fn unreadable_rows(&self, outbox: &str) -> u64 {
        let probe = match self {
            Self::Unreadable(probe) => Some(&**probe),
            Self::Outbox(probe) => probe.unreadable.as_ref(),
            _ => None,
        };
        let probe = probe.filter(|it| it.name.table == outbox);
        probe.map_or(0, |it| it.report.count())
    }

    pub(super) fn assess(&self, report: &mut Report) {
        match self {
            Self::Server {
                kind,
                wording,
                result,
            } => match result {
                Ok(server) => assess_server(kind, server, report),
                Err(cause) => {
                    let cause = cause.to_string();
                    let remedy = wording.check_connection;
                    report.add(error(IssueKind::Database, *kind, cause, remedy));
                }
            },
            Self::Failed { subject, error } => report.add(unobservable(subject, error)),
            Self::NoStream(cause) => report.add(warning(
                IssueKind::Database,
                "change stream",
                cause.to_string(),
                "a relay polls instead, and `tail` is unavailable",
            )),
            Self::Unreadable(probe) => {
                for issue in probe.issues() {
                    report.add_in(&probe.name.table, issue);
                }
            }
            Self::NoOutbox { database } => report.add(warning(
                IssueKind::NoOutbox,
                database,
                "no component is configured and no outbox exists",
                "start your service to create one, or run `toa-outbox init OUTBOX`",
            )),
            Self::Skipped { name, reason } => {
                let (severity, remedy) = match reason {
                    _ if reason.is_error() => (Severity::Error, WAITING),
                    _ if reason.needs_action() => (Severity::Warning, WAITING),
                    _ => (Severity::Note, "no action is needed if that is intended"),
                };
                let kind = IssueKind::Skipped;
                let cause = format!("skipped: {reason}");
                report.add(Issue::new(kind, severity, name, cause, remedy));
            }
            Self::UnusedVariable(name) => report.add(warning(
                IssueKind::Unmatched,
                name,
                "the variable matches no component and is ignored",
                "rename it to TOA_EVENTS_<NAMESPACE>_<NAME>, or unset it",
            )),
            Self::Outbox(outbox) => outbox.assess(report),
            Self::Startup { outboxes, failures } => assess_startup(*outboxes, failures, report),
            Self::NoBroker => {
                report.pass("broker", "not configured; messages go only to other sinks");
            }
            Self::NoLocalSink => report.add(Issue::new(
                IssueKind::NoSink,
                Severity::Note,
                "configuration",
                "it has no sink, so only the database and the registered sinks were checked",
                "to check whether `run` can start, pass its configuration",
            )),
            Self::Broker { sink, nodes } => assess_broker(sink, nodes, report),
            Self::Sink(findings) => {
                for finding in findings {
                    match finding {
                        Finding::Passed { subject, message } => report.pass(subject, message),
                        Finding::Issue(issue) => report.add(issue.clone()),
                    }
                }
            }
        }
    }
}

fn unobservable(subject: &str, cause: &Error) -> Issue {
    let remedy = "fix the cause, such as a missing privilege, then run the check again";
    error(IssueKind::Unobservable, subject, cause.to_string(), remedy)
}

fn assess_server(kind: &str, server: &ServerReport, report: &mut Report) {
    report.pass(kind, server.description);
    for (process, seconds) in &server.old_snapshots {
        report.add(warning(
            IssueKind::OldSnapshot,
            kind,
            format!(
                "process {process} has held a snapshot for {}",
                format_secs(*seconds)
            ),
            "end its transaction; until then, vacuum cannot clean up and polls get slower",
        ));
    }
    let offset = server.skew.offset_ms;
    let margin = server.skew.margin_ms;
    if !server.skew.is_large() {
        let millis = offset.abs().max(1);
        return report.pass("clock", format!("within {millis}ms of the server clock"));
    }
    let seconds = offset.abs() as f64 / 1000.0;
    let direction = if offset > 0 { "ahead of" } else { "behind" };
    report.add(warning(
        IssueKind::ClockSkew,
        "clock",
        format!("the server clock is {seconds:.1}s {direction} the local clock (±{margin}ms)"),
        "synchronize both clocks, for example with NTP; the server clock decides when rows are due",
    ));
}

fn assess_startup(outboxes: usize, failures: &[StartupFailure], report: &mut Report) {
    for failure in failures {
        let kind = failure.kind;
        let outbox = failure.outbox.as_deref();
        // The outbox's own probe describes a defect of its schema in more detail.
        if kind == IssueKind::Schema && outbox.is_some_and(|it| report.has_error_in(it)) {
            continue;
        }
        let subject = match kind {
            IssueKind::Privileges => "privileges",
            _ => "startup",
        };
        let remedy = "the relay needs this fixed before it starts";
        report.add(Issue {
            outbox: failure.outbox.clone(),
            ..error(kind, subject, &failure.cause, remedy)
        });
    }
    // Without an outbox, as after a failed discovery, most privileges were not checked.
    if outboxes > 0 && failures.iter().all(|it| it.kind != IssueKind::Privileges) {
        report.pass("privileges", "no required privilege is missing");
    }
}

fn assess_broker(sink: &str, nodes: &[NodeStatus], report: &mut Report) {
    let severity = if nodes.iter().any(NodeStatus::is_reachable) {
        Severity::Warning
    } else {
        Severity::Error
    };
    for NodeStatus { address, state } in nodes {
        match state {
            NodeState::Up => report.pass(address, format!("connected (sink {sink})")),
            NodeState::Blocked => report.add(warning(
                IssueKind::Broker,
                address,
                "the broker is blocking publishers",
                "free memory or disk space on the broker; delivery then resumes automatically",
            )),
            NodeState::Unreachable { cause, remedy } => report.add(Issue::new(
                IssueKind::Broker,
                severity,
                address,
                format!("{cause} (sink {sink})"),
                *remedy,
            )),
            NodeState::Unchecked(cause) => report.add(Issue::new(
                IssueKind::Broker,
                severity,
                address,
                format!("not checked (sink {sink}): {cause}"),
                "a running relay goes on while its own credentials are valid",
            )),
        }
    }
}

impl OutboxProbe {
    fn assess(&self, report: &mut Report) {
        let name = &self.name.to_string();
        let with_table = &self.name.with_table();
        let conflicts = self.toa_conflicts.iter().flatten();
        let mut issues = Vec::from_iter(conflicts.map(|sink| toa_conflict(sink, &self.name)));
        if let Some(sink) = &self.ordered_across_shards {
            issues.push(warning(
                IssueKind::Sharding,
                name,
                format!("transactions that span shards can reach sink {sink} out of order"),
                "keep the entities on the outbox's shard, or open the outbox as ordered in every writer; see docs/stores/sharding.md",
            ));
        }
        for drift in &self.drift {
            let severity = match drift.kind {
                DriftKind::Broken => Severity::Error,
                _ => Severity::Warning,
            };
            let cause = &drift.message;
            let remedy = &drift.remedy;
            issues.push(Issue::new(
                IssueKind::Schema,
                severity,
                with_table,
                cause,
                remedy,
            ));
        }
        if let Some(writers) = &self.writers {
            let names = writers.names.iter().map(String::as_str);
            let names = Vec::from_iter(names.chain([writers.unlisted])).join(", ");
            report.pass("writers", format!("{with_table} can be written by {names}"));
        }
        if let Some(writers) = self.writers.as_ref().filter(|it| !it.public.is_empty()) {
            issues.push(warning(
                IssueKind::Privileges,
                with_table,
                format!("{} can forge or delete events", writers.public.join(", ")),
                "revoke that access, or move the outbox to a private schema; see docs/stores/sql.md",
            ));
        }
        if let Some(id) = &self.postdated {
            issues.push(warning(
                IssueKind::PostdatedRows,
                name,
                format!("row {id} is not scheduled, but its `pending` time is in the future"),
                "such rows may wait until then; check the writer's clock, and that it writes Unix milliseconds",
            ));
        }
        if let Some(unreadable) = &self.unreadable {
            issues.extend(unreadable.issues());
            if !unreadable.report.is_complete && unreadable.report.count() == 0 {
                issues.push(warning(
                    IssueKind::Unobservable,
                    name,
                    "the scan for unreadable rows timed out after 10s without finding any",
                    "run the check again when the backlog is smaller",
                ));
            }
        }
        for (route, count) in &self.unknown_routes {
            let discard = CliCommand::new("discard --state outstanding")
                .option("--sink", &route.sink)
                .option("--event", &route.label)
                .option("--outbox", self.name.selector())
                .flags("--limit 0");
            let rows = counted(count, "row is", "rows are");
            issues.push(error(
                IssueKind::UnknownRoute,
                name,
                format!("{rows} outstanding for unknown route {route}"),
                format!(
                    "run a relay that serves this route, or drop the deliveries with `{discard}`"
                ),
            ));
        }
        issues.extend(self.error.iter().map(|cause| unobservable(name, cause)));
        if issues.is_empty() && !self.is_at_risk {
            let verdict = match self.toa_conflicts {
                Some(_) => "Toa manages its rows and indexes",
                None => self.wording.valid_outbox,
            };
            report.pass(name, verdict);
        }
        for issue in issues {
            report.add_in(&self.name.table, issue);
        }
    }
}

impl UnreadableProbe {
    fn issues(&self) -> impl Iterator<Item = Issue> {
        let list =
            CliCommand::new("list --state unreadable").option("--outbox", self.name.selector());
        let unreadable = &self.report;
        let issue = |invalid: &InvalidRows, [one, many]: [&str; 2], remedy: &str| {
            let count = match invalid.rows {
                0 => return None,
                rows if unreadable.is_complete => rows.to_string(),
                rows => at_least(rows.min(MAX_UNREADABLE), true),
            };
            let examples = invalid.examples.join("; ");
            Some(error(
                IssueKind::UnreadableRows,
                self.name.to_string(),
                format!("{}, such as {examples}", counted(count, one, many)),
                format!("list them with `{list}`{remedy}"),
            ))
        };
        let fix_malformed = (self.wording.fix_malformed)(&self.name.table);
        let issues = [
            issue(
                &unreadable.malformed,
                ["row is malformed", "rows are malformed"],
                &format!(", {fix_malformed}; `discard` takes the same filter"),
            ),
            issue(
                &unreadable.altered,
                [
                    "row was modified after it was written",
                    "rows were modified after they were written",
                ],
                "; they will not be sent, so restore or delete them",
            ),
        ];
        issues.into_iter().flatten()
    }
}
