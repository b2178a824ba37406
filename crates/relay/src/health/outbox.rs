//! Issues of an outbox as a whole.

mod observer;

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use toa_outbox_core::{
    model::{
        issue::{Issue, IssueKind, Severity},
        route::RouteId,
    },
    routing::outbox_name::OutboxName,
    store::Hazard,
    telemetry::command::CliCommand,
    util::clock::format_secs,
};

use super::{
    Observations, Report, START_RELAY, error,
    sink::{LAG_AGE, unregistered_dead_letters},
    warning,
};
use crate::registry::moved::Move;
pub(crate) use observer::{Observation, OutboxObserver};

#[derive(Default)]
pub struct ObservedOutbox {
    pub(crate) name: OutboxName,
    /// Whether the service that writes it also relays it.
    pub(crate) is_embedded: bool,
    /// Why this release has stopped serving it.
    pub(crate) newer_format: Option<String>,
    /// Set if it waits to be accepted as a restore or a copy.
    pub(crate) moved: Option<Move>,
    /// Whether it is known to be [idle](toa_outbox_core::store::backlog::Backlog::idle_backlog).
    pub(crate) is_idle: bool,
    pub(crate) unpublished: u64,
    /// How long the oldest of them has been due.
    pub(crate) oldest_age: Duration,
    /// Whether any row may be scheduled for later. Relays do not look for them.
    pub(crate) has_scheduled: bool,
    /// Why the rows could not be counted. The counts of the outbox and its sinks are then zero.
    pub error: Option<String>,
    /// The routes in the local configuration that are neither registered nor served.
    pub(crate) unregistered_routes: Vec<RouteId>,
    /// The routes of default entity labels, if there are rows and the sampled ones are all named.
    pub unused_labels: Vec<RouteId>,
    /// See [`OutboxCounts::unregistered_dead`](super::sink::OutboxCounts::unregistered_dead).
    pub(crate) unregistered_dead: BTreeMap<String, u64>,
    /// Whether it had finished rows before it had a manifest, and no retention was chosen since.
    pub(crate) is_unadopted: bool,
    /// The tables that have lost the trigger that copies their inserts to it.
    pub(crate) detached_sources: Vec<String>,
    pub hazards: Vec<Hazard>,
}

/// Adds to `report` the issues that concern an outbox as a whole, rather than one of its sinks.
///
/// `add_in` marks an issue as affecting the sinks of one outbox, and `has_error_in` sees only such
/// issues. `add` and `add_all` leave an issue as its rule has built it.
pub(super) fn assess(observed: &Observations, report: &mut Report) {
    let mut tables_by_name = HashMap::new();
    for outbox in &observed.outboxes {
        let table = &outbox.name.table;

        // A known defect, such as a missing table, explains why the rows cannot be counted.
        if !report.has_error_in(table)
            && let Some(issue) = outbox.uncounted()
        {
            report.add_in(table, issue);
        }
        if let Some(issue) = outbox.in_other_database() {
            report.add_in(table, issue);
        }
        // A detached source is a table that has lost the trigger that copies its rows to the
        // outbox.
        for source in &outbox.detached_sources {
            report.add_in(table, outbox.detached_source(source));
        }
        // A hazard is a property of the table that lets the database delete unfinished rows.
        for hazard in &outbox.hazards {
            report.add_in(table, outbox.hazard(hazard));
        }

        // The rules that are passed to `add_all` return `None` if there is no issue.
        report.add_all(outbox.unsupported_format());
        // Two tables must not share one outbox name.
        if let Some(other) = tables_by_name.insert(&outbox.name.name, table) {
            report.add(outbox.name_conflict(other));
        }
        // An unadopted outbox, such as a copied one, has no chosen retention, so no row expires.
        report.add_all(outbox.unadopted());

        // These dead letters belong to removed or unknown sinks, which no sink rule covers.
        for (sink, &count) in &outbox.unregistered_dead {
            report.add(unregistered_dead_letters(sink, &outbox.name, count));
        }
        // Report overdue rows that no registered sink waits for, unless an error may explain them.
        if !report.has_error_in(table) {
            report.add_all(outbox.unawaited_rows(observed));
        }
        // Report configured routes that no relay serves, or else that the outbox has no sink.
        report.add_all(
            outbox
                .unregistered(observed)
                .or_else(|| outbox.without_sink(observed)),
        );
    }
}

/// The checks. Each returns the issue that it is named after.
impl ObservedOutbox {
    fn uncounted(&self) -> Option<Issue> {
        let cause = self.error.as_ref()?;
        let remedy = "run `toa-outbox check` and fix the cause; until then, the backlog is unknown";
        Some(error(
            IssueKind::Unobservable,
            self.name.to_string(),
            cause,
            remedy,
        ))
    }

    fn in_other_database(&self) -> Option<Issue> {
        let cause = self.moved.as_ref()?.cause();
        let subject = self.name.to_string();
        Some(error(IssueKind::Moved, subject, cause, Move::REMEDY))
    }

    fn detached_source(&self, source: &str) -> Issue {
        let cause = format!(
            "the trigger that copies from {source} is missing or disabled, there or in a table \
             that inherits from it, so new events in that table are not delivered"
        );

        let repeat = CliCommand::init(&self.name.table).option("--from", source);
        let remove = CliCommand::new("init")
            .option("--from", source)
            .flags("--remove");
        let remedy = format!(
            "repeat `{repeat}` with its options, and select the missed rows with --unsent; if \
             that table is retired, run `{remove}`"
        );
        error(
            IssueKind::SourceDetached,
            self.name.with_table(),
            cause,
            remedy,
        )
    }

    fn hazard(&self, Hazard { cause, remedy }: &Hazard) -> Issue {
        error(IssueKind::RowsAtRisk, self.name.with_table(), cause, remedy)
    }

    fn unsupported_format(&self) -> Option<Issue> {
        let cause = self.newer_format.as_ref()?;
        Some(error(
            IssueKind::Skipped,
            self.name.to_string(),
            cause,
            "upgrade toa-outbox",
        ))
    }

    fn name_conflict(&self, other: &str) -> Issue {
        let name = &self.name.name;
        warning(
            IssueKind::NameConflict,
            self.name.to_string(),
            format!(
                "its name is {name}, like that of {other}, so their events cannot be told apart"
            ),
            "unless that is intended, rename one with `toa-outbox init OUTBOX --name NAME`",
        )
    }

    fn unadopted(&self) -> Option<Issue> {
        if !self.is_unadopted {
            return None;
        }

        let init = CliCommand::init(&self.name.table).flags("--retention DURATION");
        Some(warning(
            IssueKind::Unadopted,
            self.name.to_string(),
            "it had finished rows but no manifest, like a copy, so none of its rows expire",
            format!("choose a retention, or `forever`: `{init}`"),
        ))
    }

    /// A row is overdue, although none of the outbox's sinks has an outstanding one.
    fn unawaited_rows(&self, observed: &Observations) -> Option<Issue> {
        let table = &self.name.table;
        let is_awaited = observed.sinks_of(table).any(|sink| sink.backlog > 0);
        if !observed.has_sink(table) || is_awaited || self.oldest_age <= LAG_AGE {
            return None;
        }

        let age = format_secs(self.oldest_age.as_secs());
        Some(warning(
            IssueKind::UnknownSink,
            self.name.to_string(),
            format!("a row has been due for {age}, but for no registered sink"),
            "run `toa-outbox check`, which names the sink",
        ))
    }

    /// Relays are serving, but not all routes of the local configuration.
    fn unregistered(&self, observed: &Observations) -> Option<Issue> {
        if !observed.is_serving() || self.unregistered_routes.is_empty() {
            return None;
        }

        let routes: Vec<_> = self
            .unregistered_routes
            .iter()
            .map(RouteId::to_string)
            .collect();
        let cause = format!("no instance serves {}", routes.join(", "));
        Some(warning(
            IssueKind::Unregistered,
            self.name.to_string(),
            cause,
            START_RELAY,
        ))
    }

    fn without_sink(&self, observed: &Observations) -> Option<Issue> {
        if !observed.is_running() || observed.has_sink(&self.name.table) {
            return None;
        }

        let severity = match self.unpublished {
            0 => Severity::Note,
            _ => Severity::Warning,
        };
        Some(Issue::new(
            IssueKind::NoSink,
            severity,
            self.name.to_string(),
            "no sink gets its events, so its rows are not delivered",
            "add a sink, or a pattern to the `events` of one",
        ))
    }
}
