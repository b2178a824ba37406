//! Observations that only operator commands make, because they are slow or need a configuration.
//!
//! A [`Probe`] is the result of one such check, such as connecting to a broker.

use toa_outbox_core::{
    error::Error,
    model::{
        issue::{Issue, IssueKind, Severity},
        route::RouteId,
    },
    routing::outbox_name::OutboxName,
    settings::keys::BACKLOG_LIMIT_HINT,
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

use super::{Report, error, sink::toa_conflict, warning};
use crate::registry::discovery::Exclusion;

const WAITING: &str = "until then, its rows are not delivered from here";

pub enum Probe {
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
        reason: Exclusion,
    },
    /// A `TOA_EVENTS_*` variable that names no component.
    UnusedVariable(String),
    /// The environment sets a backlog limit, which may be meant for a service that shares it.
    BacklogLimit,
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
pub struct StartupFailure {
    pub kind: IssueKind,
    pub outbox: Option<String>,
    pub cause: String,
}

/// The schema and the rows of one outbox.
pub struct OutboxProbe {
    pub name: OutboxName,
    pub wording: Wording,
    /// A sink with commit or audit order, if the database is a sharded cluster.
    pub ordered_across_shards: Option<String>,
    /// The configured sinks that have no cursor, or `None` unless Toa manages the outbox.
    pub toa_conflicts: Option<Vec<String>>,
    pub drift: Vec<Drift>,
    /// Whether the outbox has a hazard, which its own rules report.
    pub is_at_risk: bool,
    pub writers: Option<Writers>,
    /// The id of a row that is due later, although it is not scheduled.
    pub postdated: Option<String>,
    pub unreadable: Option<UnreadableProbe>,
    /// The routes that rows list but nothing knows, each with its number of rows.
    pub unknown_routes: Vec<(RouteId, u64)>,
    /// Why the inspection ended early.
    pub error: Option<Error>,
}

/// The undeliverable rows that a scan of one outbox has found.
pub struct UnreadableProbe {
    pub(crate) name: OutboxName,
    pub(crate) wording: Wording,
    pub report: UnreadableReport,
}

impl Probe {
    /// Returns how many undeliverable rows the check has found in `outbox`.
    pub(super) fn unreadable_rows(&self, outbox: &str) -> u64 {
        let probe = match self {
            Self::Unreadable(probe) => Some(&**probe),
            Self::Outbox(probe) => probe.unreadable.as_ref(),
            _ => None,
        };
        probe
            .filter(|probe| probe.name.table == outbox)
            .map_or(0, |probe| probe.report.count())
    }

    /// Adds what the check has found to `report`, as issues or as passed checks.
    pub(super) fn assess(&self, report: &mut Report) {
        match self {
            Self::Server {
                kind,
                wording,
                result,
            } => match result {
                Ok(server) => assess_server(kind, server, report),
                Err(cause) => {
                    // `wording` holds the texts that are specific to this database product.
                    let remedy = wording.check_connection;
                    report.add(error(IssueKind::Database, *kind, cause.to_string(), remedy));
                }
            },
            // A query about `subject` failed, so its state is unknown.
            Self::Failed { subject, error } => report.add(unobservable(subject, error)),
            // The change stream cannot be opened.
            Self::NoStream(cause) => report.add(no_stream(cause)),

            Self::NoOutbox { database } => report.add(no_outbox(database)),
            // A collection is named like an outbox, but discovery excludes it.
            Self::Skipped { name, reason } => report.add(skipped(name, reason)),
            Self::Outbox(outbox) => outbox.assess(report),
            // A sample of the outbox was checked for rows that cannot be decoded.
            Self::Unreadable(probe) => {
                for issue in probe.issues() {
                    report.add_in(&probe.name.table, issue);
                }
            }

            // A `TOA_EVENTS_*` environment variable names no component.
            Self::UnusedVariable(name) => report.add(unused_variable(name)),
            Self::BacklogLimit => report.add(ignored_backlog_limit()),
            // `failures` would keep `toa-outbox run` from starting with this many `outboxes`.
            Self::Startup { outboxes, failures } => assess_startup(*outboxes, failures, report),

            Self::NoBroker => {
                report.pass("broker", "not configured; messages go only to other sinks");
            }
            // The outboxes have registered sinks, but this configuration has none.
            Self::NoLocalSink => report.add(no_local_sink()),
            Self::Broker { sink, nodes } => assess_broker(sink, nodes, report),
            // The results of a sink's own health check.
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

fn no_stream(cause: &Error) -> Issue {
    let remedy = "a relay polls instead, and `tail` is unavailable";
    warning(
        IssueKind::Database,
        "change stream",
        cause.to_string(),
        remedy,
    )
}

fn no_outbox(database: &str) -> Issue {
    warning(
        IssueKind::NoOutbox,
        database,
        "no component is configured and no outbox exists",
        "start your service to create one, or run `toa-outbox init OUTBOX`",
    )
}

fn skipped(name: &str, reason: &Exclusion) -> Issue {
    let cause = format!("skipped: {reason}");
    if reason.is_error() {
        error(IssueKind::Skipped, name, cause, WAITING)
    } else if reason.needs_action() {
        warning(IssueKind::Skipped, name, cause, WAITING)
    } else {
        let remedy = "no action is needed if that is intended";
        Issue::new(IssueKind::Skipped, Severity::Note, name, cause, remedy)
    }
}

fn unused_variable(name: &str) -> Issue {
    warning(
        IssueKind::Unmatched,
        name,
        "the variable matches no component and is ignored",
        "rename it to TOA_EVENTS_<NAMESPACE>_<NAME>, or unset it",
    )
}

fn ignored_backlog_limit() -> Issue {
    Issue::new(
        IssueKind::Unmatched,
        Severity::Note,
        "backlog limit",
        "it has no effect here",
        BACKLOG_LIMIT_HINT,
    )
}

fn no_local_sink() -> Issue {
    Issue::new(
        IssueKind::NoSink,
        Severity::Note,
        "configuration",
        "it has no sink, so only the database and the registered sinks were checked",
        "to check whether `run` can start, pass its configuration",
    )
}

fn unobservable(subject: &str, cause: &Error) -> Issue {
    let remedy = match cause {
        // Its message has a remedy.
        Error::Unsupported { .. } => "then run the check again",
        _ => "fix the cause, such as a missing privilege, then run the check again",
    };
    error(IssueKind::Unobservable, subject, cause.to_string(), remedy)
}

/// Reports a reachable database server, what it lacks, its long-running transactions and its clock
/// skew.
fn assess_server(kind: &str, server: &ServerReport, report: &mut Report) {
    report.pass(kind, server.description);

    if !server.missing_operators.is_empty() {
        let operators = server.missing_operators.join(", ");
        report.add(error(
            IssueKind::Database,
            kind,
            format!("the server refuses {operators}, which the relay needs"),
            "use MongoDB 6.0 or later, instead of a service that implements a part of it",
        ));
    }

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

    // The offset is the server's clock minus ours. The margin of error is half the round trip.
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
        // The outbox's own check describes a defect of its schema in more detail.
        if kind == IssueKind::Schema && outbox.is_some_and(|outbox| report.has_error_in(outbox)) {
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
    let has_privileges = failures
        .iter()
        .all(|failure| failure.kind != IssueKind::Privileges);
    if outboxes > 0 && has_privileges {
        report.pass("privileges", "no required privilege is missing");
    }
}

/// Reports on each node of a broker. One that is down is an error only if none is reachable.
fn assess_broker(sink: &str, nodes: &[NodeStatus], report: &mut Report) {
    let severity = if nodes.iter().any(NodeStatus::is_reachable) {
        Severity::Warning
    } else {
        Severity::Error
    };

    for NodeStatus { address, state } in nodes {
        let (severity, cause, remedy) = match state {
            NodeState::Up => {
                // RabbitMQ, for one, announces an alarm only to a client that has published.
                let seen = format!("accepts connections; publishing was not tried (sink {sink})");
                report.pass(address, seen);
                continue;
            }
            NodeState::Unreachable { cause, remedy } => {
                (severity, format!("{cause} (sink {sink})"), *remedy)
            }
            // This process could not get credentials to log in with, though a relay may have some.
            NodeState::Unchecked(cause) => (
                severity,
                format!("not checked (sink {sink}): {cause}"),
                "a running relay goes on while its own credentials are valid",
            ),
        };
        report.add(Issue {
            probed_sink: Some(sink.to_owned()),
            ..Issue::new(IssueKind::Broker, severity, address, cause, remedy)
        });
    }
}

impl OutboxProbe {
    /// Reports the defects of the outbox, or that it has none.
    fn assess(&self, report: &mut Report) {
        if let Some(writers) = &self.writers {
            let names: Vec<_> = writers
                .names
                .iter()
                .map(String::as_str)
                .chain([writers.unlisted])
                .collect();
            let outbox = self.name.with_table();
            report.pass(
                "writers",
                format!("{outbox} can be written by {}", names.join(", ")),
            );
        }

        let issues = self.issues();
        if issues.is_empty() && !self.is_at_risk {
            let verdict = match self.toa_conflicts {
                Some(_) => "Toa manages its rows and indexes",
                None => self.wording.valid_outbox,
            };
            report.pass(self.name.to_string(), verdict);
        }
        for issue in issues {
            report.add_in(&self.name.table, issue);
        }
    }

    fn issues(&self) -> Vec<Issue> {
        let mut issues = Vec::new();
        for sink in self.toa_conflicts.iter().flatten() {
            issues.push(toa_conflict(sink, &self.name));
        }
        issues.extend(self.sharding_issue());
        issues.extend(self.drift.iter().map(|drift| self.drift_issue(drift)));
        issues.extend(self.exposure_issue());

        issues.extend(self.postdated_issue());
        if let Some(unreadable) = &self.unreadable {
            issues.extend(unreadable.issues());
            issues.extend(unreadable.timeout_issue());
        }
        for (route, count) in &self.unknown_routes {
            issues.push(self.unknown_route_issue(route, *count));
        }

        if let Some(cause) = &self.error {
            issues.push(unobservable(&self.name.to_string(), cause));
        }
        issues
    }

    fn sharding_issue(&self) -> Option<Issue> {
        let sink = self.ordered_across_shards.as_ref()?;
        Some(warning(
            IssueKind::Sharding,
            self.name.to_string(),
            format!("transactions that span shards can reach sink {sink} out of order"),
            "keep the entities on the outbox's shard, or open the outbox as ordered in every \
             writer; see docs/stores/sharding.md",
        ))
    }

    fn drift_issue(&self, drift: &Drift) -> Issue {
        let severity = match drift.kind {
            DriftKind::Broken => Severity::Error,
            // A malformed row that gets in is an error of its own.
            DriftKind::NoValidator => Severity::Note,
            _ => Severity::Warning,
        };
        Issue::new(
            IssueKind::Schema,
            severity,
            self.name.with_table(),
            &drift.message,
            &drift.remedy,
        )
    }

    fn exposure_issue(&self) -> Option<Issue> {
        let exposure = self.writers.as_ref()?.exposure.as_ref()?;
        Some(error(
            IssueKind::Privileges,
            self.name.with_table(),
            format!(
                "privileges of {} may let anyone read, forge or suppress events",
                exposure.roles
            ),
            &exposure.remedy,
        ))
    }

    fn postdated_issue(&self) -> Option<Issue> {
        let id = self.postdated.as_ref()?;
        Some(warning(
            IssueKind::PostdatedRows,
            self.name.to_string(),
            format!("row {id} is not scheduled, but its `pending` time is in the future"),
            "such rows may wait until then; check the writer's clock, and that it writes Unix \
             milliseconds",
        ))
    }

    fn unknown_route_issue(&self, route: &RouteId, count: u64) -> Issue {
        let rows = counted(count, "row is", "rows are");
        let discard = CliCommand::new("discard --state backlog")
            .option("--sink", &route.sink)
            .option("--event", &route.matcher)
            .option("--outbox", self.name.selector());
        error(
            IssueKind::UnknownSink,
            self.name.to_string(),
            format!("{rows} in the backlog of {route}, which is not registered"),
            format!("run a relay that serves it, or drop the deliveries with `{discard}`"),
        )
    }
}

impl UnreadableProbe {
    /// Returns an issue for the malformed rows, and one for the altered rows, if there are any.
    fn issues(&self) -> impl Iterator<Item = Issue> {
        let fix_malformed = (self.wording.fix_malformed)(&self.name.table);
        let malformed = self.issue(
            &self.report.malformed,
            "row is malformed",
            "rows are malformed",
            &format!(", {fix_malformed}; `discard` takes the same filter"),
        );
        let altered = self.issue(
            &self.report.altered,
            "row was modified after it was written",
            "rows were modified after they were written",
            "; they will not be sent, so restore or delete them",
        );
        malformed.into_iter().chain(altered)
    }

    /// `one` and `many` describe the `invalid` rows, and `advice` follows the command that lists
    /// them.
    fn issue(&self, invalid: &InvalidRows, one: &str, many: &str, advice: &str) -> Option<Issue> {
        if invalid.rows == 0 {
            return None;
        }

        let is_capped = !self.report.is_complete;
        let rows = if is_capped {
            invalid.rows.min(MAX_UNREADABLE)
        } else {
            invalid.rows
        };
        let count = at_least(rows, is_capped);
        let examples = invalid.examples.join("; ");
        let list =
            CliCommand::new("list --state unreadable").option("--outbox", self.name.selector());
        Some(error(
            IssueKind::UnreadableRows,
            self.name.to_string(),
            format!("{}, such as {examples}", counted(count, one, many)),
            format!("list them with `{list}`{advice}"),
        ))
    }

    fn timeout_issue(&self) -> Option<Issue> {
        if self.report.is_complete || self.report.count() > 0 {
            return None;
        }

        Some(warning(
            IssueKind::Unobservable,
            self.name.to_string(),
            "the scan for unreadable rows timed out after 10s without finding any",
            "run the check again when the backlog is smaller",
        ))
    }
}
