//! The Overview page: issues, backlog and recent throughput.

use std::sync::Arc;

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{
    Console,
    auth::Session,
    chart::render_charts,
    form::{Fields, url},
    sinks,
    view::{View, badge, empty_state, format_count, table},
};
use crate::{
    admin::{
        format_secs,
        stats::LastHour,
        status::{InstanceStatus, OutboxBacklog, Status, instance_statuses},
    },
    error::Result,
    health::Report,
    model::issue::{Issue, IssueKind, Severity, SinkState},
};

pub(super) struct Overview {
    status: Arc<Status>,
    last_hour: Result<Arc<LastHour>>,
}

impl View for Overview {
    const PAGE: &str = "/";

    async fn load(console: &Console, _: &Fields) -> Result<Self> {
        let status = console.status().await?;
        let last_hour = console.last_hour().await;
        Ok(Self { status, last_hour })
    }

    fn refresh_secs(&self) -> Option<u32> {
        Some(5)
    }

    fn to_json(&self) -> Value {
        let last_hour = match &self.last_hour {
            Ok(hour) => json!(**hour),
            Err(error) => json!({ "error": error.to_string() }),
        };
        json!({
            "issues": self.status.health.issues,
            "outboxes": self.status.outboxes,
            "sinks": self.status.health.sinks,
            "unboundSinks": self.status.health.unbound,
            "lastHour": last_hour,
        })
    }

    fn render(&self, session: &Session) -> Markup {
        let (outboxes, health) = (&self.status.outboxes, &self.status.health);
        html! {
            (render_issues(health, session))
            (stat_tiles(&self.status))
            h2 { "Sinks" }
            @if health.sinks.is_empty() && health.unbound.is_empty() {
                (empty_state(sinks::NO_SINKS))
            } @else {
                (table(&sinks::COLUMNS, health.sinks.iter().map(sinks::cells).chain(health.unbound.iter().map(sinks::unbound_cells))))
            }
            (render_charts(&self.last_hour))
            h2 { "Outboxes" }
            @if outboxes.is_empty() {
                (empty_state("No outboxes yet. One appears when a service writes its first row."))
            } @else {
                (table(&["Outbox", "Unpublished", "Oldest", "Dead", "Finished", "Instances"], outboxes.iter().map(outbox_cells)))
            }
            @let instances = instance_statuses(outboxes);
            @if !instances.is_empty() {
                h2 { "Instances" }
                (table(&["Sink", "Instance", "State", "Lanes (of 128)", "Unpublished"], instances.iter().map(instance_cells)))
            }
        }
    }
}

/// Returns the page on which an operator can resolve `issue`, with the text of the button.
fn issue_action(issue: &Issue, session: &Session) -> Option<(String, &'static str)> {
    let scope = [
        ("outbox", &issue.outbox),
        ("sink", &issue.sink),
        ("partition", &issue.partition),
    ];
    let scope = scope
        .into_iter()
        .filter_map(|(name, value)| Some((name, value.as_deref()?)));
    let reason = match issue.kind {
        IssueKind::Unroutable if session.can_write => "unroutable",
        IssueKind::Unconfirmed if session.can_write => "unconfirmed",
        IssueKind::UnreadableRows => {
            let href = url("/rows", scope.chain([("state", "unreadable")]));
            return Some((href, "View rows"));
        }
        _ => return None,
    };
    let replay = [
        ("action", "replay"),
        ("state", "skipped"),
        ("reason", reason),
    ];
    Some((url("/review", scope.chain(replay)), "Replay …"))
}

fn render_issues(health: &Report, session: &Session) -> Markup {
    let states = sinks::worst_states(health);
    let is_down = states.values().any(|state| *state == SinkState::Down);
    let issues = health.issues.iter();
    let count = issues.filter(|it| it.severity > Severity::Note).count();
    html! {
        section.findings.good[count == 0].bad[is_down || health.has_errors()] aria-live="polite" {
            @match count {
                0 => strong { "No issues found." },
                1 => strong { "1 issue needs attention." },
                number => strong { (number) " issues need attention." },
            }
            @for (name, state) in &states {
                @if *state != SinkState::Healthy { " " (name) " " (sinks::state_badge(*state)) }
            }
            @if !health.issues.is_empty() {
                ul {
                    @for issue in &health.issues {
                        li {
                            @if issue.severity == Severity::Note { "Note: " }
                            strong { (issue.subject) } ": " (issue.cause)
                            p.remedy { (render_code_spans(&issue.remedy)) }
                            @if let Some((href, text)) = issue_action(issue, session) { a.button href=(href) { (text) } }
                        }
                    }
                }
            }
            @if count > 0 { a href="/failures" { "View failures" } }
        }
    }
}

/// Renders text between backticks as `<code>`.
fn render_code_spans(text: &str) -> Markup {
    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index % 2 == 0 { (part) } @else { code { (part) } }
        }
    }
}

fn stat_tiles(status: &Status) -> Markup {
    let (outboxes, health) = (&status.outboxes, &status.health);
    let sinks = Vec::from_iter(health.sinks.iter().map(|sink| &sink.status));
    let has_issue = |kind| health.issues.iter().any(|issue| issue.kind == kind);
    let unpublished: u64 = outboxes.iter().map(|outbox| outbox.unpublished).sum();
    let truncated = outboxes.iter().any(|outbox| outbox.unpublished_more);
    let oldest = outboxes.iter().filter_map(|outbox| outbox.oldest_seconds);
    let oldest = oldest.max().filter(|&seconds| seconds > 0);
    let retrying: u64 = sinks.iter().map(|sink| sink.retrying).sum();
    let retrying_more = sinks.iter().any(|sink| sink.retrying_more);
    let dead: u64 = sinks.iter().map(|sink| sink.dead).sum();
    let dead_more = sinks.iter().any(|sink| sink.dead_more);
    let tile = |href: &str, name: &str, value: String, is_bad: bool| {
        html! {
            a.stat-tile.bad[is_bad] href=(href) { span { (name) } strong { (value) } }
        }
    };
    html! {
        div.stat-tiles {
            (tile("/rows", "Unpublished rows", format_count(unpublished, truncated), false))
            (tile("/rows", "Oldest unpublished row", oldest.map_or_else(|| "-".into(), format_secs), has_issue(IssueKind::Lagging)))
            (tile("/failures", "Retrying", format_count(retrying, retrying_more), has_issue(IssueKind::Retrying)))
            (tile("/rows?state=dead", "Dead letters", format_count(dead, dead_more), has_issue(IssueKind::DeadLetters) || has_issue(IssueKind::Missed)))
        }
    }
}

fn outbox_cells(outbox: &OutboxBacklog) -> Vec<Markup> {
    let rows_url = |state: &str| {
        let fields = [("outbox", outbox.name.as_str()), ("state", state)];
        url("/rows", fields)
    };
    vec![
        html! { (outbox.component) },
        html! {
            a href=(rows_url("outstanding")) { (format_count(outbox.unpublished, outbox.unpublished_more)) }
            @if outbox.scheduled > 0 { " and " a href=(rows_url("scheduled")) { (format_count(outbox.scheduled, outbox.scheduled_more)) " scheduled" } }
        },
        html! { (outbox.format_oldest().unwrap_or_else(|| "-".into())) },
        html! { a href=(rows_url("dead")) { (format_count(outbox.dead, outbox.dead_more)) } },
        html! { a href=(rows_url("delivered")) { (outbox.finished.map_or_else(|| "view".into(), |rows| format_count(rows, false))) } },
        match (outbox.alive, outbox.instances) {
            _ if outbox.is_incompatible => badge("warn", "incompatible version"),
            (_, 0) => badge("bad", "none"),
            (alive, total) if alive == total => html! { (alive) },
            (alive, total) => badge("bad", &format!("{alive} of {total} alive")),
        },
    ]
}

fn instance_cells(instance: &InstanceStatus) -> Vec<Markup> {
    vec![
        html! { (instance.sink) },
        html! { code { (instance.name.as_deref().unwrap_or("unassigned")) } },
        match (&instance.name, instance.alive) {
            (None, _) => html! { "-" },
            (Some(_), true) => badge("good", "alive"),
            (Some(_), false) => badge("bad", "unresponsive"),
        },
        html! { (instance.format_lanes()) },
        html! { (format_count(instance.unpublished, false)) },
    ]
}
