//! The `status` command.

use std::{collections::BTreeSet, process::ExitCode};

use clap::builder::styling::AnsiColor;
use futures::{future::try_join_all, try_join};
use serde::Serialize;
use serde_json::json;

use super::{
    failure::{CliError, CliResult},
    options::Options,
    output::{Column, Output, or_dash},
    sinks::format_count,
    target::Target,
};
use crate::{
    admin::{
        failures::{FailureSummary, LikelyCause, failure_groups},
        status::{InstanceStatus, OutboxBacklog, instance_statuses},
    },
    health::{Report, SinkHealth, UnboundSink, assess, probe::Probe},
    model::issue::{Issue, Severity},
    sink::findings::{NodeState, NodeStatus},
    util::clock::format_millis,
};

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
                NodeState::Blocked => "blocked",
                NodeState::Unreachable { .. } => "unreachable",
                NodeState::Unchecked(_) => "not checked",
            },
        }
    }
}

/// Fails after printing the rest if an outbox cannot be read. Other issues do not fail it.
pub(super) async fn run(target: &Target, options: &Options) -> CliResult {
    let (config, mut outboxes) = target.open(options).await?;
    let status = outboxes.status(&config, None);
    let nodes = try_join_all(config.sinks.iter().map(|sink| sink.target.nodes()));
    let ((backlogs, mut observed), nodes) = try_join!(status, nodes)?;
    let mut broker = Vec::new();
    for (sink, nodes) in config.sinks.iter().map(|it| it.name.clone()).zip(nodes) {
        broker.extend(nodes.iter().map(|node| BrokerNode::new(&sink, node)));
        observed.probes.push(Probe::Broker { sink, nodes });
    }
    let mut readable = observed.outboxes.iter().map(|it| it.error.is_none());
    outboxes.handles.retain(|_| readable.next() == Some(true));
    let is_complete = outboxes.handles.len() == observed.outboxes.len();
    let health = assess(observed);
    let failures = failure_groups(&outboxes.handles, &health.sinks, None).await?;
    let mut output = Output::new(options.json);
    if output.is_json {
        output.json_lines(&backlogs)?;
        output.json_lines(&health.sinks)?;
        output.json_lines(&broker)?;
        output.json_lines(&health.unbound)?;
        for failure in &failures {
            output.json(&json!({ "failure": failure }))?;
        }
        for (outbox, reason) in &outboxes.skipped {
            output.json(&json!({ "outbox": outbox, "skipReason": reason.to_string() }))?;
        }
    } else {
        if !backlogs.is_empty() {
            output.table(&COMPONENT_COLUMNS, &backlogs)?;
        } else if is_complete {
            output.line("no outbox to report on yet")?;
        } else {
            output.line("the backlog cannot be read; see the errors below")?;
        }
        print_details(&mut output, &backlogs, &health, &failures, &broker)?;
        let checked = broker.iter().map(|node| &*node.broker);
        if let Some(note) = config.unchecked_broker_note(&health.sinks, checked) {
            output.line(note)?;
        }
    }
    for issue in &health.issues {
        output.labeled(&json!({ "issue": issue }), severity_label(issue), issue)?;
    }
    if !is_complete {
        return Err(CliError::Reported(ExitCode::FAILURE));
    }
    Ok(())
}

pub(super) fn severity_label(issue: &Issue) -> (AnsiColor, Severity) {
    let color = match issue.severity {
        Severity::Note => AnsiColor::Cyan,
        Severity::Warning => AnsiColor::Yellow,
        Severity::Error => AnsiColor::Red,
    };
    (color, issue.severity)
}

const SINK_COLUMNS: [Column<SinkHealth>; 10] = [
    ("SINK", |sink| sink.status.sink.clone()),
    ("OUTBOX", |sink| sink.status.outbox.clone()),
    ("KIND", |sink| sink.status.kind.into()),
    ("ORDER", |sink| sink.status.order.name().into()),
    ("STATE", |sink| sink.state.to_string()),
    ("OUTSTANDING", |sink| {
        format_count(sink.status.outstanding, sink.status.outstanding_more)
    }),
    ("OLDEST", |sink| {
        let oldest = sink.status.oldest.as_ref();
        or_dash(oldest.map(|oldest| format!("{} {}", format_millis(oldest.age.max(0)), oldest.row)))
    }),
    ("RETRYING", |sink| {
        format_count(sink.status.retrying, sink.status.retrying_more)
    }),
    ("DEAD", |sink| {
        format_count(sink.status.dead, sink.status.dead_more)
    }),
    ("ISSUES", |sink| format_kinds(&sink.issues)),
];

const UNBOUND_COLUMNS: [Column<UnboundSink>; 3] = [
    ("SINK WITHOUT OUTBOX", |sink| sink.sink.clone()),
    ("STATE", |sink| sink.state.to_string()),
    ("ISSUES", |sink| format_kinds(&sink.issues)),
];

fn format_kinds(issues: &[Issue]) -> String {
    let kinds = BTreeSet::from_iter(issues.iter().map(|issue| issue.kind.to_string()));
    Vec::from_iter(kinds).join(",")
}

const COMPONENT_COLUMNS: [Column<OutboxBacklog>; 8] = [
    ("COMPONENT", |outbox| {
        let flag = if outbox.embedded { " (embedded)" } else { "" };
        format!("{}{flag}", outbox.component)
    }),
    ("UNPUBLISHED", |outbox| outbox.unpublished.to_string()),
    ("DUE", |outbox| outbox.due.to_string()),
    ("OLDEST", |outbox| or_dash(outbox.format_oldest())),
    ("SCHEDULED", |outbox| outbox.scheduled.to_string()),
    ("DEAD", |outbox| format_count(outbox.dead, outbox.dead_more)),
    ("FINISHED", |outbox| or_dash(outbox.finished)),
    ("INSTANCES", |outbox| match outbox.instances {
        _ if outbox.is_incompatible => "incompatible version".into(),
        0 => "none".into(),
        instances => format!("{} of {instances} alive", outbox.alive),
    }),
];

const INSTANCE_COLUMNS: [Column<InstanceStatus>; 5] = [
    ("SINK", |instance| instance.sink.clone()),
    ("INSTANCE", |instance| {
        instance.name.clone().unwrap_or_else(|| "unassigned".into())
    }),
    ("ALIVE", |instance| match instance.name {
        None => "-".into(),
        Some(_) => if instance.alive { "yes" } else { "no" }.into(),
    }),
    ("LANES", InstanceStatus::format_lanes),
    ("UNPUBLISHED", |instance| instance.unpublished.to_string()),
];

const FAILURE_COLUMNS: [Column<FailureSummary>; 7] = [
    ("DELIVERIES", |failure| {
        format_count(failure.reason.deliveries, failure.truncated)
    }),
    ("STATE", |failure| {
        let is_dead = failure.reason.is_dead;
        if is_dead { "dead" } else { "outstanding" }.into()
    }),
    ("SINK", |failure| failure.reason.sink.clone()),
    ("EVENTS", |failure| {
        Vec::from_iter(failure.reason.labels.clone()).join(",")
    }),
    ("SINCE", |failure| or_dash(failure.reason.since)),
    ("LIKELY CAUSE", |failure| match failure.likely_cause {
        LikelyCause::Paused => "paused".into(),
        LikelyCause::Database => "database".into(),
        LikelyCause::Relay => "relay".into(),
        LikelyCause::Row => "row".into(),
        LikelyCause::Configuration => "configuration".into(),
        LikelyCause::Destination => "destination".into(),
        LikelyCause::Message => "message".into(),
        LikelyCause::Unknown => "-".into(),
    }),
    ("ERROR", |failure| failure.reason.error.clone()),
];

fn print_details(
    output: &mut Output,
    outboxes: &[OutboxBacklog],
    health: &Report,
    failures: &[FailureSummary],
    broker: &[BrokerNode],
) -> std::io::Result<()> {
    let instances = instance_statuses(outboxes);
    if !instances.is_empty() {
        output.line("")?;
        output.table(&INSTANCE_COLUMNS, &instances)?;
    }
    if !health.sinks.is_empty() {
        output.line("")?;
        output.table(&SINK_COLUMNS, &health.sinks)?;
    }
    if !health.unbound.is_empty() {
        output.line("")?;
        output.table(&UNBOUND_COLUMNS, &health.unbound)?;
    }
    if !failures.is_empty() {
        output.line("")?;
        output.table(&FAILURE_COLUMNS, failures)?;
    }
    output.line("")?;
    for node in broker {
        let (address, sink, state) = (&node.address, &node.broker, &node.state);
        output.line(format_args!("broker {address} (sink {sink}): {state}"))?;
    }
    Ok(())
}
