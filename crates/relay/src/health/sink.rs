//! Issues of a sink.

mod selection;
pub(super) mod status;
pub(super) mod unroutable;
mod waiting;

use std::{collections::BTreeSet, time::Duration};

use toa_outbox_core::{
    model::{
        failure::Fault,
        issue::{Issue, IssueKind, Severity, SinkState},
        pause::Pause,
        retry::APPROVAL_THRESHOLD,
        route::{NAMED_PREFIX, events_of},
        sink::IssueScope,
        transition::SkipCause,
    },
    routing::outbox_name::OutboxName,
    settings::keys::labels_var,
    sink::DEFAULT_SINK,
    store::{backlog::OldestRow, inspect::StateFilter},
    telemetry::command::CliCommand,
    util::{
        clock::format_secs,
        text::{at_least, counted, plural},
    },
};

use super::{DELIVERY_GOES_ON, Observations, RESUMES, Report, START_RELAY, warning};
use crate::registry::ReportedIssue;
pub(crate) use selection::Unselected;
pub use status::{MAX_COUNT, SinkStatus, is_truncated};
pub(crate) use status::{OutboxCounts, ToaRows};

/// A sink lags once its oldest row has been due for longer. Well above the default gap, for which
/// a row may wait in normal operation.
pub const LAG_AGE: Duration = Duration::from_secs(60);

/// Rows that no instance serves are an error once the oldest has been due for this long.
const ORPHAN_ERROR_AGE: Duration = Duration::from_hours(24);

/// How many event names an issue spells out.
const MAX_NAMES: usize = 5;

impl SinkStatus {
    /// Runs the checks of a sink in one outbox. Those that may find nothing return an `Option`.
    pub(super) fn assess(&self, observed: &Observations, report: &mut Report) {
        if let Some(pause) = &self.paused {
            report.add(paused(&self.sink, pause));
        }
        for entry in &self.reported {
            report.add(self.reported_issue(entry, observed));
        }
        for instance in &self.silent {
            report.add(self.silent_issue(instance));
        }
        report.add_all(self.coverage_issue(observed));
        report.add_all(self.declaration_issue());

        report.add_all(self.retrying_issue());
        report.add_all(self.abandoned_issue());
        report.add_all(self.dead_letter_issue());
        report.add_all(self.waiting_issues());
        report.add_all(self.unconfirmed_issue());
        report.add_all(self.unselected_issue());
        report.add_all(self.toa_issue());

        // This comes last, because the other issues may explain the lag.
        report.add_all(self.lag_issue(observed, report));
    }

    /// Returns how long the oldest outstanding row has been due.
    fn age(&self) -> Duration {
        self.oldest
            .as_ref()
            .map(OldestRow::due_for)
            .unwrap_or_default()
    }

    /// Returns the issue for a problem that an instance or the sink's cursor reports.
    fn reported_issue(&self, entry: &ReportedIssue, observed: &Observations) -> Issue {
        let mut issue = Issue {
            outbox: entry.outbox.clone(),
            since: entry.since,
            ..reported(&self.sink, &entry.scope, &entry.reason, entry.fault)
        };
        if entry.outbox.is_some() {
            issue.subject += &format!(" of {}", self.title);
        }

        // Only a cursor has no reporter, and it reports the row that it cannot pass.
        if entry.scope == IssueScope::Sink && entry.reporters.is_empty() {
            issue.remedy += &format!("; {}", skip_row(&self.sink));
        }

        // Without a message to send, an instance cannot notice that the destination is back.
        let has_backlog = observed
            .sinks
            .iter()
            .any(|other| other.sink == self.sink && other.backlog > 0);
        if matches!(entry.scope, IssueScope::Sink | IssueScope::Partition(_)) && !has_backlog {
            issue.remedy += "; no row is waiting, so if it is already fixed, this clears with the \
                             next delivery or within two minutes";
        }
        issue
    }

    fn silent_issue(&self, instance: &str) -> Issue {
        of_sink(
            &self.sink,
            IssueKind::Unverified,
            format!("{instance} holds a lease, but has no current health report in the database"),
            "unless it has just started or stopped, read its log; its database requests may be \
             hanging or denied",
        )
    }

    /// Checks that an instance serves every registered route.
    fn coverage_issue(&self, observed: &Observations) -> Option<Issue> {
        if self.orphaned.is_empty() || observed.has_moved(&self.outbox) {
            return None;
        }

        let mut issue = if self.is_served {
            self.orphaned_issue()
        } else {
            self.unserved_issue(observed)
        };
        if self.backlog == 0 && observed.is_stopped_and_drained(&self.outbox) {
            issue.severity = Severity::Note;
        } else if self.age() >= ORPHAN_ERROR_AGE {
            let age = format_secs(self.age().as_secs());
            issue.severity = Severity::Error;
            issue.cause += &format!("; the oldest row has waited for {age}");
        }
        Some(issue)
    }

    fn declaration_issue(&self) -> Option<Issue> {
        let count = self.declarations;
        if count <= 1 {
            return None;
        }

        let mut cause =
            format!("running instances have {count} different declarations or `events`");
        if self.order.has_cursor() {
            cause += "; only one of them delivers to an ordered sink, so events that it lacks \
                      arrive out of order";
        }
        let remedy = "this is normal during a rolling deploy; otherwise give all instances the \
                      same component and sink settings";
        Some(self.issue(IssueKind::DeclarationConflict, cause, remedy))
    }

    fn retrying_issue(&self) -> Option<Issue> {
        if self.retrying == 0 {
            return None;
        }

        let count = at_least(self.retrying, self.retrying_more);
        let failed = counted(count, "delivery failed and is", "deliveries failed and are");
        let error = self.error.as_deref().unwrap_or("no error was recorded");
        let cause = format!("{failed} being retried: {error}");
        let remedy = format!(
            "{}; retries continue automatically, and {}",
            fix(self.fault),
            retry_now(&self.sink, StateFilter::Retrying)
        );
        Some(Issue {
            fault: self.fault,
            ..self.issue(IssueKind::Retrying, cause, remedy)
        })
    }

    fn dead_letter_issue(&self) -> Option<Issue> {
        if self.dead == 0 {
            return None;
        }

        let count = at_least(self.dead, self.dead_more);
        let list = CliCommand::new("list --state dead").option("--sink", &self.sink);
        Some(self.issue(
            IssueKind::DeadLetters,
            counted(count, "delivery is", "deliveries are") + " dead-lettered",
            format!("list them with `{list}`, fix the cause, then replay or discard them"),
        ))
    }

    /// Returns a "lagging" issue if the backlog is old or too large to count. Returns `None` if it
    /// has another explanation: the sink is down, or all its rows are retrying or unreadable.
    fn lag_issue(&self, observed: &Observations, report: &Report) -> Option<Issue> {
        // `age` is that of the oldest outstanding row. `backlog_more` means that counting
        // stopped at its limit.
        if self.age() <= LAG_AGE && !self.backlog_more {
            return None;
        }

        let (state, issues) = report.of_sink(&self.sink, Some(&self.outbox));
        let unreadable: u64 = observed
            .probes
            .iter()
            .map(|probe| probe.unreadable_rows(&self.outbox))
            .sum();
        let stuck = self.retrying + unreadable;
        // There are outstanding rows, and the retrying and unreadable ones account for all of them.
        let is_all_stuck = (1..=stuck).contains(&self.backlog) && !self.backlog_more;
        // The only state above `Down` is `Paused`.
        if state >= SinkState::Down || is_all_stuck {
            return None;
        }

        let rows = plural(at_least(self.backlog, self.backlog_more), "row");
        let age = format_secs(self.age().as_secs());
        let cause = format!("lagging: {rows} and {age} behind");

        // A sink with commit or audit order has a cursor. One instance reads it in sequence, so
        // more concurrency or instances would not help.
        let remedy = if issues.iter().any(Issue::may_delay_rows) {
            "fix the other issues of this sink first"
        } else if self.order.has_cursor() {
            "inspect the oldest row with `toa-outbox show ID`; if rows move but too slowly, raise \
             the sink's `batch_size` or any `rate_limit`"
        } else {
            "inspect the oldest row with `toa-outbox show ID`; if rows move but too slowly, raise \
             the sink's `concurrency` or any `rate_limit`, or add instances"
        };
        Some(self.issue(IssueKind::Lagging, cause, remedy))
    }

    /// Checks that the sink gets the rows that Toa manages, before Toa deletes them.
    fn toa_issue(&self) -> Option<Issue> {
        match self.toa {
            ToaRows::Unreadable => Some(toa_conflict(&self.sink, &self.title)),
            ToaRows::Missed(rows) => Some(self.issue(
                IssueKind::ToaManaged,
                format!("{} published by Toa, and not to this sink", rows_were(rows)),
                "keep Toa from publishing; this warning ends when those rows expire",
            )),
            ToaRows::Expiring(retention) if self.age() * 2 > retention => {
                let cause = format!(
                    "it is {} behind, and Toa deletes its rows after {}, even if they are \
                     undelivered",
                    format_secs(self.age().as_secs()),
                    format_secs(retention.as_secs())
                );
                let remedy = "get the sink to catch up, or raise Toa's `outbox.retention`";
                Some(Issue {
                    severity: Severity::Error,
                    ..self.issue(IssueKind::RowsAtRisk, cause, remedy)
                })
            }
            ToaRows::None | ToaRows::Expiring(_) => None,
        }
    }

    /// Creates a warning about this sink in this outbox.
    fn issue(&self, kind: IssueKind, cause: String, remedy: impl Into<String>) -> Issue {
        Issue {
            subject: format!("sink {} of {}", self.sink, self.title),
            outbox: Some(self.outbox.clone()),
            ..of_sink(&self.sink, kind, cause, remedy)
        }
    }

    fn abandoned_issue(&self) -> Option<Issue> {
        if self.abandoned == 0 {
            return None;
        }

        let count = rows_were(self.abandoned);
        let replay = self.replay_skipped(SkipCause::Abandoned, self.abandoned);
        Some(self.issue(
            IssueKind::Abandoned,
            format!("{count} skipped as abandoned, because no instance ran the handler"),
            format!(
                "once it runs, and before they expire, run `{replay}`; or `discard` them with that \
                 filter"
            ),
        ))
    }

    /// Returns the command that replays the `rows` that were skipped for `cause`.
    fn replay_skipped(&self, cause: SkipCause, rows: u64) -> CliCommand {
        let replay = CliCommand::new("replay").option("--outbox", self.title.selector());
        with_approval(select_skipped(replay, &self.sink, cause), rows)
    }

    /// Returns the command that drops the events that the sink no longer selects.
    fn narrow_command(&self) -> CliCommand {
        CliCommand::new("sinks narrow").arg(&self.sink)
    }

    fn unconfirmed_issue(&self) -> Option<Issue> {
        if self.unconfirmed == 0 {
            return None;
        }

        let count = rows_were(self.unconfirmed);
        let replay = self.replay_skipped(SkipCause::Unconfirmed, self.unconfirmed);
        Some(self.issue(
            IssueKind::Unconfirmed,
            format!(
                "{count} marked as finished by another pump or by hand, with no record of a \
                 delivery to this sink"
            ),
            format!(
                "stop whatever finishes them and, before they expire, run `{replay}`; \
                 or `discard` them with that filter"
            ),
        ))
    }

    /// Checks that the sink's list of events names those that occur.
    fn unselected_issue(&self) -> Option<Issue> {
        let unselected = self.unselected.as_ref()?;
        let cause = format!(
            "no event was selected by {} in its list, while {} passed by and were not sent",
            quote_names(&unselected.unused),
            quote_names(&unselected.missed)
        );

        let list = if self.sink == DEFAULT_SINK {
            let variable = labels_var(&self.component);
            format!("{variable}, or the sink's `events` if it has them")
        } else {
            "the sink's `events`".to_owned()
        };
        let rows = if unselected.is_truncated {
            MAX_COUNT
        } else {
            0
        };
        let replay = self.replay_skipped(SkipCause::BeforeStart, rows);
        let remedy = format!(
            "correct {list}, and restart; then, before the rows expire, run `{replay}`; if the \
             list is right, this ends once its events occur"
        );

        let severity = if unselected.is_likely_mistake() {
            Severity::Warning
        } else {
            Severity::Note
        };
        Some(Issue {
            severity,
            ..self.issue(IssueKind::Unselected, cause, remedy)
        })
    }

    /// Says what happens to the rows of a sink that no instance serves.
    fn describe_unserved_rows(&self) -> String {
        let rows = match self.backlog {
            0 => "new rows are".to_owned(),
            count => {
                let count = at_least(count, self.backlog_more);
                counted(count, "backlog row is", "backlog rows are")
            }
        };

        match (self.toa, self.grace) {
            (ToaRows::Expiring(_), _) => format!("{rows} kept only for Toa's retention"),
            (_, Some(_)) if self.is_abandoned => "it is abandoned, so new rows are skipped".into(),
            (_, Some(grace)) => {
                let grace = format_secs(grace.as_secs());
                format!("{rows} kept for it, and dead-lettered once it has been absent for {grace}")
            }
            (_, None) => format!("{rows} kept for it"),
        }
    }

    /// Returns the issue of a sink none of whose routes is served.
    fn unserved_issue(&self, observed: &Observations) -> Issue {
        let cause = format!(
            "no instance serves this sink; {}",
            self.describe_unserved_rows()
        );

        let start = "start a relay that serves this sink";
        // Limit the command to this outbox. Others may still use a sink with this name.
        let remove = CliCommand::new("sinks remove")
            .arg(&self.sink)
            .option("--outbox", self.title.selector())
            .flags("--yes");
        let remedy = if self.is_deselected {
            let narrow = self.narrow_command();
            format!("add this outbox to its `events` or, to drop the rows, run `{narrow}`")
        } else if self.has_successor {
            format!(
                "it is declared for this outbox; start a relay that declares it or, to hand it to \
                 the discovering sidecar, run `{remove}`"
            )
        } else if observed.is_running() {
            format!("{start} or, if it is retired, run `{remove}`")
        } else {
            // Without any live instance, nothing suggests that the sink was retired.
            observed.unless_stalled(start).to_owned()
        };
        self.issue(IssueKind::Unserved, cause, remedy)
    }

    /// Returns the issue of a sink some of whose routes are not served.
    fn orphaned_issue(&self) -> Issue {
        // Name only the events that the outbox appears to have, unless that leaves none.
        let orphaned: Vec<_> = self.orphaned.iter().collect();
        let mut used = orphaned.clone();
        used.retain(|matcher| self.events.contains(events_of(matcher)));
        let mut events = list_events(if used.is_empty() { &orphaned } else { &used });

        // An orphaned pattern may overlap with those that are served.
        let is_pattern = |matcher: &&String| matcher.starts_with(NAMED_PREFIX);
        let served: Vec<_> = self.served_routes.iter().filter(is_pattern).collect();
        if orphaned.iter().any(is_pattern) && !served.is_empty() {
            events += &format!(" (other than {})", list_events(&served));
        }

        let narrow = self.narrow_command();
        self.issue(
            IssueKind::Orphaned,
            format!("no instance serves events {events}; any such events are kept"),
            format!("start a relay that selects them or, to drop only those, run `{narrow}`"),
        )
    }
}

/// Returns `1 row was`, `2 rows were` or `10000 or more rows were`.
fn rows_were(count: u64) -> String {
    counted(at_least(count, is_truncated(count)), "row was", "rows were")
}

/// Returns the first `names` in quotes, and the number of the others.
fn quote_names(names: &BTreeSet<String>) -> String {
    let quoted: Vec<_> = names
        .iter()
        .take(MAX_NAMES)
        .map(|name| format!("{name:?}"))
        .collect();
    match names.len() - quoted.len() {
        0 => quoted.join(", "),
        others => format!("{} and {others} more", quoted.join(", ")),
    }
}

/// Returns the sorted, distinct events that the matchers of routes stand for.
fn list_events(matchers: &[&String]) -> String {
    let mut events: Vec<_> = matchers.iter().map(|matcher| events_of(matcher)).collect();
    events.sort_unstable();
    events.dedup();
    events.join(", ")
}

/// A sink that the local configuration or the registry knows.
pub struct ConfiguredSink {
    pub name: String,
    pub is_registered: bool,
    pub paused: Option<Pause>,
    pub patterns: Vec<Pattern>,
}

/// One of a sink's `events`, compared with all outboxes.
pub struct Pattern {
    pub text: String,
    pub has_match: bool,
    /// What the pattern may be a misspelling of.
    pub suggestion: Option<String>,
}

impl ConfiguredSink {
    pub(super) fn assess(&self, observed: &Observations, report: &mut Report) {
        if let Some(pause) = &self.paused {
            report.add(paused(&self.name, pause));
        }

        if observed.is_new_database {
            let cause = "there is no outbox to get events from yet".into();
            let remedy = "start your service, or run `toa-outbox init`";
            return report.add(Issue {
                severity: Severity::Note,
                ..of_sink(&self.name, IssueKind::Unmatched, cause, remedy)
            });
        }

        for pattern in &self.patterns {
            report.add_all(pattern.issue(&self.name));
        }
        if !observed.is_bound(&self.name) && !self.matches_nothing() {
            report.add(self.unbound_issue());
        }
    }

    /// Returns `true` if the sink has patterns, and none of them matches an event.
    pub(super) fn matches_nothing(&self) -> bool {
        !self.patterns.is_empty() && self.patterns.iter().all(|pattern| !pattern.has_match)
    }

    /// Returns the issue of a sink that is registered for no outbox.
    fn unbound_issue(&self) -> Issue {
        if self.is_registered {
            let cause = "it gets the events of no outbox".into();
            let remedy = "compare its `events` with the outboxes that `toa-outbox status` lists";
            of_sink(&self.name, IssueKind::Unmatched, cause, remedy)
        } else {
            let cause = "it is configured but not registered, so nothing is sent to it".into();
            of_sink(&self.name, IssueKind::Unregistered, cause, START_RELAY)
        }
    }
}

impl Pattern {
    /// Checks that the pattern matches an event, and is unlikely to be a misspelling.
    fn issue(&self, sink: &str) -> Option<Issue> {
        let (severity, problem) = match (self.has_match, &self.suggestion) {
            (true, None) => return None,
            (true, Some(_)) => (Severity::Note, "matches only named events"),
            (false, _) => (Severity::Warning, "matches no event of any outbox"),
        };
        let cause = format!("pattern {:?} {problem}", self.text);

        let remedy = match &self.suggestion {
            Some(suggestion) => &format!("did you mean {suggestion}?"),
            None => {
                "use the form <namespace>.<name>.<event> with an outbox that `toa-outbox status` \
                 lists, or give an outbox that name with `toa-outbox init OUTBOX --name NAME`"
            }
        };
        Some(Issue {
            severity,
            ..of_sink(sink, IssueKind::Unmatched, cause, remedy)
        })
    }
}

/// Creates a warning about a sink in all outboxes.
fn of_sink(sink: &str, kind: IssueKind, cause: String, remedy: impl Into<String>) -> Issue {
    Issue {
        sink: Some(sink.to_owned()),
        ..warning(kind, format!("sink {sink}"), cause, remedy)
    }
}

pub(super) fn unregistered_dead_letters(sink: &str, outbox: &OutboxName, count: u64) -> Issue {
    let count = plural(at_least(count, is_truncated(count)), "dead letter");
    let cause = format!("it is not registered, but has {count}");

    // Limit the command to this outbox. Others may still use a sink with this name.
    let discard = CliCommand::new("discard --state dead")
        .option("--sink", sink)
        .option("--outbox", outbox.selector());
    let remedy = format!(
        "start a relay with this sink and replay them or, if it is retired, run `{discard}`"
    );

    Issue {
        subject: format!("sink {sink} of {outbox}"),
        outbox: Some(outbox.table.clone()),
        ..of_sink(sink, IssueKind::DeadLetters, cause, remedy)
    }
}

/// Creates the error of a sink without a cursor in an outbox that Toa manages.
pub(super) fn toa_conflict(sink: &str, outbox: &OutboxName) -> Issue {
    let cause = "Toa manages rows of this outbox, and they are not delivered to this sink";
    let remedy = "to run beside Toa, replace it with a sink that has `order = \"commit\"` and \
                  another destination than Toa's exchanges; to take over, set \
                  `toa_events`, and leave no row that waits for another destination of Toa; see \
                  docs/reference/toa.md";
    Issue {
        severity: Severity::Error,
        subject: format!("sink {sink} of {outbox}"),
        outbox: Some(outbox.table.clone()),
        ..of_sink(sink, IssueKind::ToaManaged, cause.into(), remedy)
    }
}

fn paused(sink: &str, pause: &Pause) -> Issue {
    let mut cause = format!("paused: {}", pause.reason);
    if let Some(seconds) = pause.retry_after_seconds {
        let delay = format_secs(seconds);
        cause += &format!("; the destination asked to retry after {delay}");
    }

    let remedy = format!("resume it with `{}`", pause.resume_command(sink));
    Issue {
        since: Some(pause.since),
        ..of_sink(sink, IssueKind::Paused, cause, remedy)
    }
}

/// Returns the first step of a remedy.
pub(crate) fn fix(fault: Option<Fault>) -> &'static str {
    match fault {
        None | Some(Fault::Abandoned | Fault::PassedOver) => "fix the cause",
        Some(Fault::Configuration) => {
            "correct the template, filter or expression in the configuration, and restart the relay"
        }
        Some(Fault::Row) => "fix the row, which `toa-outbox show ID` prints",
    }
}

fn retry_now(sink: &str, state: StateFilter) -> String {
    let replay = CliCommand::new("replay")
        .option("--sink", sink)
        .option("--state", state.as_str());
    format!("`{replay}` retries now")
}

/// Limits `command` to all deliveries to `sink` that were skipped for `cause`.
fn select_skipped(command: CliCommand, sink: &str, cause: SkipCause) -> CliCommand {
    command
        .option("--sink", sink)
        .flags("--state skipped")
        .option("--reason", cause.as_str())
}

fn skip_row(sink: &str) -> String {
    let discard = CliCommand::new("discard ID").option("--sink", sink);
    format!("as a last resort, skip a blocking row: `{discard}`")
}

/// Returns the issue for a problem that an instance or a cursor reports.
pub(crate) fn reported(
    sink: &str,
    scope: &IssueScope,
    reason: &str,
    fault: Option<Fault>,
) -> Issue {
    let severity = match scope {
        IssueScope::Auxiliary => Severity::Note,
        IssueScope::Deleted => Severity::Error,
        _ => Severity::Warning,
    };

    let remedy = reported_remedy(sink, scope, fault);
    Issue {
        severity,
        fault,
        ..of_sink(sink, reported_kind(scope), reason.to_owned(), remedy)
    }
}

fn reported_kind(scope: &IssueScope) -> IssueKind {
    use IssueScope::*;
    match scope {
        Sink => IssueKind::SinkFailing,
        Outbox(_) => IssueKind::PollFailing,
        Results(_) => IssueKind::RecordingFailing,
        Coordination | Maintenance(_) | Auxiliary => IssueKind::Database,
        Unattached(_) => IssueKind::Unattached,
        Partition(_) => IssueKind::PartitionFailing,
        Sharding(_) => IssueKind::Sharding,
        Throughput | Credentials => IssueKind::Broker,
        Limits => IssueKind::Privileges,
        Order => IssueKind::OrderLost,
        Deleted => IssueKind::RowsAtRisk,
        Unnumbered => IssueKind::Unnumbered,
        Key => IssueKind::KeyBlocked,
    }
}

/// Returns what an operator should do about a problem that a running relay has reported for `sink`.
///
/// `scope` is the part of the sink that is affected. `fault` is set if the relay failed before it
/// sent anything, such as on a template, and selects the advice in `fix`.
fn reported_remedy(sink: &str, scope: &IssueScope, fault: Option<Fault>) -> String {
    use IssueScope::*;
    let fix = fix(fault);
    // The rows of a sink that is down as a whole stay pending.
    let state = if *scope == Sink {
        StateFilter::Backlog
    } else {
        StateFilter::Retrying
    };
    let retry = retry_now(sink, state);

    let remedy: &str = match scope {
        Sink => &format!("{fix}; delivery then resumes automatically, and {retry}"),
        // The first row of a key fails, and blocks the later rows of that key.
        Key => &format!(
            "other keys are not affected; {fix}, then {retry}; {}",
            skip_row(sink)
        ),
        // The database fails to read the sink's rows, record its results, maintain its lease or the
        // registry, or do background maintenance.
        Outbox(_) | Results(_) | Coordination | Maintenance(_) => {
            "fix the cause in the database; the relay then recovers by itself"
        }
        // Requests that no delivery depends on, such as for statistics.
        Auxiliary => DELIVERY_GOES_ON,
        // A sidecar cannot start relaying an outbox, or the messages for one partition of the
        // destination, such as an exchange, stay outstanding. Both are retried.
        Unattached(_) | Partition(_) => RESUMES,
        // The outbox is sharded in an unsupported way.
        Sharding(_) => "see docs/stores/sharding.md",
        Throughput => "fix the cause; delivery is slower until then",
        // The sink's credentials could not be renewed.
        Credentials => "fix the cause before the previous credentials expire",
        // The sink lacks the permission to read the size limits of its destination.
        Limits => "grant the permission; until then, limit the size of messages at the destination",
        // The sink has fallen back from commit order to id order.
        Order => {
            "check whether the destination needs repair, and size the oplog for the longest \
             outage; this warning ends 24 hours after commit order is restored"
        }
        // Rows of the Toa framework expired before an ordered sink had read them.
        Deleted => {
            "repair the destination from the entities, and raise Toa's `outbox.retention`; this \
             error ends after 24 hours"
        }
        // Rows without a sequence number reached a sink with key order.
        Unnumbered => "this warning ends ten minutes after the last such row",
    };
    remedy.to_owned()
}

/// Adds the approval that a command needs to replay this many `rows`, if any.
pub(crate) fn with_approval(replay: CliCommand, rows: u64) -> CliCommand {
    if rows > APPROVAL_THRESHOLD {
        replay.flags("--approval TICKET")
    } else {
        replay
    }
}
