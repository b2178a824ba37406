//! Issues of the instances and their groups.

use super::{Observations, Report, error, warning};
use crate::{
    lease::group::snapshot::Group,
    model::issue::{Issue, IssueKind},
    store::check::CommitStall,
    util::text::plural,
};

pub(super) fn assess(observed: &Observations, report: &mut Report) {
    if let Some(CommitStall { cause, remedy }) = &observed.commit_stall {
        report.add(error(IssueKind::Database, "database", cause, *remedy));
    }

    let membership = &observed.membership;
    for (sink, parse_error) in &membership.parse_errors {
        report.add(warning(
            IssueKind::IncompatibleGroup,
            format!("group {sink}"),
            parse_error,
            "use the same toa-outbox version as the running instances",
        ));
    }
    // A member without routes may be about to serve any outbox.
    let has_idle_member = membership.live_members().any(|it| it.routes.is_empty());
    for outbox in &observed.outboxes {
        let subject = if observed.is_running() {
            outbox.name.to_string()
        } else {
            "instances".into()
        };
        // A discovering relay counts as serving an empty outbox that it has yet to attach, or one
        // that it leaves to a declaration.
        let mut sinks = observed.sinks.iter();
        let is_served =
            sinks.any(|it| it.outbox == outbox.name.table && (it.is_served || it.has_successor));
        let is_wanted = !outbox.unregistered_routes.is_empty()
            || observed
                .sinks
                .iter()
                .any(|it| it.outbox == outbox.name.table);
        match membership.instance_counts(&outbox.name.table) {
            (0, 0) if is_served || has_idle_member || !membership.parse_errors.is_empty() => {}
            // Reported as an outbox without a sink.
            (0, 0) if observed.is_running() && !is_wanted => {}
            (0, 0) => report.add(warning(
                IssueKind::NoRelay,
                subject,
                "no relay is running, so no rows are delivered",
                observed.unless_stalled(
                    "run `toa-outbox run`, or start a service that embeds the relay",
                ),
            )),
            (0, instances) => report.add(error(
                IssueKind::NoRelay,
                subject,
                format!("no instance is alive ({instances} registered), so no rows are delivered"),
                observed.unless_stalled("start a relay, or read its log if one is already running"),
            )),
            _ => {}
        }
    }
    let is_unserved = |name: &str| {
        let mut sinks = observed.sinks.iter();
        sinks.any(|sink| sink.sink == name && !sink.is_served)
    };
    // A registered sink without a live member is reported as unserved.
    let groups = membership.groups.iter();
    for (sink, group) in groups.filter(|(_, group)| group.live_count() > 0) {
        if is_unserved(sink) && !observed.is_serving() {
            report.add(idle_instances(sink, observed));
        }
        assess_group(sink, group, report);
    }
}

/// Explains why the live instances of `sink` serve no route.
fn idle_instances(sink: &str, observed: &Observations) -> Issue {
    let configured = observed.configured.iter().find(|it| it.name == sink);
    let patterns = configured.map_or(&[][..], |it| &it.patterns);
    if !patterns.is_empty() && patterns.iter().all(|pattern| !pattern.has_match) {
        return error(
            IssueKind::NoRelay,
            "instances",
            format!("instances are alive, but their `events` for sink {sink} match no outbox"),
            "correct the sink's `events`, and restart them",
        );
    }
    error(
        IssueKind::NoRelay,
        "instances",
        "instances are alive but none is able to deliver, so no lane is owned",
        "read their logs; they may be unable to attach an outbox, or their `events` may match none",
    )
}

fn assess_group(sink: &str, group: &Group, report: &mut Report) {
    let subject = format!("group {sink}");
    for member in &group.state.members {
        let id = &member.id;
        let issue = if !group.is_alive(member) {
            warning(
                IssueKind::Unresponsive,
                &subject,
                format!("{id} has stopped sending heartbeats, so its lanes are not polled"),
                "other instances take over within three heartbeats; if they do not, read their logs",
            )
        } else if member.acked_epoch.as_ref() != Some(&group.state.epoch) {
            warning(
                IssueKind::Rebalancing,
                &subject,
                format!("starting or rebalancing: no lane is owned until {id} is ready"),
                "this takes a few seconds; if it lasts, read that instance's log",
            )
        } else {
            continue;
        };
        report.add(Issue {
            sink: Some(sink.to_owned()),
            ..issue
        });
    }
    let members = group.state.members.len();
    let alive = group.live_count();
    let members = plural(members, "instance");
    report.pass(subject, format!("{alive} of {members} alive"));
}
