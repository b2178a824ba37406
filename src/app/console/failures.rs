//! The Failures page: failed deliveries grouped by cause, largest group first.

use std::{fmt::Display, sync::Arc};

use maud::{Markup, html};
use serde_json::json;
use toa_outbox_core::{
    error::Result,
    model::{issue::IssueKind, row::Date},
};
use toa_outbox_relay::{
    admin::{
        failures::{
            FailureSummary, LikelyCause,
            page::{FailureCursor, FailurePage},
            uncounted_note,
        },
        status::Status,
    },
    health::Report,
};

use super::{
    Console,
    auth::Session,
    form::{Fields, url},
    issues::render_issues,
    sinks::{resume_button, retry_form, sink_url},
    view::{View, badge, button, empty_state, error_cell, format_count, list, relative_time},
};

pub(super) struct Failures {
    status: Arc<Status>,
    after: Option<FailureCursor>,
}

impl Failures {
    fn page(&self) -> FailurePage<'_> {
        FailurePage::new(&self.status.failures, self.after.as_ref())
    }
}

const COLUMNS: [&str; 7] = [
    "Deliveries",
    "Outbox and sink",
    "Events",
    "Error",
    "Likely cause",
    "When",
    "",
];

impl View for Failures {
    const PAGE: &str = "/failures";

    async fn load(console: &Console, fields: &Fields) -> Result<Self> {
        console.outboxes_with_rows().await?;
        fields.expect_only(&["after"])?;
        let after = fields.parse_field("after", str::parse)?;
        let status = console.status().await?;
        Ok(Self { status, after })
    }

    fn refresh_secs(&self) -> Option<u32> {
        Some(5)
    }

    fn to_json(&self) -> impl Display {
        json!(self.page())
    }

    fn render(&self, session: &Session) -> Markup {
        let page = self.page();
        let health = &self.status.health;
        // These explain why an outbox's failures are missing.
        let gaps: Vec<_> = health
            .issues
            .iter()
            .filter(|issue| issue.kind == IssueKind::Unobservable)
            .collect();

        html! {
            @if !gaps.is_empty() { div.error { (render_issues(&gaps)) } }
            @if !page.failures.is_empty() {
                p.lead { "Failed deliveries are counted by cause. Select a count to see each row and its error." }
                (list(&COLUMNS, page.failures.iter().map(|group| cells(group, health, session))))
            } @else if page.total > 0 {
                (empty_state("No more causes."))
            } @else if gaps.is_empty() {
                (empty_state("No failed deliveries or paused sinks."))
            }
            @if page.failures.len() < page.total { (pagination(&page)) }
            @if let Some(note) = uncounted_note(&self.status.failures) { p.omission { (note) } }
        }
    }
}

fn pagination(page: &FailurePage<'_>) -> Markup {
    html! {
        nav.pagination aria-label="Pagination" {
            @if !page.failures.is_empty() {
                span { "Causes " (page.offset + 1) " to " (page.offset + page.failures.len()) " of " (page.total) }
            }
            @if page.offset > 0 { a href=(url("/failures", [])) { "First page" } }
            @if let Some(next) = &page.next {
                a href=(url("/failures", [("after", next.as_str())])) rel="next" { "Next" }
            }
        }
    }
}

/// Renders one group of failed deliveries, in the order of [`COLUMNS`].
fn cells(group: &FailureSummary, health: &Report, session: &Session) -> Vec<Markup> {
    let stats = &group.reason;
    let (cause, evidence) = describe_likely_cause(group.likely_cause);
    let mut events = Vec::from_iter(stats.event_names.clone()).join(", ");
    if stats.has_more_names {
        events += ", and more";
    }
    let components = Vec::from_iter(group.components.clone()).join(", ");

    vec![
        html! {
            a.count href=(group_url("/rows", group, None)) { (format_count(stats.deliveries, group.truncated)) } " "
            (badge(tone(group), group.describe_count("").trim_start()))
        },
        html! { span title=(components) { (describe_route(group)) } },
        html! { span title=(events) { (events) } },
        error_cell(&stats.error),
        html! { abbr title=(evidence) { (cause) } },
        html! {
            @match (stats.next_attempt, stats.since) {
                (Some(next), _) => (next_attempt(next)),
                (None, Some(since)) => (relative_time(since)),
                (None, None) => {},
            }
        },
        remedy(group, health, session),
    ]
}

/// Returns the class of the badge of `group`.
pub(super) fn tone(group: &FailureSummary) -> &'static str {
    let is_down = group.is_blocked && group.likely_cause != LikelyCause::Paused;
    if group.reason.is_dead || is_down {
        "bad"
    } else {
        "warn"
    }
}

/// Renders `retry in 5m`, or `retry due`.
pub(super) fn next_attempt(at: Date) -> Markup {
    html! { "retry " @if at.0 >= Date::now().0 + 1000 { (relative_time(at)) } @else { "due" } }
}

/// Returns the name of `cause`, and the evidence for it.
pub(super) fn describe_likely_cause(cause: LikelyCause) -> (&'static str, &'static str) {
    match cause {
        LikelyCause::Paused => ("Paused", "waiting to be resumed"),
        LikelyCause::Database => ("Database", "failing the relay's requests"),
        LikelyCause::Relay => ("Relay", "none ran the sink for too long"),
        LikelyCause::Row => ("Row", "it cannot be read"),
        LikelyCause::Configuration => ("Configuration", "a template or filter fails"),
        LikelyCause::Destination => ("Destination", "not accepting messages"),
        LikelyCause::Message => ("Message", "other messages are delivered"),
        LikelyCause::Unknown => ("Unknown", "too few deliveries to tell"),
    }
}

/// Returns `shop.orders → billing`.
pub(super) fn describe_route(group: &FailureSummary) -> String {
    format!("{} → {}", group.source(), group.reason.sink)
}

/// Renders the button for the safest remedy. None of them drops a delivery.
pub(super) fn remedy(group: &FailureSummary, health: &Report, session: &Session) -> Markup {
    let name = &group.reason.sink;
    if group.likely_cause == LikelyCause::Row {
        return button("/rows?state=unreadable", "View rows");
    }
    if !session.can_write && group.is_blocked {
        return button(&sink_url(name), "View sink");
    }
    if !session.can_write || group.is_unregistered {
        return button(&group_url("/rows", group, None), "View rows");
    }
    if group.reason.is_dead {
        return button(&group_url("/review", group, Some("replay")), "Replay …");
    }

    let pause = health
        .sinks
        .iter()
        .filter(|sink| sink.status.sink == *name)
        .find_map(|sink| sink.status.paused.as_ref());
    match pause {
        Some(pause) => resume_button(name, pause),
        None if group.is_blocked => retry_form(name, session),
        None => button(&group_url("/review", group, Some("retry")), "Retry now …"),
    }
}

/// Links to the deliveries of `group`, so that its list and its action use the same filter.
pub(super) fn group_url(path: &str, group: &FailureSummary, action: Option<&str>) -> String {
    let stats = &group.reason;
    let state = group.state.as_str();
    let mut fields = vec![("sink", stats.sink.as_str()), ("state", state)];
    if !group.is_blocked {
        fields.push(("reason", &stats.cause));
    }
    fields.extend(action.map(|action| ("action", action)));
    url(path, fields)
}
