//! Sinks: what each is owed and why it waits; to pause and resume one.

use std::{collections::BTreeMap, sync::Arc};

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{
    Console,
    actions::hidden,
    auth::Visitor,
    form::{Fields, address},
    view::{View, ago, badge, count, nothing, table},
};
use crate::{
    admin::{Problem, sinks::Sink, span, status::Status},
    model::{pause::Pause, sink::AMQP},
};

pub(super) struct Sinks(Arc<Status>);

impl View for Sinks {
    const PAGE: &str = "/sinks";

    async fn ask(console: &Console, _: &Fields) -> Result<Self, Problem> {
        Ok(Self(console.status().await?))
    }

    fn refresh(&self) -> Option<u32> {
        Some(5)
    }

    fn json(&self) -> Value {
        json!(self.0.sinks)
    }

    fn draw(&self, visitor: &Visitor) -> Markup {
        let mut by_name: BTreeMap<&str, Vec<&Sink>> = BTreeMap::new();
        for sink in &self.0.sinks {
            by_name.entry(&sink.sink).or_default().push(sink);
        }
        html! {
            @if by_name.is_empty() {
                (nothing("No sink is registered yet. A replica registers its sinks when it starts."))
            }
            @for (name, sinks) in by_name {
                section.card id={ "sink-" (name) } {
                    h2 { (name) }
                    @match &sinks[0].paused {
                        Some(pause) => (paused(name, pause, visitor)),
                        None => (running(name, visitor)),
                    }
                    (table(&COLUMNS, sinks.into_iter().map(cells)))
                }
            }
        }
    }
}

fn paused(name: &str, pause: &Pause, visitor: &Visitor) -> Markup {
    html! {
        p { "Paused " (ago(pause.since)) ": " (pause.reason) }
        @if let Some(seconds) = pause.advice_seconds {
            p { "Its destination asked to be left alone for " (seconds) " s." }
        }
        @if visitor.may_act {
            form action="/review" {
                (hidden([("what", "resume"), ("sink", name), ("circuit", &pause.circuit)]))
                button { "Resume …" }
            }
        }
    }
}

fn running(name: &str, visitor: &Visitor) -> Markup {
    html! {
        @if visitor.may_act && name != AMQP {
            form.line method="post" action="/act" {
                (visitor.proof())
                (hidden([("what", "pause"), ("sink", name)]))
                label { "Pause it, because" input name="reason" placeholder="the shop moves" size="30" required; }
                button { "Pause" }
            }
        }
    }
}

pub(super) const COLUMNS: [&str; 9] = [
    "Sink",
    "Collection",
    "Labels",
    "State",
    "Owed",
    "Oldest",
    "Tried again",
    "Dead",
    "Why",
];

/// What one sink is owed by one collection, under [`COLUMNS`].
pub(super) fn cells(sink: &Sink) -> Vec<Markup> {
    let rows = |state: &str| {
        let fields = [
            ("sink", sink.sink.as_str()),
            ("collection", &sink.collection),
            ("state", state),
        ];
        address("/rows", fields)
    };
    vec![
        html! { a href={ "/sinks#sink-" (sink.sink) } { (sink.sink) } },
        html! { (sink.collection) },
        html! { (sink.labels.join(", ")) },
        state(sink),
        html! { a href=(rows("waiting")) { (count(sink.owed, sink.owed_more)) } },
        html! {
            @match &sink.pins {
                Some(oldest) => a href=(address("/row", [("id", oldest.row.as_str())])) { (span(oldest.age.max(0))) },
                None => "-",
            }
        },
        html! { a href=(rows("failing")) { (count(sink.again_later, sink.again_later_more)) } },
        html! { a href=(rows("dead")) { (count(sink.dead, sink.dead_more)) } },
        why(sink),
    ]
}

fn state(sink: &Sink) -> Markup {
    let takes_nothing = sink.troubles.iter().any(|trouble| !trouble.is_partial());
    match (&sink.paused, sink.served) {
        (Some(_), _) => badge("warn", "paused"),
        (None, false) => badge("bad", "nobody serves it"),
        (None, true) if !sink.unserved.is_empty() => badge("warn", "served in part"),
        (None, true) if takes_nothing => badge("bad", "takes nothing"),
        (None, true) if sink.dead > 0 => badge("bad", "has dead letters"),
        (None, true) if sink.again_later > 0 => badge("warn", "tries again"),
        (None, true) if !sink.troubles.is_empty() => badge("warn", "works in part"),
        (None, true) => badge("good", "works"),
    }
}

fn why(sink: &Sink) -> Markup {
    html! {
        @for (reason, since) in sink.reasons() {
            p { (reason) @if let Some(since) = since { ", since " (ago(since)) } }
        }
    }
}
