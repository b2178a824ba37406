//! Issues of the instances and their groups.
//!
//! See the [glossary](toa_outbox_core::glossary) for *group* and *epoch*.

use std::time::Duration;

use toa_outbox_core::{
    lease::group::snapshot::Group,
    model::issue::{Issue, IssueKind, Severity},
    store::check::CommitStall,
    util::text::plural,
};

use super::{Observations, Report, error, outbox::ObservedOutbox, warning};

/// How much longer than one lease a start or a rebalance may take. Covers the drain of sends.
const REBALANCE_GRACE: Duration = Duration::from_secs(20);

pub(super) fn assess(observed: &Observations, report: &mut Report) {
    if let Some(CommitStall { cause, remedy }) = &observed.commit_stall {
        report.add(error(IssueKind::Database, "database", cause, *remedy));
    }

    let membership = &observed.membership;
    for (sink, parse_error) in &membership.parse_errors {
        report.add(warning(
            IssueKind::IncompatibleInstances,
            format!("instances of {sink}"),
            parse_error,
            "use the same toa-outbox version as the running instances",
        ));
    }

    for outbox in observed.outboxes.iter().filter(|it| it.moved.is_none()) {
        report.add_all(missing_relay(outbox, observed));
    }

    // A registered sink without a live member is reported as unserved.
    for (sink, group) in &membership.groups {
        if group.live_count() > 0 {
            report.add_all(idle_instances(sink, observed));
            assess_group(sink, group, report);
        }
    }
}

/// Returns an issue if no live instance serves `outbox`, and one should.
fn missing_relay(outbox: &ObservedOutbox, observed: &Observations) -> Option<Issue> {
    let subject = if observed.is_running() {
        outbox.name.to_string()
    } else {
        "instances".into()
    };

    match observed.membership.instance_counts(&outbox.name.table) {
        (0, 0) if lacks_relay(outbox, observed) => Some(warning(
            IssueKind::NoRelay,
            subject,
            "no relay is running, so no rows are delivered",
            observed
                .unless_stalled("run `toa-outbox run`, or start a service that embeds the relay"),
        )),
        (0, registered @ 1..) => Some(error(
            IssueKind::NoRelay,
            subject,
            format!("no instance is alive ({registered} registered), so no rows are delivered"),
            observed.unless_stalled("start a relay, or read its log if one is already running"),
        )),
        _ => None,
    }
}

/// Returns `true` if nothing else explains why no instance has claimed `outbox`.
fn lacks_relay(outbox: &ObservedOutbox, observed: &Observations) -> bool {
    let table = &outbox.name.table;
    let membership = &observed.membership;

    // A discovering relay counts as serving an empty outbox that it has yet to attach, or one that
    // it leaves to a declaration.
    let is_served = observed
        .sinks_of(table)
        .any(|sink| sink.is_served || sink.has_successor);
    // A member without routes may be about to serve any outbox.
    let has_idle_member = membership
        .live_members()
        .any(|member| member.routes.is_empty());
    if is_served
        || has_idle_member
        || observed.is_stopped_and_drained(table)
        || !membership.parse_errors.is_empty()
    {
        return false;
    }

    // While relays run, an outbox that no sink wants is reported as an outbox without a sink.
    let is_wanted = !outbox.unregistered_routes.is_empty() || observed.has_sink(table);
    is_wanted || !observed.is_running()
}

/// Returns an issue if `sink` is unserved because no live instance serves any route.
fn idle_instances(sink: &str, observed: &Observations) -> Option<Issue> {
    let is_unserved = observed
        .sinks
        .iter()
        .filter(|status| !observed.has_moved(&status.outbox))
        .any(|status| status.sink == sink && !status.is_served);
    if !is_unserved || observed.is_serving() {
        return None;
    }

    let configured = observed
        .configured
        .iter()
        .find(|configured| configured.name == sink);
    if configured.is_some_and(|configured| configured.matches_nothing()) {
        return Some(error(
            IssueKind::NoRelay,
            "instances",
            format!("instances are alive, but their `events` for sink {sink} match no outbox"),
            "correct the sink's `events`, and restart them",
        ));
    }
    Some(error(
        IssueKind::NoRelay,
        "instances",
        "instances are alive but none is able to deliver, so no lane is owned",
        "read their logs; they may be unable to attach an outbox, or their `events` may match none",
    ))
}

/// Reports each member of the group of `sink` that is unresponsive or has not acknowledged the
/// current assignment of lanes, and how many are alive.
fn assess_group(sink: &str, group: &Group, report: &mut Report) {
    let subject = format!("instances of {sink}");

    for member in &group.state.members {
        let id = &member.id;
        let issue = if !group.is_alive(member) {
            warning(
                IssueKind::Unresponsive,
                &subject,
                format!("{id} has stopped sending heartbeats, so its lanes are not polled"),
                "other instances take over within three heartbeats; if they do not, read their logs",
            )
        } else if member.acked_epoch.as_ref() == Some(&group.state.epoch) {
            continue;
        } else if group.epoch_age < member.lease + REBALANCE_GRACE {
            let cause = format!("{id} is starting or rebalancing");
            let remedy = "this takes a few seconds";
            Issue::new(
                IssueKind::Rebalancing,
                Severity::Note,
                &subject,
                cause,
                remedy,
            )
        } else {
            warning(
                IssueKind::Rebalancing,
                &subject,
                format!("{id} is stuck starting or rebalancing, so no lane is polled"),
                "read that instance's log",
            )
        };

        report.add(Issue {
            sink: Some(sink.to_owned()),
            ..issue
        });
    }

    let alive = group.live_count();
    let members = plural(group.state.members.len(), "instance");
    report.pass(subject, format!("{alive} of {members} alive"));
}
