//! The Overview page: the verdict, its causes, and how events flow.

mod causes;
mod chart;

use std::{fmt::Display, sync::Arc};

use maud::{Markup, html};
use serde_json::json;
use toa_outbox_core::{
    error::Result,
    model::issue::{IssueKind, Severity, SinkState},
    util::{clock::format_secs, text::plural},
};
use toa_outbox_relay::{
    admin::{
        causes::{Shortlist, find_causes},
        stats::LastHour,
        status::{InstanceStatus, OutboxBacklog, Status, instance_statuses},
    },
    health::{
        Report,
        sink::{SinkStatus, is_truncated},
    },
};

use super::{
    Console, TenantsOverview,
    auth::Session,
    form::{Fields, url},
    sinks, tenants,
    view::{self, View, badge, empty_state, format_count, format_number, stat_tile, table},
};
use causes::render_causes;
use chart::render_charts;

pub(super) struct Overview {
    status: Arc<Status>,
    last_hour: Result<Arc<LastHour>>,
    /// Set in a home, whose `status` covers only its own outboxes.
    tenants: Option<Arc<TenantsOverview>>,
}

impl View for Overview {
    const PAGE: &str = "/";

    async fn load(console: &Console, fields: &Fields) -> Result<Self> {
        fields.expect_only(&[])?;
        let status = console.status().await?;
        let last_hour = console.last_hour().await;
        let tenants = console.tenants_overview().await?;
        Ok(Self {
            status,
            last_hour,
            tenants,
        })
    }

    fn refresh_secs(&self) -> Option<u32> {
        Some(
            self.tenants
                .as_deref()
                .map_or(5, sinks::summary::refresh_secs),
        )
    }

    fn to_json(&self) -> impl Display {
        let last_hour = match &self.last_hour {
            Ok(hour) => json!(**hour),
            Err(error) => json!({ "error": error.to_string() }),
        };

        let causes = find_causes(&self.status.health, &self.status.failures);
        let Shortlist { causes, omitted } = Shortlist::new(&causes);
        let causes: Vec<_> = causes.iter().map(|cause| cause.summarize(&[])).collect();

        let mut json = json!({
            "causes": causes,
            "omittedCauses": omitted,
            "issues": self.status.health.issues,
            "outboxes": self.status.outboxes,
            "sinks": self.status.health.sinks,
            "unboundSinks": self.status.health.unbound,
            "lastHour": last_hour,
        });
        if let Some(overview) = &self.tenants {
            json["tenants"] = tenants::to_json(overview);
        }
        json
    }

    fn heading(&self) -> Markup {
        if let Some(overview) = &self.tenants {
            return tenants::render_verdict(overview);
        }
        let verdict = self.status.health.verdict();
        view::verdict(&verdict.text, verdict.severity)
    }

    fn render(&self, session: &Session) -> Markup {
        let Some(overview) = &self.tenants else {
            return self.render_outboxes(session);
        };
        html! {
            (tenants::render_overview(overview))
            @if self.status.outboxes.is_empty() {
                (render_charts(&self.last_hour))
            } @else {
                h2 { "The home's own events" }
                (self.render_outboxes(session))
            }
        }
    }
}

impl Overview {
    fn render_outboxes(&self, session: &Session) -> Markup {
        let outboxes = &self.status.outboxes;

        html! {
            (stat_tiles(&self.status))
            (render_causes(&self.status, session))
            h2 { "Flow" }
            (render_flow(&self.status.health, self.last_hour.as_deref().ok()))
            (render_charts(&self.last_hour))
            h2 { "Outboxes" }
            @if outboxes.is_empty() {
                (empty_state("No outboxes yet. One appears when a service writes its first row."))
            } @else {
                (table(&["Outbox", "Backlog", "Oldest", "Dead", "Delivered or skipped", "Instances"], outboxes.iter().map(outbox_cells)))
            }
            @let instances = instance_statuses(outboxes);
            @if !instances.is_empty() {
                details data-key="instances" {
                    summary { "Instances and their lanes" }
                    (table(&["Sink", "Instance", "State", "Lanes (of 128)", "Backlog"], instances.iter().map(instance_cells)))
                }
            }
        }
    }
}

/// Renders the totals over all outboxes. A tile is highlighted while it has an issue.
fn stat_tiles(status: &Status) -> Markup {
    let outboxes = &status.outboxes;
    let health = &status.health;
    let sinks = || health.sinks.iter().map(|sink| &sink.status);
    let has_issue = |kind| health.issues.iter().any(|issue| issue.kind == kind);

    // Each count is paired with a flag that marks it as a lower bound, because counting stopped at
    // a limit. An outbox that cannot be observed also makes the total a lower bound.
    let backlog = outboxes
        .iter()
        .map(|outbox| (outbox.backlog, outbox.backlog_more))
        .chain([(0, has_issue(IssueKind::Unobservable))]);
    let oldest = outboxes
        .iter()
        .filter_map(|outbox| outbox.oldest_seconds)
        .max()
        .filter(|&seconds| seconds > 0);

    let retrying = sinks().map(|sink| (sink.retrying, sink.retrying_more));
    // Dead letters of removed or unregistered sinks are not in `health.sinks`, so add them.
    let unregistered = status
        .unregistered_dead
        .iter()
        .map(|&count| (count, is_truncated(count)));
    let dead = sinks()
        .map(|sink| (sink.dead, sink.dead_more))
        .chain(unregistered);

    let tile = |href: String, name: &str, value: String, issue: Option<IssueKind>| {
        let severity = issue.is_some_and(has_issue).then_some(Severity::Warning);
        stat_tile(&href, name, &value, severity)
    };
    html! {
        div.stat-tiles {
            // A backlog is normal, so this tile is never highlighted.
            (tile(url("/rows", []), "Backlog", format_sum(backlog), None))
            (tile(url("/rows", []), "Oldest in backlog", oldest.map_or_else(|| "-".into(), format_secs), Some(IssueKind::Lagging)))
            (tile(url("/failures", []), "Retrying", format_sum(retrying), Some(IssueKind::Retrying)))
            (tile(url("/rows", [("state", "dead")]), "Dead letters", format_sum(dead), Some(IssueKind::DeadLetters)))
        }
    }
}

/// Formats the sum of `counts`, each with whether it was truncated.
fn format_sum(counts: impl Iterator<Item = (u64, bool)>) -> String {
    let (sum, is_truncated) = counts.fold((0, false), |(sum, any_more), (count, more)| {
        (sum + count, any_more || more)
    });
    format_count(sum, is_truncated)
}

/// Draws one arrow per sink, from the outboxes that feed it, with the sink's backlog. With the
/// statistics of the last `hour`, the arrow also shows the sink's delivery rate.
fn render_flow(health: &Report, hour: Option<&LastHour>) -> Markup {
    // Sinks that need attention come first.
    let mut states: Vec<_> = health.sink_states().into_iter().collect();
    states.sort_by_key(|(_, state)| *state == SinkState::Healthy);

    html! {
        @if states.is_empty() { (empty_state(sinks::NO_SINKS)) } @else {
            ul.flow {
                @for (name, state) in states {
                    // `health.sinks` has one entry for each pair of a sink and an outbox.
                    @let sources: Vec<_> = health.sinks.iter().map(|sink| &sink.status).filter(|status| status.sink == name).collect();
                    @let backlog = sources.iter().map(|source| (source.backlog, source.backlog_more));
                    li data-sink=(name) {
                        div.sources { (render_sources(&sources)) }
                        div.arrow {
                            @if let Some(hour) = hour {
                                span.rate { strong { (format_number(hour.rate(name))) } " per min" }
                            }
                            a.backlog href=(url("/rows", [("sink", name)])) { strong { (format_sum(backlog)) } " in backlog" }
                        }
                        a.node href=(sinks::sink_url(name)) {
                            strong { (name) }
                            // Show the kind of sink, such as `amqp`, unless it repeats the name.
                            @if let Some(source) = sources.first().filter(|source| source.kind != name) { small { (source.kind) } }
                            (sinks::state_badge(state))
                        }
                    }
                }
            }
        }
    }
}

/// The number of outboxes that the flow names for one sink.
const MAX_SOURCES: usize = 6;

/// Renders the outboxes of a sink, with the largest backlog first.
fn render_sources(sources: &[&SinkStatus]) -> Markup {
    let mut sources = sources.to_vec();
    sources.sort_by_key(|source| std::cmp::Reverse(source.backlog));

    html! {
        @if sources.is_empty() { small { "no outbox" } }
        @for source in sources.iter().take(MAX_SOURCES) {
            a.node href=(url("/rows", [("outbox", &*source.outbox), ("sink", &source.sink)])) {
                (source.title)
                @if sources.len() > 1 && source.backlog > 0 {
                    (badge("plain", &format_count(source.backlog, source.backlog_more)))
                }
            }
        }
        @if sources.len() > MAX_SOURCES { small { "and " (plural(sources.len() - MAX_SOURCES, "other")) } }
    }
}

fn outbox_cells(outbox: &OutboxBacklog) -> Vec<Markup> {
    let rows_url = |state: &str| {
        let fields = [("outbox", outbox.name.as_str()), ("state", state)];
        url("/rows", fields)
    };

    vec![
        html! { (outbox.title) },
        html! {
            a href=(rows_url("backlog")) { (format_count(outbox.backlog, outbox.backlog_more)) }
            @if outbox.scheduled > 0 { " and " a href=(rows_url("scheduled")) { (format_count(outbox.scheduled, outbox.scheduled_more)) " scheduled" } }
        },
        html! { (outbox.format_oldest().unwrap_or_else(|| "-".into())) },
        html! { a href=(rows_url("dead")) { (format_count(outbox.dead, outbox.dead_more)) } },
        html! { a href=(rows_url("delivered")) { (outbox.finished.map_or_else(|| "view".into(), format_number)) } },
        instances_cell(outbox),
    ]
}

fn instances_cell(outbox: &OutboxBacklog) -> Markup {
    if outbox.is_incompatible {
        badge("warn", "incompatible version")
    } else if outbox.instances == 0 {
        badge("bad", "none")
    } else if outbox.alive == outbox.instances {
        html! { (outbox.alive) }
    } else {
        badge(
            "bad",
            &format!("{} of {} alive", outbox.alive, outbox.instances),
        )
    }
}

fn instance_cells(instance: &InstanceStatus) -> Vec<Markup> {
    vec![
        html! { (instance.sink) },
        html! { code { (instance.name.as_deref().unwrap_or("unassigned")) } },
        if instance.name.is_none() {
            html! { "-" }
        } else if instance.alive {
            badge("good", "alive")
        } else {
            badge("bad", "unresponsive")
        },
        html! { (instance.format_lanes()) },
        html! { (format_number(instance.backlog)) },
    ]
}
