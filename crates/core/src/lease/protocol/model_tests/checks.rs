//! Model checks of safety (no two owners) and liveness (bounded recovery).
//!
//! `SOAK=1` explores deeper scenarios. Run it in a release build.

use super::{
    super::{Epoch, GroupState, Request},
    explore::{Limits, Report, explore},
    instance::{routes, timing},
    store::Mutation,
    world::{Fault, HEARTBEAT_TICKS, Rules, TICK, World},
};

use Fault::{
    Crash, Delay, Down, Drop, Duplicate, FailedReply, LateReply, Leave, Pause, Restore, Retime,
    SlowDrain, StaleReply, Withdraw,
};

const ALL_FAULTS: &[Fault] = &[
    Delay,
    Duplicate,
    LateReply,
    FailedReply,
    StaleReply,
    SlowDrain,
    Pause,
    Crash,
    Leave,
    Down,
    Drop,
];

/// The maximum heartbeat intervals from the last fault until every lane has an owner.
const MAX_RECOVERY: u32 = 8;

#[derive(Clone, Copy)]
pub struct Scenario {
    pub variant: Mutation,
    pub nodes: usize,
    /// The size of the initial stable group. Other nodes start at any time. Each may restart once.
    pub members: u8,
    /// Whether the group starts out stored and empty, as that of a new sink does.
    pub is_new_sink: bool,
    pub max_faults: u8,
    pub heartbeats: u32,
    pub faults: &'static [Fault],
    pub hints: bool,
    pub any_dump: bool,
    /// Selects setup requests of which a duplicate stays in flight.
    pub duplicate: fn(&Request) -> bool,
    pub max_states: usize,
    pub sample_every: u64,
}

impl Scenario {
    pub fn new(
        nodes: usize,
        members: u8,
        max_faults: u8,
        heartbeats: u32,
        faults: &'static [Fault],
    ) -> Scenario {
        Scenario {
            variant: Mutation::Correct,
            nodes,
            members,
            is_new_sink: false,
            max_faults,
            heartbeats,
            faults,
            hints: false,
            any_dump: false,
            duplicate: |_| false,
            max_states: soak(6_000_000, 2_000_000),
            sample_every: 50,
        }
    }

    pub fn explore(&self) -> Report {
        let names: &[&str] = if self.faults.contains(&Withdraw) {
            &["amqp/created", "amqp/updated"]
        } else {
            &["amqp/created"]
        };
        let mut rules = Rules {
            variant: self.variant,
            timing: timing(TICK * HEARTBEAT_TICKS, self.variant),
            routes: routes(names),
            reduced_routes: routes(&names[..1]),
            until: 0,
            hints: self.hints,
            any_dump: self.any_dump,
            faults: self.faults,
        };

        let mut world = World::new(self.nodes, 2, self.max_faults);
        if self.is_new_sink {
            let nonce = "new".into();
            world.doc = Some(GroupState {
                epoch: Epoch { number: 1, nonce },
                members: Vec::new(),
            });
        }
        if self.members > 0 {
            world = world.stabilize(self.members, &rules, self.duplicate);
        }
        rules.until = world.now + self.heartbeats * HEARTBEAT_TICKS;

        let slowdown = if self.faults.contains(&Retime) { 2 } else { 1 };
        let limits = Limits {
            max_states: self.max_states,
            sample_every: self.sample_every,
            max_recovery: MAX_RECOVERY * HEARTBEAT_TICKS * slowdown,
        };
        explore(world, &rules, &limits)
    }

    fn verify(&self, name: &str) {
        let report = self.explore();
        let recovery = report
            .recovery
            .map(|steps| f64::from(steps) / f64::from(HEARTBEAT_TICKS));
        println!(
            "{name}: states={} depth={} elapsed={:.1?} complete={} max_recovery_heartbeats={recovery:?} sampled={}",
            report.states, report.depth, report.elapsed, report.complete, report.sampled
        );

        assert_eq!(report.violation, None, "two owners");
        assert_eq!(report.stuck, None, "lanes stayed unowned for too long");
        assert!(
            report.complete || soak(false, true),
            "exploration hit the state limit"
        );
    }
}

fn soak<T>(short: T, long: T) -> T {
    if std::env::var_os("SOAK").is_some() {
        long
    } else {
        short
    }
}

#[test]
fn one_instance_cold_start() {
    Scenario::new(1, 0, 2, soak(5, 10), ALL_FAULTS).verify("one instance, cold start");
}

#[test]
fn two_instances_cold_start() {
    Scenario::new(2, 0, soak(0, 1), soak(8, 6), ALL_FAULTS).verify("two instances, cold start");
}

#[test]
fn two_instances_start_a_new_sink() {
    let scenario = Scenario {
        is_new_sink: true,
        ..Scenario::new(2, 0, 1, soak(2, 6), ALL_FAULTS)
    };
    scenario.verify("two instances, new sink");
}

#[test]
fn two_members_two_faults() {
    Scenario::new(2, 2, 2, soak(3, 5), ALL_FAULTS).verify("two members, two faults");
}

#[test]
fn two_members_long_run() {
    Scenario::new(2, 2, 1, soak(7, 12), ALL_FAULTS).verify("two members, one fault");
}

#[test]
fn second_instance_joins() {
    Scenario::new(2, 1, soak(1, 2), soak(5, 4), ALL_FAULTS).verify("a second instance joins");
}

#[test]
fn three_members_one_fault() {
    Scenario::new(3, 3, 1, soak(3, 5), ALL_FAULTS).verify("three members");
}

#[test]
fn third_instance_joins() {
    Scenario::new(3, 2, soak(0, 1), soak(6, 3), ALL_FAULTS).verify("a third instance joins");
}

#[test]
fn change_notifications() {
    let scenario = Scenario {
        hints: true,
        ..Scenario::new(2, 2, 1, soak(3, 6), ALL_FAULTS)
    };
    scenario.verify("two members with hints");
}

#[test]
fn routes_change() {
    Scenario::new(2, 2, 2, soak(4, 8), &[Withdraw, Delay, Crash])
        .verify("two instances, routes withdrawn");
}

#[test]
fn interval_changes() {
    Scenario::new(2, 2, soak(2, 3), 5, &[Retime, Delay, Pause]).verify("changing intervals");
}

#[test]
fn restored_backup() {
    Scenario::new(2, 2, 2, soak(3, 6), &[Pause, Restore]).verify("two instances, restored backup");
}

#[test]
fn restored_backup_after_join() {
    Scenario::new(2, 1, soak(1, 2), soak(4, 5), &[Pause, Restore, LateReply])
        .verify("a join, restored backup");
}

/// The joiner's eviction timers start before it is a member.
#[test]
fn joiner_replaces_silent_member() {
    Scenario::new(2, 1, 1, soak(6, 9), &[Pause, Crash]).verify("a join, silent member");
}

#[test]
fn replayed_acks_after_drop() {
    let scenario = Scenario {
        duplicate: |request| matches!(request, Request::Create(_) | Request::Ack { .. }),
        ..Scenario::new(3, 2, 1, soak(2, 4), &[Drop])
    };
    scenario.verify("replayed acks after a drop");
}
