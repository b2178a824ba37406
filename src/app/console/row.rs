//! The row detail page: the timeline of each delivery, the event and its messages.
//!
//! A named event has one delivery per sink, and an entity change has one per sink and label.
//!
//! See the [glossary](toa_outbox_core::glossary) for *delivery* and *label*.

use std::fmt::Display;

use maud::{Markup, html};
use serde_json::Value;
use toa_outbox_core::{
    error::Result,
    model::{
        json::exact::ExactJson,
        transition::{SkipCause, history::TimelineKind},
    },
    store::inspect::DeliveryState,
    util::variant::unknown_variant,
};
use toa_outbox_relay::admin::{
    Delivery, Operator,
    details::{RowDetails, row_details},
    diff::FieldChange,
    invalid_arg,
    preview::{Rendered, body_json},
};

use super::{
    Console,
    auth::Session,
    form::{Fields, url},
    search::Search,
    view::{View, button, empty_state, relative_time, row_key, state_badge, table},
};
use crate::app::timeline::{self, Line};

/// The rows that match an id. There is usually one.
pub(super) struct RowPage {
    id: String,
    rows: Vec<RowDetails>,
    show_payloads: bool,
}

impl View for RowPage {
    const PAGE: &str = "/rows";

    async fn load(console: &Console, fields: &Fields) -> Result<Self> {
        fields.expect_only(&["id", "outbox", "endpoint"])?;
        let id = fields
            .get_owned("id")
            .ok_or_else(|| invalid_arg("id", "", "expected a row id"))?;
        let outboxes = console.outboxes_with_rows().await?;
        let search = Search::parse(fields, None, console.privacy.show_payloads)?;
        let search = search
            .resolve(&outboxes)?
            .of_present_owner(&outboxes)
            .await?;
        let operator = Operator {
            outboxes: search.outboxes(&outboxes),
            ..outboxes.operator()
        };
        let mut rows = row_details(operator, &id).await?;
        rows.retain(|row| {
            let ids = search.filter().endpoint_ids(&row.outbox.table);
            ids.is_none_or(|ids| ids.contains(&row.id))
        });

        Ok(Self {
            // The buttons need the row id, and `id` may be that of a message.
            id: rows.first().map_or(id, |row| row.id.clone()),
            rows: console.privacy.apply(rows),
            show_payloads: console.privacy.show_payloads,
        })
    }

    fn title(&self) -> String {
        format!("Row {}", self.id)
    }

    fn to_json(&self) -> impl Display {
        ExactJson::Array(self.rows.iter().map(RowDetails::to_json).collect())
    }

    fn render(&self, session: &Session) -> Markup {
        html! {
            @if self.rows.is_empty() {
                (empty_state("Row not found. The id must be whole. Delivered rows are deleted after the retention period, one day by default."))
            }
            @for row in &self.rows {
                (render_summary(row))
                @if session.can_write && let Some(state) = whole_row_state(row) {
                    @let fields = [("action", "discard"), ("state", state), ("id", &self.id), ("outbox", row.outbox.selector())];
                    div.actions { (button(&url("/review", fields), "Discard row …")) }
                }
                h2 { "Timeline" }
                @for delivery in row.deliveries() {
                    (render_delivery(delivery, &self.actions(row, delivery, session)))
                }
                @if self.show_payloads {
                    (render_event(row))
                } @else {
                    (empty_state("Payloads are hidden because console_payloads is disabled."))
                }
            }
        }
    }
}

impl RowPage {
    /// Renders the buttons for a delivery. Each leads to the confirmation page, except for those
    /// that can neither drop an event nor break an order, which are posted directly.
    fn actions(&self, row: &RowDetails, delivery: &Delivery, session: &Session) -> Markup {
        if !session.can_write || delivery.is_unmatched() {
            return html! {};
        }

        // `fields` is the search that selects exactly this delivery. Only a named event has a
        // `name`.
        let event_param = if row.name.is_some() { "event" } else { "label" };
        let fields = |action, state| {
            [
                ("id", self.id.as_str()),
                ("outbox", row.outbox.selector()),
                ("sink", &delivery.route.sink),
                (event_param, &delivery.route.matcher),
                ("action", action),
                ("state", state),
            ]
        };

        let review = |text, action, state| button(&url("/review", fields(action, state)), text);
        let post = |text: &str, action, state| {
            html! {
                form method="post" action="/actions" {
                    (session.action_inputs(fields(action, state)))
                    button { (text) }
                }
            }
        };
        let replay = |state| {
            if row.is_keyed {
                review("Replay …", "replay", state)
            } else {
                post("Replay", "replay", state)
            }
        };
        let discard = |state| review("Discard …", "discard", state);

        // The health report counts the deliveries that nobody chose to skip. Discarding one accepts
        // the loss, and clears it from the report.
        let is_lost = SkipCause::DROPPED
            .iter()
            .chain([&SkipCause::Unconfirmed])
            .any(|cause| delivery.skip_reason == Some(cause.as_str()));

        #[deny(clippy::wildcard_enum_match_arm)]
        let buttons = match delivery.state {
            DeliveryState::Dead => html! { (replay("dead")) (discard("dead")) },
            DeliveryState::Skipped => {
                html! { (replay("skipped")) @if is_lost { (discard("skipped")) } }
            }
            // A pending delivery may be waiting for the backoff of its sink, which a retry ends.
            DeliveryState::Pending | DeliveryState::Retrying => html! {
                @if !delivery.is_parked { (post("Retry now", "retry", "backlog")) }
                (discard("backlog"))
            },
            DeliveryState::Unreadable => discard("unreadable"),
            DeliveryState::Delivered => review("Replay …", "replay", "delivered"),
            DeliveryState::Scheduled => return html! {},
            _ => unknown_variant(),
        };
        html! { div.inline-form { (buttons) } }
    }
}

/// Returns the state of a row that can only be discarded for all sinks at once.
fn whole_row_state(row: &RowDetails) -> Option<&'static str> {
    if row.problem.is_some() {
        return Some("unreadable");
    }
    row.deliveries()
        .any(|delivery| delivery.state == DeliveryState::Scheduled)
        .then_some("scheduled")
}

fn render_summary(row: &RowDetails) -> Markup {
    let key = row.fields["key"].as_str();
    let seq = row.fields["seq"].as_i64();
    let fields = [
        ("Outbox", Some(html! { (row.outbox) })),
        ("Created", row.written_at.map(relative_time)),
        ("Finished", row.finished_at.map(relative_time)),
        ("Lane", row.fields.get("lane").map(|lane| html! { (lane) })),
        ("Key", key.map(|key| row_key(Some(key)))),
        ("Sequence number", seq.map(|seq| html! { (seq) })),
        ("Not before", row.not_before.map(relative_time)),
        ("Trace", row.trace_id().map(|id| html! { code { (id) } })),
    ];

    html! {
        dl.metadata {
            @for (name, value) in fields {
                @if let Some(value) = value {
                    div { dt { (name) } dd { (value) } }
                }
            }
        }
        @if let Some(problem) = &row.problem {
            p.error { "This row is unreadable and cannot be delivered: " (problem) }
        }
    }
}

fn render_delivery(delivery: &Delivery, actions: &Markup) -> Markup {
    html! {
        section.card.delivery {
            header {
                h3 { (delivery.route) }
                span { (state_badge(delivery.state)) (timeline::remark(delivery)) }
                (actions)
            }
            ol.timeline { @for line in timeline::lines(delivery) { (render_line(&line)) } }
        }
    }
}

fn render_line(line: &Line) -> Markup {
    html! {
        li class=(line.kind.map_or("future", TimelineKind::as_str)) {
            strong { (line.title) }
            small { @if let Some(at) = line.at { time datetime=(at) { (at) } } }
            span { (line.details) }
        }
    }
}

fn render_event(row: &RowDetails) -> Markup {
    html! {
        @match (row.changes(), row.row.get("event")) {
            (Some(changes), _) => {
                h2 { "Changes" }
                @if changes.is_empty() { (empty_state("No fields changed.")) }
                @else { (table(&["Field", "Before", "After"], changes.iter().map(change_cells))) }
            }
            // A named event has no before and after state to compare.
            (None, Some(event)) => {
                h2 { "Event" }
                pre.card { (format!("{event:#}")) }
            }
            (None, None) => {}
        }
        h2 { "Messages" }
        @for (delivery, rendered) in &row.routes { (render_message(delivery, rendered)) }
        details {
            summary { "Raw row" }
            pre { (format!("{:#}", row.row)) }
        }
    }
}

fn change_cells(change: &FieldChange) -> Vec<Markup> {
    let value = |value: &Option<Value>| {
        html! { @match value { Some(value) => code { (value) }, None => "-" } }
    };
    vec![
        html! { (change.field) },
        value(&change.before),
        value(&change.after),
    ]
}

fn render_message(delivery: &Delivery, rendered: &Rendered) -> Markup {
    let name = delivery.route.to_string();
    html! {
        @match rendered {
            Rendered::Message(rendered) => details {
                @let message = &rendered.message;
                summary { (name) @if let Some(destination) = rendered.destination() { ", " (destination) } }
                pre { (format!("{:#}", body_json(message))) @if message.is_binary() { " (base64)" } }
                pre { (format!("{:#}", rendered.properties)) }
            },
            Rendered::Failed(problem) => p.error { (name) " failed to render: " (problem) },
            Rendered::Unknown => p { (name) ": cannot render the message because this instance is not configured to send it." },
            Rendered::Unmatched | Rendered::Filtered | Rendered::Hidden => {}
        }
    }
}
