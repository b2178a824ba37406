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
    auth::Visitor,
    form::{Fields, address},
    rows::{link, narrowed},
    view::{Refusal, View, ago, answer, badge, count, nothing, table},
};
use crate::{
    admin::{
        Date, Problem,
        limits::{HARD_ROWS, Limits, approval},
        refuse,
        replay::{Operation, Plan, SkipReason},
        sinks::{MOST, pause, resume},
    },
    model::{lock::locked, route::RouteId},
    store::{
        Dead,
        audit_log::{Action, Ended},
        inspect::{Filter, StateFilter, parse},
        registry::Registry,
    },
};

/// For how long a page waits for an action to end, so that what is quick is shown as done.
const QUICK: Duration = Duration::from_secs(1);

/// How many dead letters are shown of those that are about to be sent or discarded.
const EXAMPLES: usize = 10;

/// How long a replay waits for the next delivery attempt before it reports its result.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The most dead letters that one action takes. It has them in memory, about 1 KB each, beside what this process delivers.
const AT_ONCE: u32 = 20_000;

/// What goes on in this process, by the id of the action.
pub(super) type Running = Mutex<HashMap<String, Arc<Progress>>>;

/// How far an action is.
#[derive(Default)]
pub(super) struct Progress {
    total: AtomicU64,
    done: AtomicU64,
    stop: CancellationToken,
}

/// Something that can be done.
#[derive(Clone, Copy, PartialEq, Eq)]
enum What {
    Replay,
    Discard,
    Pause,
    Resume,
    Retry,
}

impl What {
    fn operation(self) -> Operation {
        if self == Self::Discard {
            Operation::Discard
        } else {
            Operation::Replay
        }
    }

    /// Whether this action is done to dead letters, and not to a sink.
    fn is_about_dead(self) -> bool {
        matches!(self, Self::Replay | Self::Discard)
    }

    fn read(fields: &Fields) -> Result<Self, Problem> {
        let what = fields.read("what", |text| match text {
            "replay" => Ok(Self::Replay),
            "discard" => Ok(Self::Discard),
            "pause" => Ok(Self::Pause),
            "resume" => Ok(Self::Resume),
            "retry" => Ok(Self::Retry),
            _ => Err("expected replay, discard, pause, resume or retry".into()),
        });
        what?.ok_or_else(|| refuse("what", "", "say what is to be done").into())
    }
}

/// The dead letters that something is to be done to. Who means all of them has to say so.
fn meant(fields: &Fields) -> Result<Filter, Problem> {
    let are_selected = fields.get("only").is_some();
    if are_selected && fields.get("letter").is_none() {
        let problem = "No row is selected. Go back and select at least one.";
        return Err(Problem::Because(problem.into()));
    }
    let narrowing = [
        "id",
        "letter",
        "sink",
        "label",
        "reason",
        "collection",
        "all",
    ];
    if narrowing.iter().all(|name| fields.get(name).is_none()) {
        let problem = "This would mean every dead letter there is. Name rows, a sink, a label, a reason or a collection, or say all=1.";
        return Err(Problem::Because(problem.into()));
    }
    Ok(Filter {
        until: fields.read("until", parse::moment)?,
        ..selection(fields)
    })
}

/// Builds a filter for dead letters from the request's fields.
pub(super) fn selection(fields: &Fields) -> Filter {
    let dead_letters: Vec<_> = fields.all("letter").map(letter).collect();
    let rows = dead_letters.iter().map(|(_, row, _)| row.as_str());
    Filter {
        ids: fields.all("id").chain(rows).map(str::to_owned).collect(),
        dead_letters,
        state: Some(StateFilter::Dead),
        sink: fields.text("sink"),
        labels: fields.all("label").map(str::to_owned).collect(),
        reason: fields.text("reason"),
        ..Filter::default()
    }
}

/// Reads `<collection>|<row>|<sink>/<label>`. A text that is something else fits no dead letter.
fn letter(text: &str) -> (String, String, RouteId) {
    let (collection, text) = text.split_once('|').unwrap_or_default();
    let (row, route) = text.rsplit_once('|').unwrap_or_default();
    let route = RouteId::parse(route).unwrap_or_else(|| RouteId::new("", ""));
    (collection.to_owned(), row.to_owned(), route)
}

fn limits(fields: &Fields) -> Result<Limits, Problem> {
    let number = |text: &str| {
        let number = text.parse().ok().filter(|&number: &u64| number > 0);
        number.ok_or_else(|| "expected a number, at least 1".to_owned())
    };
    Ok(Limits {
        max_rows: fields.read("most", number)?,
        canary: fields.get("canary").is_some(),
        approval: fields.read("approval", approval)?,
        ..Limits::default()
    })
}

/// What an action is about, in words.
fn subject(fields: &Fields) -> String {
    let Filter {
        ids,
        dead_letters: letters,
        ..
    } = selection(fields);
    let rows = match (letters.as_slice(), ids.as_slice()) {
        ([], []) => None,
        ([], [id]) => Some(format!("row {id}")),
        ([], ids) => Some(format!("{} rows", ids.len())),
        ([(_, row, route)], _) => Some(format!("row {row} to {route}")),
        (letters, _) => Some(format!("{} dead letters", letters.len())),
    };
    let named = ["sink", "label", "collection", "reason"].into_iter();
    let named = named.filter_map(|name| Some(format!("{name} {}", fields.get(name)?)));
    let all: Vec<String> = rows.into_iter().chain(named).collect();
    match all.is_empty() {
        true => "everything".into(),
        false => all.join(", "),
    }
}

/// Begins an action, or stops one that goes on.
pub(super) async fn act(
    State(console): State<Arc<Console>>,
    visitor: Visitor,
    uri: Uri,
    headers: HeaderMap,
    fields: Fields,
) -> Response {
    let begun = match visitor.acts(&headers, &fields) {
        Ok(who) if fields.get("stop").is_some() => stop(&console, who, &fields),
        Ok(who) => begin(&console, who, fields).await.map_err(Refusal::from),
        Err(refusal) => Err(refusal),
    };
    let is_json = uri.path().starts_with("/api/");
    match begun {
        Ok(id) if is_json => answer(&json!({ "id": id })),
        Ok(id) => Redirect::to(&address("/actions", [("id", id.as_str())])).into_response(),
        Err(refusal) if is_json => refusal.in_json(),
        Err(refusal) => refusal.into_response(),
    }
}

fn stop(console: &Console, who: &str, fields: &Fields) -> Result<String, Refusal> {
    let id = fields.text("stop").unwrap_or_default();
    let Some(progress) = locked(&console.running).get(&id).cloned() else {
        let reason = "This action does not go on here. It has ended, or another replica does it.";
        return Err(Refusal::new(StatusCode::CONFLICT, reason));
    };
    progress.stop.cancel();
    tracing::info!(who, id, "console: stopped");
    Ok(id)
}

/// Writes down what is done before it is.
async fn begin(console: &Arc<Console>, who: &str, fields: Fields) -> Result<String, Problem> {
    let what = What::read(&fields)?;
    let action = Action {
        id: Uuid::now_v7().simple().to_string(),
        who: who.to_owned(),
        what: fields.text("what").unwrap_or_default(),
        subject: subject(&fields),
        at: DateTime::now(),
        ended: None,
    };
    console.journal.begin(&action).await?;
    let (id, progress) = (action.id.clone(), Arc::new(Progress::default()));
    locked(&console.running).insert(id.clone(), progress.clone());
    let going = tokio::spawn(carry_out(console.clone(), action, what, fields, progress));
    // It goes on after that.
    let _ = timeout(QUICK, going).await;
    Ok(id)
}

async fn carry_out(
    console: Arc<Console>,
    action: Action,
    what: What,
    fields: Fields,
    progress: Arc<Progress>,
) {
    let outcome = match what {
        What::Replay | What::Discard | What::Retry => {
            apply(&console, what, &fields, &progress).await
        }
        What::Pause => paused(&console, &fields).await,
        What::Resume => resumed(&console, &fields, &progress).await,
    };
    let ended = Ended {
        at: DateTime::now(),
        done: progress.done.load(Ordering::Relaxed),
        has_failed: outcome.is_err(),
        outcome: outcome.unwrap_or_else(|problem| problem.to_string()),
    };
    let (id, who, what) = (&action.id, action.who, action.what);
    let (subject, done, outcome) = (action.subject, ended.done, &ended.outcome);
    tracing::info!(who, what, subject, done, "console: {outcome}");
    if let Err(error) = console.journal.end(id, &ended).await {
        tracing::warn!(id, "console: {error}");
    }
    locked(&console.running).remove(id);
    console.changed().await;
}

/// Runs a replay, discard or retry and describes its result.
async fn apply(
    console: &Console,
    what: What,
    fields: &Fields,
    progress: &Progress,
) -> Result<String, Problem> {
    let outboxes = console.outboxes().await?;
    let mut filter = Filter {
        limit: AT_ONCE,
        ..meant(fields)?
    };
    if what == What::Retry {
        filter.state = Some(StateFilter::Retrying);
    }
    let limits = if what == What::Replay {
        limits(fields)?
    } else {
        Limits::default()
    };
    let collections = narrowed(&outboxes, fields);
    let mut plan = Plan::new(what.operation(), &console.database, collections, filter).await?;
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
    let mut counts = match what {
        What::Discard => vec![(summary.deliveries, "were discarded")],
        What::Retry => vec![(summary.deliveries, "are tried now")],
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
        .map(|(number, what)| format!("{} {what}", count(*number, false)));
    let mut parts: Vec<String> = parts.chain(warnings).collect();
    if summary.more {
        let max = count(AT_ONCE.into(), false);
        parts.push(format!(
            "one action covers at most {max} rows; for the others, do it again or narrow the search"
        ));
    }
    if parts.is_empty() {
        return Ok("no delivery matched".into());
    }
    Ok(parts.join("; "))
}

async fn paused(console: &Console, fields: &Fields) -> Result<String, Problem> {
    let (sink, reason) = (fields.get("sink"), fields.get("reason"));
    let reason = reason.unwrap_or("by an operator");
    let (pause, is_new) = pause(&console.database, sink.unwrap_or_default(), reason).await?;
    Ok(match is_new {
        true => "it is paused: replicas stop within some seconds".into(),
        false => format!("it was paused already: {}", pause.reason),
    })
}

async fn resumed(
    console: &Console,
    fields: &Fields,
    progress: &Progress,
) -> Result<String, Problem> {
    let field = |name| fields.get(name).unwrap_or_default();
    let (sink, circuit, limits) = (field("sink"), field("circuit"), limits(fields)?);
    let outboxes = console.outboxes().await?;
    let is_done = resume(&outboxes, sink, circuit, &limits, &progress.stop).await?;
    Ok(match is_done {
        true => "it is resumed: replicas begin within some seconds".into(),
        false => "it was not paused".into(),
    })
}

/// What would be done, so that somebody can look at it before it is.
pub(super) struct Review {
    what: What,
    asked: Fields,
    number: u64,
    more: bool,
    examples: Vec<(String, Dead)>,
    notes: Vec<String>,
}

impl View for Review {
    const PAGE: &str = "/actions";

    async fn ask(console: &Console, fields: &Fields) -> Result<Self, Problem> {
        let mut review = Self {
            what: What::read(fields)?,
            asked: fields.clone(),
            number: 0,
            more: false,
            examples: Vec::new(),
            notes: Vec::new(),
        };
        if !review.what.is_about_dead() {
            let (status, sink) = (console.status().await?, fields.get("sink"));
            let sinks = status.sinks.iter();
            for sink in sinks.filter(|known| Some(known.sink.as_str()) == sink) {
                review.number += sink.owed;
                review.more |= sink.owed_more;
            }
            return Ok(review);
        }
        let outboxes = console.outboxes().await?;
        let collections = narrowed(&outboxes, fields);
        // Dead letters that come while somebody reads this page are left alone.
        let now = Registry::new(&console.database).look().await?.now();
        review.asked = fields.with("until", &Date(now + 1).to_string());
        let limit = u32::try_from(MOST).unwrap_or(u32::MAX);
        let filter = Filter {
            limit,
            ..meant(&review.asked)?
        };
        let plan = Plan::new(
            review.what.operation(),
            &console.database,
            collections,
            filter,
        )
        .await?;
        (review.number, review.more) = (plan.summary.remaining, plan.summary.more);
        let examples = plan.dead_letters().take(EXAMPLES);
        review.examples = examples
            .map(|(id, dead)| (id.to_owned(), dead.clone()))
            .collect();
        review.notes = plan.warnings().await?;
        Ok(review)
    }

    fn title(&self) -> String {
        match self.what {
            What::Replay => "Send again?",
            What::Discard => "Discard for good?",
            What::Pause => "Pause?",
            What::Resume => "Resume?",
            What::Retry => "Try now?",
        }
        .into()
    }

    fn json(&self) -> Value {
        json!({ "number": self.number, "more": self.more, "examples": self.examples, "notes": self.notes })
    }

    fn draw(&self, visitor: &Visitor) -> Markup {
        let number = count(self.number, self.more);
        let subject = subject(&self.asked);
        let said = match self.what {
            What::Replay => {
                format!("{number} dead letters are sent to their sinks again: {subject}.")
            }
            What::Discard => format!(
                "{number} dead letters are deleted, and nobody can send them any more: {subject}."
            ),
            What::Pause => format!(
                "Nothing is sent to it any more, and {number} rows are kept for it: {subject}."
            ),
            What::Resume => format!("{number} rows wait for it, and are sent at once: {subject}."),
            What::Retry => format!(
                "{number} rows wait for it. Those that have failed are tried now, and not when their next attempt is due: {subject}."
            ),
        };
        let asked = self.asked.iter().filter(|(name, _)| *name != "only");
        html! {
            p.lead { (said) }
            @for note in &self.notes { p.problem { (note) } }
            @if self.number == 0 && self.what.is_about_dead() {
                (nothing("Nothing fits any more."))
            } @else if visitor.may_act {
                form.card method="post" action="/act" {
                    (visitor.proof())
                    (hidden(asked))
                    @if matches!(self.what, What::Replay | What::Resume) { (self.limits()) }
                    button.main.danger[self.what == What::Discard] { (self.verb()) }
                    " " a.button href=(visitor.from.as_deref().unwrap_or("/failures")) { "Leave it" }
                }
            } @else {
                p { "To do this takes a token with the right to act." }
            }
            @if !self.examples.is_empty() {
                h2 { "Such as" }
                (table(&["Row", "Sink and label", "Given up", "Why"], self.examples.iter().map(example)))
            }
        }
    }
}

impl Review {
    fn verb(&self) -> String {
        let number = count(self.number, self.more);
        match self.what {
            What::Replay => format!("Send {number} again"),
            What::Discard => format!("Discard {number} for good"),
            What::Pause => "Pause".into(),
            What::Resume => "Resume".into(),
            What::Retry => "Try now".into(),
        }
    }

    fn limits(&self) -> Markup {
        html! {
            label.check {
                input type="checkbox" name="canary" value="1" checked[self.number > 1];
                " Send one first, and the rest only if that arrives"
            }
            @if self.what == What::Replay {
                label { "At most" input name="most" inputmode="numeric" placeholder="all" size="8"; }
            }
            @if self.number > HARD_ROWS {
                label { "Approved by"
                    input name="approval" required placeholder="a ticket, or a name" pattern="\\S+" title="One word, such as OPS-17";
                }
                p.hint { "More than " (HARD_ROWS) " rows take an approval. It is written down." }
            }
        }
    }
}

fn example((id, dead): &(String, Dead)) -> Vec<Markup> {
    vec![
        link(id),
        html! { (dead.route) },
        ago(dead.at),
        html! { (dead.error) },
    ]
}

/// Fields that a form carries without showing them.
pub(super) fn hidden<'a>(fields: impl IntoIterator<Item = (&'a str, &'a str)>) -> Markup {
    html! {
        @for (name, value) in fields { input type="hidden" name=(name) value=(value); }
    }
}

/// What operators did, the newest first; or one action.
pub(super) struct Actions(Vec<(Action, Option<Arc<Progress>>)>);

impl View for Actions {
    const PAGE: &str = "/actions";

    async fn ask(console: &Console, fields: &Fields) -> Result<Self, Problem> {
        let actions = console.journal.look(fields.get("id")).await?;
        let running = locked(&console.running);
        let progress = |action: Action| {
            let progress = running.get(&action.id).cloned();
            (action, progress)
        };
        Ok(Self(actions.into_iter().map(progress).collect()))
    }

    fn refresh(&self) -> Option<u32> {
        let is_going_on = self.0.iter().any(|(_, progress)| progress.is_some());
        Some(if is_going_on { 1 } else { 10 })
    }

    fn json(&self) -> Value {
        let action = |(action, progress): &(Action, Option<Arc<Progress>>)| {
            let ended = action.ended.as_ref();
            json!({
                "id": action.id,
                "who": action.who,
                "what": action.what,
                "subject": action.subject,
                "at": Date::from(action.at),
                "goesOn": progress.is_some(),
                "endedAt": ended.map(|ended| Date::from(ended.at)),
                "done": ended.map(|ended| ended.done),
                "outcome": ended.map(|ended| &ended.outcome),
                "failed": ended.map(|ended| ended.has_failed),
            })
        };
        self.0.iter().map(action).collect()
    }

    fn draw(&self, visitor: &Visitor) -> Markup {
        let cells = |(action, progress): &(Action, Option<Arc<Progress>>)| {
            vec![
                ago(action.at.into()),
                html! { (action.who) },
                html! { (action.what) },
                html! { (action.subject) },
                match (progress, &action.ended) {
                    (Some(progress), _) => going_on(action, progress, visitor),
                    (None, Some(ended)) => html! {
                        (badge(if ended.has_failed { "bad" } else { "good" }, if ended.has_failed { "failed" } else { "done" }))
                        " " (ended.outcome)
                    },
                    (None, None) => {
                        html! { "It goes on in another replica, or its program was stopped." }
                    }
                },
            ]
        };
        html! {
            @if self.0.is_empty() {
                (nothing("Nobody has done anything from here in the last three months."))
            } @else {
                (table(&["When", "Who", "What", "To what", "Result"], self.0.iter().map(cells)))
            }
        }
    }
}

fn going_on(action: &Action, progress: &Progress, visitor: &Visitor) -> Markup {
    let [done, total] =
        [&progress.done, &progress.total].map(|number| number.load(Ordering::Relaxed));
    html! {
        @if total > 0 {
            progress value=(done) max=(total) {}
            " " (count(done, false)) " of " (count(total, false))
        } @else { "It has begun." }
        @if visitor.may_act {
            form.line method="post" action="/act" {
                (visitor.proof())
                (hidden([("stop", action.id.as_str())]))
                button { "Stop" }
            }
        }
    }
}
