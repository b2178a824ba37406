//! Why deliveries fail, the largest number first: one look tells one bad message from a destination that is gone.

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
    admin::{
        AdminError,
        failures::{FailureSummary, LikelyCause},
    },
    store::inspect::FailureStats,
};

pub(super) struct Failures(Arc<Vec<FailureSummary>>);

impl View for Failures {
    const PAGE: &str = "/failures";

    async fn load(console: &Console, _: &Fields) -> Result<Self, AdminError> {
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
                (empty_state("Nothing has failed, and nothing is paused."))
            } @else {
                p.lead { "Deliveries that failed for the same reason are one line. Open a number to see its rows, and to send them again." }
                (table(&["Deliveries", "Sink", "Why", "Look at", "Labels", "Since", ""], self.0.iter().map(|group| cells(group, session))))
            }
        }
    }
}

fn cells(group: &FailureSummary, session: &Session) -> Vec<Markup> {
    let join = |join: &BTreeSet<String>| join.iter().cloned().collect::<Vec<_>>().join(", ");
    let reason = &group.reason;
    vec![
        html! {
            a.number href=(rows_url(group)) { (format_count(reason.deliveries, group.truncated)) } " "
            @if reason.is_dead { (badge("bad", "dead")) } @else { (badge("warn", "wait")) }
        },
        html! { (reason.sink) br; small { (join(&group.components)) } },
        html! { strong { (reason.error) } },
        match group.likely_cause {
            LikelyCause::Destination => {
                html! { strong { "the destination" } br; small { "does not take them" } }
            }
            LikelyCause::Message => {
                html! { strong { "the messages" } br; small { "others arrive" } }
            }
            LikelyCause::Unknown => html! { "both" br; small { "too little was sent to tell" } },
        },
        html! { (join(&reason.labels)) },
        html! { @match reason.since { Some(since) => (relative_time(since)), None => "-" } },
        html! {
            @if session.can_write && reason.is_dead {
                a.button href=(replay_url(reason)) { "Send again …" }
            } @else if session.can_write {
                a.button href=(url("/review", [("what", "retry"), ("sink", reason.sink.as_str())])) { "Try now …" }
            }
        },
    ]
}

/// Where somebody is asked whether all of them are to be sent again.
fn replay_url(reason: &FailureStats) -> String {
    let fields = [
        ("what", "replay"),
        ("sink", &reason.sink),
        ("reason", &reason.error),
    ];
    url("/review", fields)
}

/// Where the rows of a failure are listed.
fn rows_url(group: &FailureSummary) -> String {
    let reason = &group.reason;
    let state = match reason.is_dead {
        true => "dead",
        // What a sink does not take at all says nothing of it.
        false if group.is_blocked => "waiting",
        false => "failing",
    };
    let fields = [
        ("sink", reason.sink.as_str()),
        ("state", state),
        ("reason", &reason.error),
    ];
    let fields = fields.into_iter();
    url(
        "/rows",
        fields.filter(|(name, _)| *name != "reason" || !group.is_blocked),
    )
}
