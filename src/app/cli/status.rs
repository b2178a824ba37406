//! The `status` command.

use std::collections::BTreeSet;

use futures::try_join;
use serde_json::json;

use super::{
    failure::CliResult,
    options::Options,
    output::{Column, Output, or_dash},
    sinks,
    target::Target,
};
use crate::{
    admin::{
        failures::{FailureSummary, LikelyCause, failure_groups},
        status::{
            BrokerNode, CollectionStatus, InstanceStatus, Status, instance_statuses, load_status,
            probe_brokers,
        },
    },
    model::sink::AMQP,
};

pub(super) async fn run(target: &Target, options: &Options) -> CliResult {
    let (config, outboxes) = target.open(options).await?;
    let topology = config.topology();
    let broker = probe_brokers(&topology);
    let (report, broker) = try_join!(load_status(&outboxes, None), broker)?;
    let failures = failure_groups(&outboxes.collections, &report.sinks, |error| error).await?;
    let mut output = Output::new(options.json);
    if output.is_json {
        output.json_lines(&report.collections)?;
        output.json_lines(&report.sinks)?;
        output.json_lines(&broker)?;
        for failure in &failures {
            output.json(&json!({ "failure": failure }))?;
        }
    } else {
        print_tables(&mut output, &report, &failures, &broker)?;
        let uses_default_sink = if report.sinks.is_empty() {
            topology.has_default_routes
        } else {
            report.sinks.iter().any(|status| status.sink == AMQP)
        };
        if broker.is_empty() && uses_default_sink {
            output.line("broker: not checked; set --amqp or TOA_OUTBOX_AMQP to check it")?;
        }
    }
    for (collection, reason) in &outboxes.skipped {
        let document = json!({ "collection": collection, "skipReason": reason.to_string() });
        output.print(&document, format_args!("{collection} is skipped: {reason}"))?;
    }
    Ok(())
}

const COMPONENT_COLUMNS: [Column<CollectionStatus>; 7] = [
    ("COMPONENT", |outbox| {
        let flag = if outbox.embedded { " (embedded)" } else { "" };
        format!("{}{flag}", outbox.component)
    }),
    ("UNPUBLISHED", |outbox| outbox.unpublished.to_string()),
    ("DUE", |outbox| outbox.due.to_string()),
    ("OLDEST", |outbox| or_dash(outbox.format_oldest())),
    ("SCHEDULED", |outbox| outbox.scheduled.to_string()),
    ("PUBLISHED", |outbox| or_dash(outbox.published)),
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
        sinks::format_count(failure.reason.deliveries, failure.truncated)
    }),
    ("STATE", |failure| {
        let is_dead = failure.reason.is_dead;
        if is_dead { "dead" } else { "outstanding" }.into()
    }),
    ("SINK", |failure| failure.reason.sink.clone()),
    ("LABELS", |failure| {
        Vec::from_iter(failure.reason.labels.clone()).join(",")
    }),
    ("SINCE", |failure| or_dash(failure.reason.since)),
    ("LIKELY CAUSE", |failure| match failure.likely_cause {
        LikelyCause::Paused => "paused".into(),
        LikelyCause::Destination => "destination".into(),
        LikelyCause::Message => "message".into(),
        LikelyCause::Unknown => "-".into(),
    }),
    ("ERROR", |failure| failure.reason.error.clone()),
];

fn print_tables(
    output: &mut Output,
    report: &Status,
    failures: &[FailureSummary],
    broker: &[BrokerNode],
) -> std::io::Result<()> {
    if report.collections.is_empty() {
        output.line("no outbox to report on yet")?;
    } else {
        output.table(&COMPONENT_COLUMNS, &report.collections)?;
    }
    let instances = instance_statuses(&report.collections);
    if !instances.is_empty() {
        output.line("")?;
        output.table(&INSTANCE_COLUMNS, &instances)?;
    }
    if !report.sinks.is_empty() {
        output.line("")?;
        output.table(&sinks::COLUMNS, &report.sinks)?;
    }
    if !failures.is_empty() {
        output.line("")?;
        output.table(&FAILURE_COLUMNS, failures)?;
    }
    output.line("")?;
    // A sink is listed once per collection, but paused as a whole.
    for line in BTreeSet::from_iter(report.sinks.iter().filter_map(sinks::format_pause)) {
        output.line(line)?;
    }
    for node in broker {
        let (address, sink, state) = (&node.address, &node.broker, &node.state);
        output.line(format_args!("broker {address} (sink {sink}): {state}"))?;
    }
    Ok(())
}
