//! The page of the audit log.

use std::fmt::Display;

use maud::{Markup, html};
use serde_json::json;
use toa_outbox_core::{error::Result, model::row::Date, util::text::plural};
use toa_outbox_relay::admin::audit_log::{ActionStatus, AuditEntry};
use uuid::Uuid;

use super::{
    Console,
    auth::Session,
    form::{Fields, url},
    view::{View, badge, button, empty_state, format_number, relative_time, row_link, table},
};

/// A page of the audit log, newest first, or the single entry selected by `id`.
pub(super) struct ActionLog {
    entries: Vec<AuditEntry>,
    has_more: bool,
}

impl View for ActionLog {
    const PAGE: &str = "/actions";

    async fn load(console: &Console, fields: &Fields) -> Result<Self> {
        let (entries, has_more) = if let Some(id) = fields.get("id") {
            fields.expect_only(&["id"])?;
            let entry = console.audit_log.get(id).await?;
            (entry.into_iter().collect(), false)
        } else {
            fields.expect_only(&["before"])?;
            let before = fields.parse_field("before", |text| {
                let id = Uuid::try_parse(text).map_err(|_| "expected the id of an action")?;
                Ok(id.simple().to_string())
            })?;
            let page = console.audit_log.page(before.as_deref()).await?;
            (page.entries, page.has_more)
        };

        Ok(Self {
            entries: console.privacy.apply(entries),
            has_more,
        })
    }

    fn refresh_secs(&self) -> Option<u32> {
        let is_running = self.entries.iter().any(|entry| entry.result.is_none());
        Some(if is_running { 1 } else { 10 })
    }

    fn to_json(&self) -> impl Display {
        let action = |entry: &AuditEntry| {
            let result = entry.result.as_ref();
            json!({
                "id": entry.id,
                "actor": entry.actor,
                "action": entry.action,
                "subject": entry.subject,
                "rows": entry.rows,
                "approval": entry.approval,
                "at": Date::from(entry.at),
                "status": entry.status(),
                "running": result.is_none(),
                "stoppedBy": entry.stopped_by,
                "endedAt": result.map(|result| Date::from(result.at)),
                "affected": result.map(|result| result.affected),
                "outcome": result.map(|result| &result.outcome),
                "failed": result.map(|result| result.has_failed),
            })
        };
        let actions: Vec<_> = self.entries.iter().map(action).collect();
        json!(actions)
    }

    fn render(&self, session: &Session) -> Markup {
        let cells = |entry: &AuditEntry| {
            vec![
                relative_time(entry.at.into()),
                html! { (entry.actor) },
                render_action(entry),
                render_result(entry, session),
            ]
        };
        let last = self.entries.last().filter(|_| self.has_more);

        html! {
            @if self.entries.is_empty() {
                (empty_state("No such actions in the last 90 days."))
            } @else {
                (table(&["Started", "User", "Action", "Result"], self.entries.iter().map(cells)))
                div.actions {
                    @if let Some(last) = last {
                        (button(&url("/actions", [("before", last.id.as_str())]), "Older actions"))
                    }
                    (button(&url("/", []), "Back to overview"))
                }
            }
        }
    }
}

fn render_action(entry: &AuditEntry) -> Markup {
    let is_spelled_out = entry.rows.iter().all(|id| entry.subject.contains(id));
    html! {
        div {
            strong { (entry.action) } " " (entry.subject)
            @if let Some(approval) = &entry.approval { "; approved by " (approval) }
            @if !is_spelled_out {
                details data-key=(entry.id) {
                    summary { (plural(entry.rows.len(), "row id")) }
                    @for id in &entry.rows { div { (row_link(id)) } }
                }
            }
        }
    }
}

fn render_result(entry: &AuditEntry, session: &Session) -> Markup {
    let (kind, text) = match entry.status() {
        ActionStatus::Running => return render_progress(entry, session),
        ActionStatus::Completed => ("good", "completed"),
        ActionStatus::PartlyFailed => ("warn", "partly failed"),
        ActionStatus::Stopped => ("warn", "stopped"),
        ActionStatus::Interrupted => ("bad", "interrupted"),
        ActionStatus::Failed => ("bad", "failed"),
    };
    let stopped_by = entry.stopped_by.as_ref();

    html! {
        div {
            (badge(kind, text)) " "
            @if let Some(name) = stopped_by.filter(|_| entry.status() == ActionStatus::Stopped) {
                "by " (name) "; "
            }
            @if let Some(result) = &entry.result { (result.outcome) }
        }
    }
}

fn render_progress(entry: &AuditEntry, session: &Session) -> Markup {
    html! {
        @if let Some(progress) = entry.progress.filter(|progress| progress.selected > 0) {
            progress value=(progress.changed) max=(progress.selected) aria-label="Changed deliveries" {}
            " " (format_number(progress.changed)) " of " (format_number(progress.selected))
        } @else { "Running…" }
        @if entry.stopped_by.is_some() {
            " Stopping…"
        } @else if session.can_write && entry.is_stoppable {
            form.inline-form method="post" action="/actions" {
                (session.action_inputs([("stop", entry.id.as_str())]))
                button { "Stop" }
            }
        }
    }
}
