//! The arguments that select rows.

use std::{pin::pin, time::Duration};

use bson::Document;
use clap::{
    Args,
    builder::{PossibleValue, PossibleValuesParser, TypedValueParser},
};
use toa_outbox_core::{
    model::row::Date,
    store::inspect::{RowQuery, StateFilter, query::Progress},
    util::{text::plural, variant::unknown_variant},
};
use tokio::time::timeout;

use super::failure::print_stderr;
use crate::app::parse;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `search`, and reports on stderr how far it is if it takes long.
pub(super) async fn with_progress<T>(progress: &Progress, search: impl Future<Output = T>) -> T {
    let mut search = pin!(search);
    let mut reported = 0;
    loop {
        match timeout(PROGRESS_INTERVAL, &mut search).await {
            Ok(result) => return result,
            Err(_) if progress.rows() == reported => {}
            Err(_) => {
                reported = progress.rows();
                print_stderr(&format!("searched {} so far", plural(reported, "row")));
            }
        }
    }
}

/// Selects rows, and deliveries within them.
#[derive(Args)]
pub(super) struct FilterArgs {
    /// Row ids, as printed by `list`
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// Only rows in this state
    #[arg(long, value_parser = state_parser())]
    state: Option<StateFilter>,
    /// Only deliveries to this sink
    #[arg(long, value_name = "NAME")]
    sink: Option<String>,
    /// Only deliveries of events with this name or entity label; can be repeated
    #[arg(long = "event", value_name = "NAME")]
    labels: Vec<String>,
    /// Only deliveries with exactly this last error or skip reason, or with this cause from
    /// `status`
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Only rows with a message that waits for a consumer here, as `status` names it
    #[arg(long, visible_alias = "exchange", value_name = "NAME")]
    partition: Option<String>,
    /// Only rows that became due, dead or delivered at or after this time (RFC 3339, or an age such
    /// as 2h)
    #[arg(long, value_name = "TIME", value_parser = parse::timestamp)]
    since: Option<Date>,
    /// Only rows that became due, dead or delivered before this time
    #[arg(long, visible_alias = "older-than", value_name = "TIME", value_parser = parse::timestamp)]
    until: Option<Date>,
    /// Only rows in this lane
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..128))]
    lane: Option<u8>,
    /// Only rows with this ordering key, event key or entity id, in sequence order
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    /// Only the deliveries to the endpoint with this id, of a sink with `endpoints`
    #[arg(long, value_name = "ID")]
    endpoint: Option<String>,
    /// Only rows with this field, such as payload.orderId=42, or that match a MongoDB filter
    #[arg(long = "where", value_name = "PATH=VALUE|JSON", value_parser = parse::filter)]
    condition: Option<Document>,
    /// Maximum number of rows, or 0 for all; ignored if ids are given. `list` defaults to 100
    #[arg(long, value_name = "N")]
    pub(super) limit: Option<u32>,
    /// Start with the newest row
    #[arg(long)]
    newest: bool,
}

impl From<FilterArgs> for RowQuery {
    fn from(args: FilterArgs) -> Self {
        Self {
            ids: args.ids,
            state: args.state,
            sink: args.sink,
            event_names: args.labels,
            reason: args.reason,
            partition: args.partition,
            since: args.since,
            until: args.until,
            lane: args.lane,
            key: args.key,
            endpoint: args.endpoint,
            condition: args.condition,
            limit: args.limit.unwrap_or(0),
            newest: args.newest,
            ..Self::default()
        }
    }
}

fn state_parser() -> impl TypedValueParser<Value = StateFilter> {
    let values = StateFilter::VALUES.map(|state| {
        #[deny(clippy::wildcard_enum_match_arm)]
        let help = match state {
            StateFilter::Backlog => "Pending or retrying",
            StateFilter::Scheduled => "Scheduled for later",
            StateFilter::Pending => "Due, and not failed yet",
            StateFilter::Retrying => "Failed, and to be attempted again",
            StateFilter::Dead => "Dead-lettered",
            StateFilter::Delivered => "Delivered to every sink that wants it, or to --sink",
            StateFilter::Skipped => {
                "Ended without reaching the sink, such as discarded or unroutable"
            }
            StateFilter::Unreadable => "Malformed, altered or too large",
            StateFilter::All => "Any state",
            _ => unknown_variant(),
        };
        PossibleValue::new(state.as_str()).help(help)
    });
    PossibleValuesParser::new(values).try_map(|name| {
        let mut states = StateFilter::VALUES.into_iter();
        states
            .find(|state| state.as_str() == name)
            .ok_or("unknown state")
    })
}
