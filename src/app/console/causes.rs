//! The overview's list of causes: one line for each thing to fix.
//!
//! One fault leads to several issues. An HTTP 500 makes deliveries retry, blocks their keys and
//! lets the sink lag. Each group of failed deliveries is therefore a cause, with those issues as its
//! details. Any other issue is a cause of its own, together with those that differ only in values.

use std::{cmp::Reverse, collections::BTreeSet};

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
    health::{Report, sink::SinkStatus},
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

/// Returns the causes, worst first.
fn find_causes(status: &Status) -> Vec<RootCause<'_>> {
    let mut causes: Vec<_> = status
        .failures
        .iter()
        .map(|failure| RootCause {
            failure: Some(failure),
            issues: Vec::new(),
        })
        .collect();
    let health = &status.health;
    let is_symptom = |issue: &Issue| match issue.kind {
        IssueKind::Lagging => true,
        IssueKind::Unserved | IssueKind::Unregistered | IssueKind::Unresponsive => {
            health.is_stopped()
        }
        _ => issue.fault == Some(Fault::Row),
    };
    let leads_to = |cause: &Issue, symptom: &Issue| match (&symptom.sink, cause.kind) {
        (_, IssueKind::NoRelay) => health.is_stopped(),
        (_, IssueKind::UnreadableRows) if symptom.fault == Some(Fault::Row) => true,
        (Some(sink), _) if symptom.kind == IssueKind::Lagging => {
            cause.may_delay_rows() && cause.affects(sink, symptom.outbox.as_deref())
        }
        _ => false,
    };
    let mut issues: Vec<_> = health.issues.iter().collect();
    issues.retain(|it| it.severity > Severity::Note);
    // A symptom can only join a cause that is already known.
    issues.sort_by_key(|it| is_symptom(it));
    for issue in issues {
        let mut related = Vec::from_iter(causes.iter_mut().filter(|it| match it.failure {
            Some(failure) => explains(failure, issue),
            None if is_symptom(issue) && leads_to(it.issues[0], issue) => true,
            None => is_alike(it.issues[0], issue),
        }));
        let is_quoted = |it: &RootCause<'_>| it.failure.is_some_and(|it| quotes(issue, it));
        if related.iter().any(|it| is_quoted(it)) {
            related.retain(|it| is_quoted(it));
        }
        let is_new = related.is_empty();
        related.into_iter().for_each(|it| it.issues.push(issue));
        if is_new {
            let failure = None;
            let issues = vec![issue];
            causes.push(RootCause { failure, issues });
        }
    }
    // No other remedy has an effect without a relay.
    let has_no_relay =
        |it: &RootCause<'_>| it.issues.iter().any(|it| it.kind == IssueKind::NoRelay);
    causes.sort_by_key(|it| Reverse((has_no_relay(it), it.urgency())));
    causes
}

/// Returns `true` if `issue` reports the deliveries of `failure`, or follows from them.
fn explains(failure: &FailureSummary, issue: &Issue) -> bool {
    use IssueKind::*;
    let stats = &failure.reason;
    let is_paused = failure.likely_cause == LikelyCause::Paused;
    if issue.kind == UnreadableRows || issue.fault == Some(Fault::Row) {
        return failure.likely_cause == LikelyCause::Row;
    }
    issue.sink.as_ref() == Some(&stats.sink)
        && match issue.kind {
            DeadLetters => stats.is_dead,
            _ if stats.is_dead => false,
            Paused => is_paused,
            SinkFailing | PollFailing | RecordingFailing => failure.is_blocked && !is_paused,
            PartitionFailing => quotes(issue, failure),
            Retrying | KeyBlocked => !is_paused,
            Lagging => true,
            _ => false,
        }
}

fn quotes(issue: &Issue, failure: &FailureSummary) -> bool {
    let stats = &failure.reason;
    issue.cause.contains(&stats.error) || cause::of(&issue.cause).contains(&stats.cause)
}

fn is_alike(a: &Issue, b: &Issue) -> bool {
    (a.kind, &a.sink, &a.partition) == (b.kind, &b.sink, &b.partition)
        && (a.sink.is_some() || a.subject == b.subject)
        && cause::of(&a.cause) == cause::of(&b.cause)
}

impl RootCause<'_> {
    /// Ranks by the worst issue. Among equals, failures stay first, and the largest of them first.
    fn urgency(&self) -> (Severity, SinkState) {
        let worst = self.issues.iter().map(|it| it.urgency()).max();
        worst.unwrap_or((Severity::Warning, SinkState::Degraded))
    }

    /// A retrying delivery does not record when it first failed, so its sink's backlog stands in.
    fn since(&self, health: &Report) -> Option<Date> {
        let recorded = self.failure.and_then(|it| it.reason.since);
        let reported = self.issues.iter().filter_map(|it| it.since).min();
        let is_waiting = |sink: &&SinkStatus| {
            self.issues.first().is_some_and(|it| {
                matches!(it.kind, IssueKind::Lagging | IssueKind::Retrying)
                    && it.affects(&sink.sink, Some(&sink.outbox))
            })
        };
        let sinks = health.sinks.iter().map(|it| &it.status).filter(is_waiting);
        let oldest = sinks.filter_map(|it| Some(it.oldest.as_ref()?.since));
        recorded.into_iter().chain(reported).min().or(oldest.min())
    }

    fn render(&self, health: &Report, session: &Session) -> Markup {
        let (subject, text, action) = match self.failure {
            Some(failure) => (
                failures::describe_route(failure),
                cause::brief(&failure.reason.error),
                failures::remedy(failure, health, session),
            ),
            None => {
                let issue = self.issues[0];
                let action = remedy(issue, &self.issues, session);
                (issue.subject.clone(), cause::brief(&issue.cause), action)
            }
        };
        let label = match (self.failure, self.urgency()) {
            (Some(failure), _) => badge(failures::tone(failure), &describe_count(failure)),
            (None, (_, SinkState::Down)) => badge("bad", "down"),
            (None, (Severity::Error, _)) => badge("bad", "error"),
            (None, _) => badge("warn", "warning"),
        };
        html! {
            li {
                details data-key={ (subject) " " (cause::of(&text)) } {
                    summary {
                        (label)
                        strong.subject { (subject) }
                        span.reason { (text.replace('`', "")) }
                        @if let Some(at) = self.failure.and_then(|it| it.reason.next_attempt) {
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
    let mut notes = Vec::from_iter(&health.issues);
    notes.retain(|it| it.severity == Severity::Note);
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
fn remedy(issue: &Issue, alike: &[&Issue], session: &Session) -> Markup {
    let outboxes: BTreeSet<_> = alike.iter().map(|it| &it.outbox).collect();
    let outbox = issue.outbox.as_deref().filter(|_| outboxes.len() == 1);
    let scope = [
        ("outbox", outbox),
        ("sink", issue.sink.as_deref()),
        ("partition", issue.partition.as_deref()),
    ];
    let scope = scope
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)));
    let rows = |state| {
        button(
            &url("/rows", scope.clone().chain([("state", state)])),
            "View rows",
        )
    };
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
    match (issue.kind, &issue.sink) {
        (IssueKind::Unroutable, _) => skipped("unroutable"),
        (IssueKind::Abandoned, _) => skipped("abandoned"),
        (IssueKind::Unconfirmed, _) => skipped("unconfirmed"),
        (IssueKind::UnreadableRows, _) => rows("unreadable"),
        (IssueKind::DeadLetters, _) => rows("dead"),
        (
            IssueKind::Lagging | IssueKind::NoRelay | IssueKind::NoSink | IssueKind::UnknownRoute,
            _,
        ) => rows("outstanding"),
        (_, Some(sink)) => button(&sinks::sink_url(sink), "View sink"),
        (_, None) => html! {},
    }
}
