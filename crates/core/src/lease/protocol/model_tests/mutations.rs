//! Mutation tests: removing a protocol rule must lead to two owners.

use super::{
    super::Request,
    checks::Scenario,
    store::Mutation,
    world::Fault::{Delay, Drop, Duplicate, Leave, Pause, Restore, SlowDrain, StaleReply},
};

/// Asserts that the scenario finds a violation with the mutation, and none without it.
fn assert_caught(mutation: Mutation, scenario: Scenario) {
    let scenario = Scenario {
        sample_every: 0,
        ..scenario
    };
    let baseline = Scenario {
        max_states: 60_000,
        ..scenario
    }
    .explore();
    assert_eq!(
        baseline.violation, None,
        "the unmodified protocol also fails this scenario"
    );
    let report = Scenario {
        variant: mutation,
        ..scenario
    }
    .explore();
    let steps = report.violation.as_ref().map(Vec::len);
    println!(
        "{mutation:?}: caught after {} states in {:.1?}, {steps:?} steps: {:?} (baseline: {} states, complete={})",
        report.states, report.elapsed, report.violation, baseline.states, baseline.complete
    );
    assert!(report.violation.is_some(), "{mutation:?} was not caught");
}

#[test]
fn catches_missing_ack_wait() {
    assert_caught(Mutation::NoWaitForAcks, Scenario::new(2, 0, 0, 6, &[]));
}

#[test]
fn catches_unconditional_eviction() {
    assert_caught(
        Mutation::EvictUnconditionally,
        Scenario::new(2, 2, 1, 6, &[Pause]),
    );
}

#[test]
fn catches_ack_of_current_epoch() {
    assert_caught(
        Mutation::AckCurrent,
        Scenario::new(3, 2, 2, 2, &[Duplicate, Leave]),
    );
}

#[test]
fn catches_upserting_heartbeat() {
    assert_caught(
        Mutation::HeartbeatUpserts,
        Scenario::new(2, 1, 2, 2, &[Delay, Drop]),
    );
}

#[test]
fn catches_unacknowledged_read() {
    assert_caught(
        Mutation::Unacknowledged,
        Scenario::new(2, 2, 2, 5, &[StaleReply, Delay]),
    );
}

#[test]
fn catches_absolute_heartbeat() {
    assert_caught(
        Mutation::AbsoluteHeartbeat,
        Scenario::new(2, 2, 2, 4, &[Duplicate, Pause]),
    );
}

#[test]
fn catches_creator_acking_itself() {
    assert_caught(Mutation::CreatorAcks, Scenario::new(2, 2, 1, 4, &[Drop]));
}

#[test]
fn catches_creator_skipping_wait() {
    assert_caught(
        Mutation::CreatorSkipsWait,
        Scenario::new(2, 2, 1, 4, &[Drop]),
    );
}

#[test]
fn catches_ignored_deadline() {
    assert_caught(
        Mutation::IgnoreDeadline,
        Scenario::new(2, 2, 1, 6, &[Pause]),
    );
}

/// After a drop, duplicates of A's create and ack stabilise a new epoch 2 while B owns the old one.
#[test]
fn catches_epoch_without_nonce() {
    let duplicate = |request: &Request| matches!(request, Request::Create(_) | Request::Ack { .. });
    assert_caught(
        Mutation::NoNonce,
        Scenario {
            duplicate,
            ..Scenario::new(3, 2, 1, 2, &[Drop])
        },
    );
}

/// A pauses and B evicts it. A backup is restored, and A wakes to find its old epoch stable.
#[test]
fn catches_ignored_lease_expiry() {
    assert_caught(
        Mutation::IgnoreExpiry,
        Scenario::new(2, 2, 2, 3, &[Pause, Restore]),
    );
}

#[test]
fn catches_heartbeat_regression() {
    assert_caught(
        Mutation::HeartbeatRegresses,
        Scenario::new(2, 2, 2, 3, &[Pause, Restore]),
    );
}

#[test]
fn catches_early_drain_report() {
    assert_caught(
        Mutation::DrainedTooEarly,
        Scenario::new(3, 2, 1, 4, &[Leave, SlowDrain]),
    );
}

#[test]
fn catches_short_lease() {
    assert_caught(Mutation::ShortLease, Scenario::new(2, 2, 1, 6, &[Pause]));
}

#[test]
fn catches_joiner_evicting_early() {
    assert_caught(Mutation::JoinerSkipsLease, Scenario::new(2, 1, 0, 3, &[]));
}

/// Demonstrates a documented limitation: no member of the backup is left to detect the rollback.
#[test]
fn restore_without_surviving_member_is_unsafe() {
    let report = Scenario {
        any_dump: true,
        sample_every: 0,
        ..Scenario::new(2, 1, 2, 3, &[Pause, Restore])
    }
    .explore();
    println!(
        "not covered: after {} states, {:?}",
        report.states, report.violation
    );
    assert!(
        report.violation.is_some(),
        "this case is now safe; update \"Not covered\" in lease/protocol.rs"
    );
}
