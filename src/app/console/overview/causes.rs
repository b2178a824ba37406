//! The overview's list of [causes](toa_outbox_relay::admin::causes), each with a button for its
//! remedy.

use maud::{Markup, html};
use toa_outbox_core::{
    model::issue::{Issue, IssueKind, Severity, SinkState},
    store::inspect::cause,
    util::text::plural,
};
use toa_outbox_relay::admin::{
    causes::{Cause, Shortlist, find_causes},
    failures::{FailureSummary, uncounted_note},
    status::Status,
};

use crate::app::console::{
    auth::Session,
    failures,
    form::url,
    issues::{fold_issues, render_issues},
    sinks,
    view::{badge, button, format_count, relative_time},
};

fn cause_badge(cause: &Cause<'_>) -> Markup {
    if let Some(failure) = cause.failure {
        let count = format_count(failure.reason.deliveries, failure.truncated);
        return badge(failures::tone(failure), &failure.describe_count(&count));
    }

    match cause.urgency() {
        (_, SinkState::Down) => badge("bad", "down"),
        (Severity::Error, _) => badge("bad", "error"),
        _ => badge("warn", "warning"),
    }
}

/// Renders one line, which unfolds to the details, and the button for the remedy.
fn render_cause(cause: &Cause<'_>, session: &Session) -> Markup {
    // A cause is a group of failed deliveries, or else its first issue is the cause itcause.
    let (subject, error, action) = match cause.failure {
        Some(failure) => (
            failures::describe_route(failure),
            &failure.reason.error,
            failures::remedy(failure, cause.health, session),
        ),
        None => {
            let issue = cause.issues[0];
            (
                issue.subject.clone(),
                &issue.cause,
                remedy(issue, &cause.issues, session),
            )
        }
    };
    let text = cause::brief(error);

    html! {
        li {
            // The script uses `data-key` to keep this entry unfolded when the page refreshes.
            // `cause::of` masks the values in the error, which may change between refreshes.
            details data-key={ (subject) " " (cause::of(&text)) } {
                summary {
                    (cause_badge(cause))
                    strong.subject { (subject) }
                    span.reason { (text.replace('`', "")) }
                    @if let Some(at) = cause.failure.and_then(|failure| failure.reason.next_attempt) {
                        small.next { (failures::next_attempt(at)) }
                    }
                    @if let Some(since) = cause.since() { small.since { "started " (relative_time(since)) } }
                }
                @if let Some(failure) = cause.failure {
                    (render_failure(failure))
                    @if !cause.issues.is_empty() { p.hint { "It is part of these issues:" } }
                }
                (render_issues(&cause.issues))
            }
            (action)
        }
    }
}

/// Renders the causes, and then the notes, which are folded into one line.
pub(super) fn render_causes(status: &Status, session: &Session) -> Markup {
    let causes = find_causes(&status.health, &status.failures);
    let shortlist = Shortlist::new(&causes);
    let notes: Vec<_> = status.health.notes().collect();

    html! {
        @if !causes.is_empty() {
            h2 { (plural(causes.len(), "cause")) }
            ol.causes { @for cause in &shortlist.causes { (render_cause(cause, session)) } }
            @if let Some(omission) = shortlist.omission() {
                p.omission { (omission) " " a href=(url("/failures", [])) { "See all failures" } }
            }
            @if let Some(note) = uncounted_note(&status.failures) { p.omission { (note) } }
        }
        (fold_issues("notes", "note", &notes))
    }
}

fn render_failure(failure: &FailureSummary) -> Markup {
    let stats = &failure.reason;
    let (cause, evidence) = failures::describe_likely_cause(failure.likely_cause);
    html! {
        p { code { (stats.error) } }
        p {
            "Likely cause: " strong { (cause) } " (" (evidence) "). "
            a href=(failures::group_url("/rows", failure, None)) { "View rows" }
        }
    }
}

/// Renders the button for the safest remedy of `issue` and those `alike`, if the console has one.
///
/// `alike` holds all issues of the same cause, which may be in different outboxes.
fn remedy(issue: &Issue, alike: &[&Issue], session: &Session) -> Markup {
    use IssueKind::*;

    // `scope` holds the query parameters that narrow the linked page to the affected rows.
    let has_one_outbox = alike.iter().all(|other| other.outbox == issue.outbox);
    let scope = [
        ("outbox", issue.outbox.as_deref().filter(|_| has_one_outbox)),
        ("sink", issue.sink.as_deref()),
        ("partition", issue.partition.as_deref()),
    ]
    .into_iter()
    .filter_map(|(name, value)| Some((name, value?)));

    let rows = |state| {
        button(
            &url("/rows", scope.clone().chain([("state", state)])),
            "View rows",
        )
    };
    // Skipped deliveries never reached the sink, so offer to replay them. `/review` is the
    // confirmation page.
    let skipped = |reason| {
        let filter = scope
            .clone()
            .chain([("state", "skipped"), ("reason", reason)]);
        if session.can_write {
            button(
                &url("/review", filter.chain([("action", "replay")])),
                "Replay …",
            )
        } else {
            button(&url("/rows", filter), "View rows")
        }
    };

    match issue.kind {
        // These arrive by themselves once a queue is bound.
        Unroutable => {
            let filter = [("state", "skipped"), ("reason", "unroutable")];
            button(&url("/rows", scope.clone().chain(filter)), "View rows")
        }
        // No instance ran the handler during its grace period.
        Abandoned => skipped("abandoned"),
        // Something other than a relay marked the row as finished.
        Unconfirmed => skipped("unconfirmed"),
        UnreadableRows => rows("unreadable"),
        DeadLetters => rows("dead"),
        Lagging | NoRelay | NoSink | UnknownSink => rows("backlog"),
        _ => match &issue.sink {
            Some(sink) => button(&sinks::sink_url(sink), "View sink"),
            None => html! {},
        },
    }
}
