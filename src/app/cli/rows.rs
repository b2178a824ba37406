//! The `list` and `show` commands.
//!
//! A row gets its `published_at` once no delivery is outstanding and the row may expire.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *outstanding* and *parked*.

use clap::Args;
use toa_outbox_core::{
    error::Result,
    model::row::now_millis,
    store::inspect::{RowMatch, RowQuery, StateFilter},
    util::clock::format_millis,
};
use toa_outbox_relay::admin::{
    delivery::{NO_SINK, WAITING_FOR_KEY},
    details::{RowDetails, row_details},
    lookup::find_tenant,
    preview::{Rendered, body_json},
    rows::{Listing, NO_MATCH_HINT},
};

use super::{
    failure::{CliError, CliResult, print_stderr},
    filter::{FilterArgs, with_progress},
    options::Options,
    output::{Column, Output, or_dash},
    target::Target,
};
use crate::app::{
    config::{Config, mask_uris},
    outboxes::Outboxes,
    timeline,
};

/// The row selection that `list`, `replay` and `discard` share.
#[derive(Args)]
pub(super) struct Selector {
    #[command(flatten)]
    pub(super) filter: FilterArgs,
    #[command(flatten)]
    pub(super) target: Target,
}

/// The number of rows that `list` prints without `--limit`.
const DEFAULT_LIMIT: u32 = 100;

const ROW_COLUMNS: [Column<RowMatch>; 7] = [
    ("ID", |item| item.row.id.clone()),
    ("OUTBOX", |item| item.component.clone()),
    ("LANE", |item| or_dash(item.row.lane)),
    ("STATE", format_state),
    ("EVENT", |item| or_dash(item.row.name.as_ref())),
    ("KEY", |item| or_dash(item.row.key.as_ref())),
    ("UNDELIVERED", |item| {
        item.problem
            .clone()
            .unwrap_or_else(|| format_undelivered(item))
    }),
];

/// Rows are streamed, so the column widths are fixed.
const WIDTHS: [usize; 7] = [36, 20, 4, 34, 16, 24, 0];

/// Opens the selected outboxes, and names those whose rows will be missing from the output.
async fn open(target: &Target, config: Config) -> Result<Outboxes> {
    let (_, outboxes) = target.open_with(config).await?;
    for (name, reason) in outboxes
        .skipped
        .iter()
        .filter(|(_, reason)| reason.needs_action())
    {
        print_stderr(&format!("skipping {name}: {reason}"));
    }
    Ok(outboxes)
}

pub(super) async fn list(
    Selector { mut filter, target }: Selector,
    options: &Options,
) -> CliResult {
    filter.limit.get_or_insert(DEFAULT_LIMIT);
    let filter = &RowQuery::from(filter);
    let outboxes = open(&target, options.load_config()?).await?;

    let print = async {
        let mut rows = Listing::open(outboxes.operator(), filter).await?;
        let mut output = Output::new(options.json);
        output.header(&ROW_COLUMNS, &WIDTHS)?;

        let mut count = 0;
        while let Some(mut item) = rows.next().await? {
            if !output.is_json {
                item.component = outboxes.names.get(&item.outbox).to_string();
            }
            output.row(&item, &ROW_COLUMNS, &WIDTHS)?;
            count += 1;
        }

        if count == 0 {
            let message = match filter.state() {
                StateFilter::All => format!("no rows match in any state; {NO_MATCH_HINT}"),
                state => format!(
                    "no {} rows match; pass --state all to search every state",
                    state.as_str()
                ),
            };
            // As in `show`, an unknown id is a failure.
            if !filter.ids.is_empty() && filter.state() == StateFilter::All {
                return Err(CliError::Failed(message));
            }
            print_stderr(&message);
        } else if filter.max_rows() == Some(count) {
            print_stderr("more rows may match; pass --limit 0 to list them all");
        }
        Ok(())
    };
    with_progress(&filter.progress, print).await
}

/// Formats the state of a row, with the time at which it ended or is due.
fn format_state(item: &RowMatch) -> String {
    let state = item.state.as_str();
    let Some(at) = item.state_time() else {
        return state.into();
    };

    match at.0 - now_millis() {
        _ if !item.state.is_backlog() => format!("{state} {at}"),
        wait @ 1.. => format!("{state} (due in {})", format_millis(wait)),
        wait => format!("{state} (due for {})", format_millis(-wait)),
    }
}

/// Formats the outstanding, dead and skipped routes of a row, each with its last error or reason.
fn format_undelivered(item: &RowMatch) -> String {
    let row = &item.row;
    // A new row lists no routes, and is outstanding on all of them.
    if row.outstanding.is_none() {
        return "all".into();
    }

    let unfinished = row.unfinished().map(|(is_dead, route, error)| {
        let dead = if is_dead { "dead: " } else { "" };
        let reason = match error {
            Some(error) => format!(" ({error})"),
            None if row.is_parked(route) => format!(" ({WAITING_FOR_KEY})"),
            None => String::new(),
        };
        format!("{dead}{}{reason}", row.display_route(route))
    });
    let skipped = row.skipped.iter().map(|entry| {
        let route = row.display_route(&entry.route);
        let waits = entry.waits_in().map_or("", |_| ", waits for a consumer");
        format!("skipped: {route} ({}{waits})", entry.cause.as_str())
    });

    // A named event is listed under each pattern of a sink that selects it. Those entries display
    // alike, so keep only the first.
    let mut seen = std::collections::HashSet::new();
    let routes: Vec<_> = unfinished
        .chain(skipped)
        .filter(|route| seen.insert(route.clone()))
        .collect();

    if !routes.is_empty() {
        routes.join(",")
    } else if !item.has_sink && row.published_at.is_some() {
        NO_SINK.into()
    } else if row.was_relayed() {
        "none".into()
    } else {
        // Something other than a relay finished the row, so it may never have been sent.
        "unknown".into()
    }
}

pub(super) async fn show(id: &str, target: &Target, options: &Options) -> CliResult {
    let mut config = options.load_config()?;
    if let (Some(patterns), None) = (&config.process.tenants, &config.process.tenant) {
        config.process.tenant = find_tenant(patterns, id);
    }

    let outboxes = open(target, config).await?;
    let rows = row_details(outboxes.operator(), id).await?;
    if rows.is_empty() {
        return Err(CliError::Failed(format!(
            "no row {} in database {}; pass the whole row id, `webhook-id` or CloudEvents id (an id that is a hash, such as `Nats-Msg-Id`, leads to no row), and note that delivered rows are deleted after the retention period",
            mask_uris(id),
            outboxes.database.name(),
        )));
    }

    let mut output = Output::new(options.json);
    for row in &rows {
        if output.is_json {
            output.json(&row.to_json())?;
        } else {
            print_row(row, &mut output)?;
        }
    }
    Ok(())
}

/// Prints the timeline of each delivery, then the messages, and the event last. An unreadable row
/// is printed whole.
fn print_row(row: &RowDetails, output: &mut Output) -> std::io::Result<()> {
    output.line(format_args!("row {} in {}", row.id, row.outbox))?;
    if let Some(problem) = &row.problem {
        output.line(format_args!("unreadable: {problem}"))?;
    }

    for delivery in row.deliveries() {
        let state = delivery.state.as_str();
        let remark = timeline::remark(delivery);
        output.line("")?;
        output.line(format_args!("{}: {state}{remark}", delivery.route))?;

        for line in timeline::lines(delivery) {
            let at = or_dash(line.at);
            let text = format!("  {at:<24}  {:<16}  {}", line.title, line.details);
            output.line(text.trim_end())?;
        }
    }

    print_messages(row, output)?;

    output.line("")?;
    match row.row.get("event").filter(|_| row.problem.is_none()) {
        Some(event) => {
            output.line("stored event; --json prints the whole row")?;
            output.pretty(event, "")
        }
        None => output.pretty(&row.row, ""),
    }
}

fn print_messages(row: &RowDetails, output: &mut Output) -> std::io::Result<()> {
    for (delivery, rendered) in &row.routes {
        let text = match rendered {
            // The label's condition or the sink's filter is false, so there is no message.
            Rendered::Unmatched | Rendered::Filtered => continue,
            Rendered::Failed(problem) => format!(": cannot be rendered: {problem}"),
            // `Hidden` occurs only in the console, which can withhold payloads.
            Rendered::Unknown | Rendered::Hidden => {
                ": this configuration does not send the event".into()
            }
            Rendered::Message(rendered) => rendered
                .destination()
                .map_or_else(String::new, |name| format!(": to {name}")),
        };

        output.line("")?;
        output.line(format_args!("message {}{text}", delivery.route))?;
        if let Rendered::Message(rendered) = rendered {
            let message = &rendered.message;
            let suffix = if message.is_binary() { " (base64)" } else { "" };
            output.pretty(&rendered.properties, "")?;
            output.pretty(&body_json(message), suffix)?;
        }
    }
    Ok(())
}
