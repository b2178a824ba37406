//! The `list` and `show` commands.

use clap::Args;

use super::{
    failure::{Failure, Outcome, say},
    options::Options,
    output::{Column, Output, or_dash},
    target::Target,
};
use crate::{
    admin::{
        Date,
        rows::{Delivery, Explained, Made, body, exchange, explain, properties, search},
        seconds,
        sinks::stranger,
        span,
    },
    app::config::masked,
    model::row::now,
    store::{
        inspect::{Filter, Found, Glance},
        registry::Registry,
    },
};

/// The row selection that `list`, `replay` and `discard` share.
#[derive(Args)]
pub(super) struct Selector {
    #[command(flatten)]
    pub(super) filter: Filter,
    #[command(flatten)]
    pub(super) target: Target,
}

const ROWS: [Column<Found>; 5] = [
    ("ID", |found| found.row.id.clone()),
    ("COMPONENT", |found| found.component.clone()),
    ("LANE", |found| or_dash(found.row.lane)),
    ("STATE", |found| state(&found.row)),
    ("UNDELIVERED", |found| {
        found
            .problem
            .clone()
            .unwrap_or_else(|| undelivered(&found.row))
    }),
];

/// Rows are streamed, so the column widths are fixed.
const WIDTHS: [usize; 5] = [36, 20, 4, 34, 0];

const DELIVERIES: [Column<Delivery>; 6] = [
    ("SINK", |delivery| delivery.route.sink.to_string()),
    ("LABEL", |delivery| delivery.route.label.to_string()),
    ("STATE", |delivery| delivery.state.word().into()),
    ("ATTEMPTS", |delivery| delivery.attempt.attempts.to_string()),
    ("WHEN", |delivery| match (delivery.dead_at, delivery.due) {
        (None, Some(Date(due))) if due > now() => format!("in {}", span(due - now())),
        (Some(at), _) | (None, Some(at)) => format!("since {at}"),
        (None, None) => "-".into(),
    }),
    ("REASON", |delivery| {
        let orphaned = delivery.given_up_in_seconds.map(seconds);
        let orphaned = orphaned.map(|left| {
            format!("no replica serves this label, and the message is a dead letter in {left}")
        });
        Vec::from_iter(delivery.reasons().cloned().chain(orphaned)).join("; ")
    }),
];

pub(super) async fn list(Selector { filter, target }: &Selector, options: &Options) -> Outcome {
    let (_, outboxes) = target.open(options).await?;
    let known = Registry::new(&outboxes.database).look().await?;
    let mut rows = search(&outboxes.collections, &known, filter).await?;
    let mut output = Output::new(options.json);
    output.header(&ROWS, &WIDTHS)?;
    let mut is_empty = true;
    while let Some((_, found)) = rows.next().await? {
        is_empty = false;
        output.row(&found, &ROWS, &WIDTHS)?;
    }
    if let Some(sink) = filter.sink.as_ref().filter(|_| is_empty)
        && let Some(hint) = stranger(sink, &known, &outboxes.database)
    {
        say(&format!("{}: {hint}", masked(sink)));
    }
    Ok(())
}

fn state(row: &Glance) -> String {
    if let Some(at) = row.published_at {
        return format!("delivered {at}");
    }
    if let Some(dead) = row.dead.last().filter(|_| row.is_published) {
        return format!("dead {}", dead.at);
    }
    let next_attempt = row
        .owed
        .iter()
        .flatten()
        .filter_map(|entry| entry.due)
        .min();
    match next_attempt.or(row.pending.map(|Date(pending)| pending)) {
        Some(due) if due > now() => format!("due in {}", span(due - now())),
        Some(due) => format!("due for {}", span(now() - due)),
        None => "unreadable".into(),
    }
}

/// Formats the outstanding and dead routes of a row, each with its last error.
fn undelivered(row: &Glance) -> String {
    let routes = row.left().map(|(is_dead, route, error)| {
        let dead = if is_dead { "dead: " } else { "" };
        let error = error.map_or_else(String::new, |error| format!(" ({error})"));
        format!("{dead}{route}{error}")
    });
    match (&row.owed, routes.collect::<Vec<_>>().join(",")) {
        (None, _) => "all".into(),
        (Some(_), routes) if routes.is_empty() => "none".into(),
        (Some(_), routes) => routes,
    }
}

pub(super) async fn show(id: &str, target: &Target, options: &Options) -> Outcome {
    let (_, outboxes) = target.open(options).await?;
    let rows = explain(&outboxes, id).await?;
    if rows.is_empty() {
        return Err(Failure::Because(format!(
            "no row {} in database {}; delivered rows are deleted after the retention period",
            masked(id),
            outboxes.database.name(),
        )));
    }
    let mut output = Output::new(options.json);
    for row in &rows {
        if output.is_json {
            output.json(&row.json())?;
        } else {
            print_row(row, &mut output)?;
        }
    }
    Ok(())
}

fn print_row(row: &Explained, output: &mut Output) -> std::io::Result<()> {
    output.line(format_args!(
        "{} in {}\n{:#}\n",
        row.component, row.place, row.row
    ))?;
    if let Some(problem) = &row.problem {
        output.line(format_args!("unreadable: {problem}"))?;
    }
    output.table(&DELIVERIES, row.routes.iter().map(|(delivery, _)| delivery))?;
    for (delivery, made) in &row.routes {
        let text = match made {
            Made::Nothing => continue,
            Made::Failed(problem) => format!("cannot be rendered: {problem}"),
            Made::Unknown | Made::Hidden => "the label is not in this configuration".into(),
            Made::Message(message) => {
                let exchange =
                    exchange(delivery, message).map(|name| format!("to exchange {name}"));
                format!(
                    "{}\n{:#}\n{:#}",
                    exchange.unwrap_or_default(),
                    properties(message),
                    body(message)
                )
            }
        };
        output.line(format_args!("\n{}: {text}", delivery.route))?;
    }
    Ok(())
}
