//! The overview's list of causes: one line for each thing to fix.
//!
//! One fault leads to several issues. An HTTP 500 makes deliveries retry, blocks their keys and
//! lets the sink lag. Each group of failed deliveries is therefore a cause, with those issues as
//! its details. Any other issue is a cause of its own, together with those that differ only in
//! values.

use std::cmp::Reverse;

use maud::{Markup, html};

use super::{
    auth::Session,
    failures::{self, describe_count},
    form::url,
    issues::{fold_issues, render_issues},
    sinks,
    view::{badge, button, relative_time},
};
use crate::{
    admin::{
        Date,
        failures::{FailureSummary, LikelyCause},
        status::Status,
    },
    health::Report,
    model::{
        failure::Fault,
        issue::{Issue, IssueKind, Severity, SinkState},
    },
    store::inspect::cause,
    util::text::plural,
};

struct RootCause<'a> {
    failure: Option<&'a FailureSummary>,
    /// Without a `failure`, there is at least one, and the first is the cause itself.
    issues: Vec<&'a Issue>,
}

/// Groups the delivery failures and the health issues by root cause, and returns the most urgent
/// cause first.
fn find_causes(status: &Status) -> Vec<RootCause<'_>> {
    let health = &status.health;
    let mut causes: Vec<_> = status
        .failures
        .iter()
        .map(|failure| RootCause {
            failure: Some(failure),
            issues: Vec::new(),
        })
        .collect();

    // `assign` adds each issue to the causes that explain it, or else appends a new cause.
    // Symptoms, such as lag, come last, because they can only join a cause that is already known.
    // Notes need no fix, and are left out.
    let mut issues: Vec<_> = health
        .issues
        .iter()
        .filter(|issue| issue.severity > Severity::Note)
        .collect();
    issues.sort_by_key(|issue| is_symptom(issue, health));
    for issue in issues {
        assign(issue, &mut causes, health);
    }

    // A missing relay comes first, because no other remedy has an effect without one.
    causes.sort_by_key(|cause| {
        let has_no_relay = cause
            .issues
            .iter()
            .any(|issue| issue.kind == IssueKind::NoRelay);
        Reverse((has_no_relay, cause.urgency()))
    });
    causes
}

/// Adds `issue` to each cause that it belongs to, or else as a cause of its own.
fn assign<'a>(issue: &'a Issue, causes: &mut Vec<RootCause<'a>>, health: &Report) {
    let mut related: Vec<_> = causes
        .iter_mut()
        .filter(|cause| match cause.failure {
            Some(failure) => explains(failure, issue),
            None => leads_to(cause.issues[0], issue, health) || is_alike(cause.issues[0], issue),
        })
        .collect();
    if related.is_empty() {
        causes.push(RootCause {
            failure: None,
            issues: vec![issue],
        });
        return;
    }

    // An issue that quotes the error of some failures belongs only to those.
    let is_quoted =
        |cause: &&mut RootCause<'_>| cause.failure.is_some_and(|failure| quotes(issue, failure));
    if related.iter().any(is_quoted) {
        related.retain(is_quoted);
    }

    for cause in related {
        cause.issues.push(issue);
    }
}

/// Returns `true` if `issue` can be the consequence of another issue.
fn is_symptom(issue: &Issue, health: &Report) -> bool {
    match issue.kind {
        IssueKind::Lagging => true,
        IssueKind::Unserved | IssueKind::Unregistered | IssueKind::Unresponsive => {
            health.is_stopped()
        }
        _ => issue.fault == Some(Fault::Row),
    }
}

/// Returns `true` if `issue` is a symptom of `cause`.
fn leads_to(cause: &Issue, issue: &Issue, health: &Report) -> bool {
    if !is_symptom(issue, health) {
        return false;
    }

    match cause.kind {
        IssueKind::NoRelay => health.is_stopped(),
        IssueKind::UnreadableRows if issue.fault == Some(Fault::Row) => true,
        _ => {
            issue.kind == IssueKind::Lagging
                && cause.may_delay_rows()
                && issue
                    .sink
                    .as_ref()
                    .is_some_and(|sink| cause.affects(sink, issue.outbox.as_deref()))
        }
    }
}

/// Returns `true` if `issue` reports the deliveries of `failure`, or follows from them.
fn explains(failure: &FailureSummary, issue: &Issue) -> bool {
    use IssueKind::*;

    if issue.kind == UnreadableRows || issue.fault == Some(Fault::Row) {
        return failure.likely_cause == LikelyCause::Row;
    }
    if issue.sink.as_ref() != Some(&failure.reason.sink) {
        return false;
    }
    if failure.reason.is_dead {
        return issue.kind == DeadLetters;
    }

    let is_paused = failure.likely_cause == LikelyCause::Paused;
    match issue.kind {
        Paused => is_paused,
        SinkFailing | PollFailing | RecordingFailing => failure.is_blocked && !is_paused,
        PartitionFailing => quotes(issue, failure),
        Retrying | KeyBlocked => !is_paused,
        Lagging => true,
        _ => false,
    }
}

/// Returns `true` if the text of `issue` contains the error of `failure`.
fn quotes(issue: &Issue, failure: &FailureSummary) -> bool {
    let stats = &failure.reason;
    issue.cause.contains(&stats.error) || cause::of(&issue.cause).contains(&stats.cause)
}

/// Returns `true` if two issues differ only in values, such as counts and ids.
fn is_alike(a: &Issue, b: &Issue) -> bool {
    (a.kind, &a.sink, &a.partition) == (b.kind, &b.sink, &b.partition)
        && (a.sink.is_some() || a.subject == b.subject)
        && cause::of(&a.cause) == cause::of(&b.cause)
}

impl RootCause<'_> {
    /// Ranks by the worst issue. Among equals, failures stay first, and the largest of them first.
    fn urgency(&self) -> (Severity, SinkState) {
        let worst = self.issues.iter().map(|issue| issue.urgency()).max();
        worst.unwrap_or((Severity::Warning, SinkState::Degraded))
    }

    /// Returns when the cause started. A retrying delivery does not record when it first failed, so
    /// its sink's backlog stands in.
    fn since(&self, health: &Report) -> Option<Date> {
        let recorded = self.failure.and_then(|failure| failure.reason.since);
        let earliest = self
            .issues
            .iter()
            .filter_map(|issue| issue.since)
            .chain(recorded)
            .min();
        if earliest.is_some() {
            return earliest;
        }

        let issue = self
            .issues
            .first()
            .filter(|issue| matches!(issue.kind, IssueKind::Lagging | IssueKind::Retrying))?;
        health
            .sinks
            .iter()
            .map(|sink| &sink.status)
            .filter(|sink| issue.affects(&sink.sink, Some(&sink.outbox)))
            .filter_map(|sink| Some(sink.oldest.as_ref()?.since))
            .min()
    }

    fn badge(&self) -> Markup {
        if let Some(failure) = self.failure {
            return badge(failures::tone(failure), &describe_count(failure));
        }

        match self.urgency() {
            (_, SinkState::Down) => badge("bad", "down"),
            (Severity::Error, _) => badge("bad", "error"),
            _ => badge("warn", "warning"),
        }
    }

    /// Renders one line, which unfolds to the details, and the button for the remedy.
    fn render(&self, health: &Report, session: &Session) -> Markup {
        // A cause is a group of failed deliveries, or else its first issue is the cause itself.
        let (subject, error, action) = match self.failure {
            Some(failure) => (
                failures::describe_route(failure),
                &failure.reason.error,
                failures::remedy(failure, health, session),
            ),
            None => {
                let issue = self.issues[0];
                (
                    issue.subject.clone(),
                    &issue.cause,
                    remedy(issue, &self.issues, session),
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
                        (self.badge())
                        strong.subject { (subject) }
                        span.reason { (text.replace('`', "")) }
                        @if let Some(at) = self.failure.and_then(|failure| failure.reason.next_attempt) {
                            small.next { (failures::next_attempt(at)) }
                        }
                        @if let Some(since) = self.since(health) { small.since { "started " (relative_time(since)) } }
                    }
                    @if let Some(failure) = self.failure {
                        (render_failure(failure))
                        @if !self.issues.is_empty() { p.hint { "It is part of these issues:" } }
                    }
                    (render_issues(&self.issues))
                }
                (action)
            }
        }
    }
}

/// Renders the causes, and then the notes, which are folded into one line.
pub(super) fn render_causes(status: &Status, session: &Session) -> Markup {
    let causes = find_causes(status);
    let health = &status.health;
    let notes: Vec<_> = health
        .issues
        .iter()
        .filter(|issue| issue.severity == Severity::Note)
        .collect();

    html! {
        @if !causes.is_empty() {
            h2 { (plural(causes.len(), "cause")) }
            ol.causes { @for cause in &causes { (cause.render(health, session)) } }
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
        // The broker had no queue for the message.
        Unroutable => skipped("unroutable"),
        // No instance ran the handler during its grace period.
        Abandoned => skipped("abandoned"),
        // Something other than a relay marked the row as finished.
        Unconfirmed => skipped("unconfirmed"),
        UnreadableRows => rows("unreadable"),
        DeadLetters => rows("dead"),
        Lagging | NoRelay | NoSink | UnknownRoute => rows("backlog"),
        _ => match &issue.sink {
            Some(sink) => button(&sinks::sink_url(sink), "View sink"),
            None => html! {},
        },
    }
}
