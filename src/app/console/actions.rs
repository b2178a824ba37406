//! Operator actions. Each runs as a cancellable background task and is recorded in the audit log.
//!
//! A *delivery* is one event on its way to one sink. Replay, discard and retry apply to the
//! deliveries that a search selects. Pause and resume apply to a whole sink.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::{
    extract::State,
    http::{HeaderMap, StatusCode, Uri},
    response::{IntoResponse, Redirect, Response},
};
use clap::ValueEnum;
use maud::{Markup, html};
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{
    Console,
    auth::Session,
    form::{Fields, url},
    response::{HttpError, json_response},
    search::Search,
    view::{View, badge, empty_state, format_count, relative_time, table},
};
use crate::{
    admin::{
        Date, Operator,
        audit_log::{AuditEntry, AuditResult},
        invalid_arg,
        limits::{ActionLimits, parse_approval},
        replay::{Plan, RowAction, SkipReason},
        sinks::{pause, resume},
    },
    app::outboxes::Outboxes,
    error::{Error, Result},
    model::route::RouteId,
    store::inspect::{RowQuery, StateFilter},
    util::lock::lock,
};

/// How long a request waits for its action, so that quick actions appear as already finished.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a replay waits for the next delivery attempt before it reports its result.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The row limit of one action. Selected rows are held in memory, at about 1 KB each.
const MAX_ROWS: u32 = 20_000;

/// The actions running in this process, by id.
pub(super) type RunningActions = Mutex<HashMap<String, Arc<Progress>>>;

#[derive(Default)]
pub(super) struct Progress {
    total: AtomicU64,
    done: AtomicU64,
    stop: CancellationToken,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum ActionKind {
    Replay,
    Discard,
    Pause,
    Resume,
    Retry,
}

impl ActionKind {
    pub(super) fn targets_rows(self) -> bool {
        matches!(self, Self::Replay | Self::Discard | Self::Retry)
    }

    /// Returns `true` if a request for this action may have the parameter `name`.
    fn accepts(self, name: &str) -> bool {
        match name {
            "action" | "all" | "csrf_token" | "selection" => true,
            "approval" | "canary" | "max_rows" => matches!(self, Self::Replay | Self::Resume),
            "circuit" => self == Self::Resume,
            // Every confirmation form includes `state`.
            "reason" | "sink" | "state" => true,
            _ => self.targets_rows() && Search::is_param(name),
        }
    }

    pub(super) fn from_fields(fields: &Fields) -> Result<Self> {
        let expected = "expected replay, discard, pause, resume or retry";
        let parse = |text: &str| Self::from_str(text, false).map_err(|_| expected.to_owned());
        fields
            .parse_field("action", parse)?
            .ok_or_else(|| invalid_arg("action", "", "this parameter is required"))
    }
}

/// Parses the form `fields` into the search for the rows that an action applies to. Fails if the
/// action could affect more rows than intended: matching all rows in a state requires `all`.
pub(super) fn parse_search(console: &Console, kind: ActionKind, fields: &Fields) -> Result<Search> {
    // Ignoring a misspelled filter or an unsupported limit would widen the action.
    if let Some((name, _)) = fields.iter().find(|(name, _)| !kind.accepts(name)) {
        let problem = "this action has no such parameter; see docs/operations/console.md";
        return Err(invalid_arg(name, "", problem));
    }

    // The states that the action accepts. The first one is the default.
    let states: &[&str] = match kind {
        ActionKind::Replay => &["dead", "skipped", "delivered"],
        ActionKind::Retry => &["retrying", "pending", "backlog"],
        ActionKind::Discard => &[
            "dead",
            "backlog",
            "pending",
            "retrying",
            "scheduled",
            "skipped",
            "unreadable",
        ],
        // These select no rows, so the state is only a placeholder for `Search::parse`.
        ActionKind::Pause | ActionKind::Resume => &["dead"],
    };
    let search = Search::parse(fields, Some(states[0]), console.privacy.show_payloads)?;
    if !kind.targets_rows() {
        return Ok(search);
    }

    if let Some(state) = fields.get("state").filter(|state| !states.contains(state)) {
        let expected = format!("expected {} for this action", states.join(" or "));
        return Err(invalid_arg("state", state, expected));
    }
    // A form with checkboxes sends `selection`, and one `dead_letter` for each ticked box. With
    // none ticked, the search would match every row in the list.
    if fields.get("selection").is_some() && fields.get("dead_letter").is_none() {
        let problem = "No rows are selected. Go back and select at least one.";
        return Err(Error::action_failed(problem));
    }
    // No cutoff keeps a filter from matching rows that are scheduled after the preview.
    if search.filter().state() == StateFilter::Scheduled && search.filter().ids.is_empty() {
        return Err(invalid_arg(
            "state",
            "scheduled",
            "this state requires row ids",
        ));
    }
    // A search is specific if it filters by more than state and time.
    if !search.is_specific() && fields.get("all").is_none() {
        let problem = "A filter is required. Specify row ids, a sink, an event, a reason, a key or an outbox, or pass all=1 to match all rows in the state.";
        return Err(Error::action_failed(problem));
    }

    Ok(search)
}

/// Returns the singular and the plural noun for the deliveries that `search` selects.
pub(super) fn deliveries_name(search: &Search) -> [&'static str; 2] {
    match search.filter().state() {
        StateFilter::Skipped => ["skipped delivery", "skipped deliveries"],
        StateFilter::Delivered => ["delivered message", "delivered messages"],
        StateFilter::Retrying => ["retrying delivery", "retrying deliveries"],
        StateFilter::Pending => ["pending delivery", "pending deliveries"],
        StateFilter::Backlog => ["delivery in the backlog", "deliveries in the backlog"],
        StateFilter::Scheduled => ["scheduled delivery", "scheduled deliveries"],
        StateFilter::Unreadable => [
            "delivery of an unreadable row",
            "deliveries of unreadable rows",
        ],
        _ => ["dead letter", "dead letters"],
    }
}

fn parse_limits(fields: &Fields) -> Result<ActionLimits> {
    let parse_count = |text: &str| match text.parse() {
        Ok(count @ 1..) => Ok(count),
        _ => Err("expected a positive integer".to_owned()),
    };
    Ok(ActionLimits {
        max_rows: fields.parse_field("max_rows", parse_count)?,
        canary: fields.get("canary").is_some(),
        approval: fields.parse_field("approval", parse_approval)?,
        ..ActionLimits::default()
    })
}

/// Describes the target of an action, for the audit log and the confirmation page.
pub(super) fn describe_subject(search: &Search) -> String {
    let mut parts = search.describe();
    if !search.is_specific() {
        let [_, deliveries] = deliveries_name(search);
        parts.insert(0, format!("all {deliveries}"));
    }
    parts.join(", ")
}

/// Starts an action, or cancels the one whose id is in the `stop` field.
pub(super) async fn handle_action(
    State(console): State<Arc<Console>>,
    session: Session,
    uri: Uri,
    headers: HeaderMap,
    fields: Fields,
) -> Response {
    let result = match session.authorize_write(&headers, &fields) {
        Ok(user) if fields.get("stop").is_some() => stop(&console, user, &fields),
        Ok(user) => start(console, user, fields).await.map_err(HttpError::from),
        Err(error) => Err(error),
    };

    let is_json = uri.path().starts_with("/api/");
    match result {
        Ok(id) if is_json => json_response(&json!({ "id": id })),
        Ok(id) => Redirect::to(&url("/actions", [("id", id.as_str())])).into_response(),
        Err(error) if is_json => error.into_json(),
        Err(error) => error.into_response(),
    }
}

fn stop(console: &Console, user: &str, fields: &Fields) -> Result<String, HttpError> {
    let id = fields.get_owned("stop").unwrap_or_default();
    let Some(progress) = lock(&console.running).get(&id).cloned() else {
        let reason = "This action has already finished or is running on another instance.";
        return Err(HttpError::new(StatusCode::CONFLICT, reason));
    };

    progress.stop.cancel();
    tracing::info!(user, id, "console action cancelled");
    Ok(id)
}

/// Records the action in the audit log, then spawns it. Returns its id.
async fn start(console: Arc<Console>, user: &str, fields: Fields) -> Result<String> {
    let kind = ActionKind::from_fields(&fields)?;
    let mut search = parse_search(&console, kind, &fields)?;
    if kind.targets_rows() {
        search = search.resolve(&*console.outboxes().await?)?;
    }

    let name = fields.get("action").unwrap_or_default();
    let action = AuditEntry::new(user, name, &describe_subject(&search));
    console.audit_log.begin(&action).await?;

    let id = action.id.clone();
    let progress = Arc::new(Progress::default());
    lock(&console.running).insert(id.clone(), progress.clone());

    let task = tokio::spawn(execute(console, action, kind, search, fields, progress));
    // The task keeps running after the timeout.
    let _ = timeout(RESPONSE_TIMEOUT, task).await;
    Ok(id)
}

/// Runs an action to its end, and records the result in the log and the audit log.
///
/// `action` is the audit entry that `start` has written, and `fields` is the submitted form.
async fn execute(
    console: Arc<Console>,
    action: AuditEntry,
    kind: ActionKind,
    search: Search,
    fields: Fields,
    progress: Arc<Progress>,
) {
    let result = match kind {
        ActionKind::Replay | ActionKind::Discard | ActionKind::Retry => {
            apply(&console, kind, &search, &fields, &progress).await
        }
        ActionKind::Pause => pause_sink(&console, &fields).await,
        ActionKind::Resume => resume_sink(&console, &fields, &progress).await,
    };

    let completion = AuditResult::new(progress.done.load(Ordering::Relaxed), result);
    let id = &action.id;
    tracing::info!(
        user = action.actor,
        kind = action.action,
        subject = action.subject,
        affected = completion.affected,
        outcome = completion.outcome,
        "console action finished"
    );

    if let Err(error) = console.audit_log.end(id, &completion).await {
        tracing::warn!(id, %error, "failed to record action result in audit log");
    }

    // The action can no longer be cancelled. Drop the cached status, so that the next page shows
    // its effect.
    lock(&console.running).remove(id);
    console.status.invalidate().await;
}

/// Plans an action on up to `limit` rows.
pub(super) async fn select<'a>(
    console: &Console,
    outboxes: &'a Outboxes,
    kind: ActionKind,
    search: &Search,
    limit: u32,
) -> Result<Plan<'a>> {
    let operator = Operator {
        outboxes: search.outboxes(outboxes),
        ..outboxes.operator()
    };
    let filter = RowQuery {
        limit,
        ..search.filter().clone()
    };
    let filter = console.privacy.resolve(operator.outboxes, &filter).await?;
    let operation = match kind {
        ActionKind::Discard => RowAction::Discard,
        _ => RowAction::Replay,
    };

    Plan::new(operator, operation, filter).await
}

/// Runs a replay, discard or retry and describes its result.
async fn apply(
    console: &Console,
    kind: ActionKind,
    search: &Search,
    fields: &Fields,
    progress: &Progress,
) -> Result<String> {
    let outboxes = console.outboxes().await?;
    let limits = parse_limits(fields)?;
    // The plan holds the deliveries that `search` selects. Nothing changes until `plan.run`, which
    // counts the changed ones in `summary.deliveries` and the others in `summary.skipped`.
    let mut plan = select(console, &outboxes, kind, search, MAX_ROWS).await?;
    // Warns if replayed events will arrive after later events of their keys. It must be computed
    // before the plan changes the rows.
    let order_warning = plan.order_warning().await;
    progress.total.store(plan.selected, Ordering::Relaxed);

    // The plan calls `report` for each delivery, with a reason if it left the delivery unchanged.
    let mut skipped = BTreeMap::<String, u64>::new();
    let report = |_: &str, _: &RouteId, reason: Option<&SkipReason>| {
        progress.done.fetch_add(1, Ordering::Relaxed);
        if let Some(reason) = reason {
            *skipped.entry(format!("unchanged: {reason}")).or_default() += 1;
        }
    };

    // `false` means that this is no dry run. The actor is `None`, because `start` has already
    // written the audit entry.
    let result = plan.run(&limits, false, None, &progress.stop, report).await;
    progress
        .done
        .store(plan.summary.deliveries, Ordering::Relaxed);
    result?;

    // Summarize the result as a list of the non-zero counts, followed by the warnings. For a
    // replay, `count_results` first waits for the next attempt of each delivery. A warning means
    // that a sink is paused or has no relay, so there would be no attempt to wait for.
    let warnings = plan.warnings().await?;
    let mut counts = count_results(kind, &plan, warnings.is_empty(), &progress.stop).await?;
    counts.extend(skipped.iter().map(|(text, count)| (*count, text.as_str())));
    // A limit or a cancellation may have stopped the plan early.
    let unreached = plan.selected - plan.summary.deliveries - plan.summary.skipped;
    counts.push((unreached, "remaining"));

    let mut parts: Vec<String> = counts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, text)| format!("{} {text}", format_count(*count, false)))
        .chain(warnings)
        .chain(order_warning)
        .collect();
    if plan.summary.truncated {
        let max = format_count(MAX_ROWS.into(), false);
        parts.push(format!(
            "more remain beyond the limit of {max} rows; repeat the action or narrow the filter"
        ));
    }

    Ok(if !parts.is_empty() {
        parts.join("; ")
    } else if kind == ActionKind::Retry && !plan.retried_sinks.is_empty() {
        // No row has changed, but the plan has asked the sinks themselves to end their backoff.
        "a sink that is backing off retries within a few seconds".into()
    } else {
        "no matching deliveries".into()
    })
}

/// Counts what became of the deliveries that `plan` changed. With `should_wait`, a replay first
/// waits for their next attempt.
async fn count_results(
    kind: ActionKind,
    plan: &Plan<'_>,
    should_wait: bool,
    stop: &CancellationToken,
) -> Result<Vec<(u64, &'static str)>> {
    let changed = plan.summary.deliveries;
    Ok(match kind {
        ActionKind::Discard => vec![(changed, "discarded")],
        ActionKind::Retry => vec![(changed, "scheduled for immediate retry")],
        _ => {
            let timeout = if should_wait {
                IDLE_TIMEOUT
            } else {
                Duration::ZERO
            };
            let outcomes = plan.outcomes(timeout, stop).await?;
            vec![
                (outcomes.delivered, "delivered"),
                (outcomes.retrying, "failed and will be retried"),
                (outcomes.dead, "dead-lettered again"),
                (outcomes.skipped, "skipped again"),
                (outcomes.pending, "still pending"),
            ]
        }
    })
}

async fn pause_sink(console: &Console, fields: &Fields) -> Result<String> {
    let sink = fields.get("sink").unwrap_or_default();
    let reason = fields.get("reason").unwrap_or("paused by an operator");
    let (pause, is_new) = pause(&console.database, sink, reason, false, None).await?;

    Ok(if is_new {
        "sink paused; instances stop delivering within a few seconds".into()
    } else {
        format!("sink was already paused: {}", pause.reason)
    })
}

async fn resume_sink(console: &Console, fields: &Fields, progress: &Progress) -> Result<String> {
    let sink = fields.get("sink").unwrap_or_default();
    let circuit = fields.get("circuit").unwrap_or_default();
    let limits = parse_limits(fields)?;

    let outboxes = console.outboxes().await?;
    let is_resumed = resume(
        outboxes.operator(),
        sink,
        circuit,
        &limits,
        None,
        &progress.stop,
    )
    .await?;
    Ok(if is_resumed {
        "sink resumed; instances start delivering within a few seconds".into()
    } else {
        "sink was not paused".into()
    })
}

/// The audit log, newest first, or the single entry selected by `id`.
pub(super) struct Actions(Vec<ListedAction>);

/// An entry of the audit log, with its progress if it is running in this process.
type ListedAction = (AuditEntry, Option<Arc<Progress>>);

impl View for Actions {
    const PAGE: &str = "/actions";

    async fn load(console: &Console, fields: &Fields) -> Result<Self> {
        let actions = console.audit_log.list(fields.get("id")).await?;
        let actions = console.privacy.apply(actions);

        let running = lock(&console.running);
        let with_progress = |action: AuditEntry| {
            let progress = running.get(&action.id).cloned();
            (action, progress)
        };
        Ok(Self(actions.into_iter().map(with_progress).collect()))
    }

    fn refresh_secs(&self) -> Option<u32> {
        let is_running = self.0.iter().any(|(_, progress)| progress.is_some());
        Some(if is_running { 1 } else { 10 })
    }

    fn to_json(&self) -> Value {
        let action = |(action, progress): &ListedAction| {
            let completion = action.result.as_ref();
            json!({
                "id": action.id,
                "actor": action.actor,
                "action": action.action,
                "subject": action.subject,
                "at": Date::from(action.at),
                "running": progress.is_some(),
                "endedAt": completion.map(|completion| Date::from(completion.at)),
                "affected": completion.map(|completion| completion.affected),
                "outcome": completion.map(|completion| &completion.outcome),
                "failed": completion.map(|completion| completion.has_failed),
            })
        };
        self.0.iter().map(action).collect()
    }

    fn render(&self, session: &Session) -> Markup {
        let cells = |(action, progress): &ListedAction| {
            vec![
                relative_time(action.at.into()),
                html! { (action.actor) },
                html! { (action.action) },
                html! { (action.subject) },
                match (progress, &action.result) {
                    (Some(progress), _) => render_progress(action, progress, session),
                    (None, Some(completion)) => html! {
                        @if completion.has_failed { (badge("bad", "failed")) } @else { (badge("good", "completed")) }
                        " " (completion.outcome)
                    },
                    (None, None) => {
                        html! { "Running in another process, or interrupted." }
                    }
                },
            ]
        };

        html! {
            @if self.0.is_empty() {
                (empty_state("No actions in the last 90 days."))
            } @else {
                (table(&["Started", "User", "Action", "Target", "Result"], self.0.iter().map(cells)))
                div.actions { a.button href="/" { "Back to overview" } }
            }
        }
    }
}

fn render_progress(action: &AuditEntry, progress: &Progress, session: &Session) -> Markup {
    let done = progress.done.load(Ordering::Relaxed);
    let total = progress.total.load(Ordering::Relaxed);

    html! {
        @if total > 0 {
            progress value=(done) max=(total) {}
            " " (format_count(done, false)) " of " (format_count(total, false))
        } @else { "Running…" }
        @if session.can_write {
            form.inline-form method="post" action="/actions" {
                (session.action_inputs([("stop", action.id.as_str())]))
                button { "Stop" }
            }
        }
    }
}
