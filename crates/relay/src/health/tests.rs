use super::{
    sink::{Pattern, status::Scope},
    *,
};
use crate::registry::ReportedIssue;
use toa_outbox_core::{
    model::{
        issue::SinkState::*,
        pause::Pause,
        row::Date,
        sink::{IssueScope, Order},
    },
    routing::outbox_name::OutboxNames,
    store::backlog::OldestRow,
};

/// Returns a sink that is served and has nothing to deliver.
fn idle_sink(outbox: &str) -> SinkStatus {
    SinkStatus {
        sink: "hook".into(),
        outbox: outbox.into(),
        component: outbox.into(),
        title: Default::default(),
        kind: "http".into(),
        order: Order::None,
        scope: Scope::Declared,
        events: ["created".into(), "deleted".into()].into(),
        served_routes: Vec::new(),
        since: Date(0),
        active_at: Date(0),
        is_served: true,
        served_by: vec!["a.1".into()],
        silent: Vec::new(),
        declarations: 1,
        orphaned: Vec::new(),
        is_deselected: false,
        has_successor: false,
        grace: None,
        is_abandoned: false,
        paused: None,
        backlog: 0,
        backlog_more: false,
        oldest: None,
        retrying: 0,
        retrying_more: false,
        error: None,
        fault: None,
        streak: Default::default(),
        reported: Vec::new(),
        dead: 0,
        dead_more: false,
        abandoned: 0,
        unroutable: Default::default(),
        unconfirmed: 0,
        unselected: None,
        toa: Default::default(),
    }
}

fn set_age(sink: &mut SinkStatus, seconds: i64) {
    sink.oldest = Some(OldestRow {
        row: "x".into(),
        since: Date(0),
        age: seconds * 1000,
    });
}

fn orphan_one_route(sink: &mut SinkStatus) {
    sink.is_served = true;
    sink.orphaned.push("created".into());
}

fn orphan_all_routes(sink: &mut SinkStatus) {
    sink.is_served = false;
    sink.orphaned.push("created".into());
}

fn report(sink: &mut SinkStatus, scope: IssueScope) {
    sink.reported.push(ReportedIssue {
        sink: sink.sink.clone(),
        outbox: scope.outbox().map(str::to_owned),
        scope,
        reason: "denied".into(),
        fault: None,
        since: None,
        reporters: Vec::new(),
    });
}

type Change = fn(&mut SinkStatus);

/// Each change to an idle sink of `pots`, and the state that it causes, in ascending order.
const CASES: [(Change, SinkState); 20] = [
    (|_| {}, Healthy),
    (|sink| set_age(sink, 30), Healthy),
    (|sink| sink.declarations = 2, Healthy),
    (|sink| report(sink, IssueScope::Auxiliary), Healthy),
    (|sink| set_age(sink, 61), Lagging),
    (|sink| sink.backlog_more = true, Lagging),
    (|sink| sink.retrying = 1, Degraded),
    (|sink| sink.dead = 1, Degraded),
    (|sink| sink.abandoned = 1, Degraded),
    (|sink| sink.unconfirmed = 1, Degraded),
    (
        |sink| sink.unroutable.partitions.push(Default::default()),
        Degraded,
    ),
    (|sink| sink.silent.push("a".into()), Degraded),
    (orphan_one_route, Degraded),
    (|sink| report(sink, IssueScope::Key), Degraded),
    (|sink| report(sink, IssueScope::Throughput), Degraded),
    (orphan_all_routes, Down),
    (|sink| report(sink, IssueScope::Sink), Down),
    (|sink| report(sink, IssueScope::Outbox("pots".into())), Down),
    (
        |sink| report(sink, IssueScope::Results("pots".into())),
        Down,
    ),
    (
        |sink| sink.paused = Some(Pause::new(None, "test".into(), None)),
        Paused,
    ),
];

fn states(sinks: Vec<SinkStatus>) -> Vec<SinkState> {
    let report = assess(Observations {
        sinks,
        ..Observations::default()
    });
    report.sinks.iter().map(|sink| sink.state).collect()
}

#[test]
fn rows_without_an_instance_are_an_error_after_a_day() {
    for orphan in [orphan_all_routes, orphan_one_route] {
        for (hours, is_error) in [(23, false), (24, true)] {
            let mut sink = idle_sink("pots");
            orphan(&mut sink);
            let is_served = sink.is_served;
            set_age(&mut sink, hours * 3600);

            let report = assess(Observations {
                sinks: vec![sink],
                ..Observations::default()
            });
            assert_eq!(report.has_errors(), is_error, "{is_served} {hours}");
        }
    }
}

#[test]
fn greatest_applicable_state_wins() {
    for (i, (first, _)) in CASES.iter().enumerate() {
        for (j, (second, expected)) in CASES.iter().enumerate().skip(i) {
            let mut sink = idle_sink("pots");
            first(&mut sink);
            second(&mut sink);
            assert_eq!(states(vec![sink]), [*expected], "{i}, {j}");
        }
    }
}

#[test]
fn concurrency_is_advised_only_for_unexplained_lag() {
    let advises_concurrency = |change: Change| {
        let mut sink = idle_sink("pots");
        sink.backlog = 3;
        set_age(&mut sink, 61);
        change(&mut sink);
        let report = assess(Observations {
            sinks: vec![sink],
            ..Observations::default()
        });

        let mut issues = report.issues.iter();
        let lag = issues.find(|it| it.kind == IssueKind::Lagging)?;
        Some(lag.remedy.contains("concurrency"))
    };

    assert_eq!(advises_concurrency(|sink| sink.dead = 1), Some(true));
    assert_eq!(advises_concurrency(|sink| sink.retrying = 3), None);
    assert_eq!(advises_concurrency(orphan_all_routes), None);

    let changes: [Change; 4] = [
        |sink| sink.retrying = 1,
        |sink| sink.order = Order::Commit,
        orphan_one_route,
        |sink| report(sink, IssueScope::Key),
    ];
    assert_eq!(changes.map(advises_concurrency), [Some(false); 4]);
}

#[test]
fn failure_in_one_outbox_leaves_the_other_healthy() {
    let mut pots = idle_sink("pots");
    report(&mut pots, IssueScope::Results("pots".into()));
    assert_eq!(states(vec![pots, idle_sink("cups")]), [Down, Healthy]);
}

#[test]
fn uncounted_backlog_degrades_its_sinks() {
    let report = assess(Observations {
        outboxes: vec![ObservedOutbox {
            name: OutboxNames::default().get("pots"),
            error: Some("timed out".into()),
            ..ObservedOutbox::default()
        }],
        sinks: vec![idle_sink("pots")],
        ..Observations::default()
    });

    assert_eq!(report.sinks[0].state, Degraded);
}

#[test]
fn unmatched_pattern_is_only_a_note_in_a_new_database() {
    for (is_new_database, severity) in [(true, Severity::Note), (false, Severity::Warning)] {
        let report = assess(Observations {
            is_new_database,
            configured: vec![ConfiguredSink {
                paused: None,
                name: "hook".into(),
                is_registered: true,
                patterns: vec![Pattern {
                    text: "shop.orders.*".into(),
                    has_match: false,
                    suggestion: None,
                }],
            }],
            ..Observations::default()
        });

        let issues: Vec<_> = report
            .issues
            .iter()
            .map(|it| (it.kind, it.severity))
            .collect();
        assert_eq!(issues, [(IssueKind::Unmatched, severity)]);
        assert_eq!(report.unbound[0].state, Idle);
    }
}
