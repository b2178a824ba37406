//! Issues of a sink.

pub(super) mod status;

use std::{collections::BTreeSet, time::Duration};

use super::{DELIVERY_GOES_ON, Observations, RESUMES, Report, START_RELAY, warning};
use crate::{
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
    telemetry::command::CliCommand,
    util::{
        clock::{format_millis, format_secs},
        text::{at_least, counted, plural},
    },
};
use status::ToaRows;
pub(crate) use status::{MAX_COUNT, OutboxCounts, SinkCounts, SinkStatus, is_truncated};

/// A sink lags once its oldest row has been due for longer. Well above the default gap, for which
/// a row may wait in normal operation.
pub(crate) const LAG_AGE: Duration = Duration::from_secs(60);

/// Rows that no instance serves are an error once the oldest has been due for this long.
const ORPHAN_ERROR_AGE: Duration = Duration::from_secs(24 * 60 * 60);

impl SinkStatus {
    pub(super) fn assess(&self, observed: &Observations, report: &mut Report) {
        let name = &self.sink;
        if let Some(pause) = &self.paused {
            report.add(paused(name, pause));
        }
        let is_idle = |it: &Self| it.sink != *name || it.outstanding == 0;
        for entry in &self.reported {
            let mut issue = Issue {
                outbox: entry.outbox.clone(),
                since: entry.since,
                ..reported(name, &entry.scope, &entry.reason, entry.fault)
            };
            if entry.outbox.is_some() {
                issue.subject += &format!(" of {}", self.title);
            }
            // Only a cursor has no reporter, and it reports the row that it cannot pass.
            if entry.scope == IssueScope::Sink && entry.reporters.is_empty() {
                issue.remedy += &format!("; {}", skip_row(name));
            }
            // Without a message to send, an instance cannot notice that the destination is back.
            if matches!(entry.scope, IssueScope::Sink | IssueScope::Partition(_))
                && observed.sinks.iter().all(is_idle)
            {
                issue.remedy += "; no row is waiting, so if it is already fixed, this clears with \
                                 the next delivery or within two minutes";
            }
            report.add(issue);
        }
        for instance in &self.silent {
            report.add(of_sink(
                name,
                IssueKind::Unverified,
                format!("{instance} holds a lease, but has no current health report in the database"),
                "unless it has just started or stopped, read its log; its database requests may be hanging or denied",
            ));
        }
        let age = self.oldest.as_ref().map_or(0, |oldest| oldest.age.max(0));
        if !self.orphaned.is_empty() {
            let mut issue = if self.is_served {
                self.orphaned_issue()
            } else {
                self.unserved_issue(observed)
            };
            if Duration::from_millis(age.unsigned_abs()) >= ORPHAN_ERROR_AGE {
                issue.severity = Severity::Error;
                issue.cause += &format!("; the oldest row has waited for {}", format_millis(age));
            }
            report.add(issue);
        }
        if self.declarations > 1 {
            let effect = if self.order.has_cursor() {
                "; only one of them delivers to an ordered sink, so events that it lacks arrive out of order"
            } else {
                ""
            };
            let count = self.declarations;
            report.add(self.issue(
                IssueKind::DeclarationConflict,
                format!("running instances have {count} different declarations or `events`{effect}"),
                "this is normal during a rolling deploy; otherwise give all instances the same component and sink settings",
            ));
        }
        if self.retrying > 0 {
            let error = self.error.as_deref().unwrap_or("no error was recorded");
            let count = at_least(self.retrying, self.retrying_more);
            let failed = counted(count, "delivery failed and is", "deliveries failed and are");
            let issue = self.issue(
                IssueKind::Retrying,
                format!("{failed} being retried: {error}"),
                format!(
                    "{}; retries continue automatically, and {}",
                    fix(self.fault),
                    retry_now(name)
                ),
            );
            report.add(Issue {
                fault: self.fault,
                ..issue
            });
        }
        if self.abandoned > 0 {
            report.add(self.abandoned_issue());
        }
        if self.dead > 0 {
            let count = at_least(self.dead, self.dead_more);
            let list = CliCommand::new("list --state dead").option("--sink", name);
            report.add(self.issue(
                IssueKind::DeadLetters,
                counted(count, "delivery is", "deliveries are") + " dead-lettered",
                format!("list them with `{list}`, fix the cause, then replay or discard them"),
            ));
        }
        for (partition, &rows) in &self.unroutable {
            report.add(self.unroutable_issue(partition, rows));
        }
        if self.unconfirmed > 0 {
            report.add(self.unconfirmed_issue());
        }
        self.assess_toa(Duration::from_millis(age.unsigned_abs()), report);
        if Duration::from_millis(age.unsigned_abs()) > LAG_AGE || self.outstanding_more {
            self.assess_lag(age, observed, report);
        }
    }

    /// Reports the lag, unless other issues account for the whole backlog. `age` is in milliseconds.
    fn assess_lag(&self, age: i64, observed: &Observations, report: &mut Report) {
        let (state, issues) = report.of_sink(&self.sink, Some(&self.outbox));
        let probes = observed.probes.iter();
        let unreadable: u64 = probes.map(|it| it.unreadable_rows(&self.outbox)).sum();
        let is_all_stuck = (1..=self.retrying + unreadable).contains(&self.outstanding);
        if state >= SinkState::Down || is_all_stuck && !self.outstanding_more {
            return;
        }
        let remedy = if issues.iter().any(Issue::may_delay_rows) {
            "fix the other issues of this sink first"
        } else if self.order.has_cursor() {
            "inspect the oldest row with `toa-outbox show ID`; if rows move but too slowly, raise the sink's `batch_size` or any `rate_limit`"
        } else {
            "inspect the oldest row with `toa-outbox show ID`; if rows move but too slowly, raise the sink's `concurrency` or any `rate_limit`, or add instances"
        };
        let rows = plural(at_least(self.outstanding, self.outstanding_more), "row");
        let cause = format!("lagging: {rows} and {} behind", format_millis(age));
        report.add(self.issue(IssueKind::Lagging, cause, remedy));
    }

    /// `age` is that of the oldest outstanding row.
    fn assess_toa(&self, age: Duration, report: &mut Report) {
        match self.toa {
            ToaRows::None => {}
            ToaRows::Unreadable => report.add(toa_conflict(&self.sink, &self.title)),
            ToaRows::Missed(rows) => report.add(self.issue(
                IssueKind::ToaManaged,
                format!(
                    "{} published by Toa, and not to this sink",
                    counted(at_least(rows, is_truncated(rows)), "row was", "rows were")
                ),
                "keep Toa from publishing; this warning ends when those rows expire",
            )),
            ToaRows::Expiring(retention) if age * 2 > retention => {
                let cause = format!(
                    "it is {} behind, and Toa deletes its rows after {}, even if they are undelivered",
                    format_secs(age.as_secs()),
                    format_secs(retention.as_secs())
                );
                let remedy = "get the sink to catch up, or raise Toa's `outbox.retention`";
                report.add(Issue {
                    severity: Severity::Error,
                    ..self.issue(IssueKind::RowsAtRisk, cause, remedy)
                });
            }
            ToaRows::Expiring(_) => {}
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

    fn abandoned_issue(&self) -> Issue {
        let count = at_least(self.abandoned, is_truncated(self.abandoned));
        let count = counted(count, "row was", "rows were");
        let replay = self.replay_skipped(SkipCause::Abandoned, self.abandoned);
        self.issue(
            IssueKind::Abandoned,
            format!("{count} skipped as abandoned, because no instance ran the handler"),
            format!(
                "once it runs, and before they expire, run `{replay}`; or `discard` them with that \
                 filter"
            ),
        )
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

    fn unroutable_issue(&self, partition: &str, rows: u64) -> Issue {
        let count = at_least(rows, is_truncated(self.unroutable.values().sum()));
        let replay = with_approval(replay_unroutable(&self.sink, partition), rows);
        let partition = Some(partition).filter(|name| !name.is_empty());
        let target = partition.map_or(String::new(), |name| format!(" to {name}"));
        let issue = self.issue(
            IssueKind::Unroutable,
            counted(
                count,
                &format!("message{target} was unroutable and has reached no consumer"),
                &format!("messages{target} were unroutable and have reached no consumer"),
            ),
            format!(
                "once a queue is bound, and before their rows expire, run `{replay}`; \
                 or `discard` them with that filter; `mandatory = false` silences this issue"
            ),
        );
        Issue {
            partition: partition.map(str::to_owned),
            ..issue
        }
    }

    fn unconfirmed_issue(&self) -> Issue {
        let count = at_least(self.unconfirmed, is_truncated(self.unconfirmed));
        let count = counted(count, "row was", "rows were");
        let replay = self.replay_skipped(SkipCause::Unconfirmed, self.unconfirmed);
        self.issue(
            IssueKind::Unconfirmed,
            format!(
                "{count} marked as finished by another pump or by hand, with no record of a delivery to this sink"
            ),
            format!(
                "stop whatever finishes them and, before they expire, run `{replay}`; \
                 or `discard` them with that filter"
            ),
        )
    }

    fn unserved_issue(&self, observed: &Observations) -> Issue {
        let name = &self.sink;
        let rows = match self.outstanding {
            0 => "new rows are".to_owned(),
            count => {
                let count = at_least(count, self.outstanding_more);
                counted(count, "outstanding row is", "outstanding rows are")
            }
        };
        let outcome = match (self.toa, self.grace) {
            (ToaRows::Expiring(_), _) => format!("{rows} kept only for Toa's retention"),
            (_, Some(_)) if self.is_abandoned => "it is abandoned, so new rows are skipped".into(),
            (_, Some(grace)) => {
                let grace = format_secs(grace.as_secs());
                format!("{rows} kept for it, and dead-lettered once it has been absent for {grace}")
            }
            (_, None) => format!("{rows} kept for it"),
        };

        let start = "start a relay that serves this sink";
        // Limit the command to this outbox. Others may still use a sink with this name.
        let remove = CliCommand::new("sinks remove")
            .arg(name)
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
        let cause = format!("no instance serves this sink; {outcome}");
        self.issue(IssueKind::Unserved, cause, remedy)
    }

    fn orphaned_issue(&self) -> Issue {
        let list = |labels: &[&String]| {
            let events: BTreeSet<_> = labels.iter().map(|label| events_of(label)).collect();
            Vec::from_iter(events).join(", ")
        };
        let labels: Vec<_> = self.orphaned.iter().collect();
        let mut used = labels.clone();
        used.retain(|label| self.events.contains(events_of(label)));
        let mut events = list(if used.is_empty() { &labels } else { &used });

        // An orphaned pattern may overlap with those that are served.
        let is_pattern = |label: &&String| label.starts_with(NAMED_PREFIX);
        let served: Vec<_> = self.served_routes.iter().filter(is_pattern).collect();
        if labels.iter().any(is_pattern) && !served.is_empty() {
            events += &format!(" (other than {})", list(&served));
        }

        let narrow = self.narrow_command();
        self.issue(
            IssueKind::Orphaned,
            format!("no instance serves events {events}; any such events are kept"),
            format!("start a relay that selects them or, to drop only those, run `{narrow}`"),
        )
    }
}

/// A sink that the local configuration or the registry knows.
pub(crate) struct ConfiguredSink {
    pub(crate) name: String,
    pub(crate) is_registered: bool,
    pub(crate) paused: Option<Pause>,
    pub(crate) patterns: Vec<Pattern>,
}

/// One of a sink's `events`, compared with all outboxes.
pub(crate) struct Pattern {
    pub(crate) text: String,
    pub(crate) has_match: bool,
    /// What the pattern may be a misspelling of.
    pub(crate) suggestion: Option<String>,
}

impl ConfiguredSink {
    /// `is_bound` tells whether the sink is registered for any outbox.
    pub(super) fn assess(&self, is_bound: bool, is_new_database: bool, report: &mut Report) {
        if let Some(pause) = &self.paused {
            report.add(paused(&self.name, pause));
        }

        let mut add = |kind, severity, cause: &str, remedy: &str| {
            report.add(Issue {
                severity,
                ..of_sink(&self.name, kind, cause.to_owned(), remedy)
            });
        };
        if is_new_database {
            let cause = "there is no outbox to get events from yet";
            let remedy = "start your service, or run `toa-outbox init`";
            return add(IssueKind::Unmatched, Severity::Note, cause, remedy);
        }
        for pattern in &self.patterns {
            let text = &pattern.text;
            let (severity, cause) = match (pattern.has_match, &pattern.suggestion) {
                (true, None) => continue,
                (true, Some(_)) => (Severity::Note, "matches only named events"),
                (false, _) => (Severity::Warning, "matches no event of any outbox"),
            };
            let remedy = match &pattern.suggestion {
                Some(suggestion) => &format!("did you mean {suggestion}?"),
                None => {
                    "use the form <namespace>.<name>.<event> with an outbox that `toa-outbox status` lists, or give an outbox that name with `toa-outbox init OUTBOX --name NAME`"
                }
            };
            let cause = format!("pattern {text:?} {cause}");
            add(IssueKind::Unmatched, severity, &cause, remedy);
        }
        let is_unmatched =
            !self.patterns.is_empty() && self.patterns.iter().all(|it| !it.has_match);
        if is_bound || is_unmatched {
            return;
        }
        if self.is_registered {
            let cause = "it gets the events of no outbox";
            let remedy = "compare its `events` with the outboxes that `toa-outbox status` lists";
            add(IssueKind::Unmatched, Severity::Warning, cause, remedy);
        } else {
            let cause = "it is configured but not registered, so nothing is sent to it";
            add(
                IssueKind::Unregistered,
                Severity::Warning,
                cause,
                START_RELAY,
            );
        }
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
        .option("--outbox", outbox.selector())
        .flags("--limit 0");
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
fn fix(fault: Option<Fault>) -> &'static str {
    match fault {
        None | Some(Fault::Abandoned | Fault::PassedOver) => "fix the cause",
        Some(Fault::Configuration) => {
            "correct the template, filter or expression in the configuration, and restart the relay"
        }
        Some(Fault::Row) => "fix the row, which `toa-outbox show ID` prints",
    }
}

fn retry_now(sink: &str) -> String {
    let replay = CliCommand::new("replay")
        .option("--sink", sink)
        .flags("--state retrying");
    format!("`{replay}` retries now")
}

/// Limits `command` to all deliveries to `sink` that were skipped for `cause`.
fn select_skipped(command: CliCommand, sink: &str, cause: SkipCause) -> CliCommand {
    command
        .option("--sink", sink)
        .flags("--state skipped")
        .option("--reason", cause.as_str())
        .flags("--limit 0")
}

/// Returns the command that replays the messages of `partition` that were skipped as unroutable.
fn replay_unroutable(sink: &str, partition: &str) -> CliCommand {
    let replay = select_skipped(CliCommand::new("replay"), sink, SkipCause::Unroutable);
    if partition.is_empty() {
        replay
    } else {
        replay.option("--exchange", partition)
    }
}

fn skip_row(sink: &str) -> String {
    let discard = CliCommand::new("discard ID").option("--sink", sink);
    format!("as a last resort, skip a blocking row: `{discard}`")
}

/// Classifies a problem that an instance or a cursor reports.
pub(super) fn reported(
    sink: &str,
    scope: &IssueScope,
    reason: &str,
    fault: Option<Fault>,
) -> Issue {
    const IN_DATABASE: &str = "fix the cause in the database; the relay then recovers by itself";
    let (kind, remedy): (_, &str) = match scope {
        IssueScope::Sink => (
            IssueKind::SinkFailing,
            &format!(
                "{}; delivery then resumes automatically, and {}",
                fix(fault),
                retry_now(sink)
            ),
        ),
        IssueScope::Outbox(_) => (IssueKind::PollFailing, IN_DATABASE),
        IssueScope::Results(_) => (IssueKind::RecordingFailing, IN_DATABASE),
        IssueScope::Coordination | IssueScope::Maintenance(_) => (IssueKind::Database, IN_DATABASE),
        IssueScope::Auxiliary => (IssueKind::Database, DELIVERY_GOES_ON),
        IssueScope::Unattached(_) => (IssueKind::Unattached, RESUMES),
        IssueScope::Partition(_) => (IssueKind::PartitionFailing, RESUMES),
        IssueScope::Sharding(_) => (IssueKind::Sharding, "see docs/stores/sharding.md"),
        IssueScope::Dropping(partition) => (
            IssueKind::Dropping,
            &format!(
                "bind a queue, then resend the dropped messages: `{}`",
                replay_unroutable(sink, partition)
            ),
        ),
        IssueScope::Throughput => (
            IssueKind::Broker,
            "fix the cause; delivery is slower until then",
        ),
        IssueScope::Credentials => (
            IssueKind::Broker,
            "fix the cause before the previous credentials expire",
        ),
        IssueScope::Limits => (
            IssueKind::Privileges,
            "grant the permission; until then, limit the size of messages at the destination",
        ),
        IssueScope::Order => (
            IssueKind::OrderLost,
            "check whether the destination needs repair, and size the oplog for the longest outage; this warning ends 24 hours after commit order is restored",
        ),
        IssueScope::Deleted => (
            IssueKind::RowsAtRisk,
            "repair the destination from the entities, and raise Toa's `outbox.retention`; this error ends after 24 hours",
        ),
        IssueScope::Unnumbered => (
            IssueKind::Unnumbered,
            "this warning ends ten minutes after the last such row",
        ),
        IssueScope::Key => (
            IssueKind::KeyBlocked,
            &format!(
                "other keys are not affected; {}, then {}; {}",
                fix(fault),
                retry_now(sink),
                skip_row(sink)
            ),
        ),
    };
    let mut issue = of_sink(sink, kind, reason.to_owned(), remedy);
    issue.fault = fault;
    // Many labels have no consumer on purpose. If one is expected, `Unroutable` counts its losses.
    if kind == IssueKind::Dropping || *scope == IssueScope::Auxiliary {
        issue.severity = Severity::Note;
    } else if kind == IssueKind::RowsAtRisk {
        issue.severity = Severity::Error;
    }
    issue
}

/// Adds the approval that a command needs to replay this many `rows`, if any.
fn with_approval(replay: CliCommand, rows: u64) -> CliCommand {
    if rows > APPROVAL_THRESHOLD {
        replay.flags("--approval TICKET")
    } else {
        replay
    }
}
