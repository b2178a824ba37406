//! The Failures page: failed deliveries grouped by cause, largest group first.

use std::{collections::BTreeSet, sync::Arc};

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{
    Console,
    auth::Session,
    form::{Fields, url},
    view::{View, badge, empty_state, format_count, relative_time, table},
};
use crate::{
    admin::failures::{FailureSummary, LikelyCause},
    error::Result,
};

pub(super) struct Failures(Arc<Vec<FailureSummary>>);

impl View for Failures {
    const PAGE: &str = "/failures";

    async fn load(console: &Console, _: &Fields) -> Result<Self> {
        Ok(Self(console.failures().await?))
    }

    fn refresh_secs(&self) -> Option<u32> {
        Some(5)
    }

    fn to_json(&self) -> Value {
        json!(*self.0)
    }

    fn render(&self, session: &Session) -> Markup {
        html! {
            @if self.0.is_empty() {
                (empty_state("No failed deliveries or paused sinks."))
            } @else {
                p.lead { "Failed deliveries are grouped by cause, with * for the values that differ. Select a count to see each row and its error." }
                (table(&["Deliveries", "Sink", "Error", "Likely cause", "Events", "Since", ""], self.0.iter().map(|group| cells(group, session))))
            }
        }
    }
}

fn cells(group: &FailureSummary, session: &Session) -> Vec<Markup> {
    let join = |names: &BTreeSet<String>| names.iter().cloned().collect::<Vec<_>>().join(", ");
    let stats = &group.reason;
    let (cause, evidence) = match group.likely_cause {
        LikelyCause::Paused => ("Paused", "waiting to be resumed"),
        LikelyCause::Database => ("Database", "failing the relay's requests"),
        LikelyCause::Relay => ("Relay", "none ran the sink for too long"),
        LikelyCause::Row => ("Row", "it cannot be read"),
        LikelyCause::Configuration => ("Configuration", "a template or filter fails"),
        LikelyCause::Destination => ("Destination", "not accepting messages"),
        LikelyCause::Message => ("Message", "other messages are delivered"),
        LikelyCause::Unknown => ("Unknown", "too few deliveries to tell"),
    };
    vec![
        html! {
            a.count href=(group_url("/rows", group, None)) { (format_count(stats.deliveries, group.truncated)) } " "
            @if stats.is_dead { (badge("bad", "dead")) } @else { (badge("warn", "outstanding")) }
        },
        html! { (stats.sink) br; small { (join(&group.components)) } },
        html! { strong { (stats.error) } },
        html! {
            @if matches!(group.likely_cause, LikelyCause::Unknown) { (cause) } @else { strong { (cause) } }
            br; small { (evidence) }
        },
        html! { (join(&stats.labels)) },
        html! { @match stats.since { Some(since) => (relative_time(since)), None => "-" } },
        html! {
            @if session.can_write && stats.is_dead {
                a.button href=(group_url("/review", group, Some("replay"))) { "Replay …" }
            } @else if group.is_blocked {
                a.button href={ "/sinks#sink-" (stats.sink) } { "View sink" }
            } @else if session.can_write {
                a.button href=(group_url("/review", group, Some("retry"))) { "Retry now …" }
            }
        },
    ]
}

/// Links to the deliveries of `group`, so that its list and its action use the same filter.
fn group_url(path: &str, group: &FailureSummary, action: Option<&str>) -> String {
    let stats = &group.reason;
    let state = if stats.is_dead {
        "dead"
    } else if group.is_blocked {
        // A sink-wide failure is not recorded in the rows, so list the whole backlog.
        "outstanding"
    } else {
        "retrying"
    };
    let mut fields = vec![("sink", stats.sink.as_str()), ("state", state)];
    if stats.is_dead || !group.is_blocked {
        fields.push(("reason", &stats.cause));
    }
    fields.extend(action.map(|action| ("action", action)));
    url(path, fields)
}
