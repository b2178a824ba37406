//! The Sinks page: backlog and health per sink, with pause and resume controls.

pub(super) mod summary;

use std::{collections::BTreeMap, fmt::Display, sync::Arc};

use maud::{Markup, html};
use serde_json::json;
use toa_outbox_core::{
    error::Result,
    model::{issue::SinkState, pause::Pause},
    util::{
        clock::{format_millis, format_secs},
        variant::unknown_variant,
    },
};
use toa_outbox_relay::{
    admin::status::Status,
    health::{SinkHealth, UnboundSink},
    tenants::overview::Overview,
};

use super::{
    Console,
    auth::Session,
    form::{Fields, url},
    issues::fold_issues,
    view::{View, badge, button, empty_state, format_count, relative_time, table},
};

pub(super) const NO_SINKS: &str =
    "No sinks are registered. Each instance registers its sinks at startup.";

pub(super) struct Sinks {
    status: Arc<Status>,
    tenants: Option<Arc<Overview>>,
}

impl View for Sinks {
    const PAGE: &str = "/sinks";

    async fn load(console: &Console, fields: &Fields) -> Result<Self> {
        fields.expect_only(&[])?;
        Ok(Self {
            status: console.status().await?,
            tenants: console.tenants_overview().await?,
        })
    }

    fn refresh_secs(&self) -> Option<u32> {
        Some(self.tenants.as_deref().map_or(5, summary::refresh_secs))
    }

    fn to_json(&self) -> impl Display {
        match &self.tenants {
            Some(overview) => json!(overview.sinks),
            None => json!(self.status.health.sinks),
        }
    }

    /// Renders a card for each sink, with its controls, its outboxes and its issues.
    fn render(&self, session: &Session) -> Markup {
        if let Some(overview) = &self.tenants {
            return summary::render_sinks(overview, session);
        }

        let health = &self.status.health;
        // `health.sinks` has one entry for each pair of a sink and an outbox. A sink's kind and
        // pause apply to all of its outboxes, so the card takes them from the first entry.
        let mut by_name: BTreeMap<&str, Vec<&SinkHealth>> = BTreeMap::new();
        for sink in &health.sinks {
            by_name.entry(&sink.status.sink).or_default().push(sink);
        }

        html! {
            @if by_name.is_empty() && health.unbound.is_empty() {
                (empty_state(NO_SINKS))
            }
            @for (name, sinks) in &by_name {
                section.card id={ "sink-" (name) } {
                    h2 { (name) " " small { (sinks[0].status.kind) } }
                    @match &sinks[0].status.paused {
                        Some(pause) => (resume_form(name, pause, session)),
                        None => {
                            (pause_form(name, session))
                            @if session.can_write { (retry_form(name, session)) }
                        }
                    }
                    (table(&COLUMNS, sinks.iter().copied().map(cells)))
                    (self.render_issues(name, sinks))
                }
            }
            // An unbound sink is configured, but not registered for any outbox.
            @for sink in &health.unbound {
                section.card id={ "sink-" (sink.sink) } {
                    h2 { (sink.sink) }
                    (table(&COLUMNS, [unbound_cells(sink)]))
                    (self.render_issues(&sink.sink, &[]))
                }
            }
        }
    }
}

impl Sinks {
    /// Renders the issues that affect the sink `name` as a whole, or in one of its `outboxes`.
    fn render_issues(&self, name: &str, outboxes: &[&SinkHealth]) -> Markup {
        let issues: Vec<_> = self
            .status
            .health
            .issues
            .iter()
            .filter(|issue| {
                issue.affects(name, None)
                    || outboxes
                        .iter()
                        .any(|sink| issue.affects(name, Some(&sink.status.outbox)))
            })
            .collect();
        fold_issues(name, "issue", &issues)
    }
}

fn resume_form(name: &str, pause: &Pause, session: &Session) -> Markup {
    html! {
        p { "Paused " (relative_time(pause.since)) ": " (pause.reason) }
        @if let Some(seconds) = pause.retry_after_seconds {
            p { "The destination asked to retry after " (format_secs(seconds)) "." }
        }
        @if session.can_write { div.actions { (resume_button(name, pause)) } }
    }
}

pub(super) fn resume_button(name: &str, pause: &Pause) -> Markup {
    let fields = [
        ("action", "resume"),
        ("sink", name),
        ("circuit", &pause.circuit),
    ];
    button(&url("/review", fields), "Resume …")
}

/// Renders a button that ends the sink's backoff. That is harmless, so it needs no confirmation.
pub(super) fn retry_form(name: &str, session: &Session) -> Markup {
    html! {
        form.inline-form method="post" action="/actions" {
            (session.action_inputs([("action", "retry"), ("sink", name)]))
            button { "Retry now" }
        }
    }
}

fn pause_form(name: &str, session: &Session) -> Markup {
    html! {
        @if session.can_write {
            form.inline-form method="post" action="/actions" {
                (session.action_inputs([("action", "pause"), ("sink", name)]))
                label { "Pause reason" input name="reason" placeholder="planned maintenance" size="30" required; }
                button { "Pause" }
            }
        }
    }
}

const COLUMNS: [&str; 7] = [
    "Outbox", "Events", "State", "Backlog", "Oldest", "Retrying", "Dead",
];

/// Renders the status of one sink in one outbox, in the order of [`COLUMNS`].
fn cells(health: &SinkHealth) -> Vec<Markup> {
    let sink = &health.status;
    let count_link = |state: &str, count, is_truncated| {
        let fields = [
            ("sink", sink.sink.as_str()),
            ("outbox", &sink.outbox),
            ("state", state),
        ];
        html! { a href=(url("/rows", fields)) { (format_count(count, is_truncated)) } }
    };

    vec![
        html! { (sink.title) },
        html! { (Vec::from_iter(sink.events.clone()).join(", ")) },
        state_badge(health.state),
        count_link("backlog", sink.backlog, sink.backlog_more),
        html! {
            @match &sink.oldest {
                Some(oldest) => a href=(url("/row", [("id", oldest.row.as_str())])) { (format_millis(oldest.age.max(0))) },
                None => "-",
            }
        },
        count_link("retrying", sink.retrying, sink.retrying_more),
        count_link("dead", sink.dead, sink.dead_more),
    ]
}

/// Like [`cells`], for a sink that has no outbox.
fn unbound_cells(sink: &UnboundSink) -> Vec<Markup> {
    let cell = |column: &str| match column {
        "State" => state_badge(sink.state),
        _ => html! { "-" },
    };
    COLUMNS.map(cell).into()
}

pub(super) fn sink_url(name: &str) -> String {
    format!("{}#sink-{name}", url("/sinks", []))
}

pub(super) fn state_badge(state: SinkState) -> Markup {
    #[deny(clippy::wildcard_enum_match_arm)]
    let kind = match state {
        SinkState::Healthy => "good",
        SinkState::Idle | SinkState::Lagging | SinkState::Degraded | SinkState::Paused => "warn",
        SinkState::Down => "bad",
        _ => unknown_variant(),
    };
    badge(kind, &state.to_string())
}
