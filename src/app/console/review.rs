//! The confirmation page, which previews an action without running it.

use std::fmt::Display;

use maud::{Markup, html};
use serde_json::json;
use toa_outbox_core::{
    error::Result,
    model::{retry::APPROVAL_THRESHOLD, row::Date},
    routing::tenant::Tenant,
    store::inspect::StateFilter,
    util::text::{counted, plural},
};
use toa_outbox_relay::{
    admin::{
        ActionLimits,
        limits::MAX_APPROVAL_CHARS,
        load_registry,
        replay::{
            SelectedDeadLetter,
            subject::{deliveries_name, describe_selection},
        },
        sinks::Source,
    },
    health::sink::{MAX_COUNT, is_truncated},
    registry::Registry,
};

use super::{
    Console,
    auth::Session,
    form::{Fields, url},
    perform::select,
    request::{ActionKind, ActionRequest, RowsRequest},
    search::Search,
    view::{
        View, empty_state, error_cell, event_name, format_count, format_number, list,
        relative_time, row_key, row_link,
    },
};

/// The parameters that the form has its own inputs for, or that only mark where a request is from.
const OWN_PARAMS: [&str; 7] = [
    "csrf_token",
    "request_id",
    "selection",
    "reviewed",
    "canary",
    "max_rows",
    "approval",
];

pub(super) struct Review {
    request: ActionRequest,
    params: Fields,
    preview: Preview,
    extent: Extent,
}

/// Whose rows an action applies to.
enum Extent {
    Database,
    Tenant(Tenant),
    AllTenants,
}

/// What an action would apply to now.
#[derive(Default)]
struct Preview {
    count: u64,
    truncated: bool,
    needs_approval: bool,
    examples: Vec<SelectedDeadLetter>,
    warnings: Vec<String>,
}

impl View for Review {
    const PAGE: &str = "/actions";

    async fn load(console: &Console, fields: &Fields) -> Result<Self> {
        let mut request = ActionRequest::parse(fields, console.privacy.show_payloads)?;
        if let ActionRequest::Rows(rows) = request {
            request = ActionRequest::Rows(cut_off(console, rows).await?);
        }

        let preview = match &request {
            ActionRequest::Rows(rows) => preview_rows(console, rows).await?,
            ActionRequest::Pause { sink, .. } => preview_backlog(console, sink).await?,
            ActionRequest::Resume { sink, .. } => {
                let preview = preview_backlog(console, sink).await?;
                Preview {
                    needs_approval: ActionLimits::needs_approval(preview.count),
                    ..preview
                }
            }
        };
        let is_for_sink = !matches!(request, ActionRequest::Rows(_));
        let extent = match console.database.tenancy() {
            Some(tenancy) => Extent::Tenant(tenancy.tenant.clone()),
            None if is_for_sink && console.tenants.is_some() => Extent::AllTenants,
            None => Extent::Database,
        };
        Ok(Self {
            extent,
            request,
            params: fields.clone(),
            preview,
        })
    }

    fn title(&self) -> String {
        self.wording().title
    }

    fn to_json(&self) -> impl Display {
        let preview = &self.preview;
        json!({
            "count": preview.count,
            "truncated": preview.truncated,
            "examples": preview.examples,
            "warnings": preview.warnings,
        })
    }

    /// Renders the confirmation page: what the action will do, its warnings, the form that starts
    /// it, and a preview of the affected rows.
    fn render(&self, session: &Session) -> Markup {
        let wording = self.wording();
        let preview = &self.preview;
        let kind = self.request.kind();

        html! {
            @if let Some(objection) = self.objection() { p.error role="alert" { (objection) } }
            p.lead { (wording.summary) }
            @for warning in &preview.warnings { p.error { (warning) } }
            // Pause and resume apply to a sink, so they are offered even if it has no rows.
            @if let Some(search) = self.search().filter(|_| preview.count == 0) {
                @let [_, deliveries] = deliveries_name(search.filter().state());
                (empty_state(&format!("No matching {deliveries}.")))
            } @else if session.can_write {
                form.card method="post" action="/actions" {
                    (session.action_inputs(self.hidden_params().iter()))
                    // These two can release many messages, so offer safeguards such as a canary.
                    @if matches!(kind, ActionKind::Replay | ActionKind::Resume) { (self.limit_inputs()) }
                    button.primary.danger[kind == ActionKind::Discard] { (wording.button) }
                    " " a.button href=(session.referer.clone().unwrap_or_else(|| self.origin())) { "Cancel" }
                }
            } @else {
                p { "This action requires a write token." }
            }
            @if !preview.examples.is_empty() {
                h2 { "Preview" }
                (list(&["Row", "Event", "Key", "Delivery", "Dead-lettered", "Last error"], preview.examples.iter().map(example_cells)))
            }
        }
    }
}

/// Excludes the deliveries that reach the selected state after the preview.
async fn cut_off(console: &Console, mut request: Box<RowsRequest>) -> Result<Box<RowsRequest>> {
    // An unreadable row may have no valid time, and that of a scheduled one is in the future.
    let has_time = !matches!(
        request.search.filter().state(),
        StateFilter::Unreadable | StateFilter::Scheduled
    );
    if request.kind != ActionKind::Retry && has_time {
        let now = Registry::new(&console.database).load().await?.now();
        request.search = request.search.before(Date(now + 1))?;
    }

    request.search = request
        .search
        .resolve(&*console.outboxes_with_rows().await?)?;
    Ok(request)
}

/// Plans the action without running it.
async fn preview_rows(console: &Console, request: &RowsRequest) -> Result<Preview> {
    let outboxes = console.outboxes().await?;
    let limit = u32::try_from(MAX_COUNT).unwrap_or(u32::MAX);
    let plan = select(console, &outboxes, request, limit).await?;

    let needs_approval = plan.needs_approval();
    let warnings = plan.warnings.into_iter();
    let warnings = warnings.map(|warning| console.privacy.message(warning));
    Ok(Preview {
        count: plan.selected,
        truncated: plan.summary.truncated,
        needs_approval,
        examples: console.privacy.apply(plan.examples),
        warnings: warnings.chain(plan.order_warning).collect(),
    })
}

/// Counts the outstanding rows of a sink in all its outboxes, as a resume does.
async fn preview_backlog(console: &Console, sink: &str) -> Result<Preview> {
    let outboxes = console.outboxes().await?;
    let registry = load_registry(&console.database, &outboxes.handles).await?;

    let tenants = console.tenants.as_ref();
    let mut sources = Source::find_all(sink, &console.database, &registry, tenants).await?;
    sources.retain(|source| !source.has_own_pause);
    let count = Source::backlog(&sources).await?.rows;

    Ok(Preview {
        count,
        truncated: is_truncated(count),
        ..Preview::default()
    })
}

/// The texts of a [`Review`].
struct Wording {
    title: String,
    summary: String,
    button: String,
}

impl Review {
    /// Returns `true` if the form in `fields` must be shown again instead of starting its action.
    pub(super) async fn objects_to(console: &Console, fields: &Fields) -> Result<bool> {
        let request = ActionRequest::parse(fields, console.privacy.show_payloads)?;
        if matches!(request.kind(), ActionKind::Pause | ActionKind::Retry) {
            return Ok(false);
        }
        Ok(Self::load(console, fields).await?.objection().is_some())
    }

    /// Returns the page that usually leads here.
    fn origin(&self) -> String {
        url(self.search().map_or("/sinks", |_| "/failures"), [])
    }

    fn is_submitted(&self) -> bool {
        self.params.get("request_id").is_some()
    }

    /// Explains why the submitted form has not started its action.
    fn objection(&self) -> Option<String> {
        if !self.is_submitted() {
            return None;
        }

        if let ActionRequest::Rows(request) = &self.request
            && let Some(reviewed) = request.reviewed.filter(|&count| self.preview.count > count)
        {
            return Some(format!(
                "Nothing was changed, because more deliveries match now than the {} that you \
                 reviewed. Confirm again to include them.",
                format_number(reviewed)
            ));
        }

        let lacks_approval = self.preview.needs_approval && self.params.get("approval").is_none();
        lacks_approval.then(|| {
            format!(
                "Nothing was changed, because this sends more than {APPROVAL_THRESHOLD} rows. \
                 Enter who has approved it, and confirm again."
            )
        })
    }

    fn search(&self) -> Option<&Search> {
        match &self.request {
            ActionRequest::Rows(request) => Some(&request.search),
            ActionRequest::Pause { .. } | ActionRequest::Resume { .. } => None,
        }
    }

    /// Returns the request as the form repeats it. The parsed search replaces the raw one, which
    /// turns an age such as `5m` into the cutoff that was previewed.
    fn hidden_params(&self) -> Fields {
        let params = self.params.filter(|name, _| !OWN_PARAMS.contains(&name));
        let Some(search) = self.search() else {
            return params;
        };

        let others = params.iter().filter(|(name, _)| !Search::is_param(name));
        let params: Fields = others.chain(search.params().iter()).collect();
        if self.preview.truncated || self.request.kind() == ActionKind::Retry {
            return params;
        }
        params.with("reviewed", &self.preview.count.to_string())
    }

    /// Returns the texts that describe this action and the number of deliveries it affects.
    fn wording(&self) -> Wording {
        let number = format_count(self.preview.count, self.preview.truncated);
        let (state, subject) = match &self.request {
            ActionRequest::Rows(request) => {
                let filter = request.search.filter();
                let outbox = request.search.params().get("outbox");
                (filter.state(), describe_selection(filter, outbox, None))
            }
            ActionRequest::Pause { sink, .. } | ActionRequest::Resume { sink, .. } => {
                (StateFilter::Backlog, format!("sink {sink}"))
            }
        };
        let subject = match &self.extent {
            Extent::Database => subject,
            Extent::Tenant(tenant) => format!("tenant {tenant}, {subject}"),
            Extent::AllTenants => format!("all tenants, {subject}"),
        };
        let [delivery, deliveries] = deliveries_name(state);
        let selected = counted(&number, delivery, deliveries);
        let rows = plural(&number, "backlog row");
        // Replaying what was already delivered sends duplicates, so it has its own wording.
        let is_delivered = state == StateFilter::Delivered;

        match self.request.kind() {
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
        // A sink's backlog can grow during the review, whereas a replay of one row is its own
        // canary.
        let is_useful = self.request.kind() == ActionKind::Resume || self.preview.count > 1;
        let is_default = is_useful && !self.is_submitted();
        let has_canary = is_default || self.params.get("canary").is_some();
        let max_rows = self.params.get("max_rows");
        let approval = self.params.get("approval");
        // A row limit can make the approval unnecessary.
        let asks_approval = ActionLimits::needs_approval(self.preview.count) || approval.is_some();

        html! {
            // A canary passes only a pause of all tenants.
            @if !matches!((&self.request, &self.extent), (ActionRequest::Resume { .. }, Extent::Tenant(_))) {
                label.checkbox {
                    input type="checkbox" name="canary" value="1" checked[has_canary];
                    " Send a canary first, and continue only if it is delivered"
                }
            }
            @if self.request.kind() == ActionKind::Replay || max_rows.is_some() {
                label { "Row limit"
                    input name="max_rows" value=[max_rows] inputmode="numeric" placeholder="all" size="8"
                        pattern="\\s*[1-9][0-9]{0,17}\\s*" title="A whole number, such as 10";
                }
            }
            @if asks_approval {
                label { "Approved by"
                    input name="approval" value=[approval] maxlength=(MAX_APPROVAL_CHARS) placeholder="ticket or name";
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
