//! The health report. [`assess`] is the only place that decides what is an issue.
//!
//! `status`, `check`, the console, the metrics and `/readyz` each collect the [`Observations`] that
//! they can afford, and render the resulting [`Report`].
//!
//! To add a rule:
//!
//! 1. Add its [`IssueKind`]. Unless the issue is a note, it degrades the sinks that it affects;
//!    [`Issue::state`] lists the exceptions.
//! 2. Add a field for the fact that it needs, and fill it in where its subject is observed.
//! 3. Turn that fact into an issue in the `assess` of its subject's module.
//!
//! | Module | Subject | Observed in |
//! | --- | --- | --- |
//! | [`sink`] | A sink, in one outbox or in all | [`SinkStatus::new`] |
//! | [`outbox`] | An outbox | [`OutboxObserver::observe`](outbox::OutboxObserver::observe) |
//! | [`members`] | The instances of a group | [`MembershipSnapshot`] |
//! | [`instance`] | This process | `relay::observe_instance` |
//! | [`probe`] | Whatever is too slow for a relay to observe | `app::check` |

pub mod instance;
mod members;
pub(crate) mod outbox;
pub mod probe;
pub mod sink;
#[cfg(test)]
mod tests;
mod verdict;

use std::cmp::Reverse;

use serde::Serialize;
use toa_outbox_core::{
    lease::group::snapshot::MembershipSnapshot,
    model::issue::{Issue, IssueKind, Severity, SinkState},
    store::check::CommitStall,
};

use crate::registry::Inheritance;
use outbox::ObservedOutbox;
use sink::{ConfiguredSink, SinkStatus};

// The remedies that several rules share.
const RESUMES: &str = "fix the cause; delivery then resumes automatically";
const DELIVERY_GOES_ON: &str = "fix the cause in the database; delivery goes on meanwhile";
const START_RELAY: &str = "start a relay with this configuration";

/// Facts, without any judgement. What was not observed is empty.
#[derive(Default)]
pub struct Observations {
    /// Whether the database is known to have no outbox yet.
    pub is_new_database: bool,
    pub membership: MembershipSnapshot,
    /// Observed only while no instance is alive, which it would explain.
    pub commit_stall: Option<CommitStall>,
    pub outboxes: Vec<ObservedOutbox>,
    /// Each registered sink of each outbox.
    pub sinks: Vec<SinkStatus>,
    /// Every known sink, whether or not it has an outbox.
    pub configured: Vec<ConfiguredSink>,
    pub probes: Vec<probe::Probe>,
    pub instance: Option<instance::Instance>,
    /// Set if the database is one of the `tenants`.
    pub tenant: Option<Inheritance>,
}

#[derive(Default)]
pub struct Report {
    /// Most severe first.
    pub issues: Vec<Issue>,
    pub passed: Vec<Passed>,
    pub sinks: Vec<SinkHealth>,
    pub unbound: Vec<UnboundSink>,
    pub(crate) tenant: Option<Inheritance>,
}

/// Something that was examined and is in order.
pub struct Passed {
    pub subject: String,
    pub message: String,
}

/// A sink of one outbox, with the issues that affect it.
#[derive(Serialize)]
pub struct SinkHealth {
    #[serde(flatten)]
    pub status: SinkStatus,
    pub state: SinkState,
    pub(crate) issues: Vec<Issue>,
}

/// A sink that is registered for no outbox.
#[derive(Serialize)]
pub struct UnboundSink {
    pub sink: String,
    pub state: SinkState,
    pub(crate) issues: Vec<Issue>,
}

/// Turns observations into issues, and derives the state of each sink from those.
pub fn assess(observed: Observations) -> Report {
    let mut report = Report::default();

    // The order matters, because a rule omits an issue that an earlier one explains.
    for probe in &observed.probes {
        probe.assess(&mut report);
    }
    if let Some(instance) = &observed.instance {
        instance.assess(&mut report);
    }
    members::assess(&observed, &mut report);
    outbox::assess(&observed, &mut report);
    for status in &observed.sinks {
        status.assess(&observed, &mut report);
    }
    for sink in &observed.configured {
        sink.assess(&observed, &mut report);
    }

    if let Some(tenant) = &observed.tenant {
        report.issues.iter_mut().for_each(|it| tenant.adapt(it));
        report.tenant = Some(tenant.clone());
    }

    // Most severe first. Within a severity, a missing relay goes before the other issues.
    report.issues.sort_by_key(|issue| {
        let is_no_relay = issue.kind == IssueKind::NoRelay;
        Reverse((issue.severity, is_no_relay, issue.urgency()))
    });

    // A configured sink that no outbox routes to is listed separately, as idle or worse.
    for sink in &observed.configured {
        if !observed.is_bound(&sink.name) {
            let (state, issues) = report.of_sink(&sink.name, None);
            report.unbound.push(UnboundSink {
                sink: sink.name.clone(),
                state: state.max(SinkState::Idle),
                issues,
            });
        }
    }
    // Give each pair of a sink and an outbox its issues, and the worst state that they cause.
    for status in observed.sinks {
        let (state, issues) = report.of_sink(&status.sink, Some(&status.outbox));
        report.sinks.push(SinkHealth {
            status,
            state,
            issues,
        });
    }
    report
}

impl Observations {
    /// Returns `true` if any instance is alive.
    pub(crate) fn is_running(&self) -> bool {
        self.membership.live_members().next().is_some()
    }

    /// Returns what was observed of the outbox in `table`.
    pub fn outbox(&self, table: &str) -> Option<&ObservedOutbox> {
        self.outboxes
            .iter()
            .find(|outbox| outbox.name.table == table)
    }

    /// Returns `remedy`, unless no relay can work because the database cannot commit.
    fn unless_stalled<'a>(&self, remedy: &'a str) -> &'a str {
        if self.commit_stall.is_some() {
            "fix the database's replication; running relays then resume automatically"
        } else {
            remedy
        }
    }

    /// Returns `true` if the service that writes and relays the outbox in `table` has shut down,
    /// and left no backlog or scheduled row. Nothing needs a relay until that service starts again.
    fn is_stopped_and_drained(&self, table: &str) -> bool {
        let is_drained = self.outbox(table).is_some_and(|outbox| {
            outbox.is_embedded
                && outbox.unpublished == 0
                && !outbox.has_scheduled
                && outbox.error.is_none()
        });
        is_drained && self.membership.instance_counts(table) == (0, 0)
    }

    /// Returns `true` if any live instance serves a route.
    fn is_serving(&self) -> bool {
        self.membership
            .live_members()
            .any(|member| !member.routes.is_empty())
    }

    /// Returns `true` if `sink` is registered for any outbox.
    fn is_bound(&self, sink: &str) -> bool {
        self.sinks.iter().any(|status| status.sink == sink)
    }

    /// Returns `true` if the outbox in `table` belongs to another database, which explains why no
    /// instance serves it.
    fn has_moved(&self, table: &str) -> bool {
        self.outbox(table)
            .is_some_and(|outbox| outbox.moved.is_some())
    }

    /// Returns the sinks that are registered for the outbox in `table`.
    fn sinks_of(&self, table: &str) -> impl Iterator<Item = &SinkStatus> {
        self.sinks.iter().filter(move |sink| sink.outbox == table)
    }

    fn has_sink(&self, table: &str) -> bool {
        self.sinks_of(table).next().is_some()
    }
}

impl Report {
    /// Returns `true` if any issue is an error.
    pub fn has_errors(&self) -> bool {
        self.issues
            .iter()
            .any(|issue| issue.severity == Severity::Error)
    }

    /// Returns the issues that need no action.
    pub fn notes(&self) -> impl Iterator<Item = &Issue> {
        self.issues
            .iter()
            .filter(|issue| issue.severity == Severity::Note)
    }

    fn has_error_in(&self, outbox: &str) -> bool {
        self.issues.iter().any(|issue| {
            issue.severity == Severity::Error && issue.outbox.as_deref() == Some(outbox)
        })
    }

    /// Returns the state of `sink` in `outbox`, and the issues that affect it there.
    fn of_sink(&self, sink: &str, outbox: Option<&str>) -> (SinkState, Vec<Issue>) {
        let issues: Vec<_> = self
            .issues
            .iter()
            .filter(|issue| issue.affects(sink, outbox))
            .cloned()
            .collect();
        let state = issues.iter().map(Issue::state).max();
        (state.unwrap_or(SinkState::Healthy), issues)
    }

    /// Adds `issue`, unless another outbox or sink has already led to it.
    fn add(&mut self, issue: Issue) {
        if !self.issues.contains(&issue) {
            self.issues.push(issue);
        }
    }

    /// Adds the result of a check, which is an `Option` or an iterator.
    fn add_all(&mut self, issues: impl IntoIterator<Item = Issue>) {
        for issue in issues {
            self.add(issue);
        }
    }

    /// Adds an issue that affects only the sinks of `outbox`.
    fn add_in(&mut self, outbox: &str, mut issue: Issue) {
        issue.outbox = Some(outbox.to_owned());
        self.add(issue);
    }

    fn pass(&mut self, subject: impl Into<String>, message: impl Into<String>) {
        self.passed.push(Passed {
            subject: subject.into(),
            message: message.into(),
        });
    }
}

fn warning(
    kind: IssueKind,
    subject: impl Into<String>,
    cause: impl Into<String>,
    remedy: impl Into<String>,
) -> Issue {
    Issue::new(kind, Severity::Warning, subject, cause, remedy)
}

fn error(
    kind: IssueKind,
    subject: impl Into<String>,
    cause: impl Into<String>,
    remedy: impl Into<String>,
) -> Issue {
    Issue::new(kind, Severity::Error, subject, cause, remedy)
}
