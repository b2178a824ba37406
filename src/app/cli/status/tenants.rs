//! The part of `status` that sums up the tenants.

use std::io;

use serde_json::json;
use toa_outbox_core::util::{clock::format_secs, text::plural};
use toa_outbox_relay::tenants::overview::{Counts, Overview, SinkSummary, TenantSummary};

use super::{print_table, severity_label};
use crate::app::cli::{
    options::Options,
    output::{Column, Output, format_count, or_dash},
};

/// How many tenants are listed without `--all`.
const MAX_TENANTS: usize = 10;

const SINK_COLUMNS: [Column<SinkSummary>; 5] = [
    ("SINK", |sink| sink.sink.clone()),
    ("INSTANCES", |sink| sink.instances.to_string()),
    ("BACKLOG", |sink| backlog(&sink.counts)),
    ("OLDEST", |sink| oldest(&sink.counts)),
    ("DEAD", |sink| sink.counts.dead.to_string()),
];

const TENANT_COLUMNS: [Column<TenantSummary>; 4] = [
    ("TENANT", |tenant| tenant.tenant.clone()),
    ("BACKLOG", |tenant| backlog(&tenant.counts)),
    ("OLDEST", |tenant| oldest(&tenant.counts)),
    ("DEAD", |tenant| tenant.counts.dead.to_string()),
];

fn backlog(counts: &Counts) -> String {
    format_count(counts.backlog, counts.more)
}

fn oldest(counts: &Counts) -> String {
    or_dash(counts.oldest_seconds.map(format_secs))
}

/// Prints the totals and the worst tenants, or `all` of them. JSON always has them all.
pub(super) fn print(overview: &Overview, all: bool, options: &Options) -> io::Result<()> {
    let mut output = Output::new(options.json);
    if output.is_json {
        return print_json(&mut output, overview);
    }

    output.line(overview.headline())?;
    print_table(&mut output, &SINK_COLUMNS, &overview.sinks)?;

    let listed: Vec<_> = overview
        .tenants
        .iter()
        .filter(|tenant| all || tenant.needs_attention())
        .take(if all { usize::MAX } else { MAX_TENANTS })
        .collect();
    print_table(&mut output, &TENANT_COLUMNS, listed.iter().copied())?;

    output.line("")?;
    for issue in &overview.issues {
        output.labeled(issue, severity_label(issue), issue)?;
    }
    for TenantSummary {
        tenant, problem, ..
    } in &listed
    {
        if let Some(problem) = problem {
            output.line(format_args!("tenant {tenant}: {problem}"))?;
        }
    }
    if let Some(age) = overview.sweep_age_seconds {
        let age = format_secs(age);
        output.line(format_args!("Every tenant was swept in the last {age}."))?;
    }

    let omitted = overview.tenants.len() - listed.len();
    if omitted > 0 {
        let omitted = plural(omitted, "more tenant");
        output.line(format_args!(
            "Pass --all to list {omitted}, or --tenant NAME for the details of one."
        ))?;
    }
    Ok(())
}

fn print_json(output: &mut Output, overview: &Overview) -> io::Result<()> {
    output.json(&json!({
        "tenants": overview.tenants.len(),
        "total": overview.total,
        "sinks": overview.sinks,
        "sweepAgeSeconds": overview.sweep_age_seconds,
    }))?;
    output.json_lines(&overview.tenants)?;
    for issue in &overview.issues {
        output.json(&json!({ "issue": issue }))?;
    }
    Ok(())
}
