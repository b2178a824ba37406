//! One row: what it says, what became of it, and what each sink receives.

use maud::{Markup, html};
use serde_json::Value;

use super::{
    Console,
    actions::hidden,
    auth::Visitor,
    form::{Fields, address},
    view::{View, ago, attempts, badge, nothing, table},
};
use crate::admin::{
    Problem,
    diff::Change,
    refuse,
    rows::{Delivery, Explained, Made, State, body, exchange, explain, properties},
    seconds,
};

/// The rows that an id may mean: one, as a rule.
pub(super) struct Row {
    id: String,
    found: Vec<Explained>,
    shows_payloads: bool,
}

impl View for Row {
    const PAGE: &str = "/rows";

    async fn ask(console: &Console, fields: &Fields) -> Result<Self, Problem> {
        let id = fields.text("id");
        let id = id.ok_or_else(|| refuse("id", "", "expected the id of a row"))?;
        let outboxes = console.outboxes().await?;
        let found = explain(&outboxes, &id).await?;
        let shows_payloads = console.configuration.program.console_payloads;
        let shown = |row: Explained| match shows_payloads {
            true => row,
            false => row.without_payloads(),
        };
        Ok(Self {
            found: found.into_iter().map(shown).collect(),
            id,
            shows_payloads,
        })
    }

    fn title(&self) -> String {
        format!("Row {}", self.id)
    }

    fn json(&self) -> Value {
        self.found.iter().map(Explained::json).collect()
    }

    fn draw(&self, visitor: &Visitor) -> Markup {
        html! {
            @if self.found.is_empty() {
                (nothing("There is no such row. One that every sink has is kept for some time only, by default for a day."))
            }
            @for row in &self.found {
                (summary(row))
                h2 { "What became of it" }
                (table(&["Sink", "Label", "State", "When", "Why", ""], row.routes.iter().map(|(one, _)| became(one, self.actions(row, one, visitor)))))
                @match self.shows_payloads {
                    true => (event(row)),
                    false => (nothing("What is in events and messages is not shown here: console_payloads is off.")),
                }
            }
        }
    }
}

impl Row {
    /// What can be done about a delivery that is dead: it is sent again at once, and discarded after another question.
    fn actions(&self, row: &Explained, one: &Delivery, visitor: &Visitor) -> Markup {
        let it = [
            ("id", self.id.as_str()),
            ("collection", &row.collection),
            ("sink", &one.route.sink),
            ("label", &one.route.label),
        ];
        html! {
            @if one.state == State::Dead && visitor.may_act {
                form.line method="post" action="/act" {
                    (visitor.proof())
                    (hidden(it))
                    button name="what" value="replay" { "Send again" }
                    a.button href=(address("/review", it.into_iter().chain([("what", "discard")]))) { "Discard …" }
                }
            }
        }
    }
}

fn summary(row: &Explained) -> Markup {
    html! {
        dl.facts {
            div { dt { "Collection" } dd { (row.place) } }
            @if let Some(written) = row.written {
                div { dt { "Written" } dd { (ago(written)) } }
            }
            @if let Some(lane) = row.row.get("lane") {
                div { dt { "Lane" } dd { (lane) } }
            }
            @if let Some(trace) = row.trace() {
                div { dt { "Trace" } dd { code { (trace) } } }
            }
        }
        @if let Some(problem) = &row.problem {
            p.problem { "Nobody can send this row: " (problem) }
        }
    }
}

fn became(one: &Delivery, actions: Markup) -> Vec<Markup> {
    let state = match one.state {
        State::Done => badge("good", "done"),
        State::Owed => badge("warn", "waits"),
        State::Dead => badge("bad", "dead"),
        State::Skipped => badge("plain", "not for it"),
    };
    let given_up = one.given_up_in_seconds.map(|left| {
        let left = seconds(left);
        format!("No replica has this label. The message becomes a dead letter in {left}.")
    });
    vec![
        html! { (one.route.sink) },
        html! { (one.route.label) },
        html! {
            (state)
            @if one.attempt.attempts > 0 { " after " (attempts(one.attempt.attempts)) }
        },
        html! {
            @match (one.dead_at, one.due) {
                (Some(at), _) => (ago(at)),
                (None, Some(due)) => { "due " (ago(due)) },
                (None, None) => "-",
            }
        },
        html! {
            @for reason in one.reasons() { p { (reason) } }
            @if let Some(given_up) = given_up { p { (given_up) } }
        },
        actions,
    ]
}

/// What has changed, and what each sink receives.
fn event(row: &Explained) -> Markup {
    html! {
        @match (row.changes(), row.row.get("event")) {
            (Some(changes), _) => {
                h2 { "What changed" }
                @if changes.is_empty() { (nothing("Nothing: before and after are the same.")) }
                @else { (table(&["Field", "Before", "After"], changes.iter().map(change))) }
            }
            // A message by a name of its own is no change of a record.
            (None, Some(event)) => {
                h2 { "What it says" }
                pre.card { (format!("{event:#}")) }
            }
            (None, None) => {}
        }
        h2 { "Messages" }
        @for (delivery, made) in &row.routes { (message(delivery, made)) }
        details {
            summary { "The row as it is stored" }
            pre { (format!("{:#}", row.row)) }
        }
    }
}

fn change(change: &Change) -> Vec<Markup> {
    let value = |value: &Option<Value>| {
        html! { @match value { Some(value) => code { (value) }, None => "-" } }
    };
    vec![
        html! { (change.field) },
        value(&change.before),
        value(&change.after),
    ]
}

fn message(delivery: &Delivery, made: &Made) -> Markup {
    let name = delivery.route.to_string();
    html! {
        @match made {
            Made::Message(message) => details {
                summary { (name) @if let Some(exchange) = exchange(delivery, message) { ", exchange " (exchange) } }
                pre { (format!("{:#}", body(message))) }
                pre { (format!("{:#}", properties(message))) }
            },
            Made::Failed(problem) => p.problem { (name) " cannot be made: " (problem) },
            Made::Unknown => p { (name) ": this program does not know the label, and cannot show its message." },
            Made::Nothing | Made::Hidden => {}
        }
    }
}
