//! Issues of an outbox as a whole.

mod observer;

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use super::{
    Observations, Report, START_RELAY, error,
    sink::{LAG_AGE, unregistered_dead_letters},
    warning,
};
use crate::{
    model::{
        issue::{Issue, IssueKind, Severity},
        route::RouteId,
    },
    routing::outbox_name::OutboxName,
    store::Hazard,
    telemetry::command::CliCommand,
    util::clock::format_secs,
};
pub(crate) use observer::{Observation, OutboxObserver};

#[derive(Default)]
pub(crate) struct ObservedOutbox {
    pub(crate) name: OutboxName,
    /// Why this release has stopped serving it.
    pub(crate) newer_format: Option<String>,
    pub(crate) unpublished: u64,
    /// How long the oldest of them has been due.
    pub(crate) oldest_age: Duration,
    /// Why the rows could not be counted. The counts of the outbox and its sinks are then zero.
    pub(crate) error: Option<String>,
    /// The routes in the local configuration that are neither registered nor served.
    pub(crate) unregistered_routes: Vec<RouteId>,
    /// The routes of default entity labels, if there are rows and the sampled ones are all named.
    pub(crate) unused_labels: Vec<RouteId>,
    /// See [`OutboxCounts::unregistered_dead`](super::sink::OutboxCounts::unregistered_dead).
    pub(crate) unregistered_dead: BTreeMap<String, u64>,
    /// Whether it had finished rows before it had a manifest, and no retention was chosen since.
    pub(crate) is_unadopted: bool,
    /// The tables that have lost the trigger that copies their inserts to it.
    pub(crate) detached_sources: Vec<String>,
    pub(crate) hazards: Vec<Hazard>,
}

pub(super) fn assess(observed: &Observations, report: &mut Report) {
    let mut names = HashMap::new();
    for outbox in &observed.outboxes {
        let name = &outbox.name.to_string();
        let table = &outbox.name.table;
        // A known defect, such as a missing table, explains why the rows cannot be counted.
        if let Some(cause) = &outbox.error
            && !report.has_error_in(table)
        {
            let remedy =
                "run `toa-outbox check` and fix the cause; until then, the backlog is unknown";
            report.add_in(table, error(IssueKind::Unobservable, name, cause, remedy));
        }
        for source in &outbox.detached_sources {
            let cause = format!(
                "the trigger that copies from {source} is missing or disabled, there or in a table \
                 that inherits from it, so new events in that table are not delivered"
            );
            let repeat = CliCommand::init(table).option("--from", source);
            let remove = CliCommand::new("init")
                .option("--from", source)
                .flags("--remove");
            let remedy = format!(
                "repeat `{repeat}` with its options, and select the missed rows with --unsent; if \
                 that table is retired, run `{remove}`"
            );
            report.add_in(
                table,
                error(
                    IssueKind::SourceDetached,
                    outbox.name.with_table(),
                    cause,
                    remedy,
                ),
            );
        }
        for Hazard { cause, remedy } in &outbox.hazards {
            report.add_in(
                table,
                error(
                    IssueKind::RowsAtRisk,
                    outbox.name.with_table(),
                    cause,
                    remedy,
                ),
            );
        }
        if let Some(cause) = &outbox.newer_format {
            report.add(error(IssueKind::Skipped, name, cause, "upgrade toa-outbox"));
        }
        if let Some(other) = names.insert(&outbox.name.name, table) {
            report.add(warning(
                IssueKind::NameConflict,
                name,
                format!(
                    "its name is {}, like that of {other}, so their events cannot be told apart",
                    outbox.name.name
                ),
                "unless that is intended, rename one with `toa-outbox init OUTBOX --name NAME`",
            ));
        }
        if outbox.is_unadopted {
            report.add(warning(
                IssueKind::Unadopted,
                name,
                "it had finished rows but no manifest, like a copy, so none of its rows expire",
                format!(
                    "choose a retention, or `forever`: `{}`",
                    CliCommand::init(table).flags("--retention DURATION")
                ),
            ));
        }
        for (sink, &count) in &outbox.unregistered_dead {
            report.add(unregistered_dead_letters(sink, &outbox.name, count));
        }
        let has_sink = observed.sinks.iter().any(|it| it.outbox == *table);
        let mut sinks = observed.sinks.iter();
        let is_awaited = sinks.any(|it| it.outbox == *table && it.outstanding > 0);
        if has_sink && !is_awaited && outbox.oldest_age > LAG_AGE && !report.has_error_in(table) {
            let age = format_secs(outbox.oldest_age.as_secs());
            report.add(warning(
                IssueKind::UnknownRoute,
                name,
                format!("a row has been due for {age}, but for no registered sink"),
                "run `toa-outbox check`, which names the sink",
            ));
        }
        if observed.is_serving() && !outbox.unregistered_routes.is_empty() {
            let routes: Vec<_> = outbox
                .unregistered_routes
                .iter()
                .map(RouteId::to_string)
                .collect();
            let cause = format!("no instance serves {}", routes.join(", "));
            report.add(warning(IssueKind::Unregistered, name, cause, START_RELAY));
        } else if observed.is_running() && !has_sink {
            let severity = match outbox.unpublished {
                0 => Severity::Note,
                _ => Severity::Warning,
            };
            report.add(Issue::new(
                IssueKind::NoSink,
                severity,
                name,
                "no sink gets its events, so its rows are not delivered",
                "add a sink, or a pattern to the `events` of one",
            ));
        }
    }
}
