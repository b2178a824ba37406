//! One row: what it says, what became of it, and what each sink receives.

use maud::{Markup, html};
use serde_json::Value;

use super::{
    Console,
    actions::hidden_inputs,
    auth::Session,
    form::{Fields, url},
    view::{View, badge, empty_state, format_attempts, relative_time, table},
};
use crate::admin::{
    AdminError,
    diff::FieldChange,
    format_secs, invalid_arg,
    rows::{
        Delivery, DeliveryState, Rendered, RowDetails, amqp_exchange, amqp_properties, body_json,
        row_details,
    },
};

/// The rows that an id may mean: one, as a rule.
pub(super) struct Row {
    id: String,
    rows: Vec<RowDetails>,
    show_payloads: bool,
}

impl View for Row {
    const PAGE: &str = "/rows";

    async fn load(console: &Console, fields: &Fields) -> Result<Self, AdminError> {
        let id = fields.get_owned("id");
        let id = id.ok_or_else(|| invalid_arg("id", "", "expected the id of a row"))?;
        let outboxes = console.outboxes().await?;
        let rows = row_details(&outboxes, &id).await?;
        let show_payloads = console.config.process.console_payloads;
        let redact = |row: RowDetails| {
            if show_payloads {
                row
            } else {
                row.without_payloads()
            }
        };
        Ok(Self {
            rows: rows.into_iter().map(redact).collect(),
            id,
            show_payloads,
        })
    }

    fn title(&self) -> String {
        format!("Row {}", self.id)
    }

    fn to_json(&self) -> Value {
        self.rows.iter().map(RowDetails::to_json).collect()
    }

    fn render(&self, session: &Session) -> Markup {
        html! {
            @if self.rows.is_empty() {
                (empty_state("There is no such row. One that every sink has is kept for some time only, by default for a day."))
            }
            @for row in &self.rows {
                (render_summary(row))
                h2 { "What became of it" }
                (table(&["Sink", "Label", "State", "When", "Why", ""], row.routes.iter().map(|(delivery, _)| delivery_cells(delivery, self.actions(row, delivery, session)))))
                @match self.show_payloads {
                    true => (render_event(row)),
                    false => (empty_state("What is in events and messages is not shown here: console_payloads is off.")),
                }
            }
        }
    }
}

impl Row {
    /// What can be done about a delivery that is dead: it is sent again at once, and discarded after another question.
    fn actions(&self, row: &RowDetails, delivery: &Delivery, session: &Session) -> Markup {
        let fields = [
            ("id", self.id.as_str()),
            ("collection", &row.collection),
            ("sink", &delivery.route.sink),
            ("label", &delivery.route.label),
        ];
        html! {
            @if delivery.state == DeliveryState::Dead && session.can_write {
                form.line method="post" action="/act" {
                    (session.csrf_input())
                    (hidden_inputs(fields))
                    button name="what" value="replay" { "Send again" }
                    a.button href=(url("/review", fields.into_iter().chain([("what", "discard")]))) { "Discard …" }
                }
            }
        }
    }
}

fn render_summary(row: &RowDetails) -> Markup {
    html! {
        dl.facts {
            div { dt { "Collection" } dd { (row.namespace) } }
            @if let Some(written_at) = row.written_at {
                div { dt { "Written" } dd { (relative_time(written_at)) } }
            }
            @if let Some(lane) = row.row.get("lane") {
                div { dt { "Lane" } dd { (lane) } }
            }
            @if let Some(trace) = row.trace_id() {
                div { dt { "Trace" } dd { code { (trace) } } }
            }
        }
        @if let Some(problem) = &row.problem {
            p.problem { "Nobody can send this row: " (problem) }
        }
    }
}

fn delivery_cells(delivery: &Delivery, actions: Markup) -> Vec<Markup> {
    let state = match delivery.state {
        DeliveryState::Delivered => badge("good", "done"),
        DeliveryState::Outstanding => badge("warn", "waits"),
        DeliveryState::Dead => badge("bad", "dead"),
        DeliveryState::Skipped => badge("plain", "not for it"),
    };
    let orphan_note = delivery.dead_in_seconds.map(|remaining| {
        let remaining = format_secs(remaining);
        format!("No replica has this label. The message becomes a dead letter in {remaining}.")
    });
    vec![
        html! { (delivery.route.sink) },
        html! { (delivery.route.label) },
        html! {
            (state)
            @if delivery.attempt.attempts > 0 { " after " (format_attempts(delivery.attempt.attempts)) }
        },
        html! {
            @match (delivery.dead_at, delivery.next_attempt_at) {
                (Some(at), _) => (relative_time(at)),
                (None, Some(due)) => { "due " (relative_time(due)) },
                (None, None) => "-",
            }
        },
        html! {
            @for reason in delivery.reasons() { p { (reason) } }
            @if let Some(orphan_note) = orphan_note { p { (orphan_note) } }
        },
        actions,
    ]
}

/// What has changed, and what each sink receives.
fn render_event(row: &RowDetails) -> Markup {
    html! {
        @match (row.changes(), row.row.get("event")) {
            (Some(changes), _) => {
                h2 { "What changed" }
                @if changes.is_empty() { (empty_state("Nothing: before and after are the same.")) }
                @else { (table(&["Field", "Before", "After"], changes.iter().map(change_cells))) }
            }
            // A message by a name of its own is no change of a record.
            (None, Some(event)) => {
                h2 { "What it says" }
                pre.card { (format!("{event:#}")) }
            }
            (None, None) => {}
        }
        h2 { "Messages" }
        @for (delivery, rendered) in &row.routes { (render_message(delivery, rendered)) }
        details {
            summary { "The row as it is stored" }
            pre { (format!("{:#}", row.row)) }
        }
    }
}

fn change_cells(change_cells: &FieldChange) -> Vec<Markup> {
    let value = |value: &Option<Value>| {
        html! { @match value { Some(value) => code { (value) }, None => "-" } }
    };
    vec![
        html! { (change_cells.field) },
        value(&change_cells.before),
        value(&change_cells.after),
    ]
}

fn render_message(delivery: &Delivery, rendered: &Rendered) -> Markup {
    let name = delivery.route.to_string();
    html! {
        @match rendered {
            Rendered::Message(message) => details {
                summary { (name) @if let Some(exchange) = amqp_exchange(delivery, message) { ", exchange " (exchange) } }
                pre { (format!("{:#}", body_json(message))) }
                pre { (format!("{:#}", amqp_properties(message))) }
            },
            Rendered::Failed(problem) => p.problem { (name) " cannot be made: " (problem) },
            Rendered::Unknown => p { (name) ": this program does not know the label, and cannot show its message." },
            Rendered::Filtered | Rendered::Hidden => {}
        }
    }
}
