//! The `status` command.

mod tenants;

use std::{io, process::ExitCode};

use clap::builder::styling::AnsiColor;
use futures::{future::try_join_all, try_join};
use serde::Serialize;
use serde_json::json;
use toa_outbox_core::{
    model::{
        issue::{Issue, IssueKind, Severity, SinkState},
        row::now_millis,
    },
    sink::findings::{NodeState, NodeStatus},
    store::inspect::cause::brief,
    telemetry::command::CliCommand,
    util::{
        clock::format_millis,
        text::{counted, plural},
        variant::unknown_variant,
    },
};
use toa_outbox_relay::{
    admin::{
        causes::{Cause, Shortlist, find_causes},
        failures::{FailureSummary, uncounted_note},
        status::{InstanceStatus, OutboxBacklog, Status, instance_statuses},
    },
    health::{Report, SinkHealth, UnboundSink, probe::Probe, sink::LAG_AGE},
    tenants::overview::Overview,
};

use super::{
    failure::{CliError, CliResult},
    options::Options,
    output::{Column, Output, format_count, format_plain, or_dash},
    target::Target,
};
use crate::app::outboxes::Outboxes;

// How much each section lists that needs no attention, so that a good report fits one screen.
const MAX_ROWS: usize = 4;
const MAX_LINES: usize = 2;

#[derive(Serialize)]
struct BrokerNode {
    /// The sink's name.
    broker: String,
    address: String,
    state: &'static str,
}

impl BrokerNode {
    fn new(sink: &str, node: &NodeStatus) -> Self {
        Self {
            broker: sink.to_owned(),
            address: node.address.clone(),
            state: match node.state {
                NodeState::Up => "up",
                NodeState::Unreachable { .. } => "unreachable",
                NodeState::Unchecked(_) => "not checked",
            },
        }
    }
}

/// Prints the status of the outboxes, sinks and brokers. `all` also lists everything that is
/// healthy.
///
/// Health issues do not affect the exit code. An unreadable outbox does, but the rest is still
/// printed.
pub(super) async fn run(target: &Target, all: bool, options: &Options) -> CliResult {
    let config = options.load_config()?;
    if config.process.tenants.is_some() && !target.is_filtered() {
        let database = config.connect().await?;
        if let Some(directory) = config.directory(&database)? {
            tenants::print(&Overview::load(&directory).await?, all, options)?;
            // The remainder is about the outboxes of the home itself.
            if database.outbox_names().await?.is_empty() {
                return Ok(());
            }
        }
    }

    let (config, mut outboxes) = target.open(options).await?;
    outboxes.find_undiscoverable().await?;

    // Count the backlog without a limit, and ask each sink for the state of its broker's servers.
    let status = outboxes.status(&config, None);
    let nodes = try_join_all(config.sinks.iter().map(|sink| sink.target.nodes()));
    let ((backlogs, mut observed), nodes) = try_join!(status, nodes)?;

    // Each server is both printed and passed to the health report.
    let mut broker = Vec::new();
    for (sink, nodes) in config.sinks.iter().map(|sink| sink.name.clone()).zip(nodes) {
        broker.extend(nodes.iter().map(|node| BrokerNode::new(&sink, node)));
        observed.probes.push(Probe::Broker { sink, nodes });
    }

    let is_complete = observed
        .outboxes
        .iter()
        .all(|outbox| outbox.error.is_none());
    let mask = None;
    let status = Status::new(&outboxes.handles, backlogs, observed, mask).await?;

    let mut output = Output::new(options.json);
    if output.is_json {
        print_json(&mut output, &status, &broker, &outboxes, target)?;
    } else {
        // Add a note if the outboxes use the default RabbitMQ sink, but its URL is not set here.
        let checked = broker.iter().map(|node| &*node.broker);
        let note = config.unchecked_broker_note(&status.health.sinks, checked);
        print_report(&mut output, &status, &broker, note, target, all)?;
    }

    if !is_complete {
        return Err(CliError::Reported(ExitCode::FAILURE));
    }
    Ok(())
}

/// Prints one document for each outbox, sink, broker node, group of failures, issue and cause.
fn print_json(
    output: &mut Output,
    status: &Status,
    broker: &[BrokerNode],
    outboxes: &Outboxes,
    target: &Target,
) -> io::Result<()> {
    let health = &status.health;
    output.json_lines(&status.outboxes)?;
    output.json_lines(&health.sinks)?;
    output.json_lines(broker)?;
    output.json_lines(&health.unbound)?;

    for failure in &status.failures {
        output.json(&json!({ "failure": failure }))?;
    }
    for (outbox, reason) in &outboxes.skipped {
        let name = outboxes.names.get(outbox).name;
        let reason = reason.to_string();
        output.json(&json!({ "outbox": outbox, "component": name, "skipReason": reason }))?;
    }
    for issue in &health.issues {
        output.json(&json!({ "issue": issue }))?;
    }
    for cause in find_causes(health, &status.failures) {
        output.json(&json!({ "cause": cause.summarize(&target.names) }))?;
    }
    Ok(())
}

/// Which causes are printed as text. JSON always has them all.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Listing {
    /// The most urgent ones, and the number of the others.
    Urgent,
    All,
}

pub(super) fn print_causes(
    output: &mut Output,
    causes: &[Cause<'_>],
    target: &Target,
    listing: Listing,
) -> io::Result<()> {
    if listing == Listing::All || output.is_json {
        return causes
            .iter()
            .try_for_each(|cause| print_cause(output, cause, target));
    }

    let shortlist = Shortlist::new(causes);
    for cause in &shortlist.causes {
        print_cause(output, cause, target)?;
    }
    if let Some(omission) = shortlist.omission() {
        let status = target
            .names
            .iter()
            .fold(CliCommand::new("status"), |status, name| {
                status.option("--outbox", name)
            })
            .flags("--all");
        output.line(format_args!("{omission} Run `{status}` to see everything."))?;
    }
    Ok(())
}

/// Prints `cause` and its remedy as one line, and indents its details below.
fn print_cause(output: &mut Output, cause: &Cause<'_>, target: &Target) -> io::Result<()> {
    let summary = cause.summarize(&target.names);
    let headline = &summary.headline;
    output.labeled(&summary, severity_label(headline), headline)?;
    if output.is_json {
        return Ok(());
    }

    if let Some(failure) = cause.failure.filter(|failure| !failure.is_blocked) {
        output.line(format_args!("  {}", describe_deliveries(failure)))?;
    }

    // A remedy that several details share follows the last of them.
    for run in summary.details.chunk_by(|a, b| a.remedy == b.remedy) {
        for (number, issue) in (1..).zip(run) {
            let mut line = format!("  {}: {}", issue.subject, describe_detail(issue, cause));
            if number == run.len() && issue.remedy != headline.remedy {
                line += &format!("; {}", issue.remedy);
            }
            output.line(line)?;
        }
    }
    Ok(())
}

/// Returns the text of `issue`. That of a blocked key need not repeat the error of its `cause`.
fn describe_detail(issue: &Issue, cause: &Cause<'_>) -> String {
    match cause.failure {
        Some(failure) if issue.kind == IssueKind::KeyBlocked => {
            let error = format!(": {}", brief(&failure.reason.error));
            brief(&issue.cause).replace(&error, "")
        }
        _ => issue.cause.clone(),
    }
}

/// Returns `events: placed; likely cause: message; retry in 5m`.
fn describe_deliveries(failure: &FailureSummary) -> String {
    let events = format_plain(&json!(failure.reason.event_names));
    let likely_cause = format_plain(&json!(failure.likely_cause));
    let wait = failure.reason.next_attempt.map(|at| at.0 - now_millis());
    let retry = match wait {
        Some(millis @ 1000..) => &format!("; retry in {}", format_millis(millis)),
        Some(_) => "; retry due",
        None => "",
    };
    let more = if failure.reason.has_more_names {
        " and more"
    } else {
        ""
    };
    format!("events: {events}{more}; likely cause: {likely_cause}{retry}")
}

/// Counts the `causes` by severity: `1 error and 2 warnings`. Empty if there are none.
pub(super) fn tally(causes: &[Cause<'_>]) -> String {
    let errors = causes
        .iter()
        .filter(|cause| cause.severity() == Severity::Error)
        .count();
    let counts: Vec<_> = [(errors, "error"), (causes.len() - errors, "warning")]
        .into_iter()
        .filter(|&(count, _)| count > 0)
        .map(|(count, noun)| plural(count, noun))
        .collect();
    counts.join(" and ")
}

pub(super) fn severity_label(issue: &Issue) -> (AnsiColor, Severity) {
    #[deny(clippy::wildcard_enum_match_arm)]
    let color = match issue.severity {
        Severity::Note => AnsiColor::Cyan,
        Severity::Warning => AnsiColor::Yellow,
        Severity::Error => AnsiColor::Red,
        _ => unknown_variant(),
    };
    (color, issue.severity)
}

const SINK_COLUMNS: [Column<SinkHealth>; 9] = [
    ("SINK", |sink| sink.status.sink.clone()),
    ("OUTBOX", |sink| sink.status.title.to_string()),
    ("KIND", |sink| sink.status.kind.clone()),
    ("ORDER", |sink| sink.status.order.name().into()),
    ("STATE", |sink| sink.state.to_string()),
    ("BACKLOG", |sink| {
        format_count(sink.status.backlog, sink.status.backlog_more)
    }),
    ("OLDEST", |sink| {
        let Some(oldest) = &sink.status.oldest else {
            return "-".into();
        };
        let age = format_millis(oldest.age.max(0));
        if is_unwell(sink) {
            format!("{age} {}", oldest.row)
        } else {
            age
        }
    }),
    ("RETRYING", |sink| {
        format_count(sink.status.retrying, sink.status.retrying_more)
    }),
    ("DEAD", |sink| {
        format_count(sink.status.dead, sink.status.dead_more)
    }),
];

const UNBOUND_COLUMNS: [Column<UnboundSink>; 2] = [
    ("SINK WITHOUT OUTBOX", |sink| sink.sink.clone()),
    ("STATE", |sink| sink.state.to_string()),
];

const OUTBOX_COLUMNS: [Column<OutboxBacklog>; 6] = [
    ("OUTBOX", |outbox| {
        let flag = if outbox.embedded { " (embedded)" } else { "" };
        format!("{}{flag}", outbox.title)
    }),
    ("BACKLOG", |outbox| match outbox.scheduled {
        0 => outbox.backlog.to_string(),
        scheduled => format!("{} and {scheduled} scheduled", outbox.backlog),
    }),
    ("OLDEST", |outbox| or_dash(outbox.format_oldest())),
    ("DEAD", |outbox| format_count(outbox.dead, outbox.dead_more)),
    ("DELIVERED/SKIPPED", |outbox| or_dash(outbox.finished)),
    ("INSTANCES", |outbox| {
        if outbox.is_incompatible {
            "incompatible version".into()
        } else if outbox.instances == 0 {
            "none".into()
        } else {
            format!("{} of {} alive", outbox.alive, outbox.instances)
        }
    }),
];

const INSTANCE_COLUMNS: [Column<InstanceStatus>; 5] = [
    ("SINK", |instance| instance.sink.clone()),
    ("INSTANCE", |instance| {
        instance.name.clone().unwrap_or_else(|| "unassigned".into())
    }),
    ("ALIVE", |instance| match instance.name {
        None => "-".into(),
        Some(_) if instance.alive => "yes".into(),
        Some(_) => "no".into(),
    }),
    ("LANES", InstanceStatus::format_lanes),
    ("BACKLOG", |instance| instance.backlog.to_string()),
];

/// Prints the verdict, then the tables, then the causes and the notes.
///
/// The verdict sums up the health in a sentence. Unless `all` is set, a section lists what needs
/// attention and only the first few other entries.
fn print_report(
    output: &mut Output,
    status: &Status,
    broker: &[BrokerNode],
    broker_note: Option<&str>,
    target: &Target,
    all: bool,
) -> io::Result<()> {
    let health = &status.health;
    let verdict = health.verdict().text;
    let causes = find_causes(health, &status.failures);
    let tally = tally(&causes);
    if tally.is_empty() {
        output.line(verdict)?;
    } else {
        output.line(format_args!("{verdict} Found {tally}."))?;
    }

    let mut limiter = LineLimiter { all, omitted: 0 };
    let outboxes = limiter.select(&status.outboxes, MAX_ROWS, |outbox| {
        needs_attention(outbox, health)
    });
    let sinks = limiter.select(&health.sinks, MAX_ROWS, is_unwell);
    let instances = instance_statuses(&status.outboxes);

    print_table(output, &OUTBOX_COLUMNS, outboxes)?;
    print_table(output, &SINK_COLUMNS, sinks)?;
    // Unbound sinks are those that have no outbox.
    print_table(output, &UNBOUND_COLUMNS, &health.unbound)?;
    // The instances matter only if one is dead, or some lanes have no owner.
    if all || instances.iter().any(|instance| !instance.alive) {
        print_table(output, &INSTANCE_COLUMNS, &instances)?;
    }
    output.line("")?;

    for BrokerNode {
        broker,
        address,
        state,
    } in limiter.select(broker, MAX_LINES, |node| node.state != "up")
    {
        output.line(format_args!("broker {address} (sink {broker}): {state}"))?;
    }
    if let Some(note) = broker_note {
        output.line(note)?;
    }

    let listing = if all { Listing::All } else { Listing::Urgent };
    print_causes(output, &causes, target, listing)?;
    if let Some(note) = uncounted_note(&status.failures) {
        output.line(note)?;
    }
    let notes: Vec<_> = health.notes().collect();
    for note in limiter.select(&notes, MAX_LINES, |_| false) {
        output.labeled(note, severity_label(note), note)?;
    }

    if limiter.omitted > 0 {
        let omitted = counted(limiter.omitted, "line needs", "lines need");
        output.line(format_args!(
            "Another {omitted} no attention. Pass --all to see everything."
        ))?;
    }
    Ok(())
}

fn is_unwell(sink: &SinkHealth) -> bool {
    sink.state != SinkState::Healthy
}

/// Returns `true` if `outbox` has dead letters, lags, or has an issue or a sink that is unwell.
fn needs_attention(outbox: &OutboxBacklog, health: &Report) -> bool {
    outbox.dead > 0
        || outbox
            .oldest_seconds
            .is_some_and(|age| age > LAG_AGE.as_secs().cast_signed())
        || health.issues.iter().any(|issue| {
            issue.severity > Severity::Note && issue.outbox.as_ref() == Some(&outbox.name)
        })
        || health
            .sinks
            .iter()
            .any(|sink| is_unwell(sink) && sink.status.outbox == outbox.name)
}

/// Limits the lines of each section, and counts those that it omits.
struct LineLimiter {
    all: bool,
    omitted: usize,
}

impl LineLimiter {
    /// Returns the `items` that need attention, and the first `max` of the others.
    fn select<'a, T>(
        &mut self,
        items: &'a [T],
        max: usize,
        needs_attention: impl Fn(&T) -> bool,
    ) -> Vec<&'a T> {
        let mut selected = Vec::new();
        let mut others = 0;
        for item in items {
            if self.all || needs_attention(item) {
                selected.push(item);
            } else if others < max {
                selected.push(item);
                others += 1;
            } else {
                self.omitted += 1;
            }
        }
        selected
    }
}

/// Prints a blank line and a table, or nothing if there are no `rows`.
fn print_table<'a, T: 'a>(
    output: &mut Output,
    columns: &[Column<T>],
    rows: impl IntoIterator<Item = &'a T>,
) -> io::Result<()> {
    let mut rows = rows.into_iter().peekable();
    if rows.peek().is_none() {
        return Ok(());
    }

    output.line("")?;
    output.table(columns, rows)
}
