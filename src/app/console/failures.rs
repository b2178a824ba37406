//! Why deliveries fail, the largest number first: one look tells one bad message from a destination that is gone.

use std::{collections::BTreeSet, sync::Arc};

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{
    Console,
    auth::Visitor,
    form::{Fields, address},
    view::{View, ago, badge, count, nothing, table},
};
use crate::{
    admin::{
        Problem,
        failures::{Blame, Failure},
    },
    store::inspect::Reason,
};

pub(super) struct Failures(Arc<Vec<Failure>>);

impl View for Failures {
    const PAGE: &str = "/failures";

    async fn ask(console: &Console, _: &Fields) -> Result<Self, Problem> {
        Ok(Self(console.failures().await?))
    }

    fn refresh(&self) -> Option<u32> {
        Some(5)
    }

    fn json(&self) -> Value {
        json!(*self.0)
    }

    fn draw(&self, visitor: &Visitor) -> Markup {
        html! {
            @if self.0.is_empty() {
                (nothing("Nothing has failed, and nothing is paused."))
            } @else {
                p.lead { "Deliveries that failed for the same reason are one line. Open a number to see its rows, and to send them again." }
                (table(&["Deliveries", "Sink", "Why", "Look at", "Labels", "Since", ""], self.0.iter().map(|one| cells(one, visitor))))
            }
        }
    }
}

fn cells(one: &Failure, visitor: &Visitor) -> Vec<Markup> {
    let names = |names: &BTreeSet<String>| names.iter().cloned().collect::<Vec<_>>().join(", ");
    let reason = &one.reason;
    vec![
        html! {
            a.number href=(rows(one)) { (count(reason.deliveries, one.more)) } " "
            @if reason.is_dead { (badge("bad", "dead")) } @else { (badge("warn", "wait")) }
        },
        html! { (reason.sink) br; small { (names(&one.components)) } },
        html! { strong { (reason.error) } },
        match one.blame {
            Blame::Destination => {
                html! { strong { "the destination" } br; small { "does not take them" } }
            }
            Blame::Message => {
                html! { strong { "the messages" } br; small { "others arrive" } }
            }
            Blame::Unknown => html! { "both" br; small { "too little was sent to tell" } },
        },
        html! { (names(&reason.labels)) },
        html! { @match reason.since { Some(since) => (ago(since)), None => "-" } },
        html! {
            @if visitor.may_act && reason.is_dead {
                a.button href=(again(reason)) { "Send again …" }
            } @else if visitor.may_act {
                a.button href=(address("/review", [("what", "retry"), ("sink", reason.sink.as_str())])) { "Try now …" }
            }
        },
    ]
}

/// Where somebody is asked whether all of them are to be sent again.
fn again(one: &Reason) -> String {
    let fields = [
        ("what", "replay"),
        ("sink", &one.sink),
        ("reason", &one.error),
    ];
    address("/review", fields)
}

/// Where the rows of a failure are listed.
fn rows(one: &Failure) -> String {
    let reason = &one.reason;
    let state = match reason.is_dead {
        true => "dead",
        // What a sink does not take at all says nothing of it.
        false if one.is_held => "waiting",
        false => "failing",
    };
    let fields = [
        ("sink", reason.sink.as_str()),
        ("state", state),
        ("reason", &reason.error),
    ];
    let fields = fields.into_iter();
    address(
        "/rows",
        fields.filter(|(name, _)| *name != "reason" || !one.is_held),
    )
}
