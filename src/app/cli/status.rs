//! `status`: what waits, for how long, and who sees to it.

use std::collections::BTreeSet;

use futures::try_join;
use serde_json::json;

use super::{
    failure::Outcome,
    options::Options,
    output::{Column, Output, or_dash},
    sinks,
    target::Target,
};
use crate::admin::{
    failures::{Blame, Failure, failures},
    status::{CollectionStatus, Node, Replica, Status, broker, replicas, status},
};

pub(super) async fn run(target: &Target, options: &Options) -> Outcome {
    let (configuration, outboxes) = target.open(options).await?;
    let broker = broker(&configuration.settings);
    let (state, broker) = try_join!(status(&outboxes, None), broker)?;
    let failures = failures(&outboxes.collections, &state.sinks).await?;
    let mut output = Output::new(options.json);
    match output.is_json {
        true => {
            output.documents(&state.collections)?;
            output.documents(&state.sinks)?;
            output.documents(&broker)?;
            for failure in &failures {
                output.json(&json!({ "failure": failure }))?;
            }
        }
        false => tables(&mut output, &state, &failures, &broker)?,
    }
    for (collection, alone) in &outboxes.alone {
        let left = json!({ "collection": collection, "leftAlone": alone.to_string() });
        output.print(&left, format_args!("{collection} is left alone: {alone}"))?;
    }
    Ok(())
}

const COMPONENTS: [Column<CollectionStatus>; 7] = [
    ("COMPONENT", |one| one.component.clone()),
    ("UNPUBLISHED", |one| one.unpublished.to_string()),
    ("DUE", |one| one.due.to_string()),
    ("OLDEST", |one| or_dash(one.oldest())),
    ("PUBLISHED", |one| or_dash(one.published)),
    ("DELIVERED BY", |one| or_dash(one.delivered_by.as_ref())),
    ("REPLICAS", |one| match (one.replicas, one.alive) {
        _ if one.foreign.is_some() => "another version's".into(),
        (Some(replicas), Some(alive)) => format!("{alive} of {replicas} alive"),
        _ if one.delivered_by.is_some() => "static".into(),
        _ => "nobody".into(),
    }),
];

const REPLICAS: [Column<Replica>; 5] = [
    ("DELIVERED BY", |one| one.group.clone()),
    ("REPLICA", |one| {
        one.name.clone().unwrap_or_else(|| "nobody".into())
    }),
    ("ALIVE", |one| match one.name {
        None => "-".into(),
        Some(_) => if one.alive { "yes" } else { "no" }.into(),
    }),
    ("LANES", Replica::lanes),
    ("UNPUBLISHED", |one| one.unpublished.to_string()),
];

const FAILURES: [Column<Failure>; 7] = [
    ("DELIVERIES", |failure| {
        sinks::counted(failure.reason.deliveries, failure.more)
    }),
    ("STATE", |failure| {
        if failure.reason.is_dead {
            "dead"
        } else {
            "outstanding"
        }
        .into()
    }),
    ("SINK", |failure| failure.reason.sink.clone()),
    ("LABELS", |failure| {
        Vec::from_iter(failure.reason.labels.clone()).join(",")
    }),
    ("SINCE", |failure| or_dash(failure.reason.since)),
    ("LIKELY CAUSE", |failure| match failure.blame {
        Blame::Destination => "destination".into(),
        Blame::Message => "message".into(),
        Blame::Unknown => "-".into(),
    }),
    ("ERROR", |failure| failure.reason.error.clone()),
];

fn tables(
    output: &mut Output,
    state: &Status,
    failures: &[Failure],
    broker: &[Node],
) -> std::io::Result<()> {
    output.table(&COMPONENTS, &state.collections)?;
    let replicas = replicas(&state.collections);
    if !replicas.is_empty() {
        output.line("")?;
        output.table(&REPLICAS, &replicas)?;
    }
    if !state.sinks.is_empty() {
        output.line("")?;
        output.table(&sinks::COLUMNS, &state.sinks)?;
    }
    if !failures.is_empty() {
        output.line("")?;
        output.table(&FAILURES, failures)?;
    }
    output.line("")?;
    // A sink is listed once per collection, but paused as a whole.
    for line in BTreeSet::from_iter(state.sinks.iter().filter_map(sinks::paused)) {
        output.line(line)?;
    }
    if broker.is_empty() {
        output.line("broker: not asked, neither --amqp nor TOA_OUTBOX_AMQP says where it is")?;
    }
    for node in broker {
        output.line(format_args!("broker {}: {}", node.address, node.state))?;
    }
    Ok(())
}
