//! What is done from the pages. An action goes on when its page is closed, can be stopped, and is written down.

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
use bson::DateTime;
use maud::{Markup, html};
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    Console,
    auth::Session,
    form::{Fields, url},
    rows::{row_link, selected_outboxes},
    view::{
        HttpError, View, badge, empty_state, format_count, json_response, relative_time, table,
    },
};
use crate::{
    admin::{
        AdminError, Date, invalid_arg,
        limits::{APPROVAL_THRESHOLD, Limits, parse_approval},
        replay::{Operation, Plan, SkipReason},
        sinks::{MAX_COUNT, pause, resume},
    },
    model::{lock::lock, route::RouteId},
    store::{
        DeadDelivery,
        audit_log::{AuditEntry, AuditResult},
        inspect::{Filter, StateFilter, parse},
        registry::Registry,
    },
};

/// For how long a page waits for an action to end, so that what is quick is shown as done.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How many dead letters are shown of those that are about to be sent or discarded.
const MAX_EXAMPLES: usize = 10;

/// How long a replay waits for the next delivery attempt before it reports its result.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The most dead letters that one action takes. It has them in memory, about 1 KB each, beside what this process delivers.
const MAX_ROWS: u32 = 20_000;

/// What goes on in this process, by the id of the action.
pub(super) type RunningActions = Mutex<HashMap<String, Arc<Progress>>>;

/// How far an action is.
#[derive(Default)]
pub(super) struct Progress {
    total: AtomicU64,
    done: AtomicU64,
    stop: CancellationToken,
}

/// Something that can be done.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ActionKind {
    Replay,
    Discard,
    Pause,
    Resume,
    Retry,
}

impl ActionKind {
    fn operation(self) -> Operation {
        if self == Self::Discard {
            Operation::Discard
        } else {
            Operation::Replay
        }
    }

    /// Whether this action is done to dead letters, and not to a sink.
    fn targets_dead_letters(self) -> bool {
        matches!(self, Self::Replay | Self::Discard)
    }

    fn from_fields(fields: &Fields) -> Result<Self, AdminError> {
        let kind = fields.parse_field("what", |text| match text {
            "replay" => Ok(Self::Replay),
            "discard" => Ok(Self::Discard),
            "pause" => Ok(Self::Pause),
            "resume" => Ok(Self::Resume),
            "retry" => Ok(Self::Retry),
            _ => Err("expected replay, discard, pause, resume or retry".into()),
        });
        kind?.ok_or_else(|| invalid_arg("what", "", "say what is to be done").into())
    }
}

/// The dead letters that something is to be done to. Who means all of them has to say so.
fn action_filter(fields: &Fields) -> Result<Filter, AdminError> {
    let is_selection = fields.get("only").is_some();
    if is_selection && fields.get("letter").is_none() {
        let problem = "No row is selected. Go back and select at least one.";
        return Err(AdminError::Failed(problem.into()));
    }
    let filter_keys = [
        "id",
        "letter",
        "sink",
        "label",
        "reason",
        "collection",
        "all",
    ];
    if filter_keys.iter().all(|name| fields.get(name).is_none()) {
        let problem = "This would mean every dead letter there is. Name rows, a sink, a label, a reason or a collection, or say all=1.";
        return Err(AdminError::Failed(problem.into()));
    }
    Ok(Filter {
        until: fields.parse_field("until", parse::timestamp)?,
        ..dead_letter_filter(fields)
    })
}

/// Builds a filter for dead letters from the request's fields.
pub(super) fn dead_letter_filter(fields: &Fields) -> Filter {
    let dead_letters: Vec<_> = fields.get_all("letter").map(parse_dead_letter).collect();
    let rows = dead_letters.iter().map(|(_, row, _)| row.as_str());
    Filter {
        ids: fields
            .get_all("id")
            .chain(rows)
            .map(str::to_owned)
            .collect(),
        dead_letters,
        state: Some(StateFilter::Dead),
        sink: fields.get_owned("sink"),
        labels: fields.get_all("label").map(str::to_owned).collect(),
        reason: fields.get_owned("reason"),
        ..Filter::default()
    }
}

/// Reads `<collection>|<row>|<sink>/<label>`. A text that is something else fits no dead letter.
fn parse_dead_letter(text: &str) -> (String, String, RouteId) {
    let (collection, text) = text.split_once('|').unwrap_or_default();
    let (row, route) = text.rsplit_once('|').unwrap_or_default();
    let route = RouteId::parse(route).unwrap_or_else(|| RouteId::new("", ""));
    (collection.to_owned(), row.to_owned(), route)
}

fn parse_limits(fields: &Fields) -> Result<Limits, AdminError> {
    let parse_count = |text: &str| {
        let number = text.parse().ok().filter(|&number: &u64| number > 0);
        number.ok_or_else(|| "expected a number, at least 1".to_owned())
    };
    Ok(Limits {
        max_rows: fields.parse_field("most", parse_count)?,
        canary: fields.get("canary").is_some(),
        approval: fields.parse_field("approval", parse_approval)?,
        ..Limits::default()
    })
}

/// What an action is about, in words.
fn describe_subject(fields: &Fields) -> String {
    let Filter {
        ids,
        dead_letters: letters,
        ..
    } = dead_letter_filter(fields);
    let rows = match (letters.as_slice(), ids.as_slice()) {
        ([], []) => None,
        ([], [id]) => Some(format!("row {id}")),
        ([], ids) => Some(format!("{} rows", ids.len())),
        ([(_, row, route)], _) => Some(format!("row {row} to {route}")),
        (letters, _) => Some(format!("{} dead letters", letters.len())),
    };
    let filters = ["sink", "label", "collection", "reason"].into_iter();
    let filters = filters.filter_map(|name| Some(format!("{name} {}", fields.get(name)?)));
    let parts: Vec<String> = rows.into_iter().chain(filters).collect();
    if parts.is_empty() {
        "everything".into()
    } else {
        parts.join(", ")
    }
}

/// Begins an action, or stops one that goes on.
pub(super) async fn handle_action(
    State(console): State<Arc<Console>>,
    session: Session,
    uri: Uri,
    headers: HeaderMap,
    fields: Fields,
) -> Response {
    let result = match session.authorize_write(&headers, &fields) {
        Ok(user) if fields.get("stop").is_some() => stop(&console, user, &fields),
        Ok(user) => start(&console, user, fields).await.map_err(HttpError::from),
        Err(refusal) => Err(refusal),
    };
    let is_json = uri.path().starts_with("/api/");
    match result {
        Ok(id) if is_json => json_response(&json!({ "id": id })),
        Ok(id) => Redirect::to(&url("/actions", [("id", id.as_str())])).into_response(),
        Err(refusal) if is_json => refusal.into_json(),
        Err(refusal) => refusal.into_response(),
    }
}

fn stop(console: &Console, user: &str, fields: &Fields) -> Result<String, HttpError> {
    let id = fields.get_owned("stop").unwrap_or_default();
    let Some(progress) = lock(&console.running).get(&id).cloned() else {
        let reason = "This action does not go on here. It has ended, or another replica does it.";
        return Err(HttpError::new(StatusCode::CONFLICT, reason));
    };
    progress.stop.cancel();
    tracing::info!(user, id, "console: stopped");
    Ok(id)
}

/// Writes down what is done before it is.
async fn start(console: &Arc<Console>, user: &str, fields: Fields) -> Result<String, AdminError> {
    let kind = ActionKind::from_fields(&fields)?;
    let action = AuditEntry {
        id: Uuid::now_v7().simple().to_string(),
        actor: user.to_owned(),
        action: fields.get_owned("what").unwrap_or_default(),
        subject: describe_subject(&fields),
        at: DateTime::now(),
        result: None,
    };
    console.audit_log.begin(&action).await?;
    let (id, progress) = (action.id.clone(), Arc::new(Progress::default()));
    lock(&console.running).insert(id.clone(), progress.clone());
    let task = tokio::spawn(execute(console.clone(), action, kind, fields, progress));
    // It goes on after that.
    let _ = timeout(RESPONSE_TIMEOUT, task).await;
    Ok(id)
}

async fn execute(
    console: Arc<Console>,
    action: AuditEntry,
    kind: ActionKind,
    fields: Fields,
    progress: Arc<Progress>,
) {
    let result = match kind {
        ActionKind::Replay | ActionKind::Discard | ActionKind::Retry => {
            apply(&console, kind, &fields, &progress).await
        }
        ActionKind::Pause => pause_sink(&console, &fields).await,
        ActionKind::Resume => resume_sink(&console, &fields, &progress).await,
    };
    let completion = AuditResult {
        at: DateTime::now(),
        affected: progress.done.load(Ordering::Relaxed),
        has_failed: result.is_err(),
        outcome: result.unwrap_or_else(|error| error.to_string()),
    };
    let (id, user, kind) = (&action.id, action.actor, action.action);
    let (subject, done, outcome) = (action.subject, completion.affected, &completion.outcome);
    tracing::info!(user, kind, subject, done, "console: {outcome}");
    if let Err(error) = console.audit_log.end(id, &completion).await {
        tracing::warn!(id, "console: {error}");
    }
    lock(&console.running).remove(id);
    console.invalidate_caches().await;
}

/// Runs a replay, discard or retry and describes its result.
async fn apply(
    console: &Console,
    kind: ActionKind,
    fields: &Fields,
    progress: &Progress,
) -> Result<String, AdminError> {
    let outboxes = console.outboxes().await?;
    let mut filter = Filter {
        limit: MAX_ROWS,
        ..action_filter(fields)?
    };
    if kind == ActionKind::Retry {
        filter.state = Some(StateFilter::Retrying);
    }
    let limits = if kind == ActionKind::Replay {
        parse_limits(fields)?
    } else {
        Limits::default()
    };
    let collections = selected_outboxes(&outboxes, fields);
    let mut plan = Plan::new(kind.operation(), &console.database, collections, filter).await?;
    progress
        .total
        .store(plan.summary.remaining, Ordering::Relaxed);
    let mut skipped = BTreeMap::<String, u64>::new();
    let report = |_: &str, _: &RouteId, reason: Option<&SkipReason>| {
        progress.done.fetch_add(1, Ordering::Relaxed);
        if let Some(reason) = reason {
            *skipped
                .entry(format!("were skipped: {reason}"))
                .or_default() += 1;
        }
    };
    let result = plan.run(&limits, false, &progress.stop, report).await;
    let summary = &plan.summary;
    progress.done.store(summary.deliveries, Ordering::Relaxed);
    result?;

    let warnings = plan.warnings().await?;
    let mut counts = match kind {
        ActionKind::Discard => vec![(summary.deliveries, "were discarded")],
        ActionKind::Retry => vec![(summary.deliveries, "are tried now")],
        _ => {
            let timeout = if warnings.is_empty() {
                IDLE_TIMEOUT
            } else {
                Duration::ZERO
            };
            let outcomes = plan.outcomes(timeout, &progress.stop).await?;
            vec![
                (outcomes.delivered, "arrived"),
                (outcomes.retrying, "failed again, and are tried later"),
                (outcomes.dead, "are dead again"),
                (outcomes.outstanding, "wait to be sent"),
            ]
        }
    };
    counts.extend(
        skipped
            .iter()
            .map(|(reason, number)| (*number, reason.as_str())),
    );
    counts.push((summary.remaining, "were left as they were"));
    counts.retain(|(number, _)| *number > 0);
    let parts = counts
        .iter()
        .map(|(number, text)| format!("{} {text}", format_count(*number, false)));
    let mut parts: Vec<String> = parts.chain(warnings).collect();
    if summary.truncated {
        let max = format_count(MAX_ROWS.into(), false);
        parts.push(format!(
            "one action covers at most {max} rows; for the others, do it again or narrow the search"
        ));
    }
    if parts.is_empty() {
        return Ok("no delivery matched".into());
    }
    Ok(parts.join("; "))
}

async fn pause_sink(console: &Console, fields: &Fields) -> Result<String, AdminError> {
    let (sink, reason) = (fields.get("sink"), fields.get("reason"));
    let reason = reason.unwrap_or("by an operator");
    let (pause, is_new) = pause(&console.database, sink.unwrap_or_default(), reason).await?;
    Ok(if is_new {
        "it is paused: replicas stop within some seconds".into()
    } else {
        format!("it was paused already: {}", pause.reason)
    })
}

async fn resume_sink(
    console: &Console,
    fields: &Fields,
    progress: &Progress,
) -> Result<String, AdminError> {
    let field = |name| fields.get(name).unwrap_or_default();
    let (sink, circuit, limits) = (field("sink"), field("circuit"), parse_limits(fields)?);
    let outboxes = console.outboxes().await?;
    let is_resumed = resume(&outboxes, sink, circuit, &limits, &progress.stop).await?;
    Ok(if is_resumed {
        "it is resumed: replicas begin within some seconds".into()
    } else {
        "it was not paused".into()
    })
}

/// What would be done, so that somebody can look at it before it is.
pub(super) struct Review {
    kind: ActionKind,
    params: Fields,
    count: u64,
    truncated: bool,
    examples: Vec<(String, DeadDelivery)>,
    warnings: Vec<String>,
}

impl View for Review {
    const PAGE: &str = "/actions";

    async fn load(console: &Console, fields: &Fields) -> Result<Self, AdminError> {
        let mut review = Self {
            kind: ActionKind::from_fields(fields)?,
            params: fields.clone(),
            count: 0,
            truncated: false,
            examples: Vec::new(),
            warnings: Vec::new(),
        };
        if !review.kind.targets_dead_letters() {
            let (status, name) = (console.status().await?, fields.get("sink"));
            let sinks = status.sinks.iter();
            for sink in sinks.filter(|sink| Some(sink.sink.as_str()) == name) {
                review.count += sink.outstanding;
                review.truncated |= sink.outstanding_more;
            }
            return Ok(review);
        }
        let outboxes = console.outboxes().await?;
        let collections = selected_outboxes(&outboxes, fields);
        // Dead letters that come while somebody reads this page are left alone.
        let now = Registry::new(&console.database).load().await?.now();
        review.params = fields.with("until", &Date(now + 1).to_string());
        let limit = u32::try_from(MAX_COUNT).unwrap_or(u32::MAX);
        let filter = Filter {
            limit,
            ..action_filter(&review.params)?
        };
        let plan = Plan::new(
            review.kind.operation(),
            &console.database,
            collections,
            filter,
        )
        .await?;
        (review.count, review.truncated) = (plan.summary.remaining, plan.summary.truncated);
        let examples = plan.dead_letters().take(MAX_EXAMPLES);
        review.examples = examples
            .map(|(id, dead)| (id.to_owned(), dead.clone()))
            .collect();
        review.warnings = plan.warnings().await?;
        Ok(review)
    }

    fn title(&self) -> String {
        match self.kind {
            ActionKind::Replay => "Send again?",
            ActionKind::Discard => "Discard for good?",
            ActionKind::Pause => "Pause?",
            ActionKind::Resume => "Resume?",
            ActionKind::Retry => "Try now?",
        }
        .into()
    }

    fn to_json(&self) -> Value {
        json!({ "number": self.count, "more": self.truncated, "examples": self.examples, "notes": self.warnings })
    }

    fn render(&self, session: &Session) -> Markup {
        let number = format_count(self.count, self.truncated);
        let subject = describe_subject(&self.params);
        let summary = match self.kind {
            ActionKind::Replay => {
                format!("{number} dead letters are sent to their sinks again: {subject}.")
            }
            ActionKind::Discard => format!(
                "{number} dead letters are deleted, and nobody can send them any more: {subject}."
            ),
            ActionKind::Pause => format!(
                "Nothing is sent to it any more, and {number} rows are kept for it: {subject}."
            ),
            ActionKind::Resume => {
                format!("{number} rows wait for it, and are sent at once: {subject}.")
            }
            ActionKind::Retry => format!(
                "{number} rows wait for it. Those that have failed are tried now, and not when their next attempt is due: {subject}."
            ),
        };
        let params = self.params.iter().filter(|(name, _)| *name != "only");
        html! {
            p.lead { (summary) }
            @for warning in &self.warnings { p.problem { (warning) } }
            @if self.count == 0 && self.kind.targets_dead_letters() {
                (empty_state("Nothing fits any more."))
            } @else if session.can_write {
                form.card method="post" action="/act" {
                    (session.csrf_input())
                    (hidden_inputs(params))
                    @if matches!(self.kind, ActionKind::Replay | ActionKind::Resume) { (self.limit_inputs()) }
                    button.main.danger[self.kind == ActionKind::Discard] { (self.submit_label()) }
                    " " a.button href=(session.referer.as_deref().unwrap_or("/failures")) { "Leave it" }
                }
            } @else {
                p { "To do this takes a token with the right to act." }
            }
            @if !self.examples.is_empty() {
                h2 { "Such as" }
                (table(&["Row", "Sink and label", "Given up", "Why"], self.examples.iter().map(example_cells)))
            }
        }
    }
}

impl Review {
    fn submit_label(&self) -> String {
        let number = format_count(self.count, self.truncated);
        match self.kind {
            ActionKind::Replay => format!("Send {number} again"),
            ActionKind::Discard => format!("Discard {number} for good"),
            ActionKind::Pause => "Pause".into(),
            ActionKind::Resume => "Resume".into(),
            ActionKind::Retry => "Try now".into(),
        }
    }

    fn limit_inputs(&self) -> Markup {
        html! {
            label.check {
                input type="checkbox" name="canary" value="1" checked[self.count > 1];
                " Send one first, and the rest only if that arrives"
            }
            @if self.kind == ActionKind::Replay {
                label { "At most" input name="most" inputmode="numeric" placeholder="all" size="8"; }
            }
            @if self.count > APPROVAL_THRESHOLD {
                label { "Approved by"
                    input name="approval" required placeholder="a ticket, or a name" pattern="\\S+" title="One word, such as OPS-17";
                }
                p.hint { "More than " (APPROVAL_THRESHOLD) " rows take an approval. It is written down." }
            }
        }
    }
}

fn example_cells((id, dead): &(String, DeadDelivery)) -> Vec<Markup> {
    vec![
        row_link(id),
        html! { (dead.route) },
        relative_time(dead.at),
        html! { (dead.error) },
    ]
}

/// Fields that a form carries without showing them.
pub(super) fn hidden_inputs<'a>(fields: impl IntoIterator<Item = (&'a str, &'a str)>) -> Markup {
    html! {
        @for (name, value) in fields { input type="hidden" name=(name) value=(value); }
    }
}

/// What operators did, the newest first; or one action.
pub(super) struct Actions(Vec<(AuditEntry, Option<Arc<Progress>>)>);

impl View for Actions {
    const PAGE: &str = "/actions";

    async fn load(console: &Console, fields: &Fields) -> Result<Self, AdminError> {
        let actions = console.audit_log.list(fields.get("id")).await?;
        let running = lock(&console.running);
        let progress = |action: AuditEntry| {
            let progress = running.get(&action.id).cloned();
            (action, progress)
        };
        Ok(Self(actions.into_iter().map(progress).collect()))
    }

    fn refresh_secs(&self) -> Option<u32> {
        let is_running = self.0.iter().any(|(_, progress)| progress.is_some());
        Some(if is_running { 1 } else { 10 })
    }

    fn to_json(&self) -> Value {
        let action = |(action, progress): &(AuditEntry, Option<Arc<Progress>>)| {
            let completion = action.result.as_ref();
            json!({
                "id": action.id,
                "who": action.actor,
                "what": action.action,
                "subject": action.subject,
                "at": Date::from(action.at),
                "goesOn": progress.is_some(),
                "endedAt": completion.map(|completion| Date::from(completion.at)),
                "done": completion.map(|completion| completion.affected),
                "outcome": completion.map(|completion| &completion.outcome),
                "failed": completion.map(|completion| completion.has_failed),
            })
        };
        self.0.iter().map(action).collect()
    }

    fn render(&self, session: &Session) -> Markup {
        let cells = |(action, progress): &(AuditEntry, Option<Arc<Progress>>)| {
            vec![
                relative_time(action.at.into()),
                html! { (action.actor) },
                html! { (action.action) },
                html! { (action.subject) },
                match (progress, &action.result) {
                    (Some(progress), _) => render_progress(action, progress, session),
                    (None, Some(completion)) => html! {
                        (badge(if completion.has_failed { "bad" } else { "good" }, if completion.has_failed { "failed" } else { "done" }))
                        " " (completion.outcome)
                    },
                    (None, None) => {
                        html! { "It goes on in another replica, or its program was stopped." }
                    }
                },
            ]
        };
        html! {
            @if self.0.is_empty() {
                (empty_state("Nobody has done anything from here in the last three months."))
            } @else {
                (table(&["When", "Who", "What", "To what", "Result"], self.0.iter().map(cells)))
            }
        }
    }
}

fn render_progress(action: &AuditEntry, progress: &Progress, session: &Session) -> Markup {
    let [done, total] =
        [&progress.done, &progress.total].map(|number| number.load(Ordering::Relaxed));
    html! {
        @if total > 0 {
            progress value=(done) max=(total) {}
            " " (format_count(done, false)) " of " (format_count(total, false))
        } @else { "It has begun." }
        @if session.can_write {
            form.line method="post" action="/act" {
                (session.csrf_input())
                (hidden_inputs([("stop", action.id.as_str())]))
                button { "Stop" }
            }
        }
    }
}
