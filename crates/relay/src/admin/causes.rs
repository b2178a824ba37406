//! The causes that the overview, `status` and `check` list: one for each thing to fix.
//!
//! One fault leads to several issues. An HTTP 500 makes deliveries retry, blocks their keys and
//! lets the sink lag. Each group of failed deliveries is therefore a cause, with those issues as
//! its details. Any other issue is a cause of its own, together with those that differ only in
//! values.

use std::cmp::Reverse;

use serde::Serialize;
use toa_outbox_core::{
    model::{
        failure::Fault,
        issue::{Issue, IssueKind, Severity, SinkState},
        row::Date,
    },
    store::inspect::cause,
    telemetry::command::CliCommand,
    util::text::{at_least, counted},
};

use super::failures::{FailureSummary, LikelyCause};
use crate::health::{
    Report,
    sink::{fix, with_approval},
};

/// How many groups of failed deliveries a [`Shortlist`] has.
const MAX_LISTED_FAILURES: usize = 20;

pub struct Cause<'a> {
    pub health: &'a Report,
    pub failure: Option<&'a FailureSummary>,
    /// Without a `failure`, there is at least one, and the first is the cause itself.
    pub issues: Vec<&'a Issue>,
}

/// A [`Cause`] in words, as the CLI and the console's API report it.
#[derive(Serialize)]
pub struct Summary<'a> {
    #[serde(flatten)]
    pub headline: Issue,
    pub details: Vec<&'a Issue>,
}

/// The causes that fit in a report.
pub struct Shortlist<'c, 'a> {
    pub causes: Vec<&'c Cause<'a>>,
    /// The number of the others, which are all groups of failed deliveries.
    pub omitted: usize,
}

impl<'c, 'a> Shortlist<'c, 'a> {
    /// Keeps the first groups of failed deliveries among `all`, every sink that is blocked, and
    /// every other issue.
    pub fn new(all: &'c [Cause<'a>]) -> Self {
        let mut causes = Vec::new();
        let mut failures = 0;
        for cause in all {
            let may_omit = cause.failure.is_some_and(|failure| !failure.is_blocked);
            failures += usize::from(may_omit);
            if !may_omit || failures <= MAX_LISTED_FAILURES {
                causes.push(cause);
            }
        }

        let omitted = all.len() - causes.len();
        Self { causes, omitted }
    }

    /// Returns a sentence that counts the omitted causes, if there are any.
    pub fn omission(&self) -> Option<String> {
        let count = counted(self.omitted, "cause of failure is", "causes of failure are");
        (self.omitted > 0).then(|| format!("Another {count} not shown."))
    }
}

/// Groups the delivery failures and the health issues by root cause, and returns the most urgent
/// cause first.
pub fn find_causes<'a>(health: &'a Report, failures: &'a [FailureSummary]) -> Vec<Cause<'a>> {
    let mut causes: Vec<_> = failures
        .iter()
        .map(|failure| Cause {
            health,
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
fn assign<'a>(issue: &'a Issue, causes: &mut Vec<Cause<'a>>, health: &'a Report) {
    let quote = Quote::new(issue);
    let mut related: Vec<_> = causes
        .iter_mut()
        .filter(|cause| match cause.failure {
            Some(failure) => explains(failure, issue, &quote),
            None => leads_to(cause.issues[0], issue, health) || is_alike(cause.issues[0], issue),
        })
        .collect();
    if related.is_empty() {
        causes.push(Cause {
            health,
            failure: None,
            issues: vec![issue],
        });
        return;
    }

    // An issue that quotes the error of some failures belongs only to those.
    let is_quoted =
        |cause: &&mut Cause<'_>| cause.failure.is_some_and(|failure| quote.is_of(failure));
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
fn explains(failure: &FailureSummary, issue: &Issue, quote: &Quote<'_>) -> bool {
    use IssueKind::*;

    if issue.kind == UnreadableRows || issue.fault == Some(Fault::Row) {
        return failure.likely_cause == LikelyCause::Row;
    }
    if issue.sink.as_ref().or(issue.probed_sink.as_ref()) != Some(&failure.reason.sink) {
        return false;
    }
    if failure.reason.is_dead {
        return issue.kind == DeadLetters;
    }

    let is_paused = failure.likely_cause == LikelyCause::Paused;
    match issue.kind {
        Paused => is_paused,
        SinkFailing | PollFailing | RecordingFailing => failure.is_blocked && !is_paused,
        PartitionFailing => quote.is_of(failure),
        // This process has run into the same problem as the relay.
        Broker => {
            issue.probed_sink.is_some()
                && failure.likely_cause == LikelyCause::Destination
                && failure.is_blocked
        }
        Destination => issue
            .partition
            .as_ref()
            .is_some_and(|name| failure.reason.error.contains(name)),
        Retrying | KeyBlocked => !is_paused,
        Lagging => true,
        _ => false,
    }
}

/// The text of an issue, prepared for comparing it with thousands of failures.
struct Quote<'a> {
    text: &'a str,
    cause: String,
}

impl<'a> Quote<'a> {
    fn new(issue: &'a Issue) -> Self {
        Self {
            text: &issue.cause,
            cause: cause::of(&issue.cause),
        }
    }

    /// Returns `true` if the text contains the error of `failure`.
    fn is_of(&self, failure: &FailureSummary) -> bool {
        let stats = &failure.reason;
        self.text.contains(&stats.error) || self.cause.contains(&stats.cause)
    }
}

/// Returns `true` if two issues differ only in values, such as counts and ids.
fn is_alike(a: &Issue, b: &Issue) -> bool {
    (a.kind, &a.sink, &a.partition) == (b.kind, &b.sink, &b.partition)
        && (a.sink.is_some() || a.kind == IssueKind::NoRelay || a.subject == b.subject)
        && cause::of(&a.cause) == cause::of(&b.cause)
}

impl<'a> Cause<'a> {
    /// Ranks by the worst issue. Among equals, failures stay first, and the largest of them first.
    pub fn urgency(&self) -> (Severity, SinkState) {
        let worst = self.issues.iter().map(|issue| issue.urgency()).max();
        worst.unwrap_or((Severity::Warning, SinkState::Degraded))
    }

    /// Returns the severity of the worst issue, so that no error hides behind a warning.
    pub fn severity(&self) -> Severity {
        let worst = self.issues.iter().map(|issue| issue.severity).max();
        worst.unwrap_or(Severity::Warning)
    }

    /// Returns when the cause started. A retrying delivery does not record when it first failed, so
    /// its sink's backlog stands in.
    pub fn since(&self) -> Option<Date> {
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
        self.health
            .sinks
            .iter()
            .map(|sink| &sink.status)
            .filter(|sink| issue.affects(&sink.sink, Some(&sink.outbox)))
            .filter_map(|sink| Some(sink.oldest.as_ref()?.since))
            .min()
    }

    /// Returns the cause as one issue, followed by those that add something to it. The command
    /// that replays its deliveries is limited to the outboxes in `only`, as their count was.
    pub fn summarize(&self, only: &[String]) -> Summary<'a> {
        let mut details = self.issues.clone();
        let mut headline = match self.failure {
            Some(failure) => {
                details.retain(|issue| !self.only_counts(issue) || is_example(issue, failure));
                describe_failure(
                    failure,
                    &mut details,
                    replay_remedy(failure, only, self.health),
                )
            }
            None => details.remove(0).clone(),
        };

        headline.severity = self.severity();
        headline.since = self.since();
        Summary { headline, details }
    }

    /// Returns `true` if `issue` is a registered sink's total of failed deliveries.
    fn only_counts(&self, issue: &Issue) -> bool {
        let mut sinks = self.health.sinks.iter();
        matches!(issue.kind, IssueKind::Retrying | IssueKind::DeadLetters)
            && sinks.any(|sink| sink.issues.contains(issue))
    }
}

/// Returns `true` if `issue` has the values, such as a topic, that the error of `failure` masks.
fn is_example(issue: &Issue, failure: &FailureSummary) -> bool {
    let error = cause::brief(&failure.reason.error);
    Quote::new(issue).is_of(failure) && !cause::brief(&issue.cause).ends_with(&error)
}

/// Describes `failure` as an issue, and removes the `details` that this repeats. `replay` is the
/// remedy unless they have a better one.
fn describe_failure(failure: &FailureSummary, details: &mut Vec<&Issue>, replay: String) -> Issue {
    let stats = &failure.reason;
    // The relay's error already gives the advice of this process's own check.
    details.retain(|issue| issue.kind != IssueKind::Broker || !stats.error.contains(&issue.remedy));

    // An issue that is more than a consequence, such as a pause, knows the better remedy.
    let origin = details.iter().find(|issue| {
        !matches!(
            issue.kind,
            IssueKind::Retrying | IssueKind::KeyBlocked | IssueKind::Lagging
        )
    });
    let has_origin = origin.is_some();
    let (kind, remedy) = match origin {
        Some(issue) => (issue.kind, issue.remedy.clone()),
        None if stats.is_dead => (IssueKind::DeadLetters, replay),
        None => (IssueKind::Retrying, replay),
    };

    // The issue of a failing partition adds its name to the error.
    let error = details
        .iter()
        .copied()
        .find(|issue| issue.kind == IssueKind::PartitionFailing)
        .map_or(&stats.error, |issue| &issue.cause);
    details.retain(|issue| !error.ends_with(&issue.cause));

    // The command that replays the deliveries spells out the rest.
    let error = if has_origin {
        error
    } else {
        &cause::brief(error)
    };
    let subject = format!("sink {} of {}", stats.sink, failure.source());
    let count = at_least(stats.deliveries, failure.truncated);
    let text = format!("{}: {error}", failure.describe_count(&count));
    Issue {
        sink: Some(stats.sink.clone()),
        ..Issue::new(kind, Severity::Warning, subject, text, remedy)
    }
}

/// Returns the advice to send exactly the deliveries of `failure` again.
fn replay_remedy(failure: &FailureSummary, only: &[String], health: &Report) -> String {
    let stats = &failure.reason;
    let (state, otherwise) = if stats.is_dead {
        ("dead", "`list` and `discard` take the same filter")
    } else {
        ("retrying", "or wait for the next attempt")
    };

    let replay = only
        .iter()
        .fold(CliCommand::new("replay"), |replay, name| {
            replay.option("--outbox", name)
        })
        .option("--sink", &stats.sink)
        .option("--state", state)
        .option("--reason", &stats.cause);
    let mut replay = with_approval(replay, stats.deliveries);
    if let Some(inheritance) = &health.tenant {
        replay = replay.option("--tenant", &inheritance.tenant);
    }
    format!("{}, then run `{replay}`; {otherwise}", fix(stats.fault))
}
