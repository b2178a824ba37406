//! The confirmation page, which previews an action without running it.

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{
    Console,
    actions::{ActionKind, deliveries_name, describe_subject, parse_search, select},
    auth::Session,
    form::Fields,
    search::Search,
    view::{
        View, empty_state, error_cell, event_name, format_count, list, relative_time, row_key,
        row_link,
    },
};
use crate::{
    admin::{Date, replay::SelectedDeadLetter, status::Status},
    error::Result,
    health::sink::MAX_COUNT,
    model::retry::APPROVAL_THRESHOLD,
    registry::Registry,
    store::inspect::StateFilter,
    util::text::{counted, plural},
};

/// The number of dead letters that are previewed.
const MAX_EXAMPLES: usize = 10;

pub(super) struct Review {
    kind: ActionKind,
    search: Search,
    params: Fields,
    count: u64,
    truncated: bool,
    examples: Vec<SelectedDeadLetter>,
    warnings: Vec<String>,
}

impl View for Review {
    const PAGE: &str = "/actions";

    async fn load(console: &Console, fields: &Fields) -> Result<Self> {
        let kind = ActionKind::from_fields(fields)?;
        let mut search = parse_search(console, kind, fields)?;

        // An unreadable row may have no valid time, and that of a scheduled one is in the future.
        let has_time = !matches!(
            search.filter().state(),
            StateFilter::Unreadable | StateFilter::Scheduled
        );
        if matches!(kind, ActionKind::Replay | ActionKind::Discard) && has_time {
            // Exclude deliveries that are dead-lettered after this preview.
            let now = Registry::new(&console.database).load().await?.now();
            search = search.before(Date(now + 1))?;
        }

        let mut review = Self {
            kind,
            search,
            params: fields.clone(),
            count: 0,
            truncated: false,
            examples: Vec::new(),
            warnings: Vec::new(),
        };
        if kind.targets_rows() {
            review.preview_rows(console).await
        } else {
            review.count_backlog(&*console.status().await?);
            Ok(review)
        }
    }

    fn title(&self) -> String {
        self.wording().title
    }

    fn to_json(&self) -> Value {
        json!({ "count": self.count, "truncated": self.truncated, "examples": self.examples, "warnings": self.warnings })
    }

    /// Renders the confirmation page: what the action will do, its warnings, the form that starts
    /// it, and a preview of the affected rows.
    fn render(&self, session: &Session) -> Markup {
        let wording = self.wording();
        let [_, deliveries] = deliveries_name(&self.search);
        // The form repeats the request, with the parsed search in place of the raw search fields.
        // That turns an age such as `5m` into a fixed time, so the action uses the previewed
        // cutoff. `selection` only marked the request as coming from a form with checkboxes.
        let params = self
            .params
            .iter()
            .filter(|(name, _)| *name != "selection" && !Search::is_param(name))
            .chain(self.search.params().iter());

        html! {
            p.lead { (wording.summary) }
            @for warning in &self.warnings { p.error { (warning) } }
            // Pause and resume apply to a sink, so they are offered even if it has no rows.
            @if self.count == 0 && self.kind.targets_rows() {
                (empty_state(&format!("No matching {deliveries}.")))
            } @else if session.can_write {
                form.card method="post" action="/actions" {
                    (session.action_inputs(params))
                    // These two can release many messages, so offer safeguards such as a canary: a
                    // trial message that must be delivered before the rest are sent.
                    @if matches!(self.kind, ActionKind::Replay | ActionKind::Resume) { (self.limit_inputs()) }
                    button.primary.danger[self.kind == ActionKind::Discard] { (wording.button) }
                    " " a.button href=(session.referer.as_deref().unwrap_or("/failures")) { "Cancel" }
                }
            } @else {
                p { "This action requires a write token." }
            }
            @if !self.examples.is_empty() {
                h2 { "Preview" }
                (list(&["Row", "Event", "Key", "Delivery", "Dead-lettered", "Last error"], self.examples.iter().map(example_cells)))
            }
        }
    }
}

/// The texts of a [`Review`].
struct Wording {
    title: String,
    summary: String,
    button: String,
}

impl Review {
    /// Plans the action without running it, for the count, the examples and the warnings.
    async fn preview_rows(mut self, console: &Console) -> Result<Self> {
        let outboxes = console.outboxes().await?;
        self.search = self.search.resolve(&outboxes)?;
        let limit = u32::try_from(MAX_COUNT).unwrap_or(u32::MAX);
        let plan = select(console, &outboxes, self.kind, &self.search, limit).await?;

        self.count = plan.selected;
        self.truncated = plan.summary.truncated;
        self.examples = plan
            .dead_letters()
            .take(MAX_EXAMPLES)
            .map(|example| console.privacy.apply(example))
            .collect();

        for warning in plan.warnings().await? {
            self.warnings.push(console.privacy.message(warning));
        }
        self.warnings.extend(plan.order_warning().await);
        Ok(self)
    }

    /// Counts the outstanding rows of the sink that is paused or resumed, in all its outboxes.
    fn count_backlog(&mut self, status: &Status) {
        for sink in status.health.sinks.iter().map(|sink| &sink.status) {
            if self.params.get("sink") == Some(&sink.sink) {
                self.count += sink.backlog;
                self.truncated = self.truncated || sink.backlog_more;
            }
        }
    }

    /// Returns the texts that describe this action and the number of deliveries it affects.
    fn wording(&self) -> Wording {
        let number = format_count(self.count, self.truncated);
        let [delivery, deliveries] = deliveries_name(&self.search);
        let subject = describe_subject(&self.search);
        let selected = counted(&number, delivery, deliveries);
        let rows = plural(&number, "backlog row");
        // Replaying what was already delivered sends duplicates, so it has its own wording.
        let is_delivered = self.search.filter().state() == StateFilter::Delivered;

        match self.kind {
            ActionKind::Replay if is_delivered => Wording {
                title: format!("Replay {deliveries}?"),
                summary: format!(
                    "The sink will receive a duplicate of each matching message ({subject})."
                ),
                button: format!("Replay {number}"),
            },
            ActionKind::Replay => Wording {
                title: format!("Replay {deliveries}?"),
                summary: format!("{selected} will be replayed ({subject})."),
                button: format!("Replay {number}"),
            },
            ActionKind::Discard => Wording {
                title: format!("Discard {deliveries}?"),
                summary: format!(
                    "{selected} will be discarded ({subject}). A discarded delivery can be replayed only until its row expires."
                ),
                button: format!("Discard {number}"),
            },
            ActionKind::Pause => Wording {
                title: "Pause sink?".into(),
                summary: format!("Delivery will stop, and {rows} will be retained ({subject})."),
                button: "Pause".into(),
            },
            ActionKind::Resume => Wording {
                title: "Resume sink?".into(),
                summary: format!("Delivery of {rows} will resume ({subject})."),
                button: "Resume".into(),
            },
            ActionKind::Retry => Wording {
                title: "Retry now?".into(),
                summary: format!("{selected} will be retried now, without backoff ({subject})."),
                button: "Retry now".into(),
            },
        }
    }

    fn limit_inputs(&self) -> Markup {
        html! {
            label.checkbox {
                input type="checkbox" name="canary" value="1" checked[self.count > 1];
                " Send a canary first, and continue only if it is delivered"
            }
            @if self.kind == ActionKind::Replay {
                label { "Row limit" input name="max_rows" inputmode="numeric" placeholder="all" size="8"; }
            }
            @if self.count > APPROVAL_THRESHOLD {
                label { "Approved by"
                    input name="approval" required placeholder="ticket or name" pattern="\\S+" title="One word, such as OPS-17";
                }
                p.hint { "Approval is required for more than " (APPROVAL_THRESHOLD) " rows, and is recorded." }
            }
        }
    }
}

fn example_cells(example: &SelectedDeadLetter) -> Vec<Markup> {
    let dead = &example.dead;
    vec![
        row_link(&example.id),
        event_name(example.name.as_deref()),
        row_key(example.key.as_deref()),
        html! { (dead.route) },
        relative_time(dead.at),
        error_cell(&dead.error),
    ]
}
