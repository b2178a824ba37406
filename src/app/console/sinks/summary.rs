//! The sinks of a home, with their counts summed up over all tenants.

use maud::{Markup, html};
use toa_outbox_core::{model::issue::Issue, util::clock::format_secs};
use toa_outbox_relay::tenants::overview::{Counts, Overview, SinkSummary};

use super::{NO_SINKS, pause_form, resume_form, sink_url};
use crate::app::console::{
    auth::Session,
    issues::fold_issues,
    view::{badge, empty_state, format_count, format_number, table},
};

/// Each refresh reads every tenant, so it is rarer the more there are.
pub(in crate::app::console) fn refresh_secs(overview: &Overview) -> u32 {
    const TENANTS_PER_SECOND: usize = 20;

    let seconds = overview.tenants.len() / TENANTS_PER_SECOND;
    u32::try_from(seconds).unwrap_or(u32::MAX).max(5)
}

/// Renders a card for each sink, whose controls apply to all tenants.
pub(super) fn render_sinks(overview: &Overview, session: &Session) -> Markup {
    html! {
        @if overview.sinks.is_empty() { (empty_state(NO_SINKS)) } @else {
            p.lead { "A pause here applies to all tenants. To pause a sink for one, open that tenant." }
        }
        @for sink in &overview.sinks {
            @let name = &sink.sink;
            @let issues: Vec<&Issue> = overview.issues.iter().filter(|issue| issue.affects(name, None)).collect();
            section.card id={ "sink-" (name) } {
                h2 { (name) }
                @match &sink.paused {
                    Some(pause) => (resume_form(name, pause, session)),
                    None => (pause_form(name, session)),
                }
                (sink_table([sink]))
                (fold_issues(name, "issue", &issues))
            }
        }
    }
}

pub(in crate::app::console) fn sink_table<'a>(
    sinks: impl IntoIterator<Item = &'a SinkSummary>,
) -> Markup {
    let cells = |sink: &SinkSummary| {
        vec![
            html! {
                span {
                    a href=(sink_url(&sink.sink)) { (sink.sink) }
                    @if sink.paused.is_some() { " " (badge("warn", "paused")) }
                }
            },
            html! { @if sink.instances == 0 { (badge("bad", "none")) } @else { (sink.instances) } },
            html! { (backlog(&sink.counts)) },
            html! { (oldest(&sink.counts)) },
            html! { (format_number(sink.counts.dead)) },
        ]
    };
    let columns = ["Sink", "Instances", "Backlog", "Oldest", "Dead"];
    table(&columns, sinks.into_iter().map(cells))
}

pub(in crate::app::console) fn backlog(counts: &Counts) -> String {
    format_count(counts.backlog, counts.more)
}

pub(in crate::app::console) fn oldest(counts: &Counts) -> String {
    counts
        .oldest_seconds
        .map_or_else(|| "-".into(), format_secs)
}
